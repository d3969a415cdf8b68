//! The built-in flow of a pack whose manifest has `[forward]`, which sends each event to all its destinations.
//!
//! It is native, so it needs no toolchain or WebAssembly instance and never copies a body. Like a pack's own code, it
//! depends only on the event and the manifest, so executing it again gives the same messages.
//!
//! With a real component, building the host would need a wasm toolchain or a checked-in binary, and a large webhook
//! would exceed a guest's limits.

use forebay_core::model::event::Event;
use forebay_core::model::failure::Failure;
use forebay_core::model::header::Header;
use forebay_core::model::message::limits::{HEADERS_MAX, check_received_header};
use forebay_core::model::message::{BODY_BYTES_MAX, TYPE_HEADER, type_header};
use forebay_core::model::pack::{Forward, Manifest, Ordering};
use forebay_core::model::time::Due;

use super::output::bad_output;
use super::{EmittedMessage, FlowOutput, RunOutcome};

/// Largest body that can be forwarded.
pub const FORWARD_BYTES_MAX: usize = BODY_BYTES_MAX;

/// Forwards `event` and those that it has collected, oldest first, apart from those whose types are filtered out.
pub(super) fn run(forward: &Forward, manifest: &Manifest, event: &Event) -> Result<RunOutcome, Failure> {
    let mut messages = Vec::new();
    for event in std::iter::once(event).chain(&event.collected).filter(|event| is_wanted(forward, event)) {
        messages.extend(copies(manifest, event)?);
    }
    // A forwarding pack has at least one destination.
    if messages.is_empty() {
        return Ok(RunOutcome::Ignored { reason: "the event's type is not in `types`".to_owned() });
    }
    Ok(RunOutcome::Completed(FlowOutput { messages, ..FlowOutput::EMPTY }))
}

fn is_wanted(forward: &Forward, event: &Event) -> bool {
    let event_type = event.event_type.as_deref().unwrap_or_default();
    forward.types.is_empty() || forward.types.iter().any(|pattern| pattern.matches(event_type))
}

/// Returns one message per destination.
fn copies(manifest: &Manifest, event: &Event) -> Result<Vec<EmittedMessage>, Failure> {
    if event.body.len() > FORWARD_BYTES_MAX {
        return Err(bad_output(format!("cannot forward {} bytes (maximum {FORWARD_BYTES_MAX})", event.body.len())));
    }
    // An ordered destination gets messages with the same ordering key one after another. If all events of the route
    // must stay in order, they share one key. Otherwise only those of the same source do.
    let is_serial = manifest.routes.iter().any(|route| route.path == event.route && route.ordering == Ordering::Route);
    let ordering_key = if is_serial { Some(event.route.to_string()) } else { event.source_key.clone() };
    let headers = headers(event);
    if headers.len() > HEADERS_MAX {
        return Err(bad_output(format!("cannot forward {} headers (maximum {HEADERS_MAX})", headers.len())));
    }
    let messages = manifest.destination_names().map(|destination| EmittedMessage {
        destination: destination.clone(),
        body: event.body.clone(),
        content_type: event.content_type.clone(),
        headers: headers.clone(),
        ordering_key: ordering_key.clone(),
        idempotency_key: None,
        due: Due::Now,
        expire_at: None,
    });
    Ok(messages.collect())
}

/// Returns the event's type and its stored headers, apart from those that only the host may set.
///
/// The query is one of them. It is not sent as a header, but appended to the destination's URL.
fn headers(event: &Event) -> Vec<Header> {
    let kept = event.headers.iter().filter(|header| header.name != TYPE_HEADER).map(on_one_line);
    let all = event.event_type.as_deref().map(type_header).into_iter().chain(kept);
    all.filter_map(|header| check_received_header(&header.name, header.value).ok()).collect()
}

/// Replaces line breaks by spaces. Only the JSON around an event list can have any, where they are whitespace.
fn on_one_line(header: &Header) -> Header {
    let value = header.value.iter().map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte });
    Header { name: header.name.clone(), value: value.collect() }
}
