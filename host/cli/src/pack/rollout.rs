//! `forebay pack install`, `show`, `activate` and `drain`, which manage the generations of a pack on a running host.
//!
//! Runs that have started stay on their generation until a drain moves them to another or fails them. The host drains
//! one page of runs per request and skips those that are busy, so the command repeats whole passes until none is left.
//!
//! A run's recorded steps may not fit the target's code, so a drain first checks each run against it. A run is
//! *replayed* if it moves and repeats the steps that differ. It stays as `would_repeat` if one of those is a write, and
//! as `failing` if the target cannot continue it at all. Such a difference is reported as a *conflict*.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use forebay_api::{self as api, ActivationTarget};
use forebay_authoring::duration::parse_delay_ms;
use forebay_core::model::generation::{GenerationStage, StayReason};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_platform::env::{self, Env};

use super::{GenerationName, ParseGenerationError, format_destination, read_file};
use crate::bulk::progress;
use crate::client::{Client, HostArguments, Query};
use crate::conflict::format_conflict;
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or, format_generation, plural, print_as};

pub(super) const INSTALL_HELP: &str = "\
The host validates and compiles the pack before storing it. An invalid pack is rejected and nothing changes. \
Installing the same file again returns its existing generation.

SQL statements that are new or have changed are shown with a digest. Unless their destination has the pack in its \
`trusted_packs`, the generation cannot be activated until you pass that to --approve.

Examples:
  forebay pack install orders-1.2.0.fpk
  forebay pack install orders-1.2.0.fpk --activate";

pub(super) const SHOW_HELP: &str = "\
Stages:
  staged    installed but never activated
  active    handles new events
  draining  inactive, but still has unfinished work
  retired   inactive with no remaining work; can be reactivated

Examples:
  forebay pack show
  forebay pack show orders --json";

pub(super) const ACTIVATE_HELP: &str = "\
The host first loads the generation and has each database prepare its SQL statements. Nothing changes if it cannot \
be loaded or a statement is rejected. Other hosts that share the database switch within seconds.

Runs and timers that have not started move to it, and so does the next execution of each run, if it has their flow, or \
their route with the same keys, ordering and use of state. The command says what stays, and why.

PACK@previous rolls back to the earlier generation that was active most recently, and skips those that were rolled back. \
PACK@none closes the pack's routes: webhooks then get a 404, which most providers do not retry.

Examples:
  forebay pack activate orders@3
  forebay pack activate orders@previous
  forebay pack activate orders@none";

pub(super) const DRAIN_HELP: &str = "\
Use this to bring a fix to runs that have started, or when a generation can no longer be loaded. After `--fail`, \
replay the runs with `forebay run replay`, and redrive the timers with `forebay message redrive`.

Each run is first checked against the target, and a busy one is paused for that. If the target starts the same steps, the \
run moves as it is. If not, it repeats its steps from the first difference on, unless they include a write: then it stays, \
and the difference is shown. A run that moves keeps its ID, its place in its ordering lane and the \
due times of its sleeps.

Examples:
  forebay pack drain orders@2 --to 3 --dry-run
  forebay pack drain orders@2 --to 3
  forebay pack drain orders@2 --fail

The exit code is 0 only if nothing is left. Exit code 4: runs stay because they could repeat a write, or the target fails \
on them. Exit code 7: runs are still busy after --timeout.";

/// Pause between two passes of a drain.
const PASS_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct InstallArguments {
    /// Pack file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Activate the new generation
    #[arg(long)]
    activate: bool,
    /// Leave runs and timers that have not started on their generations
    #[arg(long, requires = "activate")]
    keep_runs: bool,
    /// Approve the SQL statements that were shown with this digest
    #[arg(long, value_name = "DIGEST")]
    approve: Option<String>,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArguments {
    /// Filter by pack
    #[arg(value_name = "PACK")]
    pack: Option<PackName>,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Args)]
pub(crate) struct ActivateArguments {
    /// Generation to activate; N is a number, `previous` or `none`
    #[arg(value_name = "PACK@N", value_parser = parse_target)]
    target: (PackName, ActivationTarget),
    /// Leave runs and timers that have not started on their generations
    #[arg(long)]
    keep_runs: bool,
    /// Approve the SQL statements that were shown with this digest
    #[arg(long, value_name = "DIGEST")]
    approve: Option<String>,
    /// Fail unless this generation is active, so that a repeated rollback goes back no further
    #[arg(long, value_name = "M")]
    expected_active: Option<u32>,
    #[command(flatten)]
    host: HostArguments,
}

fn parse_target(text: &str) -> Result<(PackName, ActivationTarget), ParseGenerationError> {
    if let Some((pack, keyword)) = text.split_once('@')
        && let Ok(keyword) = keyword.parse()
    {
        return Ok((pack.parse::<PackName>()?, ActivationTarget::Keyword(keyword)));
    }
    let GenerationName { pack, number } = text.parse()?;
    Ok((pack, ActivationTarget::Number(number)))
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("end").required(true).args(["to", "fail"]))]
pub(crate) struct DrainArguments {
    /// Generation to drain
    #[arg(value_name = "PACK@N")]
    generation: GenerationName,
    /// Move the work to this generation of the same pack
    #[arg(long, value_name = "M")]
    to: Option<u32>,
    /// End the runs as failed
    #[arg(long)]
    fail: bool,
    /// Also move runs that could then repeat a successful write
    #[arg(long, conflicts_with = "fail")]
    allow_repeats: bool,
    /// Keep the recorded result of a request whose headers, query, body or API version have changed
    #[arg(long, conflicts_with = "fail")]
    same_writes: bool,
    /// Stop waiting for busy runs after this time without progress
    #[arg(long = "timeout", value_name = "DURATION", value_parser = parse_delay_ms, default_value = "2m")]
    timeout_ms: u64,
    /// Report what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn install(args: InstallArguments) -> Result<(), CliError> {
    let client = Client::for_packs(&args.host)?;
    let file = read_file(&args.file)?;
    let query = Query::new("/api/v1/packs")
        .param("activate", Some(args.activate))
        .param("keep_runs", Some(args.keep_runs))
        .param("approve", args.approve.as_ref());
    let response = client.post_file(query.as_str(), file).await?;
    response.print(&args.host, |installed: api::InstallResponse| {
        let api::InstallResponse { pack, generation, new, activation, destinations, unapproved } = installed;
        let destinations = format_destinations(&destinations);
        let status = if new { "installed" } else { "already installed" };
        let next = match (activation, unapproved) {
            (Some(activation), _) => format!("\n{}", format_activation(&activation)),
            // A pack with new SQL statements cannot be activated until an admin has approved them by their digest.
            (None, Some(pending)) => format!(
                "\nthese SQL statements are new, and would run with the login of their destination:\n{pending}\
                 next: forebay pack activate {pack}@{generation} --approve {}",
                pending.digest
            ),
            (None, None) => format!("\nnext: forebay pack activate {pack}@{generation}"),
        };
        format!("{pack}@{generation} {status}{destinations}{next}\n")
    })?;
    if args.activate { print_warnings(&args.host).await } else { Ok(()) }
}

pub(super) async fn show(args: ShowArguments) -> Result<(), CliError> {
    let query = Query::new("/api/v1/packs").param("pack", args.pack.as_ref());
    let response = Client::new(&args.host)?.get(query.as_str()).await?;
    response.print(&args.host, |packs: api::Packs| {
        let mut table = Table::new(["GENERATION", "STAGE", "VERSION", "INSTALLED", "ACTIVATED", "RUNS", "TIMERS"]);
        let mut notes = String::new();
        for item in packs.items {
            let mut destinations = format_destinations(&item.destinations);
            if item.unapproved.is_some() {
                destinations += "\n  has SQL statements that are not approved: activating it shows them";
            }
            if item.stage != GenerationStage::Retired && !destinations.is_empty() {
                notes += &format!("\n{}{destinations}\n", format_generation(&item.pack, item.generation));
            }
            table.row([
                &format_generation(&item.pack, item.generation),
                &item.stage,
                &display_or(&item.version, "?"),
                &item.installed_at,
                &display_or(&item.activated_at, NONE),
                &item.unfinished_runs,
                &item.pending_timers,
            ]);
        }
        table.render() + &notes
    })
}

pub(super) async fn activate(args: ActivateArguments) -> Result<(), CliError> {
    let ActivateArguments { target: (pack, generation), keep_runs, approve, expected_active, host } = args;
    let path = format!("/api/v1/packs/{pack}/activate");
    let expected_active = expected_active.map(GenerationNumber);
    let request = api::Activate { generation, keep_runs, approve, expected_active };
    let response = Client::for_packs(&host)?.post_json(&path, &request).await?;
    response.print(&host, |activation| format!("{}\n", format_activation(&activation)))?;
    print_warnings(&host).await
}

pub(super) async fn drain(args: DrainArguments) -> Result<(), CliError> {
    let DrainArguments { generation, to, fail, allow_repeats, same_writes, dry_run, timeout_ms, host } = args;
    let GenerationName { pack, number } = generation;
    let to = to.map(GenerationNumber);
    let mut request = api::Drain { generation: number, to, fail, allow_repeats, same_writes, dry_run, after: None };
    let client = Client::for_packs(&host)?;
    let path = format!("/api/v1/packs/{pack}/drain");
    let clock = Env::system().clock;
    let mut total = api::DrainReport::default();
    let mut fewest_undecided = u64::MAX;
    let mut progressed_at = clock.monotonic();
    loop {
        drain_pass(&client, &path, &mut request, &mut total).await?;
        // Runs that would repeat a write or fail stay in any case. Only the others, which are busy, are worth waiting
        // for.
        let undecided = total.remaining.saturating_sub(total.would_repeat + total.failing);
        // The timeout counts from the last progress, so that a large drain is not cut short.
        if undecided < fewest_undecided {
            fewest_undecided = undecided;
            progressed_at = clock.monotonic();
        }
        if dry_run || undecided == 0 || clock.monotonic() - progressed_at >= Duration::from_millis(timeout_ms) {
            break;
        }
        progress(&format!("waiting for {}", plural(undecided, "busy run")));
        env::sleep(PASS_INTERVAL).await;
    }
    print_as(host.json, &total, &format_drain(&pack, &request, &total))?;
    if dry_run || total.remaining == 0 {
        return Ok(());
    }
    let message = format!("{} could not be moved", plural(total.remaining, "run"));
    Err(if total.would_repeat + total.failing > 0 { CliError::Conflict(message) } else { CliError::TimedOut(message) })
}

/// Goes through the generation's runs once, and adds the results to `total`.
async fn drain_pass(
    client: &Client,
    path: &str,
    request: &mut api::Drain,
    total: &mut api::DrainReport,
) -> Result<(), CliError> {
    // The runs that stay are checked again in each pass.
    total.would_repeat = 0;
    total.failing = 0;
    loop {
        let page: api::DrainReport = client.post_json(path, &*request).await?.json()?;
        total.rows += page.rows;
        total.replayed += page.replayed;
        total.would_repeat += page.would_repeat;
        total.failing += page.failing;
        total.remaining = page.remaining;
        // A run that stays is reported again in each pass. Keep only its latest conflicts.
        total.conflicts.retain(|known| page.conflicts.iter().all(|conflict| conflict.run_id != known.run_id));
        total.conflicts.extend(page.conflicts);
        total.conflicts.truncate(api::REPORTED_CONFLICTS_MAX);
        request.after = page.next;
        if request.after.is_none() {
            return Ok(());
        }
        progress(&format!("{} checked", total.rows + total.replayed + total.would_repeat + total.failing));
    }
}

fn format_drain(pack: &PackName, request: &api::Drain, report: &api::DrainReport) -> String {
    let mut text: String = report.conflicts.iter().map(|conflict| format_conflict(conflict) + "\n").collect();
    let from = format_generation(pack, request.generation);
    let would_be = if request.dry_run { "would be " } else { "" };
    let rows = runs_and_timers(report.rows);
    text += &match request.to {
        Some(to) => format!("{rows} {would_be}moved to {pack}@{to}"),
        None => format!("{rows} {would_be}marked as failed"),
    };
    let refused = report.would_repeat + report.failing;
    text += &match report.remaining {
        _ if request.dry_run => format!(", of {} on {from}\n", report.remaining),
        0 => format!("; {from} is fully drained\n"),
        remaining if remaining <= refused => format!("; {remaining} remain on {from}\n"),
        remaining => format!("; {remaining} remain on {from}, and some are busy: drain again\n"),
    };
    for (count, what) in [
        (report.replayed, &*format!("{would_be}moved to repeat the steps that differ")),
        (
            report.would_repeat,
            "would repeat a write or a race, and every later step: let them finish, pass --same-writes if the changed requests \
             mean the same, or pass --allow-repeats if all of that is safe",
        ),
        (
            report.failing,
            "would fail on the target, or find no route there: let them finish, or drain to another generation",
        ),
    ] {
        if count > 0 {
            text += &format!("{} {what}\n", plural(count, "run"));
        }
    }
    text
}

/// Formats what an operator approves by activating a pack, and what is left to do. Each line begins with a line break.
fn format_destinations(destinations: &[api::DeclaredDestination]) -> String {
    let mut text = String::new();
    for destination in destinations {
        let description = format_destination(destination);
        match &destination.create_with {
            Some(command) => text += &format!("\n  destination {description} does not exist yet: {command}"),
            // The destination exists, and the pack declares nothing about it that would need a review.
            None if description == destination.name.as_str() => {}
            None => text += &format!("\n  declares the destination {description}"),
        }
    }
    text
}

/// Warns of problems that the host now has, such as a route without its secret.
async fn print_warnings(host: &HostArguments) -> Result<(), CliError> {
    // The activation has succeeded even if this request fails.
    if let Ok(api::Readiness { findings, .. }) = Client::new(host)?.readiness().await {
        for finding in findings.iter().filter(|finding| !finding.is_critical()) {
            eprintln!("warning: {finding}");
        }
    }
    Ok(())
}

fn format_activation(activation: &api::Activation) -> String {
    let api::Activation { pack, active, previous, runs, notes } = activation;
    let mut text = match (active, previous) {
        (Some(active), Some(previous)) if active == previous => format!("{pack}@{active} is already active"),
        (Some(active), Some(previous)) => format!("{pack}@{active} is active (previous: {pack}@{previous})"),
        (Some(active), None) => format!("{pack}@{active} is active (previous: none)"),
        (None, Some(previous)) => format!("{pack} deactivated (was {pack}@{previous})"),
        (None, None) => format!("{pack} is already inactive"),
    };
    match (active, runs) {
        (Some(active), Some(runs)) => text += &format_moved(pack, *active, runs),
        (Some(_), None) => text += "\nnot all waiting work could be counted: run the command again to see what stays",
        (None, _) => {}
    }
    for note in notes {
        text += &format!("\nwarning: {note}");
    }
    text
}

/// Formats which waiting work an activation has moved, and why the rest stays. Each line begins with a line break.
///
/// An activation moves the runs and timers that have not started. A run from before a [`Rewind`](forebay_api::Rewind)
/// may have started although the database does not show that.
fn format_moved(pack: &PackName, active: GenerationNumber, runs: &api::MovedRuns) -> String {
    if *runs == api::MovedRuns::default() {
        return String::new();
    }
    let mut text = format!("\n{} moved to {pack}@{active}", runs_and_timers(runs.moved));
    for group in runs.staying.chunk_by(|left, right| left.generation == right.generation) {
        let from = format_generation(pack, group[0].generation);
        text += &format!("\nstill on {from}:");
        for api::StayingRuns { reason, count, .. } in group {
            let why = match reason {
                StayReason::Started => "already started",
                StayReason::Replay => "created by a replay",
                StayReason::Child => "started by a parent on that generation",
                StayReason::Rewind => "from before a rewind that nobody has acknowledged",
                StayReason::Incompatible => "whose flow or route is gone, or has other keys, ordering or state",
                StayReason::Kept => "kept by --keep-runs",
            };
            text += &format!("\n  {count} {why}");
        }
        text += &format!("\n  to move these: forebay pack drain {from} --to {active}");
    }
    text
}

fn runs_and_timers(count: u64) -> String {
    format!("{count} {}", if count == 1 { "run or timer" } else { "runs and timers" })
}
