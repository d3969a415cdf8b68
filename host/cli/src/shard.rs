//! `forebay shard`: checkpoints Delay Shards and changes their number.
//!
//! Checkpointing goes through the admin API, whereas resizing needs all hosts to be stopped, and so opens the store
//! directly.

use clap::{Args, Subcommand};
use forebay_api as api;
use forebay_store::{SHARDS_MAX, resize_shards};

use super::client::{Client, HostArguments};
use super::exit::CliError;
use super::output::print_as;
use super::store::StoreArguments;

pub(super) const HELP: &str = "\
`forebay status shards` lists the shards.

Examples:
  forebay shard checkpoint 0";

/// Subcommands of `forebay shard`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Checkpoint a shard; must be sent to the host that owns it
    #[command(after_help = "Examples:\n  forebay shard checkpoint 0")]
    Checkpoint(CheckpointArguments),
    /// Change the number of shards; all hosts must be stopped
    #[command(after_help = RESIZE_HELP)]
    Resize(Box<ResizeArguments>),
}

const RESIZE_HELP: &str = "\
Moves pending messages to their new shards and keeps their order. If it is interrupted, run it again: hosts refuse to \
start until it has finished.

Examples:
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

#[derive(Debug, thiserror::Error)]
#[error("expected a shard number; see `forebay status shards`")]
struct InvalidShard;

fn parse_shard(text: &str) -> Result<u16, InvalidShard> {
    text.parse().map_err(|_| InvalidShard)
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Checkpoint(args) => checkpoint(args).await,
        Command::Resize(args) => resize(*args).await,
    }
}

async fn checkpoint(CheckpointArguments { shard, host }: CheckpointArguments) -> Result<(), CliError> {
    let response = Client::new(&host)?.post(&format!("/api/v1/shards/{shard}/checkpoint")).await?;
    response.print(&host, |response: api::CheckpointResponse| match response.checkpoint {
        Some(checkpoint) => {
            format!("checkpointed shard {shard}: {} bytes at feed sequence {}\n", checkpoint.bytes, checkpoint.applied)
        }
        None => {
            format!("checkpoint of shard {shard} is in progress; check `forebay status shards`\n")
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
    let text = format!("the store has {shards} shards; moved {moved} messages\n");
    Ok(print_as(store.json, &serde_json::json!({ "shards": shards, "moved": moved }), &text)?)
}
