//! Builds the JSON report that a unit test receives after each request to its simulated host.
//!
//! The report lists everything that the test's runs have done so far, and the `TestHost` of each SDK parses it. Bodies
//! and the values of headers are in base64, and times in milliseconds.

use std::ops::Range;

use data_encoding::BASE64;
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::header::Header;
use forebay_core::model::journal::Step;
use forebay_core::model::record::Record;
use forebay_core::model::run_log::LogSegment;
use forebay_core::model::step::Operation;
use forebay_core::model::time::{Due, Timestamp};
use forebay_wasm::{FlowOutput, RunOutcome, StateChange, TimerChange};
use serde_json::{Value, json};

use crate::memory_host::{HostedRun, MemoryHost, RunIndex};

/// Describes the whole host. `submitted` are the runs that the current request has created.
pub(super) fn report(host: &MemoryHost, submitted: Range<RunIndex>) -> Value {
    let sent = host.stubs.sent.lock();
    let requests = sent.iter().map(|sent| {
        json!({
            "to": sent.to,
            "connection": sent.connection,
            "method": sent.method,
            "path": sent.path,
            "url": sent.url,
            "headers": headers(&sent.headers),
            "body": BASE64.encode(&sent.body),
            "stream": sent.stream,
            "is_aborted": sent.is_aborted,
        })
    });
    let shared = host.tenant_scopes();
    // A test asks for the state of its latest event.
    let latest = host.runs.iter().rfind(|run| !run.family.is_descendant && run.rerun.input.timer.is_none());
    let state_scopes = latest.map_or_else(|| shared.clone(), |run| run.rerun.input.accounts.visible_scopes());
    let of_connections =
        host.connection_records().into_iter().map(|(id, records)| (id.to_string(), values(records, host.now)));
    let signals = host.signals().filter(|(_, is_consumed)| !is_consumed);
    json!({
        "now": host.now.as_millis(),
        "submitted": Value::from_iter(submitted),
        "runs": Value::from_iter(host.runs.iter().map(run)),
        "requests": Value::from_iter(requests),
        "unused_responses": host.stubs.unused_count(),
        "signals": Value::from_iter(signals.map(|(address, _)| json!({ "name": address.name, "key": address.key }))),
        "callbacks": Vec::from_iter(host.callbacks().iter().map(|(url, _)| url)),
        "records": values(host.records.visible(&shared), host.now),
        "connection_records": Value::Object(of_connections.collect()),
        "states": values(host.states.visible(&state_scopes), host.now),
    })
}

fn run(run: &HostedRun) -> Value {
    let (output, failure) = match &run.outcome {
        Some(Ok(RunOutcome::Completed(completed))) => (Some(output(completed)), None),
        Some(Ok(RunOutcome::Ignored { reason })) => {
            let mut ignored = output(&FlowOutput { note: Some(reason.clone()), ..FlowOutput::EMPTY });
            ignored["ignored"] = true.into();
            (Some(ignored), None)
        }
        // The flow has ended with the error of a cancellation. Unless the run itself was cancelled, that is a failure.
        Some(Ok(RunOutcome::Cancelled { reason })) => (None, Some((FailureClass::Rejected.as_str(), reason.as_str()))),
        Some(Err(failure)) => (None, Some((failure.class.as_str(), failure.message.as_str()))),
        Some(Ok(RunOutcome::Unanswered | RunOutcome::RetryStep { .. })) | None => (None, None),
    };
    let (status, failure) = match failure {
        _ if run.rerun.cancellation == Cancellation::Completed => {
            ("cancelled", Some(("cancelled", failure.map_or("the run was cancelled", |(_, message)| message))))
        }
        Some(_) => ("failed", failure),
        None if run.has_ended() => ("succeeded", None),
        None if run.has_begun => ("waiting", None),
        None => ("queued", None),
    };
    let input = &run.rerun.input;
    json!({
        // A flow can continue in a new execution, its successor. All executions of such a chain are one run to the
        // user, and have the ID of the first.
        "id": run.family.chain,
        "route": input.event.route,
        "source_key": input.event.source_key,
        "connection": input.accounts.owner.as_ref().map(|owner| &owner.connection),
        "is_timer": input.timer.is_some(),
        "status": status,
        "output": output,
        "failure": failure.map(|(class, message)| json!({ "class": class, "message": message })),
        "steps": Value::from_iter(run.journal.iter().map(step)),
        "children": Vec::from_iter(run.family.children.values()),
        "successor": run.family.successor,
        "tags": run.tags.as_slice(),
        "progress": run.progress.as_ref().map(|progress| BASE64.encode(progress.json())),
        "emitted": Value::from_iter(run.emitted.iter().map(|emitted| json!([emitted.name, BASE64.encode(&emitted.value)]))),
        "log": Vec::from_iter(run.log.values().cloned().flat_map(LogSegment::into_lines)),
    })
}

/// Describes a step. The contents of a request are among the attempts instead.
fn step(step: &Step) -> Value {
    let operation = &step.operation;
    let mut described = json!({ "kind": operation.kind(), "name": operation.target(), "key": operation.key() });
    match operation {
        Operation::Child(_) | Operation::Signal { .. } => described["body"] = BASE64.encode(operation.body()).into(),
        // This is the flow's response to the sender of its webhook. It is shown only if the step has succeeded.
        Operation::Respond(response) if step.response().is_some() => {
            described["status"] = response.status.into();
            described["headers"] = headers(&response.headers);
            described["body"] = BASE64.encode(&response.body).into();
        }
        // The step has created a URL at which the flow can be called back, and its outcome is that URL.
        Operation::Callback => {
            described["key"] = step.response().map(|response| String::from_utf8_lossy(&response.body)).into();
        }
        _ => {}
    }
    described
}

fn output(output: &FlowOutput) -> Value {
    let messages = output.messages.iter().map(|message| {
        json!({
            "destination": message.destination,
            "body": BASE64.encode(&message.body),
            "content_type": message.content_type,
            "headers": headers(&message.headers),
            "ordering_key": message.ordering_key,
            "idempotency_key": message.idempotency_key,
            "due": due(message.due),
            "expire_at": message.expire_at.map(Timestamp::as_millis),
        })
    });
    let timers = output.timers.iter().map(|timer| match timer {
        TimerChange::Set { name, body, due: time } => (name, json!({ "due": due(*time), "body": BASE64.encode(body) })),
        TimerChange::Cancel { name } => (name, Value::Null),
    });
    let mut described = json!({
        "note": output.note,
        "ignored": false,
        "result": output.result.as_ref().map(|result| BASE64.encode(result)),
        "messages": Value::from_iter(messages),
        "timers": Value::from_iter(timers),
    });
    match &output.state {
        StateChange::Keep => {}
        StateChange::Set(state) => described["state"] = BASE64.encode(state).into(),
        StateChange::Delete => described["state"] = Value::Null,
    }
    described
}

fn due(due: Due) -> Value {
    match due {
        Due::Now => json!({}),
        Due::After(delay) => json!({ "after": delay.as_millis() as u64 }),
        Due::At(at) => json!({ "at": at.as_millis() }),
    }
}

fn headers(headers: &[Header]) -> Value {
    headers.iter().map(|header| json!([header.name, BASE64.encode(&header.value)])).collect()
}

/// Returns the pairs of key and value of the records that have not expired.
fn values(records: Vec<(&String, &Record)>, now: Timestamp) -> Value {
    let live = records.into_iter().filter(|(_, record)| record.expire_at.is_none_or(|expire_at| now < expire_at));
    live.map(|(key, record)| json!([key, BASE64.encode(&record.value)])).collect()
}
