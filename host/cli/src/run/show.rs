//! The text form of a run (RUN-3).

use std::fmt::Write as _;
use std::time::Duration;

use forebay_api as api;
use forebay_api::{RunStatus, StepState};
use forebay_core::model::flow::GuestUsage;
use forebay_core::model::message::MessageState;
use forebay_core::model::step::StepKind;

use crate::output::{
    NONE, Table, display_or, format_fields, format_generation, format_headers_and_body, join_any, optional, plural,
    sanitize, sanitize_indented,
};

/// Formats everything that `GET /api/v1/executions/{id}` returns.
pub(crate) fn format_detail(detail: &api::ExecutionDetail) -> String {
    let api::ExecutionDetail { execution: run, latest_execution, response, children, next_child, logs, .. } = detail;
    let mut text = format_run(run);
    if let Some(last) = latest_execution.filter(|last| Some(*last) != run.continued_as) {
        let _ = writeln!(text, "\nits latest execution is {last}");
    }
    if let Some(response) = response {
        let _ = write!(text, "\nresponse: HTTP {}", response.status);
        text += &format_headers_and_body(&response.headers, &response.body);
    }
    if !children.is_empty() {
        let mut table = Table::new(["CHILD", "STEP", "FLOW", "STATUS", "SOURCE"]);
        for child in children {
            table.row([&child.id, &child.step, &child.flow, &child.status, &display_or(&child.source_key, NONE)]);
        }
        let _ = write!(text, "\n{}", table.render());
    }
    if let Some(next) = next_child {
        let _ = writeln!(text, "more of its {} children: add --from-child {next}", run.child_count);
    }
    text + &format_logs(logs)
}

/// Formats a run as name-value pairs, followed by its steps.
pub(crate) fn format_run(run: &api::Execution) -> String {
    let failure = run.failure.as_ref().map(|failure| format!("{}: {}", failure.class, failure.message));
    let fields = format_fields(&[
        ("run", Some(&run.id)),
        ("status", Some(&run.status)),
        ("queued for", optional(&run.queued_for)),
        ("warning", optional(&format_refusals(run))),
        ("continued as", optional(&run.continued_as)),
        ("waiting for", optional(&format_waits(run))),
        ("next attempt", optional(&(run.status == RunStatus::Retrying).then_some(run.run_after))),
        ("result", optional(&run.result)),
        (if run.status == RunStatus::Failed { "failure" } else { "last failure" }, optional(&failure)),
        ("note", optional(&run.note)),
        ("event", Some(&run.event_id)),
        ("origin", Some(&run.origin)),
        ("parent", optional(&run.parent_id)),
        ("first run", optional(&run.chain_id)),
        ("route", Some(&run.route)),
        ("type", Some(&run.work_type)),
        ("tenant", Some(&run.tenant)),
        ("pack", Some(&format_generation(&run.pack, run.generation))),
        ("source", optional(&run.source_key)),
        ("tags", optional(&join_any(&run.tags, " "))),
        ("journal", optional(&run.journal_pruned.then_some("deleted after `retention.journals_days`"))),
        ("class", Some(&run.queue_class)),
        ("projection", optional(&run.projection)),
        ("attempt", Some(&run.attempt)),
        ("failures", Some(&run.failures)),
        (
            "fuel",
            optional(&run.usage.map(|usage| format!("{} of {} between two awaits", usage.fuel, usage.fuel_limit))),
        ),
        ("memory", optional(&run.usage.map(format_memory))),
        ("leased until", optional(&run.lease_until)),
        ("created", Some(&run.created_at)),
        ("finished", optional(&run.finished_at)),
        ("replay of", optional(&run.replay_of)),
        ("replayed", optional(&run.replayed_at)),
        ("output", optional(&run.output_sha256)),
        ("read", optional(&run.reads.as_ref().map(format_reads))),
    ]);
    let separator = if run.steps.is_empty() { "" } else { "\n" };
    fields + separator + &run.steps.iter().map(format_step).collect::<String>() + &format_omitted_steps(run)
}

/// Formats a warning about the steps that a cancellation has refused, if there are any.
pub(crate) fn format_refusals(run: &api::Execution) -> Option<String> {
    let steps = plural(run.refused_step_count, "step");
    (run.refused_step_count > 0).then(|| format!("the cancellation refused {steps}: a clean-up needs `compensate`"))
}

/// Formats how a step has ended, unless that is with a status or it is pending.
pub(crate) fn format_ending(step: &api::Step) -> Option<String> {
    Some(match (step.kind, step.state, &step.error) {
        _ if step.refused => "refused, because the run was cancelled".to_owned(),
        (_, StepState::Withdrawn, Some(error)) => error.message.clone(),
        (.., Some(error)) => format!("{}: {}", error.kind, error.message),
        (StepKind::Timer, ..) => "fired".to_owned(),
        (StepKind::Records, ..) if step.status.is_some() => "conflict, so nothing was written".to_owned(),
        (_, StepState::Pending, _) => return None,
        (_, StepState::Completed, _) if step.status.is_some() => return None,
        (_, state, _) => state.as_str().replace('_', " "),
    })
}

fn format_memory(usage: GuestUsage) -> String {
    format!("{} KiB of {} MiB", usage.memory_bytes >> 10, usage.memory_limit_bytes >> 20)
}

/// Formats a line about the steps that a run's summary leaves out, if there are any.
fn format_omitted_steps(api::Execution { id, step_count, steps, .. }: &api::Execution) -> String {
    match (*step_count as usize).saturating_sub(steps.len()) {
        0 => String::new(),
        omitted => {
            format!("{omitted} of {step_count} steps are not shown: see `forebay run show {id} --from-step N`\n")
        }
    }
}

/// Formats how far a run has come, as in `3/4 steps, signal decision (key 7)`.
pub(crate) fn format_progress(progress: &api::Progress) -> String {
    let done = progress.pending_step_count.map(|pending| format!("{}/", progress.step_count.saturating_sub(pending)));
    let wait = progress.waiting_for.as_ref().map(|wait| format!(", {}", format_wait(wait)));
    format!("{}{}{}", done.unwrap_or_default(), plural(progress.step_count, "step"), wait.unwrap_or_default())
}

/// Formats the state of a signal.
pub(crate) fn format_signal(api::Signal { name, state, consumed_by, expire_at }: &api::Signal) -> String {
    match (state, consumed_by) {
        (_, Some(run)) => format!("{name}, consumed by {run}"),
        (api::SignalState::Kept, None) => format!("{name}, kept until {expire_at}"),
        (_, None) => format!("{name}, {state}"),
    }
}

fn format_waits(run: &api::Execution) -> Option<String> {
    let mut lines = Vec::from_iter(run.waiting_for.iter().map(|wait| match (wait.kind, wait.until) {
        (StepKind::Request, Some(at)) => format!("{}, next attempt at {at}", format_wait(wait)),
        (_, Some(until)) => format!("{} until {until}", format_wait(wait)),
        (_, None) => format_wait(wait),
    }));
    let more = (run.pending_step_count as usize).saturating_sub(lines.len());
    lines.extend((!lines.is_empty() && more > 0).then(|| format!("and {more} more")));
    (!lines.is_empty()).then(|| lines.join("\n"))
}

fn format_wait(api::Wait { kind, target, key, .. }: &api::Wait) -> String {
    match (kind, key) {
        (StepKind::Request, _) => format!("request to {target}"),
        (StepKind::Wait, _) if target == forebay_core::model::signal::CALLBACK_SIGNAL => "callback".to_owned(),
        (StepKind::Wait, Some(key)) => format!("signal {target} (key {})", sanitize(key)),
        (StepKind::Call, _) => format!("child {target}"),
        _ => kind.to_string(),
    }
}

/// Formats what a step does. Further lines have its outcome or what it is waiting for, and its failed attempts.
fn format_step(step: &api::Step) -> String {
    let verb = step.method.as_deref().unwrap_or(step.kind.as_str());
    let words = [verb, &step.target, step.path.as_deref().unwrap_or_default()];
    let title = Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" ");
    let reused = if step.reused { " (from the previous run)" } else { "" };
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
    let message = match step.message_id {
        Some(message) => message,
        None if step.kind == StepKind::Request => return format!("in flight since {}", step.started_at),
        None => return format!("waiting since {} until {eligible_at}", step.started_at),
    };
    let due = if *state == MessageState::Publishing { String::new() } else { format!(", due {eligible_at}") };
    let error = last_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
    format!("waiting: {state}{due}{error}; see `forebay message why {message}`")
}

fn format_duration(duration: Duration) -> String {
    match duration.as_secs() {
        0 => format!("{} ms", duration.as_millis()),
        1..60 => format!("{:.1} s", duration.as_secs_f64()),
        seconds @ 60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3_600, seconds / 60 % 60),
    }
}

/// Formats the results of a run's batch reads, with their sizes.
fn format_reads(reads: &api::Reads) -> String {
    if !reads.recorded {
        return format!("{} readings, too large to store or hidden from this token", reads.count);
    }
    let record = |record: &api::ReadRecord| match &record.value {
        Some(value) => format!("{} {} ({} bytes)", record.reader, record.key, value.bytes),
        None => format!("{} {} (none)", record.reader, record.key),
    };
    reads.records.iter().map(record).collect::<Vec<_>>().join(", ")
}

fn format_logs(logs: &api::Logs) -> String {
    let mut text = String::from(match logs {
        api::Logs { withheld: true, .. } => "\nlog: hidden from this token\n",
        api::Logs { truncated: true, .. } => "\nlog (earlier lines were dropped):\n",
        api::Logs { lines, .. } if lines.is_empty() => "",
        _ => "\nlog:\n",
    });
    for api::LogLine { at, level, message, .. } in &logs.lines {
        // Further lines are indented, so that they cannot pass for another entry.
        let message = Vec::from_iter(message.lines().map(sanitize)).join("\n    ");
        let _ = writeln!(text, "{at} {:<5} {message}", level.as_str());
    }
    text
}
