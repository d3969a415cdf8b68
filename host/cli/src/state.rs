//! `forebay state`: inspects and deletes what packs remember about their sources.

use clap::{Args, Subcommand};
use forebay_api as api;
use forebay_core::model::names::{PackName, TenantName};

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_fields, format_headers_and_body, optional};
use super::search;

pub(super) const HELP: &str = "\
Examples:
  forebay state show pr-bot --tenant acme
  forebay state delete poller issues --tenant acme    reset the cursor of the schedule `issues`";

const DELETE_HELP: &str = "\
A flow of the source that has already started keeps the state that it saw, and may write it again.

Examples:
  forebay state delete pr-bot 1347 --tenant acme

Exit code 3: the source has no state.";

/// Subcommands of `forebay state`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the sources of a pack that have state, or show the state of one
    #[command(after_help = "Examples:\n  forebay state show pr-bot 1347 --tenant acme")]
    Show {
        #[command(flatten)]
        owner: OwnerArguments,
        /// Source key, or the name of a schedule; omit it to list the sources
        #[arg(conflicts_with = "page")]
        key: Option<String>,
        #[command(flatten)]
        page: search::Page,
    },
    /// Delete the state of one source, and print it
    #[command(after_help = DELETE_HELP)]
    Delete {
        #[command(flatten)]
        owner: OwnerArguments,
        /// Source key, or the name of a schedule
        key: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct OwnerArguments {
    /// Pack name
    #[arg(value_name = "PACK")]
    pack: PackName,
    /// Tenant that owns the state
    #[arg(long, value_name = "NAME")]
    tenant: TenantName,
    #[command(flatten)]
    host: HostArguments,
}

impl OwnerArguments {
    fn query(&self, path: &str) -> Query {
        Query::new(path).param("tenant", Some(&self.tenant)).param("pack", Some(&self.pack))
    }
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { owner, key: None, page } => {
            search::list(&owner.host, owner.query("/api/v1/states"), page, state_table).await
        }
        Command::Show { owner, key: Some(key), .. } => {
            let query = owner.query("/api/v1/state").param("key", Some(key));
            Client::new(&owner.host)?.get(query.as_str()).await?.print(&owner.host, |state| format_state(&state))
        }
        Command::Delete { owner, key } => {
            let query = owner.query("/api/v1/state").param("key", Some(key));
            let response = Client::new(&owner.host)?.delete(query.as_str()).await?;
            response.print(&owner.host, |state| format!("deleted\n{}", format_state(&state)))
        }
    }
}

fn state_table(states: &[api::StateSummary]) -> String {
    let mut table = Table::new(["SOURCE", "BYTES", "UPDATED", "EXPIRES"]);
    for state in states {
        table.row([&state.key, &state.bytes, &state.updated_at, &display_or(&state.expire_at, NONE)]);
    }
    table.render()
}

fn format_state(state: &api::StateDetail) -> String {
    let fields = format_fields(&[
        ("tenant", Some(&state.tenant)),
        ("pack", Some(&state.pack)),
        ("source", Some(&state.key)),
        ("updated", Some(&state.updated_at)),
        ("expires", optional(&state.expire_at)),
    ]);
    fields + &format_headers_and_body(&[], &state.value)
}
