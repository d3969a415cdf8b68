//! The text form of steps, and `forebay run show --step`, which prints one with its whole request and response.
//!
//! The host has masked what the token may not see. Bodies come from other parties, so they are indented: no line of one
//! can pass for a header or for the response.

use std::fmt::Write as _;
use std::time::Duration;

use forebay_api::{self as api, StepState};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::message::MessageState;
use forebay_core::model::step::{StepError, StepKind};

use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{NONE, display_or, format_headers_and_body, plural, print_as, sanitize, sanitize_indented};

pub(super) async fn show(client: &Client, id: WorkItemId, number: u32, host: &HostArguments) -> Result<(), CliError> {
    let query =
        Query::new(format!("/api/v1/executions/{id}")).param("journal", Some(true)).param("from_step", Some(number));
    let api::ExecutionDetail { execution, journal, .. } = client.get(query.as_str()).await?.json()?;
    if execution.journal_pruned {
        return Err(CliError::Failed(format!("the steps of {id} have been deleted after `retention.journals_days`")));
    }
    let Some(step) = journal.into_iter().flat_map(|journal| journal.steps).find(|step| step.number == number) else {
        let steps = plural(execution.step_count, "step");
        return Err(CliError::Usage(format!("execution {id} has no step {number}: it has {steps}, numbered from 0")));
    };
    let summary = execution.steps.iter().find(|summary| summary.number == number);
    let text = summary.map(format_step).unwrap_or_default() + &format_exchange(&step);
    Ok(print_as(host.json, &step, &text)?)
}

fn format_exchange(step: &api::JournalStep) -> String {
    let verb = step.method.as_deref().unwrap_or(step.kind.as_str());
    let title = format!("request: {verb} {} {}", step.target, step.path.as_deref().unwrap_or_default());
    let mut headers = step.headers.clone();
    if !step.content_type.is_empty() {
        headers.insert(0, api::HeaderValue { name: "content-type".to_owned(), value: Some(step.content_type.clone()) });
    }
    let mut text = format_part(&title, &headers, &step.body);
    if !step.attachments.is_empty() {
        let _ = writeln!(text, "  (the host inserts {} of blobs)", plural(step.attachments.len(), "range"));
    }
    if let Some(api::StepResponse { status, headers, body, blob, .. }) = &step.response {
        let title =
            if step.kind == StepKind::Request { format!("response: HTTP {status}") } else { "result:".to_owned() };
        text += &format_part(&title, headers, body);
        if let Some(blob) = blob {
            let _ = writeln!(text, "  (the body is in {}, and has {})", blob.id, plural(blob.size, "byte"));
        } else if body.data.is_empty() && body.bytes > 0 {
            text += "  (the headers and the body are hidden from this token)\n";
        }
    } else if let Some(error) = &step.error {
        let _ = writeln!(text, "\nerror: {}", sanitize_indented(&format_error(error), 2));
    } else if step.finished_at.is_none() {
        text += "\nno response yet\n";
    }
    text
}

/// Formats the kind and the message, which may start with the kind itself.
fn format_error(error: &StepError) -> String {
    let prefix = format!("{}: ", error.kind);
    format!("{prefix}{}", error.message.strip_prefix(prefix.as_str()).unwrap_or(&error.message))
}

fn format_part(title: &str, headers: &[api::HeaderValue], body: &api::Body) -> String {
    let mut text = format!("\n{}\n", sanitize(title.trim_end()));
    for line in format_headers_and_body(headers, body).lines().skip(1) {
        let indent = if line.is_empty() { "" } else { "  " };
        let _ = writeln!(text, "{indent}{line}");
    }
    text
}

/// Formats what a step does. Further lines have its outcome or what it is waiting for, and its failed attempts.
pub(super) fn format_step(step: &api::Step) -> String {
    let verb = step.method.as_deref().unwrap_or(step.kind.as_str());
    let words = [verb, &step.target, step.path.as_deref().unwrap_or_default()];
    let title = Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" ");
    let reused = if step.reused { " (reused from the replayed execution)" } else { "" };
    let mut text = format!("step {:<3} {}{reused}\n", step.number, sanitize(title.trim_end()));
    let _ = writeln!(text, "         {}", sanitize_indented(&format_outcome(step), 11));
    if let Some(excerpt) = step.excerpt.as_deref().filter(|excerpt| !excerpt.is_empty()) {
        let _ = writeln!(text, "         {}", sanitize(excerpt));
    }
    for api::Attempt { number, started_at, error, .. } in &step.failed_attempts {
        let _ = writeln!(text, "         attempt {number} at {started_at}: {}", sanitize(&display_or(error, NONE)));
    }
    text
}

/// Formats how a step has ended, unless that is with a status or it is pending.
pub(crate) fn format_ending(step: &api::Step) -> Option<String> {
    Some(match (step.kind, step.state, &step.error) {
        _ if step.refused => "refused, because the run was cancelled".to_owned(),
        // The flow has stopped waiting for the step, as when it has lost a race, so this is not shown as a failure.
        (_, StepState::Withdrawn, Some(error)) => error.message.clone(),
        (.., Some(error)) => format_error(error),
        (StepKind::Timer, ..) => "fired".to_owned(),
        // A step that writes records has a status only if one of its conditions was not met.
        (StepKind::Records, ..) if step.status.is_some() => "conflict, so nothing was written".to_owned(),
        (_, StepState::Pending, _) => return None,
        (_, StepState::Completed, _) if step.status.is_some() => return None,
        (_, state, _) => state.as_str().replace('_', " "),
    })
}

fn format_outcome(step: &api::Step) -> String {
    let mut parts = vec![format_ending(step).unwrap_or_else(|| match (&step.waiting, step.status) {
        (Some(waiting), _) => format_pending(step, waiting),
        (None, Some(status)) => format!("HTTP {status}"),
        (None, None) => step.state.to_string(),
    })];
    parts.extend(step.redirected_to.as_ref().map(|target| format!("redirected to {target}")));
    parts.extend(step.blob.map(|blob| format!("body in {} ({} bytes)", blob.id, blob.size)));
    let is_instant = step.refused || matches!(step.kind, StepKind::Timer | StepKind::Records | StepKind::Continue);
    parts.extend(step.finished_at.map(|at| match is_instant {
        true => format!("at {at}"),
        false => format!("started {}, took {}", step.started_at, format_duration(at.since(step.started_at))),
    }));
    parts.extend(step.attempts.filter(|attempts| *attempts > 1).map(|attempts| plural(attempts, "attempt")));
    let relation = if step.kind == StepKind::Continue { "as" } else { "child" };
    parts.extend(step.child.as_ref().map(|child| format!("{relation} {} ({})", child.id, child.status)));
    parts.extend(step.signal_id.map(|event| format!("signal {event}")));
    parts.join("; ")
}

fn format_pending(
    step: &api::Step,
    api::StepProgress { state, eligible_at, last_error }: &api::StepProgress,
) -> String {
    // A request gets a message only if it has had to wait or is retried. Without one, it was sent at once.
    let message = match step.message_id {
        Some(message) => message,
        None if step.kind == StepKind::Request => return format!("in flight since {}", step.started_at),
        None => return format!("waiting since {} until {eligible_at}", step.started_at),
    };
    let due = if *state == MessageState::Publishing { String::new() } else { format!(", due {eligible_at}") };
    let error = last_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
    format!("waiting: {state}{due}{error}; see `forebay message show {message}`")
}

fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        0 => format!("{} ms", duration.as_millis()),
        1..60 => format!("{:.1} s", duration.as_secs_f64()),
        seconds @ 60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3_600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_its_kind_once() {
        let error = StepError::account_changed();
        assert_eq!(format_error(&error), error.message);
        assert_eq!(format_error(&StepError::run_cancelled()), "run_cancelled: the run was cancelled");
    }
}
