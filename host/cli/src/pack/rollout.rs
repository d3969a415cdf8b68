//! Commands that install, list, activate and drain generations on a running host.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use forebay_api::{self as api, ActivationTarget};
use forebay_core::model::generation::GenerationStage;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;

use super::{GenerationName, format_destination, read_file};
use crate::bulk::progress;
use crate::client::{Client, HostArguments, Query};
use crate::conflict::format_conflict;
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or, format_generation, plural, print_as};

pub(super) const INSTALL_HELP: &str = "\
The host validates and compiles the pack before storing it. An invalid pack is rejected and nothing changes. \
Installing the same file again returns its existing generation.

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
The host loads the generation first, and nothing changes if that fails. Events already accepted finish on their \
original generation. Other hosts that share the database switch within seconds.

PACK@previous rolls back to the latest earlier generation that was active. PACK@none closes the pack's routes: \
webhooks then get a 404, which most providers do not retry.

Examples:
  forebay pack activate orders@3
  forebay pack activate orders@previous
  forebay pack activate orders@none";

pub(super) const DRAIN_HELP: &str = "\
Use this when a generation keeps failing or can no longer be loaded. Running work is not affected. The target \
generation must declare the same routes and flows. After `--fail`, replay the runs with `forebay event replay`, and \
redrive the timers with `forebay message redrive`.

A run that has steps is first checked against the target. If that starts the same steps, the run moves as it is. If not, \
it is replayed there, unless it could repeat a write that has succeeded: then it stays, and the difference is shown.

Examples:
  forebay pack drain orders@2 --to 3 --dry-run
  forebay pack drain orders@2 --to 3
  forebay pack drain orders@2 --fail

Exit code 4: runs stay because they could repeat a write, or the target fails on them.";

#[derive(Debug, Args)]
pub(crate) struct InstallArguments {
    /// Pack file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Activate the new generation
    #[arg(long)]
    activate: bool,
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
    #[command(flatten)]
    host: HostArguments,
}

fn parse_target(text: &str) -> Result<(PackName, ActivationTarget), String> {
    if let Some((pack, Ok(keyword))) = text.split_once('@').map(|(pack, keyword)| (pack, keyword.parse())) {
        let pack = pack.parse::<PackName>().map_err(|error| error.to_string())?;
        return Ok((pack, ActivationTarget::Keyword(keyword)));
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
    /// Report what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn install(args: InstallArguments) -> Result<(), CliError> {
    let client = Client::for_packs(&args.host)?;
    let file = read_file(&args.file)?;
    let response = client.post_file(&format!("/api/v1/packs?activate={}", args.activate), file).await?;
    response.print(&args.host, |installed: api::InstallResponse| {
        let api::InstallResponse { pack, generation, new, activation, destinations } = installed;
        let destinations = format_destinations(&destinations);
        let status = if new { "installed" } else { "already installed" };
        let next = match activation {
            Some(activation) => format!("\n{}", format_activation(&activation)),
            None => format!("\nnext: forebay pack activate {pack}@{generation}"),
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
            let destinations = format_destinations(&item.destinations);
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

pub(super) async fn activate(ActivateArguments { target, host }: ActivateArguments) -> Result<(), CliError> {
    let (pack, generation) = target;
    let path = format!("/api/v1/packs/{pack}/activate");
    let response = Client::for_packs(&host)?.post_json(&path, &api::Activate { generation }).await?;
    response.print(&host, |activation| format!("{}\n", format_activation(&activation)))?;
    print_warnings(&host).await
}

pub(super) async fn drain(args: DrainArguments) -> Result<(), CliError> {
    let DrainArguments { generation: GenerationName { pack, number }, to, fail, allow_repeats, dry_run, host } = args;
    let to = to.map(GenerationNumber);
    let mut request = api::Drain { generation: number, to, fail, allow_repeats, dry_run, after: None };
    let client = Client::for_packs(&host)?;
    let path = format!("/api/v1/packs/{pack}/drain");
    let mut total = api::DrainReport::default();
    loop {
        let page: api::DrainReport = client.post_json(&path, &request).await?.json()?;
        total.rows += page.rows;
        total.replayed += page.replayed;
        total.would_repeat += page.would_repeat;
        total.failing += page.failing;
        total.remaining = page.remaining;
        total.conflicts.extend(page.conflicts);
        total.conflicts.truncate(api::REPORTED_CONFLICTS_MAX);
        request.after = page.next;
        if request.after.is_none() {
            break;
        }
        progress(&format!("{} checked", total.rows + total.replayed + total.would_repeat + total.failing));
    }
    print_as(host.json, &total, &format_drain(&pack, &request, &total))?;
    match total.would_repeat + total.failing {
        held @ 1.. if !dry_run => Err(CliError::Conflict(format!("{} could not be moved", plural(held, "run")))),
        _ => Ok(()),
    }
}

fn format_drain(pack: &PackName, request: &api::Drain, report: &api::DrainReport) -> String {
    let mut text: String = report.conflicts.iter().map(|conflict| format_conflict(conflict) + "\n").collect();
    let from = format_generation(pack, request.generation);
    let would_be = if request.dry_run { "would be " } else { "" };
    let rows = format!("{} {}", report.rows, if report.rows == 1 { "run or timer" } else { "runs and timers" });
    text += &match request.to {
        Some(to) => format!("{rows} {would_be}moved to {pack}@{to}"),
        None => format!("{rows} {would_be}marked as failed"),
    };
    let held = report.would_repeat + report.failing;
    text += &match report.remaining {
        _ if request.dry_run => format!(", of {} on {from}\n", report.remaining),
        0 => format!("; {from} is fully drained\n"),
        remaining if remaining == held => format!("; {remaining} remain on {from}\n"),
        remaining => format!("; {remaining} remain on {from}: drain again after they finish\n"),
    };
    for (count, what) in [
        (report.replayed, &*format!("{would_be}replayed there, because the steps differ")),
        (
            report.would_repeat,
            "would repeat a write and every later step: let them finish, or pass --allow-repeats if all of that is safe",
        ),
        (report.failing, "would fail on the target: let them finish, or drain to another generation"),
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
    let api::Activation { pack, active, previous } = activation;
    match (active, previous) {
        (Some(active), Some(previous)) if active == previous => format!("{pack}@{active} is already active"),
        (Some(active), Some(previous)) => format!("{pack}@{active} is active (previous: {pack}@{previous})"),
        (Some(active), None) => format!("{pack}@{active} is active (previous: none)"),
        (None, Some(previous)) => format!("{pack} deactivated (was {pack}@{previous})"),
        (None, None) => format!("{pack} is already inactive"),
    }
}
