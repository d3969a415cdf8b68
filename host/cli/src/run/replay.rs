//! `forebay run replay`: executes a finished run again, usually after a failure.
//!
//! This module handles a single run, and `bulk` handles filters. The command first asks the host for a *forecast*, a
//! dry run that shows whether the replay could repeat a write that has succeeded. If so, it prints the difference and
//! stops.

use clap::Args;
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;

use super::show::format_run;
use crate::bulk::{Bulk, ReplayOptions, apply_one, check_skipped};
use crate::client::{Client, HostArguments};
use crate::conflict::format_conflict;
use crate::event_or_run::EventOrRun;
use crate::exit::CliError;
use crate::output::print_as;
use crate::search::RunSelection;

pub(super) const HELP: &str = "\
A replay executes the flow again for the same event, on the active generation. It takes the place of a failed run that \
blocks its ordering lane, and otherwise joins the end of that. A run that has failed goes on under its ID, and any \
other is repeated as a new run, whose messages keep their keys. An event ID selects the event's latest execution. \
Repeating the command with a run's ID shows the same replay, unless that has failed too.

A run is skipped if its replay could repeat a write that has succeeded, because it starts over or because the code has \
changed. The command then shows the difference. It is also skipped if it has undone its writes, or if later runs of \
its source have gone ahead. Pass --allow-repeats if repeating or overwriting the writes is safe.

With filters, all matching failed runs are replayed in source order. Add --status succeeded for those that succeeded. \
A run that was cancelled, or whose ancestor was, is left out and named.

Examples:
  forebay run replay run_019a…
  forebay run replay evt_019a… --generation 3
  forebay run replay --status failed --dry-run
  forebay run replay --pack github --failure panic --since 2d

Exit code 4: a run could repeat a write, was left out, has not finished or has no generation to run on, or a legacy host \
replayed its event.";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Run ID or event ID; omit it to select runs with filters
    #[arg(value_name = "ID", required_unless_present = "filter", conflicts_with = "filter")]
    id: Option<EventOrRun>,
    #[command(flatten)]
    selection: RunSelection,
    /// Count the matches, and those that could repeat a write, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    options: ReplayOptions,
    /// Continue an interrupted replay, using the token that it printed
    #[arg(long, value_name = "TOKEN", conflicts_with = "id")]
    resume: Option<WorkItemId>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let Arguments { id, selection, dry_run, options, resume, host } = args;
    let Some(target) = id else {
        return Bulk::new(&host, dry_run)?.replay(selection, options, resume).await;
    };
    let client = Client::for_packs(&host)?;
    let id = resolve(&client, target).await?;
    let forecast = options.forecast(&client, vec![id.to_string()]).await?;
    if dry_run || !forecast.conflicts.is_empty() {
        print_as(host.json, &forecast, &format_forecast(id, &forecast))?;
        // The exit code says whether the host would skip the run.
        return check_skipped(forecast.result);
    }
    // The API replays only batches, so this sends a batch of one.
    let api::Replays { replays, .. } = apply_one(&client, options.query().as_str(), id).await?.json()?;
    let [api::Replay { run_id, already_replayed, .. }] = replays[..] else {
        return Err(CliError::Failed("the host did not report the replay".to_owned()));
    };
    let run: api::Run = client.get(&format!("/api/v1/runs/{run_id}")).await?.json()?;
    let result = serde_json::json!({"already_replayed": already_replayed, "run": run});
    let outcome = if already_replayed { "already replayed" } else { "replayed" };
    Ok(print_as(host.json, &result, &format!("{outcome}\n{}", format_run(&run)))?)
}

/// Returns the execution to replay. For an event, that is its latest one that has not been replayed.
async fn resolve(client: &Client, target: EventOrRun) -> Result<WorkItemId, CliError> {
    let id = match target {
        EventOrRun::Run(id) => return Ok(id),
        EventOrRun::Event(id) => id,
    };
    let event: api::EventDetail = client.get(&format!("/api/v1/events/{id}")).await?.json()?;
    match event.runs.iter().rfind(|execution| execution.replayed_at.is_none()) {
        Some(execution) => Ok(execution.id),
        None => Err(CliError::NotFound(format!("event {id} has no run yet: `forebay doctor` lists such events"))),
    }
}

fn format_forecast(id: WorkItemId, api::Replays { result, replays, conflicts, unchecked }: &api::Replays) -> String {
    match (replays.first(), unchecked) {
        // The host would skip the run. If that is because it could repeat a write, the conflicts show the difference.
        _ if result.applied == 0 => conflicts.iter().map(format_conflict).collect(),
        // A forecast lists only the replays that already exist.
        (Some(replay), _) => format!("{id} has already been replayed as {}\n", replay.run_id),
        (None, 0) => format!("{id} would be replayed\n"),
        // The host could not run the flow for the forecast. The replay itself makes the same check.
        (None, _) => {
            format!("{id} would be replayed; it could not be checked, and will stop rather than repeat a write\n")
        }
    }
}
