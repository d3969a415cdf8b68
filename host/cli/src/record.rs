//! `forebay record`: inspects and deletes the records of packs, which include the state of their sources.

use clap::{Args, Subcommand};
use forebay_api as api;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::RecordKind;

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_fields, format_headers_and_body, optional};
use super::search;

pub(super) const HELP: &str = "\
Examples:
  forebay record show sync --tenant acme --prefix contact/
  forebay record delete poller issues --state --tenant acme    reset a schedule's cursor";

const SHOW_HELP: &str = "\
Examples:
  forebay record show sync contact/7 --tenant acme
  forebay record show pr-bot --state --tenant acme";

const DELETE_HELP: &str = "\
A flow that has already read the record keeps what it saw, and may write it again.

Examples:
  forebay record delete sync contact/7 --tenant acme

Exit code 3: there is no such record.";

/// Subcommands of `forebay record`.
#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List a pack's records, or show one with its value
    #[command(after_help = SHOW_HELP)]
    Show {
        #[command(flatten)]
        owner: OwnerArguments,
        /// Key of the record; omit it to list the records
        #[arg(conflicts_with_all = ["page", "prefix"])]
        key: Option<String>,
        /// List only the keys that start with this
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        #[command(flatten)]
        page: search::Page,
    },
    /// Delete one record, and print it
    #[command(after_help = DELETE_HELP)]
    Delete {
        #[command(flatten)]
        owner: OwnerArguments,
        /// Key of the record
        key: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct OwnerArguments {
    /// Pack name
    #[arg(value_name = "PACK")]
    pack: PackName,
    /// Tenant that owns the records
    #[arg(long, value_name = "NAME")]
    tenant: TenantName,
    /// Select the state of the pack's sources, by source key or schedule name
    #[arg(long)]
    state: bool,
    #[command(flatten)]
    host: HostArguments,
}

impl OwnerArguments {
    fn query(&self, path: &str) -> Query {
        let query = Query::new(path).param("tenant", Some(&self.tenant)).param("pack", Some(&self.pack));
        query.param("kind", self.state.then_some(RecordKind::State))
    }
}

pub(super) async fn run(command: Command) -> Result<(), CliError> {
    match command {
        Command::Show { owner, key: None, prefix, page } => {
            search::list(&owner.host, owner.query("/api/v1/records").param("prefix", prefix), page, record_table).await
        }
        Command::Show { owner, key: Some(key), .. } => {
            let query = owner.query("/api/v1/record").param("key", Some(key));
            Client::new(&owner.host)?.get(query.as_str()).await?.print(&owner.host, |record| format_record(&record))
        }
        Command::Delete { owner, key } => {
            let query = owner.query("/api/v1/record").param("key", Some(key));
            let response = Client::new(&owner.host)?.delete(query.as_str()).await?;
            response.print(&owner.host, |record| format!("deleted\n{}", format_record(&record)))
        }
    }
}

fn record_table(records: &[api::RecordSummary]) -> String {
    let mut table = Table::new(["KEY", "BYTES", "UPDATED", "EXPIRES"]);
    for record in records {
        table.row([&record.key, &record.bytes, &record.updated_at, &display_or(&record.expire_at, NONE)]);
    }
    table.render()
}

fn format_record(record: &api::RecordDetail) -> String {
    let is_state = record.kind == RecordKind::State;
    let fields = format_fields(&[
        ("tenant", Some(&record.tenant)),
        ("pack", Some(&record.pack)),
        (if is_state { "source" } else { "key" }, Some(&record.key)),
        ("version", optional(&(!is_state).then_some(record.version))),
        ("updated", Some(&record.updated_at)),
        ("expires", optional(&record.expire_at)),
    ]);
    fields + &format_headers_and_body(&[], &record.value)
}
