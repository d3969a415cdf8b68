//! `forebay pack remove`: closes all generations of an inactive pack. The host's retention task deletes them later,
//! together with the pack's records and state.

use clap::Args;
use forebay_api::Packs;
use forebay_core::model::names::PackName;

use crate::client::{Client, HostArguments};
use crate::exit::CliError;
use crate::output::plural;

pub(super) const HELP: &str = "\
The pack's generations are closed. Retention deletes each once no kept run or timer names it, and then the pack's records \
and state in all tenants. Until then, installing or activating a generation calls the removal off.

Examples:
  forebay pack activate orders@none
  forebay pack remove orders --yes

Exit code 4: the pack is active, or has unfinished runs or timers.";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Pack name
    pack: PackName,
    /// Confirm that its records and state are deleted too
    #[arg(long, required = true)]
    yes: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(Arguments { pack, host, .. }: Arguments) -> Result<(), CliError> {
    Client::new(&host)?.delete(&format!("/api/v1/packs/{pack}")).await?.print(&host, |closed: Packs| {
        format!(
            "closed {} of {pack}: retention deletes the pack after its last run\n",
            plural(closed.items.len(), "generation")
        )
    })
}
