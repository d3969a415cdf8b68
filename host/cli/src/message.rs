//! `forebay message`: sends, inspects, cancels, reschedules, redrives and resolves messages.
//!
//! *Resolving* an uncertain message records whether the receiver has processed it.

mod send;

use clap::{Args, Subcommand};
use forebay_api as api;
use forebay_core::lanes::BlockReason;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageState;
use forebay_core::model::time::Timestamp;

use super::bulk::{Bulk, apply_one};
use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{
    NONE, Table, display_or, format_fields, format_generation, format_headers_and_body, optional, plural,
};
use super::resolve::Decision;
use super::rewind;
use super::search::{self, MessageFilter};
use forebay_authoring::duration::parse_delay_ms;

pub(super) const HELP: &str = "\
Examples:
  forebay message show --state retrying       list messages whose last attempt failed
  forebay message show msg_019a…              explain why a message has not been sent
  forebay message redrive --state failed      resend all failed messages";

/// Subcommands of `forebay message`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Send or schedule a message, or a batch
    Send(Box<send::Arguments>),
    /// List messages, newest first, or show one with its attempts and why it has not been sent
    #[command(after_help = show_help())]
    Show {
        /// Message ID; omit it to list messages
        #[arg(value_name = "ID", conflicts_with_all = ["filter", "page"])]
        id: Option<MessageId>,
        #[command(flatten)]
        filter: MessageFilter,
        #[command(flatten)]
        page: search::Page,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Cancel one pending message, or all that match the filters
    #[command(after_help = CANCEL_HELP)]
    Cancel(SelectionArguments),
    /// Change the due time of a pending message
    #[command(after_help = RESCHEDULE_HELP)]
    Reschedule {
        /// Message ID
        #[arg(value_name = "ID")]
        id: MessageId,
        #[command(flatten)]
        due: DueTime,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Resend one failed message, or all that match the filters, with the same idempotency keys
    #[command(after_help = REDRIVE_HELP)]
    Redrive {
        #[command(flatten)]
        selection: SelectionArguments,
        /// Also resend the messages of cancelled runs, their chains and their descendants
        #[arg(long)]
        include_cancelled: bool,
    },
    /// Record the outcome of one uncertain message, or of all that match the filters
    #[command(after_help = RESOLVE_HELP)]
    Resolve {
        #[command(flatten)]
        selection: SelectionArguments,
        #[command(flatten)]
        decision: Decision,
    },
}

const CANCEL_HELP: &str = "\
Examples:
  forebay message cancel msg_019a…
  forebay message cancel --destination crm --type order.paid --dry-run

Exit code 4: a message is in flight, is in a terminal state, or may have been delivered by an earlier attempt.";

const RESCHEDULE_HELP: &str = "\
Examples:
  forebay message reschedule msg_019a… --in 90s
  forebay message reschedule msg_019a… --in '2d 12h'
  forebay message reschedule msg_019a… --at 2030-01-31T08:00:00Z

Exit code 4: the message is in flight, is in a terminal state, or may have been delivered by an earlier attempt.";

const REDRIVE_HELP: &str = "\
Examples:
  forebay message redrive msg_019a…
  forebay message redrive --tenant acme --destination crm
  forebay message redrive --failure 5xx --since 2d --dry-run

Exit code 4: a message has not failed, has expired, or belongs to a cancelled run.";

const RESOLVE_HELP: &str = "\
For messages that are uncertain or waiting for a retry after an uncertain attempt. Check with the receiver first. \
Filters select only uncertain messages.

Outcomes:
  published  delivered: mark the message as published. A step gets the response that you supply
  failed     not delivered: mark the message as failed, or fail the step whose request it is
  retry      not delivered: resend it now, with the same idempotency key

Examples:
  forebay message resolve msg_019a… --as published
  forebay message resolve --destination mail --failure 502 --as retry

Exit code 4: a message has no uncertain attempt.";

/// Builds the help for `show`, listing the reasons in order of precedence.
fn show_help() -> String {
    format!(
        "If a message waits for several reasons, the first of these is shown: {}.

Examples:
  forebay message show --state scheduled
  forebay message show --event evt_019a…
  forebay message show msg_019a…",
        BlockReason::ALL.map(BlockReason::as_str).join(", ")
    )
}

#[derive(Debug, Args)]
pub(super) struct SelectionArguments {
    /// Message ID; omit it to select messages with filters
    #[arg(value_name = "ID", required_unless_present = "filter", conflicts_with = "filter")]
    id: Option<MessageId>,
    #[command(flatten)]
    filter: MessageFilter,
    /// Count the matches without changing anything
    #[arg(long, conflicts_with = "id")]
    dry_run: bool,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct DueTime {
    /// New due time (RFC 3339)
    #[arg(long, value_name = "TIME")]
    at: Option<Timestamp>,
    /// Delay from now, measured by the host's clock
    #[arg(long = "in", value_name = "DURATION", value_parser = parse_delay_ms)]
    delay_ms: Option<u64>,
}

fn redrive_query(include_cancelled: bool) -> Query {
    Query::new("/api/v1/messages/redrive").param("include_cancelled", include_cancelled.then_some(true))
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Send(args) => send::run(*args).await,
        Command::Show { id: None, filter, page, host } => {
            let rewinds = if host.json { api::Rewinds::default() } else { rewind::current(&Client::new(&host)?).await };
            let table = |messages: &[api::MessageSummary]| message_table(messages, &rewinds);
            search::list(&host, filter.into_query(), page, table).await
        }
        Command::Show { id: Some(id), host, .. } => {
            let response = Client::new(&host)?.get(&format!("/api/v1/messages/{id}?why=true")).await?;
            response.print(&host, format_message)
        }
        Command::Cancel(SelectionArguments { id: None, filter, dry_run, host }) => {
            Bulk::new(&host, dry_run)?.cancel(filter).await
        }
        Command::Cancel(SelectionArguments { id: Some(id), host, .. }) => {
            let response = Client::new(&host)?.post(&format!("/api/v1/messages/{id}/cancel")).await?;
            response.print(&host, format_message)
        }
        Command::Reschedule { id, due, host } => {
            let request = api::Reschedule { due_at: due.at, delay_ms: due.delay_ms };
            let response =
                Client::new(&host)?.post_json(&format!("/api/v1/messages/{id}/reschedule"), &request).await?;
            response.print(&host, format_message)
        }
        Command::Redrive { selection: SelectionArguments { id: Some(id), host, .. }, include_cancelled } => {
            let client = Client::new(&host)?;
            // The API redrives only batches and returns counts, so this sends a batch of one and then fetches the
            // message.
            apply_one(&client, redrive_query(include_cancelled).as_str(), id).await?;
            client.get(&format!("/api/v1/messages/{id}")).await?.print(&host, format_message)
        }
        Command::Redrive { selection: SelectionArguments { id: None, filter, dry_run, host }, include_cancelled } => {
            Bulk::new(&host, dry_run)?.redrive(filter, &redrive_query(include_cancelled)).await
        }
        Command::Resolve { selection: SelectionArguments { id: None, filter, dry_run, host }, decision } => {
            Bulk::new(&host, dry_run)?.resolve_messages(filter, decision.resolution).await
        }
        Command::Resolve { selection: SelectionArguments { id: Some(id), host, .. }, decision } => {
            let request = api::Resolve { resolution: decision.resolution, response: decision.into_response()? };
            let response = Client::new(&host)?.post_json(&format!("/api/v1/messages/{id}/resolve"), &request).await?;
            response.print(&host, format_message)
        }
    }
}

/// Formats messages as a table, and marks those that wait for the release of the hold in `rewinds`.
pub(super) fn message_table(messages: &[api::MessageSummary], rewinds: &api::Rewinds) -> String {
    let restored_until = rewinds.restored.as_ref().and(rewinds.items.last()).map(|rewind| rewind.noticed_at);
    let mut table = Table::new(["MESSAGE", "DUE", "TENANT", "DESTINATION", "STATE", "ATTEMPT", "TYPE", "FINISHED"]);
    for message in messages {
        let is_held = message.state.is_pending() && (rewinds.held || Some(message.created_at) <= restored_until);
        table.row([
            &message.id,
            &message.due_at,
            &message.tenant,
            &message
                .connection
                .map_or_else(|| message.destination.to_string(), |number| format!("{}@{number}", message.destination)),
            &format!("{}{}", message.state, if is_held { " (held)" } else { "" }),
            &message.attempt,
            &display_or(&message.event_type, NONE),
            &display_or(&message.finished_at, NONE),
        ]);
    }
    table.render()
}

/// Returns the next attempt time of a pending message, if it differs from the due time.
///
/// The due time is what the sender has asked for, and `eligible_at` also includes the backoff after a failure.
fn next_attempt(message: &api::MessageSummary) -> Option<Timestamp> {
    let is_pending = matches!(message.state, MessageState::Scheduled | MessageState::RetryWait);
    (is_pending && message.eligible_at != message.due_at).then_some(message.eligible_at)
}

fn format_attempts(attempts: &[api::Attempt]) -> String {
    if attempts.is_empty() {
        return String::new();
    }
    let mut table = Table::new(["ATTEMPT", "STARTED", "DURATION", "RESULT", "RESPONSE"]);
    for attempt in attempts {
        let status = attempt.status.map(|status| format!("HTTP {status}"));
        table.row([
            &attempt.number,
            &attempt.started_at,
            &display_or(&attempt.duration_ms.map(|millis| format!("{millis} ms")), NONE),
            &status.as_deref().or(attempt.error.as_deref()).unwrap_or(NONE),
            &attempt.response,
        ]);
    }
    format!("\n{}", table.render())
}

/// Formats a message. Only the response to `show` has a diagnosis, which explains why it has not been sent.
fn format_message(api::DiagnosedMessage { message, diagnosis }: api::DiagnosedMessage) -> String {
    let diagnosis = diagnosis.as_ref();
    let summary = &message.summary;
    // When an action is due, it is handed off as a run instead of being sent.
    let action = message.action.as_ref();
    let uncertain = format!("{} with an unknown outcome", plural(message.uncertain_attempts, "attempt"));
    let mut text = format_fields(&[
        ("message", Some(&summary.id)),
        ("type", optional(&summary.event_type)),
        ("event", optional(&summary.event_id)),
        ("run", optional(&summary.run_id)),
        ("tenant", Some(&summary.tenant)),
        ("destination", Some(&summary.destination)),
        ("connection", optional(&summary.connection)),
        ("adapter", Some(&summary.adapter)),
        ("action", optional(&action.map(|action| action.name.as_str()))),
        ("pack", optional(&action.map(|action| format_generation(&action.pack, action.generation)))),
        ("handed off as", optional(&action.and_then(|action| action.run))),
        ("state", Some(&summary.state)),
        ("reason", optional(&diagnosis.and_then(|diagnosis| diagnosis.reason))),
        ("why", optional(&diagnosis.map(|diagnosis| &diagnosis.explanation))),
        ("advice", optional(&diagnosis.and_then(|diagnosis| diagnosis.advice.as_ref()))),
        ("shard", optional(&diagnosis.map(|diagnosis| diagnosis.shard.0))),
        // This counts the message's reschedules and redrives, and has nothing to do with the version of a pack.
        ("generation", Some(&summary.generation)),
        ("attempt", Some(&summary.attempt)),
        ("due", Some(&summary.due_at)),
        ("next attempt", optional(&next_attempt(summary))),
        ("expires", optional(&summary.expire_at)),
        // The time at which the start of an attempt was recorded.
        ("admitted", optional(&message.admitted_at)),
        ("last status", optional(&message.status)),
        ("last error", optional(&message.error)),
        ("uncertain", optional(&(message.uncertain_attempts > 0).then_some(&uncertain))),
        ("created", Some(&summary.created_at)),
        ("finished", optional(&summary.finished_at)),
        ("idempotency key", Some(&message.idempotency_key)),
        ("content-type", optional(&Some(message.content_type.as_str()).filter(|text| !text.is_empty()))),
    ]);
    text.push_str(&format_attempts(&message.attempts));
    text.push_str(&format_headers_and_body(&message.headers, &message.body));
    text
}
