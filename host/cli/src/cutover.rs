//! `forebay cutover`: moves a pack's events from legacy workers to the pack.
//!
//! A cutover goes through the stages that `HELP` lists, and each invocation asks the host for one of them, or shows the
//! status.

use std::io::{self, Write};

use clap::Args;
use forebay_api as api;
use forebay_core::compat::{CutoverStep, ExecutionMode};
use forebay_core::model::names::PackName;

use super::choice::one_of;
use super::client::{Client, HostArguments};
use super::exit::CliError;
use super::output::{Table, sanitize};
use forebay_authoring::duration::parse_delay_ms;

const HELP: &str = "\
A legacy worker is a program that polls an inbox table. Without a step, the command shows the mode, who owns how many \
events, and what blocks the next step. A step that is out of order or blocked changes nothing.

Steps:
  start     stop running the pack, and give its new events to legacy workers
  backfill  create the missing runs, then let the pack compete for events
  drain     give new events to the pack only
  finish    end the cutover, unless legacy work remains
  rollback  stop running the pack again, and return new events to legacy workers

Examples:
  forebay cutover orders start --lease 5m
  forebay cutover orders
  forebay cutover orders backfill";

/// Arguments for `forebay cutover`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Pack name
    pack: PackName,
    /// Step to take
    #[arg(value_parser = one_of(CutoverStep::ALL))]
    step: Option<CutoverStep>,
    /// Time after which a legacy worker's claim is stale; use the worker's own timeout (initially 5m)
    #[arg(long, value_name = "DURATION", value_parser = parse_delay_ms, requires = "step")]
    lease: Option<u64>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(Arguments { pack, step, lease, host }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    let path = format!("/api/v1/packs/{pack}/cutover");
    // The host backfills one batch per request, so that request is repeated until the cutover can move on.
    let response = loop {
        let Some(step) = step else { break client.get(&path).await? };
        let response = client.post_json(&path, &api::CutoverRequest { step, lease_ms: lease }).await?;
        let status: api::Cutover = response.json()?;
        // Events that only legacy workers could claim have no runs. The backfill creates those, and remains the next
        // step until none is missing.
        if step != CutoverStep::Backfill || status.next_step != step {
            break response;
        }
        writeln!(io::stderr(), "{} events left to backfill", status.uncovered)?;
    };
    response.print(&host, |status| format_status(&pack, &status))
}

fn format_status(pack: &PackName, status: &api::Cutover) -> String {
    let mut table = Table::new(["OWNER", "STATE", "EVENTS"]);
    for (owner, state, count) in [
        ("nobody yet", "waiting", status.waiting),
        ("legacy workers", "processing", status.legacy_processing),
        ("legacy workers", "finished", status.legacy_finished),
        ("pack", "transferred", status.transferred),
    ] {
        table.row([&owner, &state, &count]);
    }
    let api::Cutover { mode, lease_ms, uncovered, next_step, blockers, .. } = status;
    let mut text = format!("{pack} is in {mode} mode; legacy leases last {} s\n{}", lease_ms / 1_000, table.render());
    if *mode == ExecutionMode::Native {
        return text + "no cutover is in progress\n";
    }
    text += &format!("events without a run: {uncovered}\nnext: forebay cutover {pack} {next_step}\n");
    text.extend(blockers.iter().map(|blocker| format!("blocked: {}\n", sanitize(blocker))));
    text
}
