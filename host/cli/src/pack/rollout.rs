//! Commands that install, list, activate and drain generations on a running host.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use forebay_api::{self as api, ActivationTarget};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;

use super::{GenerationName, read_file};
use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or, format_generation, plural};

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
generation must declare the same routes. Dead-lettered work can be replayed.

Examples:
  forebay pack drain orders@2 --to 3
  forebay pack drain orders@2 --dead-letter";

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
    target: Target,
    #[command(flatten)]
    host: HostArguments,
}

#[derive(Debug, Clone)]
struct Target {
    pack: PackName,
    generation: ActivationTarget,
}

fn parse_target(text: &str) -> Result<Target, String> {
    if let Some((pack, Ok(keyword))) = text.split_once('@').map(|(pack, keyword)| (pack, keyword.parse())) {
        let pack = pack.parse::<PackName>().map_err(|error| error.to_string())?;
        return Ok(Target { pack, generation: ActivationTarget::Keyword(keyword) });
    }
    let GenerationName { pack, number } = text.parse()?;
    Ok(Target { pack, generation: ActivationTarget::Number(number) })
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("end").required(true).args(["to", "dead_letter"]))]
pub(crate) struct DrainArguments {
    /// Generation to drain
    #[arg(value_name = "PACK@N")]
    generation: GenerationName,
    /// Move the work to this generation of the same pack
    #[arg(long, value_name = "M")]
    to: Option<u32>,
    /// Mark the work as dead
    #[arg(long)]
    dead_letter: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn install(args: InstallArguments) -> Result<(), CliError> {
    let client = Client::for_packs(&args.host)?;
    let file = read_file(&args.file)?;
    let response = client.post_file(&format!("/api/v1/packs?activate={}", args.activate), file).await?;
    response.print(&args.host, |installed: api::InstallResponse| {
        let api::InstallResponse { pack, generation, new, activation } = installed;
        let status = if new { "installed" } else { "already installed" };
        let next = match activation {
            Some(activation) => format!("\n{}", format_activation(&activation)),
            None => format!("\nnext: forebay pack activate {pack}@{generation}"),
        };
        format!("{pack}@{generation} {status}{next}\n")
    })?;
    if args.activate { print_warnings(&args.host).await } else { Ok(()) }
}

pub(super) async fn show(args: ShowArguments) -> Result<(), CliError> {
    let query = Query::new("/api/v1/packs").param("pack", args.pack.as_ref());
    let response = Client::new(&args.host)?.get(query.as_str()).await?;
    response.print(&args.host, |packs: api::Packs| {
        let mut table = Table::new(["GENERATION", "STAGE", "VERSION", "INSTALLED", "ACTIVATED", "UNFINISHED WORK"]);
        for item in packs.items {
            let unfinished: Vec<String> =
                item.unfinished.iter().map(|(state, count)| format!("{count} {state}")).collect();
            let unfinished = if unfinished.is_empty() { NONE.to_owned() } else { unfinished.join(", ") };
            table.row([
                &format_generation(&item.pack, item.generation),
                &item.stage,
                &display_or(&item.version, "?"),
                &item.installed_at,
                &display_or(&item.activated_at, NONE),
                &unfinished,
            ]);
        }
        table.render()
    })
}

pub(super) async fn activate(ActivateArguments { target, host }: ActivateArguments) -> Result<(), CliError> {
    let (path, request) =
        (format!("/api/v1/packs/{}/activate", target.pack), api::Activate { generation: target.generation });
    let response = Client::for_packs(&host)?.post_json(&path, &request).await?;
    response.print(&host, |activation| format!("{}\n", format_activation(&activation)))?;
    print_warnings(&host).await
}

pub(super) async fn drain(args: DrainArguments) -> Result<(), CliError> {
    let GenerationName { pack, number } = &args.generation;
    let request = api::Drain { generation: *number, to: args.to.map(GenerationNumber), dead_letter: args.dead_letter };
    let response = Client::for_packs(&args.host)?.post_json(&format!("/api/v1/packs/{pack}/drain"), &request).await?;
    response.print(&args.host, |outcome: api::DrainOutcome| {
        let items = plural(outcome.rows, "run");
        let summary = match args.to {
            Some(to) => format!("{items} moved to {pack}@{to}"),
            None => format!("{items} marked as dead"),
        };
        match outcome.remaining {
            0 => format!("{summary}; {pack}@{number} is fully drained\n"),
            remaining => format!("{summary}; {remaining} remain on {pack}@{number}: drain again after they finish\n"),
        }
    })
}

/// Warns of problems that the host now has, such as a route without its secret.
async fn print_warnings(host: &HostArguments) -> Result<(), CliError> {
    let response = Client::new(host)?.get_any_status("/readyz").await;
    // The activation has succeeded even if this request fails.
    if let Ok(api::Readiness { findings, .. }) = response.and_then(|response| response.json()) {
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
