//! `forebay status`: counts runs and messages by state, or prints another report on the host.
//!
//! Here, *requests* are the messages whose responses flows await. The counts normally come from counters in the
//! database, and `--exact` checks those against the rows.

mod retention;
mod shards;

use clap::{Args, ValueEnum};
use forebay_api as api;
use forebay_core::model::names::PackName;

use super::client::{Client, HostArguments, Query};
use super::doctor::format_table;
use super::exit::CliError;
use super::output::{Table, display_or};

const HELP: &str = "\
In the retention report, OVERDUE counts records past their retention period, up to 100,000. Cleanup deletes them \
unless they are still referenced, such as an event with pending messages.

Examples:
  forebay status
  forebay status --exact --json
  forebay status last-hour
  forebay status shards";

/// Arguments for `forebay status`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Report to print instead of the counts
    #[arg(conflicts_with_all = ["exact", "pack"])]
    report: Option<Report>,
    /// Count rows instead of reading counters (slower)
    #[arg(long)]
    exact: bool,
    /// Count only this pack's runs
    #[arg(long, value_name = "NAME")]
    pack: Option<PackName>,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Report {
    /// Throughput, failures and latency over the last hour
    LastHour,
    /// The same over the last day
    LastDay,
    /// The same over the last week
    LastWeek,
    /// Shard owners and checkpoints, and this host's progress
    Shards,
    /// Retention periods and cleanup progress
    Retention,
}

pub(super) async fn run(Arguments { report, exact, pack, host }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    match report {
        None => {
            let query = Query::new("/api/v1/stats").param("exact", exact.then_some(true)).param("pack", pack);
            // A rewind needs an operator's attention, and so is printed first.
            client.get(query.as_str()).await?.print(&host, |report: api::StatsReport| {
                format_table(&report.rewinds.findings()) + &format_stats(&report.stats)
            })
        }
        Some(Report::LastHour) => print_history(&client, &host, "hour").await,
        Some(Report::LastDay) => print_history(&client, &host, "day").await,
        Some(Report::LastWeek) => print_history(&client, &host, "week").await,
        Some(Report::Shards) => {
            client.get("/api/v1/shards").await?.print(&host, |list: api::Shards| shards::shard_table(&list.items))
        }
        Some(Report::Retention) => {
            let response = client.get("/api/v1/stats?retention=true").await?;
            response.field("retention")?.print(&host, |status| retention::format_retention(&status))
        }
    }
}

async fn print_history(client: &Client, host: &HostArguments, range: &str) -> Result<(), CliError> {
    let query = Query::new("/api/v1/stats").param("history", Some(range));
    client.get(query.as_str()).await?.field("history")?.print(host, |history| format_history(&history))
}

fn format_history(history: &api::History) -> String {
    let mut table = Table::new([
        "FROM",
        "ACCEPTED",
        "REJECTED",
        "SUCCEEDED",
        "FAILED EXECUTIONS",
        "PUBLISHED",
        "REQUESTS",
        "FAILED ATTEMPTS",
        "DELIVERY P95",
    ]);
    let intervals = history.items.iter().map(|traffic| (traffic.started_at.to_string(), traffic));
    for (from, traffic) in intervals.chain([("total".to_owned(), &history.total)]) {
        table.row([
            &from,
            &traffic.accepted,
            &traffic.rejected,
            &traffic.succeeded,
            &traffic.failed_executions,
            &traffic.published,
            &traffic.requests,
            &traffic.failed_attempts,
            &display_or(&traffic.delivery_latency.as_ref().map(|latency| format!("{:.1} ms", latency.p95)), "-"),
        ]);
    }
    table.render()
}

fn format_stats(stats: &api::Stats) -> String {
    let api::Stats { runs, timer_runs, blocked, held, messages, requests, claimable, exact } = stats;
    let mut table = Table::new(["KIND", "STATUS", "COUNT"]);
    for (kind, counts) in [("runs", runs), ("timer runs", timer_runs)] {
        for (state, count) in counts {
            table.row([&kind, &state, &count]);
        }
    }
    // These queued runs cannot start: they are behind a run that must finish first, or the host makes them wait, for
    // example because their tenant is disabled.
    for (reason, count) in [("earlier_run", blocked), ("hold", held)] {
        table.row([&"queued for", &reason, &count]);
    }
    for (kind, counts) in [("messages", messages), ("requests", requests)] {
        for (state, count) in counts {
            table.row([&kind, &state, &count]);
        }
    }
    // These runs need only a free executor: queued ones, retries whose delay has elapsed, and running ones whose lease
    // has expired.
    for (state, count) in [("ready", claimable.ready), ("due", claimable.due), ("stale", claimable.stale)] {
        table.row([&"claimable", &state, &count]);
    }
    let Some(exact) = exact else { return table.render() };
    // A *projection* coalesces the events about one object into one active and one queued run. An *uncovered* event has
    // no run at all.
    for (kind, state, count) in
        [("projections", "queued", exact.queued), ("events", "uncovered", exact.uncovered_events)]
    {
        table.row([&kind, &state, &count]);
    }
    let summary = if exact.counters_agree {
        "counters match the row counts"
    } else {
        "counters do not match the row counts: run `forebay migrate` to fix them, and report this bug"
    };
    format!("{}{summary}\n", table.render())
}
