//! Conversions between the generated bindings and the SDK's types. An implementation detail of [`crate::export!`].
//!
//! The host calls the functions of [`Exported`], which call the pack's [`Connector`]. `wire` names the types that are
//! generated from `wit/`.
//!
//! `run` executes the flow. The other three serve *batch reads*: `prepare` names the keys that an event needs, and the
//! host fetches those of many events with one request, which `encode_read` builds and `decode_read` parses.

use std::marker::PhantomData;

use crate::bindings::exports::forebay::connector::flow::Guest;
use crate::bindings::forebay::connector::{steps, types as wire};
use crate::runtime::enter;
use crate::step::drive;
use crate::time::millis;
use crate::{
    Connector, Context, Due, Event, Failure, Header, HttpRequest, HttpResponse, Message, Output, Read, Reading,
    StateChange, StepErrorKind, Successor, Timestamp, Trigger,
};

/// Type-checks the argument of [`crate::export!`], even on native targets.
pub fn assert_connector<C: Connector>() {}

/// The component's exports, implemented by connector `C`.
pub struct Exported<C>(PhantomData<C>);

impl<C: Connector> Guest for Exported<C> {
    fn prepare(event: wire::Event, state: Option<Vec<u8>>) -> Result<Vec<wire::Read>, wire::Failure> {
        #[cfg(target_os = "wasi")]
        crate::runtime::offset_monotonic_clock(&event);
        let reads = enter(|| C::prepare(&Context::new(event.into(), state, Vec::new())))?;
        Ok(reads.into_iter().map(wire::Read::from).collect())
    }

    fn encode_read(reader: String, keys: Vec<String>) -> Result<wire::HttpRequest, wire::Failure> {
        Ok(enter(|| C::encode_read(&reader, &keys))?.into())
    }

    fn decode_read(
        reader: String,
        keys: Vec<String>,
        response: wire::HttpResponse,
    ) -> Result<Vec<(String, Vec<u8>)>, wire::Failure> {
        Ok(enter(|| C::decode_read(&reader, &keys, &response.into()))?)
    }

    fn run(
        event: wire::Event,
        state: Option<Vec<u8>>,
        readings: Vec<wire::Reading>,
    ) -> Result<wire::Output, wire::Failure> {
        #[cfg(target_os = "wasi")]
        crate::runtime::offset_monotonic_clock(&event);
        let ctx = Context::new(event.into(), state, readings.into_iter().map(Reading::from).collect());
        Ok(enter(|| drive::<C>(ctx.make_current()))?.into())
    }
}

impl From<wire::Event> for Event {
    fn from(event: wire::Event) -> Self {
        Self {
            id: event.id,
            tenant: event.tenant,
            route: event.route,
            route_version: event.route_version,
            source_key: event.source_key,
            dedup_key: event.dedup_key,
            received_at: Timestamp::from_millis(event.received_at),
            content_type: event.content_type,
            headers: event.headers.into_iter().map(Header::from).collect(),
            body: event.body,
            attempt: event.attempt,
            trigger: match event.trigger {
                wire::Trigger::Webhook => Trigger::Webhook,
                wire::Trigger::Timer(name) => Trigger::Timer(name),
                wire::Trigger::Schedule => Trigger::Schedule,
                wire::Trigger::Start => Trigger::Start,
            },
        }
    }
}

impl From<wire::Header> for Header {
    fn from(header: wire::Header) -> Self {
        Self { name: header.name, value: header.value }
    }
}

impl From<Header> for wire::Header {
    fn from(header: Header) -> Self {
        Self { name: header.name, value: header.value }
    }
}

impl From<Read> for wire::Read {
    fn from(read: Read) -> Self {
        Self { reader: read.reader, keys: read.keys }
    }
}

impl From<wire::Reading> for Reading {
    fn from(reading: wire::Reading) -> Self {
        Self { reader: reading.reader, key: reading.key, value: reading.value }
    }
}

impl From<HttpRequest> for wire::HttpRequest {
    fn from(request: HttpRequest) -> Self {
        let headers = request.headers.into_iter().map(wire::Header::from).collect();
        Self { method: request.method, path: request.path, headers, body: request.body }
    }
}

impl From<wire::HttpResponse> for HttpResponse {
    fn from(response: wire::HttpResponse) -> Self {
        let headers = response.headers.into_iter().map(Header::from).collect();
        Self { status: response.status, headers, body: response.body }
    }
}

impl From<HttpResponse> for wire::HttpResponse {
    fn from(response: HttpResponse) -> Self {
        let headers = response.headers.into_iter().map(wire::Header::from).collect();
        Self { status: response.status, headers, body: response.body }
    }
}

impl From<Output> for wire::Output {
    fn from(output: Output) -> Self {
        let timers = output.timers.into_iter().map(|(name, timer)| match timer {
            Some(timer) => wire::Timer { name, body: timer.body, due: Some(timer.due.into()) },
            None => wire::Timer { name, body: Vec::new(), due: None },
        });
        Self {
            note: output.note,
            value: output.value,
            messages: output.messages.into_iter().map(wire::Message::from).collect(),
            timers: timers.collect(),
            state: match output.state {
                StateChange::Keep => wire::StateChange::Keep,
                StateChange::Set(state) => wire::StateChange::Set(state),
                StateChange::Delete => wire::StateChange::Delete,
            },
            ignored: output.ignored,
            successor: output.successor.map(|Successor { flow, input }| wire::Successor { flow, input }),
        }
    }
}

impl From<Message> for wire::Message {
    fn from(message: Message) -> Self {
        Self {
            destination: message.destination,
            body: message.body,
            content_type: message.content_type,
            headers: message.headers.into_iter().map(wire::Header::from).collect(),
            ordering_key: message.ordering_key,
            idempotency_key: message.idempotency_key,
            due: message.due.into(),
            expire_at: message.expire_at.map(Timestamp::as_millis),
        }
    }
}

impl From<steps::ErrorKind> for StepErrorKind {
    fn from(kind: steps::ErrorKind) -> Self {
        match kind {
            steps::ErrorKind::Uncertain => Self::Uncertain,
            steps::ErrorKind::Failed => Self::Failed,
            steps::ErrorKind::Expired => Self::Expired,
            // Only the executor in `step.rs` needs to know whether the whole run was cancelled, or just this step.
            steps::ErrorKind::Cancelled | steps::ErrorKind::RunCancelled => Self::Cancelled,
            steps::ErrorKind::TooLarge => Self::TooLarge,
            steps::ErrorKind::TimedOut => Self::TimedOut,
            steps::ErrorKind::Refused => Self::Refused,
        }
    }
}

impl From<Due> for wire::Due {
    fn from(due: Due) -> Self {
        match due {
            Due::Now => wire::Due::Now,
            Due::After(delay) => wire::Due::After(millis(delay)),
            Due::At(time) => wire::Due::At(time.as_millis()),
        }
    }
}

impl From<Failure> for wire::Failure {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Retry { delay, reason } => wire::Failure::Retry(wire::Retry { delay: delay.map(millis), reason }),
            Failure::RetryStep { index, delay, reason } => {
                wire::Failure::RetryStep((index, wire::Retry { delay: Some(millis(delay)), reason }))
            }
            Failure::Step { kind: StepErrorKind::Cancelled, reason, .. } => wire::Failure::Cancelled(reason),
            // A step's outcome is recorded, so running the flow again would only meet the same failure.
            Failure::Reject(reason) | Failure::Step { reason, .. } => wire::Failure::Reject(reason),
            Failure::InvalidInput(reason) => wire::Failure::InvalidInput(reason),
            Failure::Other(reason) => wire::Failure::Other(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn delays_are_rounded_up() {
        assert!(matches!(Due::After(Duration::from_micros(1_001)).into(), wire::Due::After(2)));
    }
}
