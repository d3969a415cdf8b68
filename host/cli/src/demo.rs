//! `forebay demo`: a guided tour with a real host, which is killed twice.
//!
//! The demo needs nothing but this binary. It embeds the `checkout` example, runs a [`host`] as a child process, and
//! plays the shop that sends [`webhooks`] and the [`apis`](forebay_authoring::demo::apis) that the connector calls.
//! Each part of the [`tour`] checks what it prints, and fails if the host behaves differently.

mod host;
mod tour;
mod webhooks;

use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use forebay_platform::env;

use self::tour::Tour;
use super::exit::CliError;
use super::output::print;
use super::serve::ShutdownSignals;

/// The tour takes seconds, so this only ends one that is stuck.
const TIMEOUT: Duration = Duration::from_secs(180);

const HELP: &str = "\
Starts a host with a small connector, sends it webhooks and kills it twice, to show that no work is lost. The demo \
takes a few seconds and needs no network. It uses free ports and a temporary directory, which it removes, and ignores \
your configuration.

Examples:
  forebay demo
  forebay demo --stay";

/// Arguments for `forebay demo`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Keep the host running afterwards, to explore its console
    #[arg(long)]
    stay: bool,
    /// Run as the demo's child process
    #[arg(long, hide = true, conflicts_with = "stay")]
    child: bool,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    if args.child {
        return host::serve().await;
    }
    let mut signals = ShutdownSignals::listen()?;
    let mut tour = Tour::prepare().await?;
    let outcome = present(&mut tour, &args, &mut signals).await;
    let removal = tour.host.remove().await;
    outcome.and(removal.map_err(CliError::from))
}

async fn present(tour: &mut Tour, args: &Arguments, signals: &mut ShutdownSignals) -> Result<(), CliError> {
    let outcome = tokio::select! {
        outcome = tour.run() => outcome,
        () = env::sleep(TIMEOUT) => Err(anyhow!("timed out after {} s", TIMEOUT.as_secs())),
        () = signals.next() => return Err(CliError::Failed("the demo was interrupted".to_owned())),
    };
    outcome.map_err(|error| explain(error, tour))?;
    let forebay = program();
    if !args.stay {
        return Ok(print(&format!(
            "\nNext, explore the console:\n   {forebay} demo --stay\n{}",
            first_connector(&forebay)
        ))?);
    }
    let admin = tour.host.addresses()?.admin;
    let console = tour.host.console_link()?;
    let order = tour::LOAD_ORDERS.start;
    print(&format!(
        "\nThe host is still running, and its console is at {console}\n\
         In another terminal, list the latest orders, and ship one:\n   \
         {forebay} event show --admin http://{admin}\n   \
         {forebay} run signal checkout shipped {order} --admin http://{admin}\n\
         {}\nPress Ctrl-C to stop the host and remove its data.\n",
        first_connector(&forebay)
    ))?;
    let status = tokio::select! {
        status = tour.host.wait() => status.context("failed to wait for the host")?,
        () = signals.next() => return Ok(()),
    };
    Err(explain(anyhow!("the host exited ({status})"), tour))
}

/// Converts an error of the tour, and appends the end of the host's log to it.
fn explain(error: anyhow::Error, tour: &Tour) -> CliError {
    match CliError::from(error) {
        CliError::Failed(text) => CliError::Failed(format!("the demo failed: {text}{}", tour.host.log_tail())),
        other => other,
    }
}

fn first_connector(forebay: &str) -> String {
    format!("Or write a connector of your own:\n   {forebay} pack new orders && {forebay} dev orders\n")
}

/// Returns how to run this program in a shell: by its name if it is on the `PATH`, and otherwise as the user did.
fn program() -> String {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = std::env::split_paths(&path).any(|dir| dir.is_absolute() && dir.join("forebay").is_file());
    match std::env::args_os().next() {
        Some(program) if !is_installed => program.to_string_lossy().into_owned(),
        _ => "forebay".to_owned(),
    }
}
