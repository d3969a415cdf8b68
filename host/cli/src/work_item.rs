//! `forebay work-item`: inspects, skips and replays work items.

use clap::{Args, Subcommand};
use forebay_admin::wire;
use forebay_core::model::ids::WorkItemId;

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{format_fields, format_generation, sanitize};

pub(super) const HELP: &str = "\
Examples:
  forebay work-item show run_019a…
  forebay work-item replay run_019a…";

/// Subcommands of `forebay work-item`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show one work item
    #[command(after_help = "Example:\n  forebay work-item show run_019a…")]
    Show(Arguments),
    /// Skip a dead work item to unblock its lane (for routes where `failed_head.dead` is `block`)
    #[command(
        after_help = "Example:\n  forebay work-item skip run_019a…\n\nExit code 4: the work item is not a dead lane head."
    )]
    Skip(Arguments),
    /// Replay a work item that is done or dead, as a new work item on the same event
    #[command(after_help = REPLAY_HELP)]
    Replay {
        #[command(flatten)]
        target: Arguments,
        #[command(flatten)]
        options: ReplayOptions,
    },
}

const REPLAY_HELP: &str = "\
The replay runs on the active generation, at the end of its source's lane. It emits new messages, with new ids. A work item can \
be replayed once: repeating the command shows the same replay, which can be replayed in turn.

Example:
  forebay work-item replay run_019a…

Exit code 4: the work item has not finished or has no generation to run on, or a legacy host replayed its event.";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Work item ID
    #[arg(value_name = "ID")]
    id: WorkItemId,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct ReplayOptions {
    /// Run on this generation instead of the active one
    #[arg(long, value_name = "N")]
    pub(super) generation: Option<u32>,
    /// Send every step again, instead of reusing those that the dead work item completed
    #[arg(long)]
    from_start: bool,
}

impl ReplayOptions {
    pub(super) fn query(self, path: &str) -> Query {
        Query::new(path).param("generation", self.generation).param("from_start", self.from_start.then_some(true))
    }
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    let (response, host) = match command {
        Command::Show(Arguments { id, host }) => {
            (Client::new(&host)?.get(&format!("/api/v1/work-items/{id}")).await?, host)
        }
        Command::Skip(Arguments { id, host }) => {
            (Client::new(&host)?.post(&format!("/api/v1/work-items/{id}/skip")).await?, host)
        }
        Command::Replay { target: Arguments { id, host }, options } => {
            return replay(&id.to_string(), options, &host).await;
        }
    };
    response.print(&host, |item: wire::WorkItem| format_work_item(&item))
}

/// Replays a work item and prints the new one.
pub(super) async fn replay(id: &str, options: ReplayOptions, host: &HostArguments) -> Result<(), CliError> {
    let path = options.query(&format!("/api/v1/work-items/{id}/replay"));
    let response = Client::new(host)?.post(path.as_str()).await?;
    response.print(host, |wire::Replay { already_replayed, work_item }: wire::Replay| {
        let outcome = if already_replayed { "already replayed as" } else { "replayed as" };
        format!("{outcome}\n{}", format_work_item(&work_item))
    })
}

/// Formats the records that a run read, with their sizes.
fn format_reads(reads: &wire::Reads) -> String {
    if !reads.recorded {
        return format!("{} records, too large to store", reads.count);
    }
    let record = |record: &wire::ReadRecord| match &record.value {
        Some(value) => format!("{} {} ({} bytes)", record.reader, record.key, value.bytes),
        None => format!("{} {} (none)", record.reader, record.key),
    };
    reads.records.iter().map(record).collect::<Vec<_>>().join(", ")
}

/// Formats a work item as name-value pairs.
pub(super) fn format_work_item(item: &wire::WorkItem) -> String {
    let failure = item.failure.as_ref().map(|failure| format!("{}: {}", failure.class, failure.message));
    let fields = format_fields(&[
        ("work item", Some(&item.id)),
        ("event", Some(&item.event_id)),
        ("type", Some(&item.work_type)),
        ("tenant", Some(&item.tenant)),
        ("pack", Some(&format_generation(&item.pack, item.generation))),
        ("source", item.source_key.as_deref()),
        ("class", Some(&item.queue_class)),
        ("projection", item.projection.as_deref()),
        ("state", Some(&item.state)),
        ("attempt", Some(&item.attempt.to_string())),
        ("failures", Some(&item.failures.to_string())),
        ("run after", Some(&item.run_after)),
        ("leased until", item.lease_until.as_deref()),
        ("note", item.note.as_deref()),
        ("ignored", item.ignored.then_some("yes")),
        ("last failure", failure.as_deref()),
        ("created", Some(&item.created_at)),
        ("finished", item.finished_at.as_deref()),
        ("replay of", item.replay_of.as_deref()),
        ("replayed", item.replayed_at.as_deref()),
        ("output", item.output_sha256.as_deref()),
        ("read", item.reads.as_ref().map(format_reads).as_deref()),
    ]);
    fields + &item.steps.iter().map(format_step).collect::<String>()
}

/// Formats a step's request and, on a second line, its result or what it is waiting for.
fn format_step(step: &wire::Step) -> String {
    let result = match (step.status, &step.error, &step.waiting) {
        (Some(status), ..) => format!("HTTP {status}"),
        (_, Some(error), _) => format!("{}: {}", error.kind, error.message),
        (.., Some(wire::StepProgress { state, eligible_at, last_error })) => {
            let error = last_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
            format!("waiting: {state}, due {eligible_at}{error}; see `forebay message why {}`", step.message_id)
        }
        (None, None, None) => "no outcome".to_owned(),
    };
    let wire::Step { number, destination, method, path, .. } = step;
    let reused = if step.reused { " (from the previous run)" } else { "" };
    format!("step {number:<3} {method} {destination} {}{reused}\n         {}\n", sanitize(path), sanitize(&result))
}
