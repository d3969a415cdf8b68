//! `forebay run`: lists, inspects, starts, signals, cancels, resolves and replays runs.
//!
//! A route can have a failed head block its ordering lane, until an operator deals with it, as by *skipping* it. This
//! module declares the subcommands, and its submodules implement most.

mod control;
mod erase;
mod replay;
mod show;
mod step;

use clap::Subcommand;
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::PackName;

pub(crate) use self::show::{format_execution, format_refusals, format_signal};
pub(crate) use self::step::format_ending;
use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_generation};
use super::resolve;
use super::search::{self, RunFilter};

pub(super) const HELP: &str = "\
A run is the work that a start, a webhook, a schedule or a timer has caused. It keeps its ID when its flow continues as a \
new execution, and when it is replayed after a failure.

Examples:
  forebay run start reports export --input '{}' --wait
  forebay run list --status failed
  forebay run show run_019a…
  forebay run replay run_019a…";

const LIST_HELP: &str = "\
The order, --since and --until go by the event of each run's latest execution. The runs of timers are listed only if you \
ask for those that have failed, are retrying or are stuck.

Examples:
  forebay run list --status failed --since 2h
  forebay run list --stuck --tenant acme
  forebay run list --pack reports --flow export --json";

const SHOW_HELP: &str = "\
A run is followed by its latest execution, with the steps, children and log, unless the token lacks the role `monitor`. \
With --json, that is the field `execution`. The ID of a later execution selects that one.

The queue lists the heads of ordering lanes and the runs that are in none, by tenant and claim order. Runs that are \
blocked behind a head are only counted. Executors that prefer a queue class claim that class first.

Examples:
  forebay run show run_019a…
  forebay run show run_019a… --from-step 200
  forebay run show run_019a… --step 3
  forebay run show --pack github --limit 5";

/// Subcommands of `forebay run`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List runs, newest first
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        filter: RunFilter,
        #[command(flatten)]
        page: search::Page,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Show a run's status, why it waits, its progress, result and steps, or the queue of a pack
    #[command(after_help = SHOW_HELP)]
    Show {
        /// Run ID
        #[arg(conflicts_with_all = ["pack", "limit"])]
        id: Option<WorkItemId>,
        #[command(flatten)]
        options: show::Options,
        /// List the queue of this pack
        #[arg(long, value_name = "NAME")]
        pack: Option<PackName>,
        /// Maximum number of runs
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
        limit: u32,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Start a flow, and optionally wait for its result
    #[command(after_help = control::START_HELP)]
    Start(control::StartArguments),
    /// Send a signal to the run that waits for it
    #[command(after_help = control::SIGNAL_HELP)]
    Signal(control::SignalArguments),
    /// Cancel one run, or all that match the filters
    #[command(after_help = control::CANCEL_HELP)]
    Cancel(control::CancelArguments),
    /// Say whether the held steps of one run, or of all that match the filters, were carried out
    #[command(after_help = resolve::RUN_HELP)]
    Resolve(resolve::RunArguments),
    /// Replay one finished run, or all that match the filters
    #[command(after_help = replay::HELP)]
    Replay(replay::Arguments),
    /// Irrevocably delete the runs that an ID, key or tag selects, with everything that derives from them
    #[command(after_help = erase::HELP)]
    Erase(erase::Arguments),
    /// Skip a failed run to unblock its ordering lane (for routes where `failed_head.failed` is `block`)
    #[command(after_help = "Examples:\n  forebay run skip run_019a…\n\nExit code 4: the run is no failed lane head.")]
    Skip {
        /// Run ID
        id: WorkItemId,
        /// Give up any failed run: it becomes cancelled, and nothing is undone
        #[arg(long)]
        dismiss: bool,
        #[command(flatten)]
        host: HostArguments,
    },
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::List { filter, page, host } => search::list(&host, filter.into_query(), page, show::run_table).await,
        Command::Show { id: Some(id), options, host, .. } => show::run(id, options, &host).await,
        Command::Show { pack: Some(pack), limit, host, .. } => {
            let query = Query::new(format!("/api/v1/packs/{pack}/queue")).param("limit", Some(limit));
            Client::new(&host)?.get(query.as_str()).await?.print(&host, |queue| format_queue(&pack, &queue))
        }
        Command::Show { .. } => Err(CliError::Usage("pass a run ID, or --pack to list a pack's queue".to_owned())),
        Command::Start(args) => control::start(args).await,
        Command::Signal(args) => control::signal(args).await,
        Command::Cancel(args) => control::cancel(args).await,
        Command::Resolve(args) => resolve::run(args).await,
        Command::Replay(args) => replay::run(args).await,
        Command::Erase(args) => erase::run(args).await,
        Command::Skip { id, dismiss, host } => {
            let query = Query::new(format!("/api/v1/runs/{id}/skip")).param("dismiss", dismiss.then_some(true));
            Client::new(&host)?.post(query.as_str()).await?.print(&host, |run: api::Run| match dismiss {
                true => format!("dismissed {}: it is {}\n", run.id, run.status),
                false => format!("skipped {}: it no longer blocks its lane\n", run.id),
            })
        }
    }
}

/// Formats the front of a pack's queue. The runs behind a head cannot execute yet, so they are only counted.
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
    format!(
        "{}{} more blocked behind lane heads\nfor runs that wait for steps or signals, see `forebay run list --pack \
         {pack} --status waiting`\n",
        table.render(),
        queue.blocked
    )
}
