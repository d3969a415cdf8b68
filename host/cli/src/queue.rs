//! `forebay queue`: shows the front of a pack's queue and why each item is waiting.

use clap::{Args, Subcommand};
use forebay_admin::wire;
use forebay_core::model::names::PackName;

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, format_generation};

pub(super) const HELP: &str = "\
Example:
  forebay queue peek --pack github";

/// Subcommands of `forebay queue`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the next work items, by tenant and claim order, and why each is waiting
    #[command(after_help = PEEK_HELP)]
    Peek(PeekArguments),
}

const PEEK_HELP: &str = "\
Lists lane heads and work items that have no lane. Items blocked behind a head are only counted. Workers that prefer \
a queue class claim that class first.

Example:
  forebay queue peek --pack github --limit 5";

#[derive(Debug, Args)]
pub(super) struct PeekArguments {
    /// Pack name
    #[arg(long, value_name = "NAME")]
    pack: PackName,
    /// Maximum number of work items
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    let Command::Peek(PeekArguments { pack, limit, host }) = command;
    let query = Query::new(format!("/api/v1/packs/{pack}/queue")).param("limit", Some(limit));
    Client::new(&host)?.get(query.as_str()).await?.print(&host, |queue: wire::Queue| {
        let mut table = Table::new(["WORK ITEM", "GENERATION", "CLASS", "STATUS", "AT", "ATTEMPT", "WHY"]);
        for item in &queue.items {
            table.row([
                &item.id,
                &format_generation(pack.as_str(), item.generation),
                &item.queue_class,
                &item.status,
                item.at.as_deref().unwrap_or(NONE),
                &item.attempt.to_string(),
                &item.explanation,
            ]);
        }
        format!("{}{} more blocked behind lane heads\n", table.render(), queue.blocked)
    })
}
