//! Validates what a guest returns, and converts it to the host's types.
//!
//! [`validate_result`] checks the result of a flow: its messages, timers and state. [`validate_reads`] checks the keys
//! that the export `prepare` asks to have read. The guest is untrusted, and a violation fails its run with a message
//! for the pack's author. Output that passes validation can always be stored and sent.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::failure::{Failure, FailureClass, truncate_message};
use forebay_core::model::header::Header;
use forebay_core::model::message::limits::{
    HEADERS_MAX, check_content_type, check_header, check_idempotency_key, check_ordering_key,
};
use forebay_core::model::names::DestinationName;
use forebay_core::model::pack::{Manifest, Reader};
use forebay_core::model::reading::RequestedRead;
use forebay_core::model::step::StepError;
use forebay_core::model::time::{Due, Timestamp};
use http::Method;

use super::contract::{GuestResult, types};
use super::{EmittedMessage, FlowOutput, Outcome, RunOutcome, StateChange, TimerChange};

/// Notes and ignore reasons are truncated to this length.
const NOTE_BYTES_MAX: usize = 1_024;
const TIMER_NAME_BYTES_MAX: usize = 255;
/// Allowed methods. `TRACE` is excluded because it would echo the injected secrets back to the guest.
const METHODS: [Method; 7] =
    [Method::GET, Method::HEAD, Method::OPTIONS, Method::POST, Method::PUT, Method::PATCH, Method::DELETE];
/// Maximum length of a path and query.
pub(super) const PATH_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of keys per event, across all readers.
const KEYS_PER_EVENT_MAX: usize = 1_000;
const READ_KEY_BYTES_MAX: usize = 512;
/// Scheduling horizon of ten years.
pub(super) const FUTURE_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Longest delay for which a guest can throttle a destination.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(86_400);

/// Validates the result of a flow that began at `since` and started `steps` steps.
pub(super) fn validate_result(
    result: GuestResult<types::Output>,
    steps: u32,
    manifest: &Manifest,
    since: Timestamp,
) -> Outcome {
    match result {
        Ok(output) => validate_output(output, steps, manifest, since),
        // The flow asks for one of its requests to be sent again, because it has recognized the response as a transient
        // error. That is no failure of the run.
        Err(types::Failure::RetryStep((index, retry))) => {
            let delay = retry.delay.map(|millis| Duration::from_millis(millis).min(RETRY_DELAY_MAX));
            Ok(RunOutcome::RetryStep { index, delay, reason: truncate_message(retry.reason) })
        }
        // Whether this is a failure depends on whether the run itself was cancelled, which the caller knows.
        Err(types::Failure::Cancelled(reason)) => Ok(RunOutcome::Cancelled { reason: truncate_note(reason) }),
        Err(failure) => Err(convert_failure(failure)),
    }
}

fn validate_output(output: types::Output, steps: u32, manifest: &Manifest, since: Timestamp) -> Outcome {
    let types::Output { note, value, messages, timers, state, ignored, .. } = output;
    let note = note.map(truncate_note);
    let state = match state {
        types::StateChange::Keep => StateChange::Keep,
        types::StateChange::Set(state) => StateChange::Set(state.into()),
        types::StateChange::Delete => StateChange::Delete,
    };
    let count = messages.len() + timers.len();
    let limit = manifest.limits.messages;
    if ignored {
        if count > 0 || state != StateChange::Keep {
            return Err(bad_output("an ignored event cannot send messages or change timers or state"));
        }
        if value.is_some() {
            return Err(bad_output("an ignored event cannot have a result"));
        }
        return Ok(RunOutcome::Ignored { reason: note.unwrap_or_default() });
    }
    if count > limit as usize {
        return Err(bad_output(format!("emitted {count} messages and timers: `limits.messages` is {limit}")));
    }
    let timer_bytes: usize = timers.iter().map(|timer| timer.name.len() + timer.body.len()).sum();
    check_output_size(messages.iter().map(message_size).sum::<usize>() + timer_bytes, manifest)?;
    check_state(&state, manifest)?;
    let result = value.map(|value| validate_json(value, format_args!("the result"), manifest)).transpose()?;
    let messages =
        messages.into_iter().map(|message| validate_message(message, manifest, since)).collect::<Result<_, _>>()?;
    // A later change to a timer replaces an earlier one with the same name.
    let last_by_name: BTreeMap<_, _> = timers.into_iter().map(|timer| (timer.name.clone(), timer)).collect();
    let timers = last_by_name.into_values().map(|timer| validate_timer(timer, since)).collect::<Result<_, _>>()?;
    Ok(RunOutcome::Completed(FlowOutput { note, result, messages, timers, state, steps }))
}

fn check_state(change: &StateChange, manifest: &Manifest) -> Result<(), Failure> {
    match (change, manifest.state) {
        (StateChange::Set(_) | StateChange::Delete, None) => {
            Err(bad_output("the flow changes state: add a `[state]` table to pack.toml"))
        }
        (StateChange::Set(state), Some(policy)) if state.len() as u64 > policy.bytes_max => {
            Err(bad_output(format!("the state is {} bytes: `state.max_kib` allows {}", state.len(), policy.bytes_max)))
        }
        (StateChange::Keep, None) | (_, Some(_)) => Ok(()),
    }
}

/// Checks that `bytes` is JSON within `limits.response_kib`. `what` names it in the error, which does not quote it.
pub(super) fn validate_json(bytes: Vec<u8>, what: fmt::Arguments<'_>, manifest: &Manifest) -> Result<Bytes, Failure> {
    let size = bytes.len();
    let limit = manifest.limits.response_bytes;
    if size as u64 > limit {
        return Err(bad_output(format!(
            "{what} is {size} bytes, which exceeds {limit}: pass a reference to the data, or raise `limits.response_kib`"
        )));
    }
    match forebay_core::json::check(&bytes) {
        Ok(()) => Ok(bytes.into()),
        Err(error) if forebay_core::json::is_too_deep(&error) => {
            let levels = forebay_core::json::LEVELS_MAX;
            Err(bad_output(format!("{what} is nested too deeply: the limit is {levels} levels")))
        }
        Err(error) => Err(bad_output(format!("{what} is not valid JSON: {error}"))),
    }
}

/// Converts an error that the guest has returned. `RetryStep` and `Cancelled` get here only from exports other than
/// `run`, which have no steps, and count as a plain retry and a rejection there.
pub(super) fn convert_failure(failure: types::Failure) -> Failure {
    let (class, reason) = match failure {
        types::Failure::Retry(retry) | types::Failure::RetryStep((_, retry)) => {
            (FailureClass::Retry { delay: retry.delay.map(Duration::from_millis) }, retry.reason)
        }
        types::Failure::Reject(reason) if is_change_of_account(&reason) => (FailureClass::AccountChanged, reason),
        types::Failure::Reject(reason) | types::Failure::Cancelled(reason) => (FailureClass::Rejected, reason),
        types::Failure::InvalidInput(reason) => (FailureClass::InvalidInput, reason),
        types::Failure::Other(reason) => (FailureClass::Retry { delay: None }, reason),
    };
    Failure::new(class, if reason.is_empty() { "the guest gave no reason".to_owned() } else { reason })
}

/// Returns `true` if `reason` reports a step that was refused after a change of account.
///
/// The SDKs report an uncaught error as the rejection `step N (LABEL) failed: MESSAGE`, and may add its place in the
/// source. A guest sees this error as `refused`, so only its message identifies it.
fn is_change_of_account(reason: &str) -> bool {
    reason.split_once(") failed: ").is_some_and(|(_, message)| {
        [StepError::account_changed(), StepError::disconnected()]
            .iter()
            .any(|error| message.starts_with(&error.message))
    })
}

pub(super) fn check_output_size(bytes: usize, manifest: &Manifest) -> Result<(), Failure> {
    let limit = manifest.limits.output_bytes;
    if bytes as u64 > limit {
        return Err(bad_output(format!("returned {bytes} bytes: `limits.output_kib` allows {limit}")));
    }
    Ok(())
}

fn message_size(message: &types::Message) -> usize {
    let headers: usize = message.headers.iter().map(|header| header.name.len() + header.value.len()).sum();
    let keys = [&message.ordering_key, &message.idempotency_key].into_iter().flatten().map(String::len).sum::<usize>();
    message.destination.len() + message.body.len() + message.content_type.len() + headers + keys
}

fn validate_timer(timer: types::Timer, since: Timestamp) -> Result<TimerChange, Failure> {
    let types::Timer { name, body, due } = timer;
    if !(1..=TIMER_NAME_BYTES_MAX).contains(&name.len()) {
        let bytes = name.len();
        return Err(bad_output(format!("timer name is {bytes} bytes long (expected 1 to {TIMER_NAME_BYTES_MAX})")));
    }
    Ok(match due {
        Some(due) => TimerChange::Set { name, body: body.into(), due: validate_due(due, since)? },
        None => TimerChange::Cancel { name },
    })
}

pub(super) fn validate_due(due: types::Due, since: Timestamp) -> Result<Due, Failure> {
    match due {
        types::Due::Now => Ok(Due::Now),
        types::Due::After(millis) if u128::from(millis) <= FUTURE_MAX.as_millis() => {
            Ok(Due::After(Duration::from_millis(millis)))
        }
        types::Due::After(_) => Err(bad_output("delay exceeds ten years")),
        types::Due::At(millis) => Ok(Due::At(validate_timestamp(millis, since)?)),
    }
}

/// The error continues a sentence that begins with "the request".
pub(super) fn validate_method(name: &str) -> Result<Method, &'static str> {
    let method = METHODS.into_iter().find(|allowed| allowed.as_str() == name);
    method.ok_or("must use GET, HEAD, OPTIONS, POST, PUT, PATCH or DELETE")
}

pub(super) fn validate_headers(headers: Vec<types::Header>) -> Result<Vec<Header>, Failure> {
    if headers.len() > HEADERS_MAX {
        return Err(bad_output(format!("message has {} headers (maximum {HEADERS_MAX})", headers.len())));
    }
    headers.into_iter().map(|header| check_header(&header.name, header.value.into()).map_err(failed_check)).collect()
}

fn validate_message(message: types::Message, manifest: &Manifest, since: Timestamp) -> Result<EmittedMessage, Failure> {
    let due = validate_due(message.due, since)?;
    Ok(EmittedMessage {
        // `type:TYPE` addresses the destinations that subscribe to a type of message, which the manifest cannot list.
        destination: match DestinationName::parse_subscribers(&message.destination) {
            Some(subscribers) => subscribers.map_err(failed_check)?,
            None => validate_destination(&message.destination, manifest)?,
        },
        body: Bytes::from(message.body),
        content_type: check_content_type(message.content_type).map_err(failed_check)?,
        headers: validate_headers(message.headers)?,
        ordering_key: message.ordering_key.map(check_ordering_key).transpose().map_err(failed_check)?,
        idempotency_key: message.idempotency_key.map(check_idempotency_key).transpose().map_err(failed_check)?,
        due,
        expire_at: message.expire_at.map(|millis| validate_timestamp(millis, since)).transpose()?,
    })
}

pub(super) fn validate_destination(name: &str, manifest: &Manifest) -> Result<DestinationName, Failure> {
    manifest.destination_names().find(|declared| declared.as_str() == name).cloned().ok_or_else(|| {
        let declared = Vec::from_iter(manifest.destination_names().map(DestinationName::as_str)).join(", ");
        bad_output(format!("cannot send to `{name:.80}`, which is not in the manifest's `destinations` [{declared}]"))
    })
}

fn validate_timestamp(millis: i64, since: Timestamp) -> Result<Timestamp, Failure> {
    let time = Timestamp::from_millis(millis);
    if millis < 0 || time > since + FUTURE_MAX {
        return Err(bad_output("timestamp is before 1970 or more than ten years in the future"));
    }
    Ok(time)
}

fn truncate_note(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(NOTE_BYTES_MAX));
    text
}

pub(super) fn bad_output(message: impl Into<String>) -> Failure {
    Failure::new(FailureClass::BadOutput, message)
}

/// Like [`bad_output`], with the message of the error that a check has returned.
pub(super) fn failed_check(error: impl fmt::Display) -> Failure {
    bad_output(error.to_string())
}

/// Validates the reads requested by `prepare`, merging them per reader and removing duplicate keys.
pub(super) fn validate_reads(
    result: GuestResult<Vec<types::Read>>,
    manifest: &Manifest,
) -> Result<Vec<RequestedRead>, Failure> {
    let reads = result.map_err(convert_failure)?;
    let key_count: usize = reads.iter().map(|read| read.keys.len()).sum();
    if key_count > KEYS_PER_EVENT_MAX {
        return Err(bad_output(format!("requested {key_count} keys (maximum {KEYS_PER_EVENT_MAX} per event)")));
    }
    let mut merged: Vec<RequestedRead> = Vec::new();
    let mut seen = HashSet::new();
    for read in reads {
        let reader = &find_reader(&read.reader, manifest)?.name;
        let index = match merged.iter().position(|request| request.reader == *reader) {
            Some(index) => index,
            None => {
                merged.push(RequestedRead { reader: reader.clone(), keys: Vec::new() });
                merged.len() - 1
            }
        };
        for key in read.keys {
            if !(1..=READ_KEY_BYTES_MAX).contains(&key.len()) {
                let bytes = key.len();
                return Err(bad_output(format!(
                    "key for reader `{reader}` is {bytes} bytes long (expected 1 to {READ_KEY_BYTES_MAX})"
                )));
            }
            if seen.insert((index, key.clone())) {
                merged[index].keys.push(key);
            }
        }
    }
    merged.retain(|request| !request.keys.is_empty());
    Ok(merged)
}

fn find_reader<'m>(name: &str, manifest: &'m Manifest) -> Result<&'m Reader, Failure> {
    manifest.reader(name).ok_or_else(|| {
        let declared: Vec<&str> = manifest.readers.iter().map(|reader| reader.name.as_str()).collect();
        bad_output(format!("reader `{name:.80}` is not in the manifest's `readers` [{}]", declared.join(", ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncaught_change_of_account_keeps_its_class() {
        let class = |reason: String| convert_failure(types::Failure::Reject(reason)).class;
        for error in [StepError::account_changed(), StepError::disconnected()] {
            let reason = format!("step 2 (GET to `crm`) failed: {} (at src/pack.ts:4)", error.message);
            assert_eq!(class(reason.clone()), FailureClass::AccountChanged);
            // A child can have another connection than its parent.
            let of_parent = format!("step 0 (child) failed: the child run_1 failed (account_changed): {reason}");
            assert_eq!(class(of_parent), FailureClass::Rejected);
        }
        for other in ["status 404", "account_changed: said a webhook"] {
            assert_eq!(class(format!("step 2 (GET to `crm`) failed: {other}")), FailureClass::Rejected);
        }
    }
}
