//! `forebay run show`, and the text form of runs and executions.
//!
//! A run has several executions if its flow has continued with an empty journal, or an operator has replayed it. The
//! first execution has the run's ID. The command prints the run, and then one execution with its steps, children and
//! log. Other commands reuse the formatters.

use std::fmt::{Display, Write as _};

use clap::Args;
use forebay_api as api;
use forebay_api::RunStatus;
use forebay_core::model::flow::GuestUsage;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::step::StepKind;

use super::step::{self, format_step};
use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{
    NONE, Table, display_or, format_fields, format_generation, format_headers_and_body, join_any, optional, plural,
    sanitize,
};

/// Which part of which execution to show.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Options {
    /// Show the run's first execution, which has the run's ID, instead of the latest
    #[arg(long, requires = "id", conflicts_with = "pack")]
    first: bool,
    /// Show 100 steps from this one on, instead of the last and the unfinished ones
    #[arg(long, value_name = "N", requires = "id", conflicts_with = "pack")]
    from_step: Option<u32>,
    /// Show 100 children from this step on
    #[arg(long, value_name = "N", requires = "id", conflicts_with = "pack")]
    from_child: Option<u32>,
    /// Show only this step, with its whole request and response; needs the role `read`
    #[arg(long, value_name = "N", requires = "id", conflicts_with_all = ["pack", "from_step", "from_child"])]
    step: Option<u32>,
}

impl Options {
    /// The run's own ID selects its latest execution. The ID of a later execution selects that one.
    fn execution_id(self, id: WorkItemId, run: &api::Run) -> WorkItemId {
        if self.first {
            run.id
        } else if id == run.id {
            run.execution_id
        } else {
            id
        }
    }
}

pub(super) async fn run(id: WorkItemId, options: Options, host: &HostArguments) -> Result<(), CliError> {
    let client = Client::new(host)?;
    let path = format!("/api/v1/runs/{id}");
    if let Some(number) = options.step {
        // A token that may not read the run is refused the step too, and only that refusal names all that it lacks.
        let execution_id = match client.get_if_permitted(&path).await? {
            Some(response) => options.execution_id(id, &response.json()?),
            None => id,
        };
        return step::show(&client, execution_id, number, host).await;
    }
    let response = client.get(&path).await?;
    let run: api::Run = response.json()?;
    let execution_id = options.execution_id(id, &run);
    let query = Query::new(format!("/api/v1/executions/{execution_id}"))
        .param("from_step", options.from_step)
        .param("from_child", options.from_child);
    // The token of an application may read its runs, but not their executions. It then gets only the run.
    let Some(execution) = client.get_if_permitted(query.as_str()).await? else {
        return response.print(host, |run| format_run(&run));
    };
    let detail: api::ExecutionDetail = execution.json()?;
    let both = response.with_field("execution", &execution)?;
    both.print(host, |run| format!("{}\n{}", format_run(&run), format_detail(&run, &detail)))
}

/// Formats runs as a table.
pub(super) fn run_table(runs: &[api::ListedRun]) -> String {
    let mut table =
        Table::new(["RUN", "STARTED", "TENANT", "PACK", "FLOW", "STATUS", "WAITING", "PROGRESS", "TAGS", "ERROR"]);
    for api::ListedRun { run, tags, request_error, .. } in runs {
        let error = run.error.as_ref().map(ToString::to_string).or_else(|| request_error.clone());
        let owner = run.connection.as_ref().map_or_else(|| run.tenant.to_string(), |id| format!("{}/{id}", run.tenant));
        table.row([
            &run.id,
            &run.created_at,
            &owner,
            &run.pack,
            &run.flow,
            &run.status,
            &display_or(&run.waiting.as_ref().map(format_wait_reason), NONE),
            &display_or(&run.progress, NONE),
            &display_or(&join_any(tags, " "), NONE),
            &error.as_deref().and_then(|error| error.lines().next()).unwrap_or(NONE),
        ]);
    }
    table.render()
}

/// Formats a run as name-value pairs.
pub(super) fn format_run(run: &api::Run) -> String {
    let held = Vec::from_iter(run.waiting.iter().flat_map(|waiting| &waiting.held).map(format_held));
    format_fields(&[
        ("run", Some(&run.id)),
        ("status", Some(&run.status)),
        ("waiting", optional(&run.waiting.as_ref().map(format_waiting))),
        ("held", optional(&join_any(&held, "\n"))),
        ("advice", optional(&advice(run))),
        ("progress", optional(&run.progress)),
        ("result", optional(&run.result)),
        ("error", optional(&run.error)),
        ("collected by", optional(&run.collected_by)),
        ("displaced by", optional(&run.displaced_by)),
        ("tenant", Some(&run.tenant)),
        ("connection", optional(&run.connection)),
        ("pack", Some(&run.pack)),
        ("flow", Some(&run.flow)),
        ("started", Some(&run.created_at)),
        ("finished", optional(&run.finished_at)),
    ])
}

/// Says what lets a run go on, if it waits for a person.
fn advice(run: &api::Run) -> Option<String> {
    let waiting = run.waiting.as_ref()?;
    if !waiting.held.is_empty() {
        return Some(format!(
            "check with the API, then run: forebay run resolve {} --as retry|published|failed\n\
             with `published`, pass the API's response in --body: otherwise the step fails, and cannot get one later",
            run.id
        ));
    }
    (waiting.reason == api::WaitReason::Hold).then(|| {
        format!("a rewind or its tenant holds it: see `forebay rewind` and `forebay tenant show {}`", run.tenant)
    })
}

fn format_held(held: &api::HeldStep) -> String {
    let api::HeldStep { step, method, destination, path, .. } = held;
    let request = format!("{method} {destination} {}", path.as_deref().unwrap_or_default());
    format!("step {step}, {}, may have been carried out", request.trim_end())
}

/// Formats why a run waits and until when, as in `rate limit (crm) until 2030-01-31T08:00:00.000Z`.
pub(super) fn format_waiting(waiting: &api::Waiting) -> String {
    let until = waiting.until.map(|until| format!(" until {until}")).unwrap_or_default();
    format!("{}{until}", format_wait_reason(waiting))
}

fn format_wait_reason(waiting: &api::Waiting) -> String {
    let target = waiting.target.as_ref().map(|target| format!(" ({target})")).unwrap_or_default();
    format!("{}{target}", waiting.reason.as_str().replace('_', " "))
}

/// Formats everything about an execution that has not been said about its run.
fn format_detail(run: &api::Run, detail: &api::ExecutionDetail) -> String {
    let api::ExecutionDetail {
        execution, latest_execution, queued_behind, response, children, next_child, logs, ..
    } = detail;
    // These fields have already been printed for the run.
    let mut known = vec!["run", "tenant"];
    // The execution is read after the run, and may have gone on since.
    if execution.id == run.execution_id && execution.status == run.status {
        known.extend(["status", "queued for", "next attempt", "progress", "result", "finished"]);
        if run.error.is_some() {
            known.extend(["failure", "last failure"]);
        }
    }
    let mut text = format_execution_without(execution, &known);
    // If the latest execution is the direct successor, the field `continued as` has already named it.
    if let Some(latest) = latest_execution.filter(|latest| Some(*latest) != execution.continued_as) {
        let _ = writeln!(text, "\nthe run's latest execution is {latest}");
    }
    if let Some(head) = queued_behind {
        let _ = writeln!(text, "\nit is queued behind {head}");
    }
    // This is the answer that the flow has given to its webhook's sender.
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
        let _ = writeln!(text, "more of its {} children: add --from-child {next}", execution.child_count);
    }
    text + &format_logs(logs)
}

/// Formats an execution as name-value pairs, followed by its steps.
pub(crate) fn format_execution(execution: &api::Execution) -> String {
    format_execution_without(execution, &[])
}

fn format_execution_without(execution: &api::Execution, omitted_fields: &[&str]) -> String {
    let failure = execution.failure.as_ref().map(|failure| format!("{}: {}", failure.class, failure.message));
    let fields = format_fields_without(
        omitted_fields,
        &[
            ("execution", Some(&execution.id)),
            // `chain_id` is the run's ID, and is absent in the first execution, which has that ID itself.
            ("run", Some(&execution.chain_id.unwrap_or(execution.id))),
            ("status", Some(&execution.status)),
            ("queued for", optional(&execution.queued_for)),
            ("warning", optional(&format_refusals(execution))),
            ("continued as", optional(&execution.continued_as)),
            ("waiting for", optional(&format_waits(execution))),
            ("next attempt", optional(&(execution.status == RunStatus::Retrying).then_some(execution.run_after))),
            ("result", optional(&execution.result)),
            (if execution.status == RunStatus::Failed { "failure" } else { "last failure" }, optional(&failure)),
            ("note", optional(&execution.note)),
            ("event", Some(&execution.event_id)),
            ("origin", Some(&execution.origin)),
            ("parent", optional(&execution.parent_id)),
            ("route", Some(&execution.route)),
            ("type", Some(&execution.work_type)),
            ("tenant", Some(&execution.tenant)),
            ("pack", Some(&format_generation(&execution.pack, execution.generation))),
            ("source", optional(&execution.source_key)),
            ("tags", optional(&join_any(&execution.tags, " "))),
            ("journal", optional(&execution.journal_pruned.then_some("deleted after `retention.journals_days`"))),
            ("class", Some(&execution.queue_class)),
            // Set on a route that coalesces the events about one object into one active and one queued run.
            ("projection", optional(&execution.projection)),
            ("attempt", Some(&execution.attempt)),
            ("failures", Some(&execution.failures)),
            (
                "fuel",
                optional(
                    &execution.usage.map(|usage| format!("{} of {} between two awaits", usage.fuel, usage.fuel_limit)),
                ),
            ),
            ("memory", optional(&execution.usage.map(format_memory))),
            ("leased until", optional(&execution.lease_until)),
            ("created", Some(&execution.created_at)),
            ("finished", optional(&execution.finished_at)),
            ("replay of", optional(&execution.replay_of)),
            ("replayed", optional(&execution.replayed_at)),
            ("output", optional(&execution.output_sha256)),
            ("read", optional(&execution.reads.as_ref().map(format_reads))),
        ],
    );
    let separator = if execution.steps.is_empty() { "" } else { "\n" };
    fields + separator + &format_steps(execution)
}

fn format_fields_without(omitted: &[&str], fields: &[(&str, Option<&dyn Display>)]) -> String {
    let mut fields = fields.to_vec();
    fields.retain(|(name, _)| omitted.iter().all(|other| other != name));
    format_fields(&fields)
}

fn format_steps(execution: &api::Execution) -> String {
    // An operator's replay begins with a copy of all steps, including the failed ones that it is going to send again.
    let has_only_copies = !execution.steps.is_empty() && execution.steps.iter().all(|step| step.reused);
    if has_only_copies && matches!(execution.status, RunStatus::Queued | RunStatus::Running) {
        return "the replay has not yet decided which steps to reuse\n".to_owned();
    }
    execution.steps.iter().map(format_step).collect::<String>() + &format_omitted_steps(execution)
}

/// Formats a warning about the steps that a cancellation has refused, if there are any.
///
/// A cancelled run may start further steps only inside `compensate`. A refused step therefore suggests that the flow's
/// cleanup has not happened.
pub(crate) fn format_refusals(run: &api::Execution) -> Option<String> {
    let steps = plural(run.refused_step_count, "step");
    (run.refused_step_count > 0).then(|| format!("the cancellation refused {steps}: a clean-up needs `compensate`"))
}

fn format_memory(usage: GuestUsage) -> String {
    format!("{} KiB of {} MiB", usage.memory_bytes >> 10, usage.memory_limit_bytes >> 20)
}

/// Formats a line about the steps that an execution's summary leaves out, if there are any.
fn format_omitted_steps(execution: &api::Execution) -> String {
    let api::Execution { id, step_count, steps, .. } = execution;
    let omitted = (*step_count as usize).saturating_sub(steps.len());
    if omitted == 0 {
        return String::new();
    }
    // The first execution has the run's ID, which selects the latest one. Once there is a later one, the command needs
    // `--first`.
    let is_superseded = execution.continued || execution.replayed_at.is_some();
    let first = if is_superseded && execution.chain_id.is_none() { " --first" } else { "" };
    format!("{omitted} of {step_count} steps are not shown: see `forebay run show {id}{first} --from-step N`\n")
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
    if lines.is_empty() {
        return None;
    }
    if more > 0 {
        lines.push(format!("and {more} more"));
    }
    Some(lines.join("\n"))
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

/// Formats the results of a run's batch reads, which fetch data from a provider before the flow starts, with their
/// sizes.
fn format_reads(reads: &api::Reads) -> String {
    if !reads.recorded {
        return format!("{} readings, too large to store or hidden from this token", reads.count);
    }
    reads.records.iter().map(format_reading).collect::<Vec<_>>().join(", ")
}

fn format_reading(record: &api::ReadRecord) -> String {
    match &record.value {
        Some(value) => format!("{} {} ({} bytes)", record.reader, record.key, value.bytes),
        None => format!("{} {} (none)", record.reader, record.key),
    }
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
