//! `forebay event`: inspects, prioritizes, replays and verifies events.

mod fixture;
mod parked;
mod verify;

use std::fmt::Write;

use clap::Subcommand;
use forebay_api as api;
use forebay_core::model::ids::{EventId, WorkItemId};

use super::bulk::{Bulk, ReplayOptions, apply_one, check_skipped};
use super::client::{Client, HostArguments};
use super::conflict::format_conflict;
use super::event_or_run::EventOrRun;
use super::exit::CliError;
use super::message::message_table;
use super::output::{
    NONE, Table, display_or, format_fields, format_generation, format_headers_and_body, join_any, optional, print_as,
};
use super::run::{format_progress, format_run, format_signal};
use super::search::{self, EventFilter};

pub(super) const HELP: &str = "\
Examples:
  forebay event show --status failed    list failed events, newest first
  forebay event show evt_019a…          show its last failure, steps and messages
  forebay event replay evt_019a…        replay it after fixing the cause
  forebay event verify --last 100       check that re-running gives the same output";

/// Subcommands of `forebay event`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List events, newest first, or show one with its runs, messages and body
    #[command(after_help = SHOW_HELP)]
    Show {
        /// Event ID; omit it to list events
        #[arg(value_name = "ID", conflicts_with_all = ["filter", "page"])]
        id: Option<EventId>,
        #[command(flatten)]
        filter: EventFilter,
        #[command(flatten)]
        page: search::Page,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Run an event ahead of the rest of the queue
    #[command(after_help = PRIORITIZE_HELP)]
    Prioritize {
        /// Event ID
        #[arg(value_name = "ID")]
        id: EventId,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Replay one finished event or run, or all events that match the filters
    #[command(after_help = REPLAY_HELP)]
    Replay {
        /// Event ID or run ID; omit it to select events with filters
        #[arg(value_name = "ID", required_unless_present = "filter", conflicts_with = "filter")]
        id: Option<EventOrRun>,
        #[command(flatten)]
        filter: EventFilter,
        /// Count the matches, and those that could repeat a write, without changing anything
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        options: ReplayOptions,
        /// Continue an interrupted replay, using the token that it printed
        #[arg(long, value_name = "TOKEN", conflicts_with = "id")]
        resume: Option<WorkItemId>,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Repeat finished runs with the same inputs and generation, and compare the outputs
    #[command(after_help = verify::HELP)]
    Verify(verify::Arguments),
    /// Print a stored event and its journal as a fixture for `pack test`
    #[command(after_help = fixture::HELP)]
    Fixture(fixture::Arguments),
    /// List or discard the events of apps that no tenant can take yet
    #[command(after_help = parked::HELP)]
    Parked(parked::Arguments),
}

const SHOW_HELP: &str = "\
Event IDs appear in the webhook response, in the list and in the host's log.

Examples:
  forebay event show --status failed
  forebay event show --status waiting --route approval
  forebay event show --signal kept
  forebay event show --pack github --limit 10 --json
  forebay event show evt_019a…

Exit code 3: the event does not exist.";

const REPLAY_HELP: &str = "\
A replay is a new run of the same event. It runs on the active generation, at the end of its source's lane, and emits \
new messages. An event ID selects the event's latest run. A run can be replayed once: repeating the command with its \
ID shows the same replay.

A run is skipped if its replay could repeat a write that has succeeded, because it starts over or because the code has \
changed. The command then shows the difference. Pass --allow-repeats if repeating the write is safe.

With filters, all matching failed runs are replayed in source order. Add --status succeeded for those that succeeded. \
A run whose chain or ancestor was cancelled is left out, and named.

Examples:
  forebay event replay evt_019a…
  forebay event replay run_019a… --generation 3
  forebay event replay --status failed --dry-run
  forebay event replay --pack github --failure panic --since 2d

Exit code 4: a run could repeat a write, was left out, has not finished or has no generation to run on, or a legacy host \
replayed its event.";

const PRIORITIZE_HELP: &str = "\
The host claims the run before all others if an executor is free and the limiter allows it. Lanes, delays and leases still \
apply. To run a finished event again, use `forebay event replay`. `forebay run show --pack NAME` shows the head of the queue.

Examples:
  forebay event prioritize evt_019a…

Exit code 4: the run cannot be claimed now; the error explains why.";

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { id: None, filter, page, host } => {
            search::list(&host, filter.into_query(), page, event_table).await
        }
        Command::Show { id: Some(id), host, .. } => {
            Client::new(&host)?.get(&format!("/api/v1/events/{id}")).await?.print(&host, |event| format_event(&event))
        }
        Command::Prioritize { id, host } => {
            let response = Client::new(&host)?.post(&format!("/api/v1/events/{id}/prioritize")).await?;
            response.print(&host, |run| format_run(&run))
        }
        Command::Replay { id: Some(id), options, dry_run, host, .. } => replay(id, options, dry_run, &host).await,
        Command::Replay { id: None, filter, dry_run, options, resume, host } => {
            Bulk::new(&host, dry_run)?.replay(filter, options, resume).await
        }
        Command::Fixture(args) => fixture::export(args).await,
        Command::Parked(args) => parked::run(args).await,
        Command::Verify(args) => verify::verify(args).await,
    }
}

async fn replay(
    target: EventOrRun,
    options: ReplayOptions,
    dry_run: bool,
    host: &HostArguments,
) -> Result<(), CliError> {
    let client = Client::for_packs(host)?;
    let id = match target {
        EventOrRun::Run(id) => id,
        EventOrRun::Event(id) => {
            let event: api::EventDetail = client.get(&format!("/api/v1/events/{id}")).await?.json()?;
            let missing =
                || CliError::NotFound(format!("event {id} has no run yet: `forebay doctor` lists such events"));
            event.runs.into_iter().rfind(|run| run.replayed_at.is_none()).ok_or_else(missing)?.id
        }
    };
    let forecast = options.forecast(&client, vec![id.to_string()]).await?;
    if dry_run || !forecast.conflicts.is_empty() {
        print_as(host.json, &forecast, &format_forecast(id, &forecast))?;
        return check_skipped(forecast.result);
    }
    let api::Replays { replays, .. } = apply_one(&client, options.query().as_str(), id).await?.json()?;
    let [api::Replay { run_id, already_replayed, .. }] = replays[..] else {
        return Err(CliError::Failed("the host did not report the replay".to_owned()));
    };
    let run: api::Execution = client.get(&format!("/api/v1/executions/{run_id}")).await?.json()?;
    let result = serde_json::json!({"already_replayed": already_replayed, "run": run});
    let outcome = if already_replayed { "already replayed as" } else { "replayed as" };
    Ok(print_as(host.json, &result, &format!("{outcome}\n{}", format_run(&run)))?)
}

fn format_forecast(id: WorkItemId, api::Replays { result, replays, conflicts, unchecked }: &api::Replays) -> String {
    match (replays.first(), unchecked) {
        _ if result.applied == 0 => conflicts.iter().map(format_conflict).collect(),
        (Some(replay), _) => format!("{id} has already been replayed as {}\n", replay.run_id),
        (None, 0) => format!("{id} would be replayed\n"),
        (None, _) => {
            format!("{id} would be replayed; it could not be checked, and will stop rather than repeat a write\n")
        }
    }
}

/// Returns the beginning of the reason why a run has failed or is being retried.
fn last_error(event: &api::EventSummary) -> Option<String> {
    const CHARACTERS_MAX: usize = 100;
    let error = match event.status? {
        api::RunStatus::Failed | api::RunStatus::Retrying => {
            event.request_error.as_ref().or(event.failure_message.as_ref())?
        }
        _ => event.request_error.as_ref()?,
    };
    let mut line: String = error.lines().next()?.chars().take(CHARACTERS_MAX).collect();
    if line.len() < error.len() {
        line.push('…');
    }
    Some(line)
}

fn event_table(events: &[api::EventSummary]) -> String {
    let mut table = Table::new([
        "EVENT",
        "RECEIVED",
        "TENANT",
        "ROUTE",
        "TYPE",
        "STATUS",
        "PROGRESS",
        "FAILURE",
        "REPLAYED",
        "ATTEMPT",
        "BYTES",
        "DEDUP KEY",
        "ANOMALIES",
        "TAGS",
        "ERROR",
    ]);
    for event in events {
        let signal = event.signal.as_ref().map(|signal| format!("signal {}", signal.state));
        table.row([
            &event.id,
            &event.received_at,
            &event.tenant,
            &event.route,
            &display_or(&event.event_type, NONE),
            &signal.unwrap_or_else(|| display_or(&event.status, NONE)),
            &display_or(&event.progress.as_ref().map(format_progress), NONE),
            &display_or(&event.failure_class, NONE),
            &if event.replayed_at.is_some() { "yes" } else { NONE },
            &event.attempt,
            &event.body_bytes,
            &event.dedup_key,
            &display_or(&join_any(&event.anomalies, ","), NONE),
            &display_or(&join_any(&event.tags, " "), NONE),
            &display_or(&last_error(event), NONE),
        ]);
    }
    table.render()
}

fn format_event(event: &api::EventDetail) -> String {
    let mut text = format_fields(&[
        ("event", Some(&event.id)),
        ("receipt", Some(&event.receipt_id)),
        ("received", Some(&event.received_at)),
        ("tenant", Some(&event.tenant)),
        ("pack", Some(&format_generation(&event.pack, event.generation))),
        ("route", Some(&event.route)),
        ("type", optional(&event.event_type)),
        ("signal", optional(&event.signal.as_ref().map(format_signal))),
        ("dedup key", Some(&event.dedup_key)),
        ("duplicates", Some(&event.duplicates)),
        ("anomalies", optional(&join_any(&event.anomalies, ","))),
        ("source", optional(&event.source_key)),
        ("content-type", Some(&event.content_type)),
        ("sha256", Some(&event.payload_sha256)),
    ]);
    if event.signal.is_none() {
        for item in &event.runs {
            let _ = write!(text, "\n{}", format_run(item));
        }
    }
    if !event.messages.is_empty() {
        let _ = write!(text, "\n{}", message_table(&event.messages));
    }
    if let omitted @ 1.. = event.message_count.saturating_sub(event.messages.len() as u64) {
        let api::EventDetail { id, message_count, .. } = event;
        let _ = writeln!(
            text,
            "{omitted} of {message_count} messages are not shown: see `forebay message show --event {id}`"
        );
    }
    text.push_str(&format_headers_and_body(&event.headers, &event.body));
    for variant in &event.variants {
        let fields = format_fields(&[
            ("variant", Some(&variant.received_at)),
            ("type", optional(&variant.event_type)),
            ("requests", Some(&variant.count)),
        ]);
        let _ = write!(text, "\n{fields}{}", format_headers_and_body(&[], &variant.body));
    }
    text
}
