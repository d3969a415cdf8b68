//! `forebay run`: starts, signals, cancels and inspects runs.

mod control;
mod erase;
mod show;

use clap::Subcommand;
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::PackName;

pub(crate) use self::show::{
    format_detail, format_ending, format_progress, format_refusals, format_run, format_signal,
};
use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_generation};

pub(super) const HELP: &str = "\
A run is one execution of a flow for an event or a timer. To repeat one, use `forebay event replay`.

Examples:
  forebay run start reports export --input '{}' --wait
  forebay run show --pack github
  forebay run show run_019a…";

const SHOW_HELP: &str = "\
The queue lists lane heads and runs that have no lane, by tenant and claim order. Runs that are blocked behind a head \
are only counted. Executors that prefer a queue class claim that class first. To list runs by their status, use \
`forebay event show --status`.

Examples:
  forebay run show --pack github --limit 5
  forebay run show run_019a…
  forebay run show run_019a… --from-step 200";

/// Subcommands of `forebay run`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List a pack's next runs and why each is waiting, or show one run with its result, steps, children and log
    #[command(after_help = SHOW_HELP)]
    Show {
        /// Run ID
        #[arg(conflicts_with_all = ["pack", "limit"])]
        id: Option<WorkItemId>,
        /// Show 100 steps from this one on, instead of the last and the unfinished ones
        #[arg(long, value_name = "N", requires = "id", conflicts_with = "pack")]
        from_step: Option<u32>,
        /// Show 100 children from this step on
        #[arg(long, value_name = "N", requires = "id", conflicts_with = "pack")]
        from_child: Option<u32>,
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
    /// Cancel one run, or the runs of all events that match the filters
    #[command(after_help = control::CANCEL_HELP)]
    Cancel(control::CancelArguments),
    /// Irrevocably delete the runs that an ID, key or tag selects, with everything that derives from them
    #[command(after_help = erase::HELP)]
    Erase(erase::Arguments),
    /// Skip a failed run to unblock its lane (for routes where `failed_head.failed` is `block`)
    #[command(after_help = "Examples:\n  forebay run skip run_019a…\n\nExit code 4: the run is no failed lane head.")]
    Skip {
        /// Run ID
        id: WorkItemId,
        #[command(flatten)]
        host: HostArguments,
    },
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { id: Some(id), from_step, from_child, host, .. } => {
            let query = Query::new(format!("/api/v1/executions/{id}"))
                .param("from_step", from_step)
                .param("from_child", from_child);
            Client::new(&host)?.get(query.as_str()).await?.print(&host, |run| format_detail(&run))
        }
        Command::Show { pack: Some(pack), limit, host, .. } => {
            let query = Query::new(format!("/api/v1/packs/{pack}/queue")).param("limit", Some(limit));
            Client::new(&host)?.get(query.as_str()).await?.print(&host, |queue| format_queue(&pack, &queue))
        }
        Command::Show { .. } => Err(CliError::Usage("pass a run ID, or --pack to list a pack's queue".to_owned())),
        Command::Start(args) => control::start(args).await,
        Command::Signal(args) => control::signal(args).await,
        Command::Cancel(args) => control::cancel(args).await,
        Command::Erase(args) => erase::run(args).await,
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
    format!(
        "{}{} more blocked behind lane heads\nfor runs that wait for steps or signals, see `forebay event show --pack \
         {pack} --status waiting`\n",
        table.render(),
        queue.blocked
    )
}
