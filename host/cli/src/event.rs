//! `forebay event`: inspects, prioritizes, replays and verifies events.

mod fixture;
mod verify;

use std::fmt::Write;

use clap::{Args, Subcommand};
use forebay_admin::wire;
use forebay_core::model::ids::{EventId, WorkItemId};

use super::bulk::Bulk;
use super::client::{Client, HostArguments};
use super::exit::CliError;
use super::message::message_table;
use super::output::{NONE, Table, format_fields, format_generation, plural, sanitize_multiline};
use super::search::{self, EventFilter};
use super::work_item::{ReplayOptions, format_work_item, replay};

pub(super) const HELP: &str = "\
Examples:
  forebay event list --state dead       list failed events, newest first
  forebay event show evt_019a…          show its last failure, steps and messages
  forebay event replay evt_019a…        replay it after fixing the cause
  forebay event verify --last 100       check that re-running gives the same output";

/// Subcommands of `forebay event`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List events, newest first
    #[command(
        after_help = "Examples:\n  forebay event list --state dead\n  forebay event list --pack github --limit 10 --json"
    )]
    List(ListArguments),
    /// Show one event with its work items, messages and body
    #[command(after_help = SHOW_HELP)]
    Show(ShowArguments),
    /// Run an event's work item ahead of the rest of the queue
    #[command(after_help = RUN_HELP)]
    Run(ShowArguments),
    /// Replay one finished event, or all that match the filters
    #[command(after_help = REPLAY_HELP)]
    Replay(ReplayArguments),
    /// Re-run finished work items with the same inputs and generation, and compare the outputs
    #[command(after_help = verify::HELP)]
    Verify(verify::Arguments),
    /// Print a stored event and its journal as a fixture for `pack test`
    #[command(after_help = fixture::HELP)]
    Fixture(fixture::Arguments),
}

const SHOW_HELP: &str = "\
Event IDs appear in the webhook response, in `forebay event list` and in the host's log.

Examples:
  forebay event show evt_019a…
  forebay event show evt_019a… --json

Exit code 3: the event does not exist.";

const REPLAY_HELP: &str = "\
A replay is a new work item on the same event. It runs on the active generation and emits new messages. With filters, all \
matching dead events are replayed in source order; use --state done for those that succeeded.

Examples:
  forebay event replay evt_019a…
  forebay event replay --state dead --dry-run
  forebay event replay --pack github --failure panic --since 2d

Exit code 4: a work item has not finished or has no generation to run on, or a legacy host replayed its event.";

const RUN_HELP: &str = "\
The host claims the work item before all others if a worker is free and the limiter allows it. Lanes, delays and leases still \
apply. To run a finished event again, use `forebay event replay`. `forebay queue peek` shows the head of the queue.

Example:
  forebay event run evt_019a…

Exit code 4: the work item cannot be claimed now; the error explains why.";

#[derive(Debug, Args)]
pub(super) struct ListArguments {
    #[command(flatten)]
    filter: EventFilter,
    #[command(flatten)]
    page: search::Page,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(super) struct ShowArguments {
    /// Event ID
    #[arg(value_name = "ID")]
    id: EventId,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(super) struct ReplayArguments {
    /// Event ID; omit it to select events with filters
    #[arg(value_name = "ID", required_unless_present = "filter", conflicts_with = "filter")]
    id: Option<EventId>,
    #[command(flatten)]
    filter: EventFilter,
    /// Count the matches without changing anything
    #[arg(long, conflicts_with = "id")]
    dry_run: bool,
    #[command(flatten)]
    options: ReplayOptions,
    /// Continue an interrupted run, using the token that it printed
    #[arg(long, value_name = "TOKEN", conflicts_with = "id")]
    resume: Option<WorkItemId>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::List(ListArguments { filter, page, host }) => {
            search::list(&host, filter.into_query(), page, event_table).await
        }
        Command::Show(args) => show(args).await,
        Command::Run(args) => run_next(args).await,
        Command::Replay(ReplayArguments { id: Some(id), options, host, .. }) => replay_last(id, options, host).await,
        Command::Replay(ReplayArguments { id: None, filter, dry_run, options, resume, host }) => {
            Bulk::new(&host, dry_run)?.replay(filter, options, resume).await
        }
        Command::Fixture(args) => fixture::export(args).await,
        Command::Verify(args) => verify::verify(args).await,
    }
}

async fn run_next(ShowArguments { id, host }: ShowArguments) -> Result<(), CliError> {
    let response = Client::new(&host)?.post(&format!("/api/v1/events/{id}/run")).await?;
    response.print(&host, |item: wire::WorkItem| format_work_item(&item))
}

async fn replay_last(id: EventId, options: ReplayOptions, host: HostArguments) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    let event: wire::EventDetail = client.get(&format!("/api/v1/events/{id}")).await?.json()?;
    match event.work_items.iter().rfind(|item| item.replayed_at.is_none()) {
        Some(last) => replay(&last.id, options, &host).await,
        None => {
            let text = format!("event {id} has no work item yet: `forebay doctor` lists such events");
            Err(CliError::NotFound(text))
        }
    }
}

fn event_table(events: &[wire::EventSummary]) -> String {
    let mut table = Table::new([
        "EVENT",
        "RECEIVED",
        "TENANT",
        "ROUTE",
        "TYPE",
        "STATE",
        "FAILURE",
        "REPLAYED",
        "ATTEMPT",
        "BYTES",
        "DELIVERY",
        "ANOMALIES",
    ]);
    for event in events {
        table.row([
            &event.id,
            &event.received_at,
            &event.tenant,
            &event.route,
            event.event_type.as_deref().unwrap_or(NONE),
            &event.state,
            event.failure_class.as_deref().unwrap_or(NONE),
            if event.replayed_at.is_some() { "yes" } else { NONE },
            &event.attempt.to_string(),
            &event.body_bytes.to_string(),
            &event.dedup_key,
            format_anomalies(&event.anomalies).as_deref().unwrap_or(NONE),
        ]);
    }
    table.render()
}

fn format_anomalies(names: &[String]) -> Option<String> {
    (!names.is_empty()).then(|| names.join(","))
}

async fn show(ShowArguments { id, host }: ShowArguments) -> Result<(), CliError> {
    let response = Client::new(&host)?.get(&format!("/api/v1/events/{id}")).await?;
    response.print(&host, |event: wire::EventDetail| format_event(&event))
}

fn format_event(event: &wire::EventDetail) -> String {
    let mut text = format_fields(&[
        ("event", Some(&event.id)),
        ("receipt", Some(&event.receipt_id)),
        ("received", Some(&event.received_at)),
        ("tenant", Some(&event.tenant)),
        ("pack", Some(&format_generation(&event.pack, event.generation))),
        ("route", Some(&event.route)),
        ("type", event.event_type.as_deref()),
        ("delivery", Some(&event.dedup_key)),
        ("duplicates", Some(&event.duplicates.to_string())),
        ("anomalies", format_anomalies(&event.anomalies).as_deref()),
        ("source", event.source_key.as_deref()),
        ("content-type", Some(&event.content_type)),
        ("sha256", Some(&event.payload_sha256)),
    ]);
    for item in &event.work_items {
        let _ = write!(text, "\n{}", format_work_item(item));
    }
    if !event.messages.is_empty() {
        let _ = write!(text, "\n{}", message_table(&event.messages));
    }
    text.push_str(&format_headers_and_body(&event.headers, &event.body));
    for variant in &event.variants {
        let fields = format_fields(&[
            ("variant", Some(&variant.received_at)),
            ("type", variant.event_type.as_deref()),
            ("deliveries", Some(&variant.count.to_string())),
        ]);
        let _ = write!(text, "\n{fields}{}", format_headers_and_body(&[], &variant.body));
    }
    text
}

/// Formats headers and a body, which the host may have redacted or truncated.
pub(super) fn format_headers_and_body(headers: &[wire::HeaderValue], body: &wire::Body) -> String {
    let mut text = String::from("\n");
    for header in headers {
        let value = header.value.as_deref().unwrap_or("(redacted)");
        let _ = writeln!(text, "{}: {}", sanitize_multiline(&header.name), sanitize_multiline(value));
    }
    if !headers.is_empty() {
        text.push('\n');
    }
    let _ = writeln!(text, "{}", sanitize_multiline(&body.data));
    let encoding = match body.encoding {
        wire::Encoding::Utf8 => "",
        wire::Encoding::Base64 => ", shown in base64",
    };
    let truncated = if body.truncated { ", truncated" } else { "" };
    let _ = writeln!(text, "({}{encoding}{truncated})", plural(body.bytes, "byte"));
    text
}
