//! `forebay shard`: lists Delay Shards, triggers checkpoints and changes the number of shards.

use std::fmt::Write;

use clap::{Args, Subcommand};
use forebay_admin::wire;
use forebay_store::{SHARDS_MAX, resize_shards};

use super::client::{Client, HostArguments};
use super::exit::CliError;
use super::output::{NONE, Table, print, print_json, sanitize};
use super::store::StoreArguments;

pub(super) const HELP: &str = "\
Examples:
  forebay shard list
  forebay shard checkpoint 0";

/// Subcommands of `forebay shard`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List Delay Shards with their owner, epoch, progress and latest checkpoint
    #[command(
        after_help = "Progress is only shown for shards that this host owns.\n\nExamples:\n  forebay shard list\n  forebay shard list --json"
    )]
    List(HostArguments),
    /// Checkpoint a shard; must be sent to the host that owns it
    #[command(after_help = "Example:\n  forebay shard checkpoint 0")]
    Checkpoint(CheckpointArguments),
    /// Change the number of shards; all hosts must be stopped
    #[command(after_help = RESIZE_HELP)]
    Resize(Box<ResizeArguments>),
}

const RESIZE_HELP: &str = "\
Moves pending messages to their new shards and keeps their order. If it is interrupted, run it again: hosts refuse to \
start until it has finished.

Example:
  FOREBAY_DATABASE_URL=postgres://forebay:…@db/forebay forebay shard resize 32";

/// Number of moved messages between progress reports.
const PROGRESS_MESSAGES: u64 = 20_000;

#[derive(Debug, Args)]
pub(super) struct ResizeArguments {
    /// New number of shards
    #[arg(value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=i64::from(SHARDS_MAX)))]
    shards: u16,
    #[command(flatten)]
    store: StoreArguments,
}

#[derive(Debug, Args)]
pub(super) struct CheckpointArguments {
    /// Shard number
    #[arg(value_name = "SHARD", value_parser = parse_shard)]
    shard: u16,
    #[command(flatten)]
    host: HostArguments,
}

fn parse_shard(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| "expected a shard number; see `forebay shard list`".to_owned())
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::List(host) => list(host).await,
        Command::Checkpoint(args) => checkpoint(args).await,
        Command::Resize(args) => resize(*args).await,
    }
}

async fn list(host: HostArguments) -> Result<(), CliError> {
    let response = Client::new(&host)?.get("/api/v1/shards").await?;
    response.print(&host, |shards: wire::Shards| shard_table(&shards.items))
}

fn shard_table(shards: &[wire::Shard]) -> String {
    let mut table = Table::new([
        "SHARD",
        "OWNER",
        "EPOCH",
        "LEASED UNTIL",
        "APPLIED",
        "LAG",
        "PENDING",
        "IN FLIGHT",
        "LANES",
        "CHECKPOINT",
        "BLOCKED",
    ]);
    for shard in shards {
        let local_stat = |value: fn(&wire::LocalShardStatus) -> u64| match &shard.local {
            Some(local) => value(local).to_string(),
            None => NONE.to_owned(),
        };
        table.row([
            &shard.shard.to_string(),
            shard.owner.as_deref().unwrap_or(NONE),
            &shard.epoch.to_string(),
            &shard.lease_until,
            &local_stat(|local| local.applied),
            &local_stat(|local| local.lag),
            &local_stat(|local| local.pending),
            &local_stat(|local| local.in_flight),
            &local_stat(|local| local.lanes),
            shard.checkpoint.as_ref().map_or(NONE, |checkpoint| checkpoint.created_at.as_str()),
            &format_blocked(shard.local.as_ref()),
        ]);
    }
    let mut text = table.render();
    for shard in shards {
        let number = shard.shard;
        for wire::HostWithdrawal { host, until, reason } in &shard.withdrawals {
            let line = format!("host {host} failed to open shard {number} and will retry after {until}: {reason}");
            let _ = writeln!(text, "{}", sanitize(&line));
        }
        if let Some(fault) = &shard.fault {
            let _ = writeln!(text, "{}", sanitize(&fault.describe(number)));
        }
    }
    text
}

/// Formats the reason a shard is blocked, and any resources under pressure.
fn format_blocked(local: Option<&wire::LocalShardStatus>) -> String {
    let Some(local) = local else { return NONE.to_owned() };
    let pressure = local.pressure.iter().map(|entry| format!("{} {}", entry.resource, entry.level));
    let reasons: Vec<String> = local.blocked_by.iter().cloned().chain(pressure).collect();
    if reasons.is_empty() { NONE.to_owned() } else { reasons.join(", ") }
}

async fn checkpoint(CheckpointArguments { shard, host }: CheckpointArguments) -> Result<(), CliError> {
    let response = Client::new(&host)?.post(&format!("/api/v1/shards/{shard}/checkpoint")).await?;
    response.print(&host, |response: wire::CheckpointResponse| match response.checkpoint {
        Some(checkpoint) => {
            format!("checkpointed shard {shard}: {} bytes at feed sequence {}\n", checkpoint.bytes, checkpoint.applied)
        }
        None => {
            format!("checkpoint of shard {shard} is in progress; check `forebay shard list`\n")
        }
    })
}

async fn resize(ResizeArguments { shards, store }: ResizeArguments) -> Result<(), CliError> {
    let mut reported = 0;
    let mut progress = |moved| {
        if moved >= reported + PROGRESS_MESSAGES {
            reported = moved;
            eprintln!("moved {moved} messages so far");
        }
    };
    let moved = resize_shards(&store.data, store.database_url()?.as_ref(), shards, &mut progress).await?;
    if store.json {
        return Ok(print_json(&serde_json::json!({ "shards": shards, "moved": moved }))?);
    }
    Ok(print(&format!("the store has {shards} shards; moved {moved} messages\n"))?)
}
