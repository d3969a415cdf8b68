//! The generated bindings of the guest interface in `wit/`, and the `lower_*` functions that convert the host's types
//! to them.
//!
//! Whatever a guest returns is unvalidated: names may be invalid, timestamps out of range and lists too long. `output`,
//! `operation` and `reads` validate it and convert it to the host's types.

use bytes::Bytes;
use forebay_core::model::event::Event;
use forebay_core::model::failure::Failure;
use forebay_core::model::header::Header;
use forebay_core::model::journal::Completion;
use forebay_core::model::pack::Manifest;
use forebay_core::model::reading::Reading;
use forebay_core::model::step::StepErrorKind;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

pub(super) use self::bindings::forebay::connector::{clock, codecs, config, diagnostics, log, steps, types};
pub(super) use self::bindings::{Connector, ConnectorPre};
use crate::Invocation;

/// Source of the WIT package.
pub(super) const WIT: &str = include_str!("../../../wit/forebay-connector.wit");
/// Name of the WIT package, without its version.
pub(super) const PACKAGE: &str = "forebay:connector";
/// Version of the WIT package. Components may target any release that is semver-compatible with it.
pub(super) const VERSION: &str = "0.1.0";
/// Name of the world that connectors implement.
pub(super) const WORLD: &str = "connector";

#[allow(missing_docs, unreachable_pub, reason = "generated from wit/, which is documented")]
mod bindings {
    wasmtime::component::bindgen!({
        path: "../../wit",
        world: "connector",
        exports: { default: async },
    });
}

/// Result of a call, as reported by the guest.
pub(super) type GuestResult<T> = Result<T, types::Failure>;

/// A provider's response to a [`ReadRequest`](crate::ReadRequest).
#[derive(Debug, Clone)]
pub struct ReadResponse {
    /// HTTP status code.
    pub status: StatusCode,
    /// Response headers.
    pub headers: HeaderMap,
    /// Response body.
    pub body: Bytes,
}

pub(super) fn lower_event(invocation: Invocation<'_>, manifest: &Manifest) -> types::Event {
    let Invocation { event, attempt, timer, .. } = invocation;
    // The flow gets the newest event of a batch, with the others in its headers.
    let batch = if timer.is_none() { event.collected.split_last() } else { None };
    let earlier = batch.into_iter().flat_map(|(_, between)| std::iter::once(event).chain(between));
    let event = batch.map_or(event, |(newest, _)| newest);
    let mut headers = lower_headers(&event.headers);
    headers.extend(earlier.flat_map(lower_collected));
    // A stored event has only the name of its route. The manifest tells whether that is a schedule, a flow that is
    // started by name, or a webhook's route. A timer has the event of the run that set it, but a body of its own.
    let (trigger, body) = match timer {
        Some(timer) => (types::Trigger::Timer(timer.name.clone()), &timer.body),
        None if manifest.schedule(&event.route).is_some() => (types::Trigger::Schedule, &event.body),
        None if manifest.has_flow(&event.route) => (types::Trigger::Start, &event.body),
        None => (types::Trigger::Webhook, &event.body),
    };
    types::Event {
        id: event.id.to_string(),
        tenant: event.tenant.as_str().to_owned(),
        route: event.route.as_str().to_owned(),
        route_version: event.generation.0,
        source_key: event.source_key.clone(),
        // The stored key of a child run contains its time of creation. That part is left out, so that the flow sees the
        // same key if the database loses the run and it is created again.
        dedup_key: event.lasting_key().to_owned(),
        received_at: event.received_at.as_millis(),
        content_type: event.content_type.clone(),
        headers,
        body: body.to_vec(),
        attempt,
        trigger,
    }
}

/// Writes an earlier event of a batch as headers. No request can have a header whose name starts with a colon.
fn lower_collected(event: &Event) -> impl Iterator<Item = types::Header> {
    let field = |name: &str, value: &[u8]| types::Header { name: name.to_owned(), value: value.to_vec() };
    let fields = [
        field(":received-at", event.received_at.as_millis().to_string().as_bytes()),
        field(":dedup-key", event.lasting_key().as_bytes()),
        field(":content-type", event.content_type.as_bytes()),
        field(":body", &event.body),
    ];
    std::iter::once(field(":id", event.id.to_string().as_bytes())).chain(lower_headers(&event.headers)).chain(fields)
}

fn lower_headers(headers: &[Header]) -> Vec<types::Header> {
    headers.iter().map(|header| types::Header { name: header.name.clone(), value: header.value.to_vec() }).collect()
}

pub(super) fn lower_response(response: &ReadResponse) -> types::HttpResponse {
    types::HttpResponse {
        status: response.status.as_u16(),
        headers: response.headers.iter().map(|(name, value)| lower_http_header(name, value)).collect(),
        body: response.body.to_vec(),
    }
}

fn lower_http_header(name: &HeaderName, value: &HeaderValue) -> types::Header {
    types::Header { name: name.as_str().to_owned(), value: value.as_bytes().to_vec() }
}

/// Converts the data that the host has fetched from a provider for a flow, before the flow begins.
pub(super) fn lower_readings(readings: &[Reading]) -> Vec<types::Reading> {
    readings.iter().map(lower_reading).collect()
}

fn lower_reading(reading: &Reading) -> types::Reading {
    types::Reading {
        reader: reading.reader.as_str().to_owned(),
        key: reading.key.clone(),
        value: reading.value.as_ref().map(|value| value.to_vec()),
    }
}

/// Converts what a waiting flow is resumed with: the outcome of one of its steps or, if there is none, the firing of
/// its timer.
pub(super) fn lower_completion(completion: Completion) -> steps::Completion {
    let outcome = match completion.outcome {
        None => steps::Outcome::Timer,
        Some(Ok(response)) => steps::Outcome::Response(steps::Response {
            status: response.status,
            headers: lower_headers(&response.headers),
            body: response.body.into(),
            blob: response.blob.map(|blob| steps::Blob { id: blob.id.to_string(), size: blob.size }),
            redirected_to: response.redirected_to,
        }),
        Some(Err(error)) => steps::Outcome::Error(steps::StepError {
            kind: match error.kind {
                StepErrorKind::Uncertain => steps::ErrorKind::Uncertain,
                StepErrorKind::Failed => steps::ErrorKind::Failed,
                StepErrorKind::Expired => steps::ErrorKind::Expired,
                StepErrorKind::Cancelled | StepErrorKind::Withdrawn => steps::ErrorKind::Cancelled,
                StepErrorKind::RunCancelled => steps::ErrorKind::RunCancelled,
                StepErrorKind::TooLarge => steps::ErrorKind::TooLarge,
                StepErrorKind::TimedOut => steps::ErrorKind::TimedOut,
                // The tenant has connected another account at the provider since the run began. The step had no effect,
                // so to the flow it is refused like any other.
                StepErrorKind::Refused | StepErrorKind::AccountChanged => steps::ErrorKind::Refused,
            },
            message: error.message,
        }),
    };
    steps::Completion { handle: completion.number, outcome, elapsed: completion.elapsed.as_millis() as u64 }
}

/// The error with which a host function ends a call.
#[derive(Debug, thiserror::Error)]
#[error("the host stopped the guest")]
pub(super) struct Stop(pub(super) Failure);
