//! `forebay stats`: counts work items and messages by state, or prints the traffic history.

use clap::Args;
use forebay_admin::wire;
use forebay_core::model::names::PackName;

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::Table;

const HELP: &str = "\
Examples:
  forebay stats
  forebay stats --history hour
  forebay stats --exact --json";

/// Arguments for `forebay stats`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Count rows instead of reading counters (slower)
    #[arg(long)]
    exact: bool,
    /// Count only this pack's work items
    #[arg(long)]
    pack: Option<PackName>,
    /// Show throughput, failures and latency over this period instead
    #[arg(long, value_name = "RANGE", value_parser = ["hour", "day", "week"], conflicts_with_all = ["exact", "pack"])]
    history: Option<String>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(Arguments { exact, pack, history, host }: Arguments) -> Result<(), CliError> {
    if history.is_some() {
        let query = Query::new("/api/v1/stats/history").param("range", history);
        return Client::new(&host)?
            .get(query.as_str())
            .await?
            .print(&host, |history: wire::History| format_history(&history));
    }
    let query = Query::new("/api/v1/stats").param("exact", exact.then_some(true)).param("pack", pack);
    Client::new(&host)?.get(query.as_str()).await?.print(&host, |stats: wire::Stats| format_stats(&stats))
}

fn format_history(history: &wire::History) -> String {
    let mut table = Table::new([
        "FROM",
        "ACCEPTED",
        "REJECTED",
        "PROCESSED",
        "FAILED RUNS",
        "DELIVERED",
        "FAILED ATTEMPTS",
        "DELIVERY P95",
    ]);
    let intervals = history.items.iter().map(|traffic| (traffic.started_at.as_str(), traffic));
    for (from, traffic) in intervals.chain([("total", &history.total)]) {
        table.row([
            from,
            &traffic.accepted.to_string(),
            &traffic.rejected.to_string(),
            &traffic.processed.to_string(),
            &traffic.failed_runs.to_string(),
            &traffic.delivered.to_string(),
            &traffic.failed_attempts.to_string(),
            &traffic
                .delivery_latency
                .as_ref()
                .map_or_else(|| "-".to_owned(), |latency| format!("{:.1} ms", latency.p95)),
        ]);
    }
    table.render()
}

fn format_stats(stats: &wire::Stats) -> String {
    let wire::Stats { work_items, messages, claimable, exact } = stats;
    let mut table = Table::new(["KIND", "STATE", "COUNT"]);
    for (kind, state, count) in [
        ("work items", "ready", work_items.ready),
        ("work items", "delayed", work_items.delayed),
        ("work items", "blocked", work_items.blocked),
        ("work items", "processing", work_items.processing),
        ("work items", "waiting", work_items.waiting),
        ("work items", "done", work_items.done),
        ("work items", "dead", work_items.dead),
        ("messages", "scheduled", messages.scheduled),
        ("messages", "publishing", messages.publishing),
        ("messages", "retry_wait", messages.retry_wait),
        ("messages", "uncertain", messages.uncertain),
        ("messages", "published", messages.published),
        ("messages", "cancelled", messages.cancelled),
        ("messages", "expired", messages.expired),
        ("messages", "dead", messages.dead),
        ("messages", "handed_off", messages.handed_off),
        ("claimable", "ready", claimable.ready),
        ("claimable", "due", claimable.due),
        ("claimable", "stale", claimable.stale),
    ] {
        table.row([kind, state, &count.to_string()]);
    }
    let Some(exact) = exact else { return table.render() };
    for (kind, state, count) in
        [("projections", "queued", exact.queued), ("events", "uncovered", exact.uncovered_events)]
    {
        table.row([kind, state, &count.to_string()]);
    }
    let summary = if exact.counters_agree {
        "counters match the row counts"
    } else {
        "counters do not match the row counts: run `forebay migrate` to fix them, and report this bug"
    };
    format!("{}{summary}\n", table.render())
}
