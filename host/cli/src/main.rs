//! The `forebay` command-line interface, with one module per command.
//!
//! Commands print data to stdout, as text or JSON, and diagnostics to stderr. Exit codes distinguish kinds of failure
//! (see [`exit`]). Commands that operate on a running host use its admin API. Only `backup` reads its store.

mod audit;
mod backup;
mod bulk;
mod client;
mod completions;
mod config;
mod credential;
mod cutover;
mod destination;
mod dev;
mod doctor;
mod event;
mod exit;
mod fixture;
mod forward;
mod lane;
mod message;
mod migrate;
mod output;
mod pack;
mod queue;
mod rejections;
mod retention;
mod routes;
mod search;
mod secret;
mod serve;
mod shard;
mod state;
mod stats;
mod store;
mod tenant;
#[cfg(test)]
mod tests;
mod time;
mod token;
mod usage;
mod work_item;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use exit::CliError;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure
  2  invalid usage or configuration
  3  not found
  4  conflict with the object's current state
  5  host unreachable
  6  a comparison found a difference";

/// Receive webhooks durably, run connectors on them, and deliver the messages that they emit
#[derive(Debug, Parser)]
#[command(name = "forebay", version, max_term_width = 100, after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a host
    Serve(serve::Arguments),
    /// Run a host that verifies a provider's webhooks and forwards them to URLs
    Forward(forward::Arguments),
    /// Develop a connector: rebuild it and send a fixture on every save
    Dev(dev::Arguments),
    /// Create, build, test and roll out packs
    #[command(subcommand, after_help = pack::HELP)]
    Pack(pack::Command),
    /// Inspect, replay and verify events
    #[command(subcommand, after_help = event::HELP)]
    Event(event::Command),
    /// List the URLs at which a tenant receives webhooks
    Routes(routes::Arguments),
    /// List recently rejected webhooks and their likely cause
    Rejections(rejections::Arguments),
    /// Inspect, skip and replay work items
    #[command(subcommand, after_help = work_item::HELP)]
    WorkItem(work_item::Command),
    /// View and delete the state that packs keep per source
    #[command(subcommand, after_help = state::HELP)]
    State(state::Command),
    /// Inspect a pack's queue
    #[command(subcommand, after_help = queue::HELP)]
    Queue(queue::Command),
    /// Send, inspect, cancel, reschedule and redrive outgoing messages
    #[command(subcommand, after_help = message::HELP)]
    Message(message::Command),
    /// Create, suspend and delete tenants at runtime
    #[command(subcommand, after_help = tenant::HELP)]
    Tenant(tenant::Command),
    /// Store a tenant's verification and signing secrets
    #[command(subcommand, after_help = secret::HELP)]
    Secret(secret::Command),
    /// Manage destinations at runtime
    #[command(subcommand, after_help = destination::HELP)]
    Destination(destination::Command),
    /// Manage the credentials that the host sends to destinations
    #[command(subcommand, after_help = credential::HELP)]
    Credential(credential::Command),
    /// Inspect, pause, close and resume Destination Lanes
    #[command(subcommand, after_help = lane::HELP)]
    Lane(lane::Command),
    /// Inspect and checkpoint Delay Shards
    #[command(subcommand, after_help = shard::HELP)]
    Shard(shard::Command),
    /// Move from a worker that polls an inbox table to a pack
    #[command(subcommand, after_help = cutover::HELP)]
    Cutover(cutover::Command),
    /// Create, list and revoke API tokens
    #[command(subcommand, after_help = token::HELP)]
    Token(token::Command),
    /// List who changed what through the API
    Audit(audit::Arguments),
    /// Count work items and messages by state
    Stats(stats::Arguments),
    /// Show retention periods and cleanup progress
    Retention(retention::Arguments),
    /// Apply schema migrations and repair missing work items
    #[command(after_help = migrate::HELP)]
    Migrate(store::StoreArguments),
    /// Back up the embedded store, even while a host is running
    #[command(after_help = backup::BACKUP_HELP)]
    Backup(backup::Arguments),
    /// Replace the embedded store with a backup
    #[command(after_help = backup::RESTORE_HELP)]
    Restore(backup::Arguments),
    /// Diagnose setup problems and suggest fixes
    Doctor(doctor::Arguments),
    /// Validate a configuration or print the reference
    Config(config::Arguments),
    /// Print a shell completion script
    Completions(completions::Arguments),
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return usage::report(&error),
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().thread_name("host").enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return CliError::Failed(format!("failed to start async runtime: {error}")).report(),
    };
    let result = runtime.block_on(run(cli.command));
    // Do not wait for tasks that ignored cancellation. After a forced shutdown, shard threads still use the runtime's
    // timers, and would panic if it were shut down.
    std::mem::forget(runtime);
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => error.report(),
    }
}

async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Serve(args) => serve::run(args).await,
        Command::Forward(args) => forward::run(args).await,
        Command::Dev(args) => dev::run(args).await,
        Command::Pack(command) => pack::run(command).await,
        Command::Event(command) => event::run(command).await,
        Command::Routes(args) => routes::run(args).await,
        Command::Rejections(args) => rejections::run(args).await,
        Command::WorkItem(command) => work_item::run(command).await,
        Command::State(command) => state::run(command).await,
        Command::Queue(command) => queue::run(command).await,
        Command::Message(command) => message::run(command).await,
        Command::Tenant(command) => tenant::run(command).await,
        Command::Secret(command) => secret::run(command).await,
        Command::Destination(command) => destination::run(command).await,
        Command::Credential(command) => credential::run(command).await,
        Command::Lane(command) => lane::run(command).await,
        Command::Shard(command) => shard::run(command).await,
        Command::Cutover(command) => cutover::run(command).await,
        Command::Token(command) => token::run(command).await,
        Command::Audit(args) => audit::run(args).await,
        Command::Stats(args) => stats::run(args).await,
        Command::Retention(args) => retention::run(args).await,
        Command::Migrate(args) => migrate::run(args).await,
        Command::Backup(args) => backup::backup(args).await,
        Command::Restore(args) => backup::restore(args).await,
        Command::Doctor(args) => doctor::run(args).await,
        Command::Config(args) => config::run(args),
        Command::Completions(args) => completions::run(&args),
    }
}
