//! `forebay event`: inspects, prioritizes and verifies events.

mod fixture;
mod parked;
mod verify;

use std::fmt::Write;

use clap::Subcommand;
use forebay_api as api;
use forebay_core::model::ids::EventId;

use super::client::{Client, HostArguments};
use super::exit::CliError;
use super::message::message_table;
use super::output::{
    NONE, Table, display_or, format_fields, format_generation, format_headers_and_body, join_any, optional,
};
use super::run::{format_execution, format_signal};
use super::search::{self, EventFilter};

pub(super) const HELP: &str = "\
An event is what a host has received: a webhook, a start, a signal or the tick of a schedule. For the work that it has \
caused, see `forebay run`.

Examples:
  forebay event show --type push     list events, newest first
  forebay event show evt_019a…       show its body, executions and messages
  forebay event verify --last 100    check that re-running gives the same output";

/// Subcommands of `forebay event`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List events, newest first, or show one with its executions, messages and body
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
Event IDs appear in the webhook response, in the list and in the host's log. To search by status, use `forebay run list`.

Examples:
  forebay event show --type invoice.paid --since 2h
  forebay event show --signal kept
  forebay event show --pack github --limit 10 --json
  forebay event show evt_019a…

Exit code 3: the event does not exist.";

const PRIORITIZE_HELP: &str = "\
The host claims the run before all others if an executor is free and the limiter allows it. Ordering lanes, delays and \
leases still apply. To run a finished event again, use `forebay run replay`. `forebay run show --pack NAME` shows \
the head of the queue.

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
            response.print(&host, |execution| format_execution(&execution))
        }
        Command::Fixture(args) => fixture::export(args).await,
        Command::Parked(args) => parked::run(args).await,
        Command::Verify(args) => verify::verify(args).await,
    }
}

fn event_table(events: &[api::EventSummary]) -> String {
    let mut table =
        Table::new(["EVENT", "RECEIVED", "TENANT", "ROUTE", "TYPE", "STATUS", "BYTES", "DEDUP KEY", "ANOMALIES"]);
    for event in events {
        // A signal has no run whose status could be shown, so the column says what has become of it.
        let signal = event.signal.as_ref().map(|signal| format!("signal {}", signal.state));
        table.row([
            &event.id,
            &event.received_at,
            &event.tenant,
            &event.route,
            &display_or(&event.event_type, NONE),
            &signal.unwrap_or_else(|| display_or(&event.status, NONE)),
            &event.body_bytes,
            &event.dedup_key,
            &display_or(&join_any(&event.anomalies, ","), NONE),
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
    // The only run of a signal is a placeholder.
    if event.signal.is_none() {
        for item in &event.runs {
            let _ = write!(text, "\n{}", format_execution(item));
        }
    }
    if !event.messages.is_empty() {
        let _ = write!(text, "\n{}", message_table(&event.messages, &api::Rewinds::default()));
    }
    if let omitted @ 1.. = event.message_count.saturating_sub(event.messages.len() as u64) {
        let api::EventDetail { id, message_count, .. } = event;
        let _ = writeln!(
            text,
            "{omitted} of {message_count} messages are not shown: see `forebay message show --event {id}`"
        );
    }
    text.push_str(&format_headers_and_body(&event.headers, &event.body));
    // A variant is stored, but never run.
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
