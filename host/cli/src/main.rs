//! The `forebay` command-line interface, with one module per command.
//!
//! Commands print data to stdout, as text or JSON, and diagnostics to stderr. Exit codes distinguish kinds of failure
//! (see [`exit`]). Commands that operate on a running host use its admin API. Only `backup` reads its store.

mod app;
mod audit;
mod backup;
mod bulk;
mod certify;
mod choice;
mod client;
mod clock;
mod completions;
mod config;
mod conflict;
mod connection;
mod credential;
mod cutover;
mod demo;
mod destination;
mod dev;
mod diff;
mod doctor;
mod event;
mod event_or_run;
mod exit;
mod forward;
mod help;
mod input;
mod lane;
mod message;
mod migrate;
mod output;
mod pack;
mod record;
mod resolve;
mod rewind;
mod routes;
mod run;
mod search;
mod secret;
mod serve;
mod shard;
mod status;
mod store;
mod tenant;
#[cfg(test)]
mod tests;
mod time;
mod token;
mod usage;

use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use exit::CliError;
use forebay_features as _;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Time after which an idle thread of the blocking pool exits. Tokio rotates tasks among the idle threads, so with its
/// default of ten seconds, a few tasks per second keep all the threads of a burst alive, each with a heap of several
/// MiB.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(100);

/// Receive webhooks, and handle them with code that continues after a crash
#[derive(Debug, Parser)]
#[command(name = "forebay", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Watch a connector receive webhooks and survive a crash
    Demo(demo::Arguments),
    /// Run a host
    Serve(serve::Arguments),
    /// Run a host that verifies a provider's webhooks and forwards them to URLs
    Forward(forward::Arguments),
    /// Develop a connector: rebuild it and send a fixture on every save
    Dev(dev::Arguments),
    /// Create, build, test and roll out packs
    #[command(subcommand, after_help = pack::HELP)]
    Pack(pack::Command),
    /// Inspect and verify events
    #[command(subcommand, after_help = event::HELP)]
    Event(event::Command),
    /// Show a tenant's webhook URLs, or recently rejected webhooks
    Routes(routes::Arguments),
    /// List, inspect, start, signal, cancel, resolve and replay runs
    #[command(subcommand, after_help = run::HELP)]
    Run(run::Command),
    /// Inspect and delete the records of packs, and the state of their sources
    #[command(subcommand, after_help = record::HELP)]
    Record(record::Command),
    /// Send, inspect, cancel, reschedule, redrive and resolve outgoing messages
    #[command(subcommand, after_help = message::HELP)]
    Message(message::Command),
    /// Create, limit, suspend, disable and delete tenants at runtime
    #[command(subcommand, after_help = tenant::HELP)]
    Tenant(tenant::Command),
    /// Store a tenant's verification and signing secrets
    #[command(subcommand, after_help = secret::HELP)]
    Secret(secret::Command),
    /// Manage destinations at runtime
    #[command(subcommand, after_help = destination::HELP)]
    Destination(destination::Command),
    /// Define the providers that customers connect to
    #[command(subcommand, after_help = app::HELP)]
    App(app::Command),
    /// Connect tenants to apps, and see whether their connections work
    #[command(subcommand, after_help = connection::HELP)]
    Connection(connection::Command),
    /// Store your own passwords and keys, which the host sends to destinations
    #[command(subcommand, after_help = credential::HELP)]
    Credential(credential::Command),
    /// Inspect, pause and resume delivery to destinations
    #[command(subcommand, after_help = lane::HELP)]
    Lane(lane::Command),
    /// Checkpoint shards, or change their number
    #[command(subcommand, after_help = shard::HELP)]
    Shard(shard::Command),
    /// Move from a worker that polls an inbox table to a pack
    Cutover(cutover::Arguments),
    /// Create and delete API tokens
    #[command(subcommand, after_help = token::HELP)]
    Token(token::Command),
    /// Show who changed what through the API
    Audit(audit::Arguments),
    /// Count runs and messages, or report on traffic, shards or retention
    Status(status::Arguments),
    /// Apply schema migrations, or move from SQLite to a database server
    #[command(after_help = migrate::HELP)]
    Migrate(Box<migrate::Arguments>),
    /// Back up the embedded store, even while a host is running
    #[command(after_help = backup::BACKUP_HELP)]
    Backup(backup::Arguments),
    /// Replace the embedded store with a backup, or hold a restored database
    #[command(after_help = backup::RESTORE_HELP)]
    Restore(backup::RestoreArguments),
    /// Show what a restore or failover has lost, and release held work
    Rewind(rewind::Arguments),
    /// Show the time that a host trusts, or accept a clock jump
    Clock(clock::Arguments),
    /// Diagnose setup problems and suggest fixes
    Doctor(doctor::Arguments),
    /// Validate a configuration or print the reference
    Config(config::Arguments),
    /// Test on this machine that lanes are served within their bounds
    Certify(certify::Arguments),
    /// Print a shell completion script
    Completions(completions::Arguments),
}

fn main() -> ExitCode {
    // A host compiles each pack in a child process, for which it runs this same binary.
    if let Some(code) = forebay_wasm::compiler_entry_point() {
        return code;
    }
    let cli = match help::with_overview(Cli::command()).try_get_matches().and_then(|args| Cli::from_arg_matches(&args))
    {
        Ok(cli) => cli,
        Err(error) => return usage::report(&error),
    };
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = match builder.thread_name("host").thread_keep_alive(IDLE_THREAD_LIFETIME).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return CliError::Failed(format!("failed to start async runtime: {error}")).report().into(),
    };
    let code = match runtime.block_on(run(cli.command)) {
        Ok(()) => 0,
        Err(error) => error.report(),
    };
    // The runtime is not dropped, which would wait for tasks that ignored cancellation. After a forced shutdown, the
    // threads that schedule messages also still use its timers.
    exit::exit_now(code)
}

async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Demo(args) => demo::run(args).await,
        Command::Serve(args) => serve::run(args).await,
        Command::Forward(args) => forward::run(args).await,
        Command::Dev(args) => dev::run(args).await,
        Command::Pack(command) => pack::run(command).await,
        Command::Event(command) => event::run(command).await,
        Command::Routes(args) => routes::run(args).await,
        Command::Run(command) => run::run(command).await,
        Command::Record(command) => record::run(command).await,
        Command::Message(command) => message::run(command).await,
        Command::Tenant(command) => tenant::run(command).await,
        Command::Secret(command) => secret::run(command).await,
        Command::Destination(command) => destination::run(command).await,
        Command::App(command) => app::run(command).await,
        Command::Connection(command) => connection::run(command).await,
        Command::Credential(command) => credential::run(command).await,
        Command::Lane(command) => lane::run(command).await,
        Command::Shard(command) => shard::run(command).await,
        Command::Cutover(args) => cutover::run(args).await,
        Command::Token(command) => token::run(command).await,
        Command::Audit(args) => audit::run(args).await,
        Command::Status(args) => status::run(args).await,
        Command::Migrate(args) => migrate::run(*args).await,
        Command::Backup(args) => backup::backup(args).await,
        Command::Restore(args) => backup::restore(args).await,
        Command::Rewind(args) => rewind::run(args).await,
        Command::Clock(args) => clock::run(args).await,
        Command::Doctor(args) => doctor::run(args).await,
        Command::Config(args) => config::run(args),
        Command::Certify(args) => certify::run(args).await,
        Command::Completions(args) => completions::run(&args, Cli::command()),
    }
}
