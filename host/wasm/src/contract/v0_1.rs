//! Bindings and type conversions for `forebay:connector@0.1.0`, defined in `wit/`.

use forebay_core::model::event::Header;
use forebay_core::model::pack::{ImportName, Manifest, Reader};
use forebay_core::model::reading::Reading;
use forebay_core::model::step::{JournalEntry, StepErrorKind};
use http::header::{HeaderName, HeaderValue};
use wasmtime::Store;
use wasmtime::component::{HasSelf, Linker};

use self::bindings::forebay::connector::{clock, config, diagnostics, log, random, steps, types, utf8};
pub(super) use self::bindings::{Connector, ConnectorPre};
use super::raw::{self, GuestResult};
use crate::imports::{CallState, LogLevel};
use crate::{Invocation, ReadResponse, StateChange};

#[allow(missing_docs, unreachable_pub, reason = "generated from wit/, which is documented")]
mod bindings {
    wasmtime::component::bindgen!({
        path: "../../wit",
        world: "connector",
        imports: { "forebay:connector/steps": trappable },
        exports: { default: async },
    });
}

/// Adds the implicit and declared imports to the linker.
pub(super) fn add_imports(linker: &mut Linker<CallState>, declared: &[ImportName]) -> wasmtime::Result<()> {
    types::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?;
    steps::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?;
    utf8::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?;
    diagnostics::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?;
    for import in declared {
        match import {
            ImportName::Log => log::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
            ImportName::Config => config::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
            ImportName::Clock => clock::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
            ImportName::Random => random::add_to_linker::<CallState, HasSelf<CallState>>(linker, |state| state)?,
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
        let event = lower_event(invocation, &store.data().manifest);
        let result = self.forebay_connector_flow().call_prepare(store, &event, invocation.state).await?;
        Ok(result.map(lift_reads).map_err(lift_failure))
    }

    pub(super) async fn encode_read(
        &self,
        store: &mut Store<CallState>,
        reader: &Reader,
        keys: &[String],
    ) -> wasmtime::Result<GuestResult<raw::HttpRequest>> {
        let result = self.forebay_connector_flow().call_encode_read(store, reader.name.as_str(), keys).await?;
        Ok(result.map(lift_request).map_err(lift_failure))
    }

    pub(super) async fn decode_read(
        &self,
        store: &mut Store<CallState>,
        reader: &Reader,
        keys: &[String],
        response: &ReadResponse,
    ) -> wasmtime::Result<GuestResult<raw::Records>> {
        let response = lower_response(response);
        let flow = self.forebay_connector_flow();
        let result = flow.call_decode_read(store, reader.name.as_str(), keys, &response).await?;
        Ok(result.map_err(lift_failure))
    }

    pub(super) async fn run(
        &self,
        store: &mut Store<CallState>,
        invocation: Invocation<'_>,
        readings: &[Reading],
    ) -> wasmtime::Result<GuestResult<raw::Output>> {
        let (event, readings) = (lower_event(invocation, &store.data().manifest), lower_readings(readings));
        let result = self.forebay_connector_flow().call_run(store, &event, invocation.state, &readings).await?;
        Ok(result.map(lift_output).map_err(lift_failure))
    }
}

fn lower_event(invocation: Invocation<'_>, manifest: &Manifest) -> types::Event {
    let Invocation { event, attempt, timer, .. } = invocation;
    let (trigger, body) = match timer {
        Some(timer) => (types::Trigger::Timer(timer.name.clone()), &timer.body),
        None if manifest.schedule(&event.route).is_some() => (types::Trigger::Schedule, &event.body),
        None => (types::Trigger::Webhook, &event.body),
    };
    types::Event {
        id: event.id.to_string(),
        tenant: event.tenant.as_str().to_owned(),
        route: event.route.as_str().to_owned(),
        route_version: event.generation.0,
        source_key: event.source_key.clone(),
        dedup_key: event.dedup_key.clone(),
        received_at: event.received_at.as_millis(),
        content_type: event.content_type.clone(),
        headers: lower_headers(&event.headers),
        body: body.to_vec(),
        attempt,
        trigger,
    }
}

fn lower_headers(headers: &[Header]) -> Vec<types::Header> {
    headers.iter().map(|header| types::Header { name: header.name.clone(), value: header.value.to_vec() }).collect()
}

fn lower_response(response: &ReadResponse) -> types::HttpResponse {
    let header = |(name, value): (&HeaderName, &HeaderValue)| types::Header {
        name: name.as_str().to_owned(),
        value: value.as_bytes().to_vec(),
    };
    types::HttpResponse {
        status: response.status.as_u16(),
        headers: response.headers.iter().map(header).collect(),
        body: response.body.to_vec(),
    }
}

fn lower_readings(readings: &[Reading]) -> Vec<types::Reading> {
    let lower = |reading: &Reading| types::Reading {
        reader: reading.reader.as_str().to_owned(),
        key: reading.key.clone(),
        value: reading.value.as_ref().map(|value| value.to_vec()),
    };
    readings.iter().map(lower).collect()
}

fn lower_step_result(entry: &JournalEntry) -> Result<types::HttpResponse, steps::StepError> {
    let response = entry.outcome.as_ref().map_err(|error| steps::StepError {
        kind: match error.kind {
            StepErrorKind::Uncertain => steps::ErrorKind::Uncertain,
            StepErrorKind::Failed => steps::ErrorKind::Failed,
            StepErrorKind::Expired => steps::ErrorKind::Expired,
            StepErrorKind::Cancelled => steps::ErrorKind::Cancelled,
            StepErrorKind::TooLarge => steps::ErrorKind::TooLarge,
        },
        message: error.message.clone(),
    })?;
    Ok(types::HttpResponse {
        status: response.status,
        headers: lower_headers(&response.headers),
        body: response.body.to_vec(),
    })
}

fn lift_reads(reads: Vec<types::Read>) -> Vec<raw::Read> {
    reads.into_iter().map(|types::Read { reader, keys }| raw::Read { reader, keys }).collect()
}

fn lift_step(step: steps::Step) -> raw::Step {
    let steps::Step { destination, request, report_uncertain } = step;
    raw::Step { destination, request: lift_request(request), report_uncertain }
}

fn lift_request(request: types::HttpRequest) -> raw::HttpRequest {
    let types::HttpRequest { method, path, headers, body } = request;
    raw::HttpRequest { method, path, headers: headers.into_iter().map(lift_header).collect(), body }
}

fn lift_output(output: types::Output) -> raw::Output {
    raw::Output {
        note: output.note,
        messages: output.messages.into_iter().map(lift_message).collect(),
        timers: output.timers.into_iter().map(lift_timer).collect(),
        state: match output.state {
            types::StateChange::Keep => StateChange::Keep,
            types::StateChange::Set(state) => StateChange::Set(state.into()),
            types::StateChange::Delete => StateChange::Delete,
        },
        ignored: output.ignored,
    }
}

fn lift_message(message: types::Message) -> raw::Message {
    raw::Message {
        destination: message.destination,
        body: message.body,
        content_type: message.content_type,
        headers: message.headers.into_iter().map(lift_header).collect(),
        ordering_key: message.ordering_key,
        idempotency_key: message.idempotency_key,
        due: lift_due(message.due),
        expire_at: message.expire_at,
    }
}

fn lift_timer(timer: types::Timer) -> raw::Timer {
    raw::Timer { name: timer.name, body: timer.body, due: timer.due.map(lift_due) }
}

fn lift_header(header: types::Header) -> raw::Header {
    raw::Header { name: header.name, value: header.value }
}

fn lift_due(due: types::Due) -> raw::Due {
    match due {
        types::Due::Now => raw::Due::Now,
        types::Due::After(millis) => raw::Due::After(millis),
        types::Due::At(millis) => raw::Due::At(millis),
    }
}

fn lift_failure(failure: types::Failure) -> raw::Failure {
    match failure {
        types::Failure::Retry(retry) => raw::Failure::Retry { delay_ms: retry.delay, reason: retry.reason },
        types::Failure::Reject(reason) => raw::Failure::Reject(reason),
        types::Failure::InvalidInput(reason) => raw::Failure::InvalidInput(reason),
        types::Failure::Other(reason) => raw::Failure::Other(reason),
        types::Failure::RetryStep((index, retry)) => {
            raw::Failure::RetryStep { index, delay_ms: retry.delay, reason: retry.reason }
        }
    }
}

impl types::Host for CallState {}

impl steps::Host for CallState {
    fn perform(
        &mut self,
        steps: Vec<steps::Step>,
    ) -> wasmtime::Result<Vec<Result<types::HttpResponse, steps::StepError>>> {
        let entries = self.perform_steps(steps.into_iter().map(lift_step).collect())?;
        Ok(entries.iter().map(lower_step_result).collect())
    }
}

impl log::Host for CallState {
    fn write(&mut self, level: log::Level, message: String) {
        let level = match level {
            log::Level::Trace => LogLevel::Trace,
            log::Level::Debug => LogLevel::Debug,
            log::Level::Info => LogLevel::Info,
            log::Level::Warn => LogLevel::Warn,
            log::Level::Error => LogLevel::Error,
        };
        self.write_log(level, &message);
    }
}

impl config::Host for CallState {
    fn get(&mut self, name: String) -> Option<String> {
        self.setting(&name)
    }
}

impl clock::Host for CallState {
    fn now(&mut self) -> i64 {
        self.time().as_millis()
    }
}

impl random::Host for CallState {
    fn next(&mut self) -> u64 {
        self.next_random()
    }
}

impl utf8::Host for CallState {
    fn decode(&mut self, bytes: Vec<u8>) -> String {
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn encode(&mut self, text: String) -> Vec<u8> {
        text.into_bytes()
    }
}

impl diagnostics::Host for CallState {
    fn panicked(&mut self, message: String) {
        self.record_panic(message);
    }
}
