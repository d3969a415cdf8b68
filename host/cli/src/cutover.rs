//! `forebay cutover`: moves a pack's events from legacy workers to the pack.

use std::io::{self, Write};

use clap::{Args, Subcommand};
use forebay_admin::wire;
use forebay_core::compat::CutoverStep;
use forebay_core::model::names::PackName;

use super::client::{Client, HostArguments};
use super::exit::CliError;
use super::output::{Table, sanitize};
use super::time::parse_delay_ms;

pub(super) const HELP: &str = "\
A legacy worker is a program that polls an inbox table. The steps are start, backfill, drain and finish. A step that \
is out of order or blocked changes nothing.

Examples:
  forebay cutover start orders --lease 5m
  forebay cutover status orders
  forebay cutover backfill orders
  forebay cutover drain orders
  forebay cutover finish orders
  forebay cutover rollback orders";

/// Subcommands of `forebay cutover`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the mode, who owns how many events, and what blocks the next step
    Status(Target),
    /// Stop running the pack, and give its new events to legacy workers
    Start(StepArguments),
    /// Create the missing work items, then let the pack compete for events
    Backfill(StepArguments),
    /// Give new events to the pack only
    Drain(StepArguments),
    /// End the cutover, unless legacy work remains
    Finish(StepArguments),
    /// Stop running the pack again, and return new events to legacy workers
    Rollback(StepArguments),
}

#[derive(Debug, Args)]
pub(super) struct Target {
    /// Pack name
    pack: PackName,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(super) struct StepArguments {
    /// Time after which a legacy worker's claim is stale; use the worker's own timeout (initially 5m)
    #[arg(long, value_name = "DURATION", value_parser = parse_delay_ms)]
    lease: Option<u64>,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    let (step, StepArguments { lease, target: Target { pack, host } }) = match command {
        Command::Status(target) => (None, StepArguments { lease: None, target }),
        Command::Start(arguments) => (Some(CutoverStep::Start), arguments),
        Command::Backfill(arguments) => (Some(CutoverStep::Backfill), arguments),
        Command::Drain(arguments) => (Some(CutoverStep::Drain), arguments),
        Command::Finish(arguments) => (Some(CutoverStep::Finish), arguments),
        Command::Rollback(arguments) => (Some(CutoverStep::Rollback), arguments),
    };
    let (client, path) = (Client::new(&host)?, format!("/api/v1/packs/{pack}/cutover"));
    let response = loop {
        let Some(step) = step else { break client.get(&path).await? };
        let response =
            client.post_json(&path, &wire::CutoverRequest { step: step.to_string(), lease_ms: lease }).await?;
        let status: wire::Cutover = response.json()?;
        if step != CutoverStep::Backfill || status.next_step != step.to_string() {
            break response;
        }
        writeln!(io::stderr(), "{} events left to backfill", status.uncovered)?;
    };
    response.print(&host, |status| format_status(&pack, &status))
}

fn format_status(pack: &PackName, status: &wire::Cutover) -> String {
    let mut table = Table::new(["OWNER", "STATE", "EVENTS"]);
    for (owner, state, count) in [
        ("nobody yet", "waiting", status.waiting),
        ("legacy workers", "processing", status.legacy_processing),
        ("legacy workers", "finished", status.legacy_finished),
        ("pack", "transferred", status.transferred),
    ] {
        table.row([owner, state, &count.to_string()]);
    }
    let wire::Cutover { mode, lease_ms, uncovered, next_step, blockers, .. } = status;
    let mut text = format!("{pack} is in {mode} mode; legacy leases last {} s\n{}", lease_ms / 1_000, table.render());
    if mode == "native" {
        return text + "no cutover is in progress\n";
    }
    text += &format!("events without a work item: {uncovered}\nnext: forebay cutover {next_step} {pack}\n");
    text.extend(blockers.iter().map(|blocker| format!("blocked: {}\n", sanitize(blocker))));
    text
}
