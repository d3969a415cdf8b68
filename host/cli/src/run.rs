//! `forebay run`: inspects a pack's queue and its runs, and skips dead runs.

use clap::{Args, Subcommand};
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::PackName;

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_fields, format_generation, optional, sanitize};

pub(super) const HELP: &str = "\
A run is one execution of a flow for an event or a timer. To repeat one, use `forebay event replay`.

Examples:
  forebay run show --pack github
  forebay run show run_019a…";

const SHOW_HELP: &str = "\
The queue lists lane heads and runs that have no lane, by tenant and claim order. Runs that are blocked behind a head \
are only counted. Executors that prefer a queue class claim that class first.

Examples:
  forebay run show --pack github --limit 5
  forebay run show run_019a…
  forebay run show run_019a… --from-step 200";

/// Subcommands of `forebay run`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List a pack's next runs and why each is waiting, or show one run with its steps
    #[command(after_help = SHOW_HELP)]
    Show(ShowArguments),
    /// Skip a dead run to unblock its lane (for routes where `failed_head.dead` is `block`)
    #[command(after_help = "Example:\n  forebay run skip run_019a…\n\nExit code 4: the run is not a dead lane head.")]
    Skip {
        /// Run ID
        id: WorkItemId,
        #[command(flatten)]
        host: HostArguments,
    },
}

#[derive(Debug, Args)]
pub(super) struct ShowArguments {
    /// Run ID
    #[arg(conflicts_with_all = ["pack", "limit"])]
    id: Option<WorkItemId>,
    /// Show 100 steps from this one on, instead of the last and the unfinished ones
    #[arg(long, value_name = "N", requires = "id", conflicts_with = "pack")]
    from_step: Option<u32>,
    /// List the queue of this pack
    #[arg(long, value_name = "NAME")]
    pack: Option<PackName>,
    /// Maximum number of runs
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show(ShowArguments { id: Some(id), from_step, host, .. }) => {
            let query = Query::new(format!("/api/v1/runs/{id}")).param("from_step", from_step);
            Client::new(&host)?.get(query.as_str()).await?.print(&host, |run| format_run(&run))
        }
        Command::Show(ShowArguments { pack: Some(pack), limit, host, .. }) => {
            let query = Query::new(format!("/api/v1/packs/{pack}/queue")).param("limit", Some(limit));
            Client::new(&host)?.get(query.as_str()).await?.print(&host, |queue| format_queue(&pack, &queue))
        }
        Command::Show(_) => Err(CliError::Usage("pass a run ID, or --pack to list a pack's queue".to_owned())),
        Command::Skip { id, host } => {
            let response = Client::new(&host)?.post(&format!("/api/v1/runs/{id}/skip")).await?;
            response.print(&host, |run: api::Run| format!("skipped {}: it no longer blocks its lane\n", run.id))
        }
    }
}

fn format_queue(pack: &PackName, queue: &api::Queue) -> String {
    let mut table = Table::new(["RUN", "GENERATION", "CLASS", "STATUS", "AT", "ATTEMPT", "WHY"]);
    for item in &queue.items {
        table.row([
            &item.id,
            &format_generation(pack, item.generation),
            &item.queue_class,
            &item.status,
            &display_or(&item.at, NONE),
            &item.attempt,
            &item.explanation,
        ]);
    }
    format!("{}{} more blocked behind lane heads\n", table.render(), queue.blocked)
}

/// Formats the records that a run read, with their sizes.
fn format_reads(reads: &api::Reads) -> String {
    if !reads.recorded {
        return format!("{} records, too large to store or hidden from this token", reads.count);
    }
    let record = |record: &api::ReadRecord| match &record.value {
        Some(value) => format!("{} {} ({} bytes)", record.reader, record.key, value.bytes),
        None => format!("{} {} (none)", record.reader, record.key),
    };
    reads.records.iter().map(record).collect::<Vec<_>>().join(", ")
}

/// Formats a run as name-value pairs.
pub(super) fn format_run(item: &api::Run) -> String {
    let failure = item.failure.as_ref().map(|failure| format!("{}: {}", failure.class, failure.message));
    let fields = format_fields(&[
        ("run", Some(&item.id)),
        ("event", Some(&item.event_id)),
        ("type", Some(&item.work_type)),
        ("tenant", Some(&item.tenant)),
        ("pack", Some(&format_generation(&item.pack, item.generation))),
        ("source", optional(&item.source_key)),
        ("class", Some(&item.queue_class)),
        ("projection", optional(&item.projection)),
        ("state", Some(&item.state)),
        ("attempt", Some(&item.attempt)),
        ("failures", Some(&item.failures)),
        ("run after", Some(&item.run_after)),
        ("leased until", optional(&item.lease_until)),
        ("note", optional(&item.note)),
        ("ignored", optional(&item.ignored.then_some("yes"))),
        ("last failure", optional(&failure)),
        ("created", Some(&item.created_at)),
        ("finished", optional(&item.finished_at)),
        ("replay of", optional(&item.replay_of)),
        ("replayed", optional(&item.replayed_at)),
        ("output", optional(&item.output_sha256)),
        ("read", optional(&item.reads.as_ref().map(format_reads))),
    ]);
    fields + &item.steps.iter().map(format_step).collect::<String>() + &format_omitted_steps(item)
}

/// Formats a line about the steps that a run's summary leaves out, if there are any.
pub(super) fn format_omitted_steps(api::Run { id, step_count, steps, .. }: &api::Run) -> String {
    match (*step_count as usize).saturating_sub(steps.len()) {
        0 => String::new(),
        omitted => {
            format!("{omitted} of {step_count} steps are not shown: see `forebay run show {id} --from-step N`\n")
        }
    }
}

/// Formats a step's request and, on a second line, its result or what it is waiting for.
fn format_step(step: &api::Step) -> String {
    let result = match (step.status, &step.error, &step.waiting) {
        (Some(status), ..) => format!("HTTP {status}"),
        (_, Some(error), _) => format!("{}: {}", error.kind, error.message),
        (.., Some(api::StepProgress { state, eligible_at, last_error })) => {
            let error = last_error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
            format!("waiting: {state}, due {eligible_at}{error}; see `forebay message why {}`", step.message_id)
        }
        (None, None, None) => "no outcome".to_owned(),
    };
    let api::Step { number, destination, method, path, .. } = step;
    let reused = if step.reused { " (from the previous run)" } else { "" };
    format!("step {number:<3} {method} {destination} {}{reused}\n         {}\n", sanitize(path), sanitize(&result))
}
