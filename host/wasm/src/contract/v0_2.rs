//! Test-only bindings for `forebay:connector@0.2.0` (`v0_2.wit`), used to exercise multi-version support.

use forebay_core::model::event::Event;
use forebay_core::model::pack::{ImportName, Reader};
use forebay_core::model::reading::Reading;
use wasmtime::Store;
use wasmtime::component::{HasSelf, Linker};

use self::bindings::forebay::connector::{clock, diagnostics, log, types};
pub(super) use self::bindings::{Connector, ConnectorPre};
use super::raw::{self, GuestResult};
use crate::imports::{CallState, LogLevel};
use crate::{Invocation, ReadResponse, StateChange};

#[allow(missing_docs, unreachable_pub, reason = "generated from v0_2.wit")]
mod bindings {
    wasmtime::component::bindgen!({
        path: "src/contract/v0_2.wit",
        world: "connector",
        exports: { default: async },
    });
}

/// Adds the implicit and declared imports to the linker, skipping those that this version lacks.
pub(super) fn add_imports(linker: &mut Linker<CallState>, declared: &[ImportName]) -> wasmtime::Result<()> {
    types::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?;
    diagnostics::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?;
    for import in declared {
        match import {
            ImportName::Log => log::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
            ImportName::Clock => clock::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
            ImportName::Config | ImportName::Random => {}
        }
    }
    Ok(())
}

impl Connector {
    pub(super) async fn prepare(
        &self,
        store: &mut Store<CallState>,
        invocation: Invocation<'_>,
    ) -> wasmtime::Result<GuestResult<Vec<raw::Read>>> {
        let Invocation { event, attempt, .. } = invocation;
        let result = self.forebay_connector_flow().call_prepare(store, &lower_event(event), attempt).await?;
        Ok(result.map(lift_reads).map_err(lift_failure))
    }

    pub(super) async fn encode_read(
        &self,
        store: &mut Store<CallState>,
        reader: &Reader,
        keys: &[String],
    ) -> wasmtime::Result<GuestResult<raw::HttpRequest>> {
        let result = self.forebay_connector_flow().call_encode_read(store, &lower_read(reader, keys)).await?;
        let request = |types::HttpRequest { method, path, headers, body }| raw::HttpRequest {
            method,
            path,
            headers: headers.into_iter().map(lift_header).collect(),
            body,
        };
        Ok(result.map(request).map_err(lift_failure))
    }

    pub(super) async fn decode_read(
        &self,
        store: &mut Store<CallState>,
        reader: &Reader,
        keys: &[String],
        response: &ReadResponse,
    ) -> wasmtime::Result<GuestResult<raw::Records>> {
        let headers = response.headers.iter().map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()));
        let response = types::HttpResponse {
            status: response.status.as_u16(),
            headers: headers.collect(),
            body: response.body.to_vec(),
        };
        let flow = self.forebay_connector_flow();
        Ok(flow.call_decode_read(store, &lower_read(reader, keys), &response).await?.map_err(lift_failure))
    }

    pub(super) async fn run(
        &self,
        store: &mut Store<CallState>,
        invocation: Invocation<'_>,
        readings: &[Reading],
    ) -> wasmtime::Result<GuestResult<raw::Output>> {
        let reading = |reading: &Reading| types::Reading {
            reader: reading.reader.as_str().to_owned(),
            key: reading.key.clone(),
            value: reading.value.as_ref().map(|value| value.to_vec()),
        };
        let readings = readings.iter().map(reading).collect();
        let Invocation { event, attempt, state, .. } = invocation;
        let call =
            types::Call { event: lower_event(event), attempt, state: state.unwrap_or_default().to_vec(), readings };
        Ok(self.forebay_connector_flow().call_run(store, &call).await?.map(lift_output).map_err(lift_failure))
    }
}

fn lower_event(event: &Event) -> types::Event {
    types::Event {
        id: event.id.to_string(),
        tenant: event.tenant.as_str().to_owned(),
        route: event.route.as_str().to_owned(),
        route_version: event.generation.0,
        dedup_key: event.dedup_key.clone(),
        source_key: event.source_key.clone(),
        received_at: event.received_at.as_millis(),
        headers: event.headers.iter().map(|header| (header.name.clone(), header.value.to_vec())).collect(),
        content: types::Content { content_type: event.content_type.clone(), body: event.body.to_vec() },
    }
}

fn lower_read(reader: &Reader, keys: &[String]) -> types::Read {
    types::Read { reader: reader.name.as_str().to_owned(), keys: keys.to_vec() }
}

fn lift_reads(reads: Option<Vec<types::Read>>) -> Vec<raw::Read> {
    reads.into_iter().flatten().map(|types::Read { reader, keys }| raw::Read { reader, keys }).collect()
}

fn lift_output(output: types::Output) -> raw::Output {
    let messages = output.messages.into_iter().map(lift_message).collect();
    raw::Output { note: output.note, messages, timers: Vec::new(), state: StateChange::Keep, ignored: false }
}

fn lift_message(message: types::Message) -> raw::Message {
    raw::Message {
        destination: message.destination,
        body: message.content.body,
        content_type: message.content.content_type,
        headers: message.headers.into_iter().map(lift_header).collect(),
        ordering_key: message.ordering_key,
        idempotency_key: message.idempotency_key,
        due: if message.delay == 0 { raw::Due::Now } else { raw::Due::After(message.delay) },
        expire_at: message.expire_at,
    }
}

fn lift_header((name, value): types::Header) -> raw::Header {
    raw::Header { name, value }
}

fn lift_failure(failure: types::Failure) -> raw::Failure {
    let types::Failure { kind, reason, delay } = failure;
    match kind {
        types::FailureKind::Permanent => raw::Failure::Reject(reason),
        types::FailureKind::Transient => raw::Failure::Retry { delay_ms: delay, reason },
    }
}

impl types::Host for CallState {}

impl log::Host for CallState {
    fn write(&mut self, line: String, important: bool) {
        self.write_log(if important { LogLevel::Warn } else { LogLevel::Info }, &line);
    }
}

impl clock::Host for CallState {
    fn now(&mut self) -> u64 {
        self.time().as_millis().cast_unsigned()
    }
}

impl diagnostics::Host for CallState {
    fn panicked(&mut self, message: String) {
        self.record_panic(message);
    }
}
