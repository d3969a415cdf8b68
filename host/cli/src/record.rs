//! `forebay record`: inspects and deletes the records of packs, which include the state of their sources.
//!
//! The state of a source is stored as a record of a separate kind.
//!
//! Applications can follow the changes to a pack's records through a *feed*. A deleted record leaves a *tombstone*, a
//! third kind of record, through which the deletion appears there.

use clap::{Args, Subcommand};
use forebay_api as api;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::RecordKind;

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_fields, format_headers_and_body, optional, print_as};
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
  forebay record delete sync --prefix contact/ --tenant acme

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
    /// Print a page of the feed of changes, and the cursor for the next
    #[command(after_help = "Examples:\n  forebay record changes sync --tenant acme --prefix contact/ --json")]
    Changes {
        /// Pack name
        pack: PackName,
        /// Tenant that owns the records
        #[arg(long, value_name = "NAME")]
        tenant: TenantName,
        /// Only the records of this connection, by name or ID
        #[arg(long, value_name = "NAME")]
        connection: Option<String>,
        /// Only the keys that start with this
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        /// Go on after an earlier page, instead of starting with all records
        #[arg(long, value_name = "CURSOR")]
        cursor: Option<String>,
        #[command(flatten)]
        host: HostArguments,
    },
    /// Delete one record and print it, or delete all with a prefix
    #[command(after_help = DELETE_HELP)]
    Delete {
        #[command(flatten)]
        owner: OwnerArguments,
        /// Key of the record
        #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
        key: Option<String>,
        /// Delete all records whose keys start with this
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        /// Needed if the prefix is empty
        #[arg(long, requires = "prefix")]
        all: bool,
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
    /// Only the records of this connection, by name or ID
    #[arg(long, value_name = "NAME")]
    connection: Option<String>,
    /// Select the state of the pack's sources, by source key or schedule name
    #[arg(long)]
    state: bool,
    /// Select the tombstones of deleted records; deleting one restarts the readers that have not seen it
    #[arg(long, conflicts_with = "state")]
    deleted: bool,
    #[command(flatten)]
    host: HostArguments,
}

impl OwnerArguments {
    fn query(&self, path: &str) -> Query {
        let query = Query::new(path).param("tenant", Some(&self.tenant)).param("pack", Some(&self.pack));
        let query = query.param("connection", self.connection.as_ref());
        query.param("kind", self.state.then_some(RecordKind::State).or(self.deleted.then_some(RecordKind::Deleted)))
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
        Command::Changes { pack, tenant, connection, prefix, cursor, host } => {
            let query = Query::new("/api/v1/records/changes").param("tenant", Some(tenant)).param("pack", Some(pack));
            let query = query.param("connection", connection).param("prefix", prefix).param("cursor", cursor);
            Client::new(&host)?.get(query.as_str()).await?.print(&host, format_changes)
        }
        // An empty prefix is usually a variable that a script has failed to set.
        Command::Delete { prefix: Some(prefix), all: false, .. } if prefix.is_empty() => {
            Err(CliError::Usage("the prefix is empty: to delete every record, add --all".to_owned()))
        }
        Command::Delete { owner, prefix: Some(prefix), .. } => delete_prefix(&owner, &prefix).await,
        Command::Delete { owner, key, .. } => {
            let query = owner.query("/api/v1/record").param("key", key);
            let response = Client::new(&owner.host)?.delete(query.as_str()).await?;
            response.print(&owner.host, |record| format!("deleted\n{}", format_record(&record)))
        }
    }
}

/// Repeats the deletion until no record is left, because the host deletes only one page for each request.
async fn delete_prefix(owner: &OwnerArguments, prefix: &str) -> Result<(), CliError> {
    let client = Client::new(&owner.host)?;
    let query = owner.query("/api/v1/records").param("prefix", Some(prefix));
    let mut deleted = 0;
    loop {
        let page: api::RecordsDeleted = client.delete(query.as_str()).await?.json()?;
        deleted += page.deleted;
        if !page.has_more {
            return Ok(print_as(
                owner.host.json,
                &api::RecordsDeleted { deleted, ..page },
                &format!("deleted {deleted}\n"),
            )?);
        }
        eprintln!("deleted {deleted} so far");
    }
}

fn format_changes(api::RecordChanges { items, cursor, has_more }: api::RecordChanges) -> String {
    let mut table = Table::new(["KEY", "CHANGE", "AT", "VALUE"]);
    for item in &items {
        table.row([&item.key, &item.change, &item.at, &abbreviate(item.value.as_ref())]);
    }
    format!("{}{}: --cursor {cursor}\n", table.render(), if has_more { "more" } else { "later changes" })
}

/// Returns the start of a value. `--json` has all of it.
fn abbreviate(value: Option<&api::RawJson>) -> String {
    let text = value.map_or(NONE.to_owned(), ToString::to_string);
    if text.chars().count() > 60 { format!("{text:.59}…") } else { text }
}

fn record_table(records: &[api::RecordSummary]) -> String {
    let mut table = Table::new(["KEY", "BYTES", "UPDATED", "EXPIRES", "VALUE"]);
    for record in records {
        table.row([
            &record.key,
            &record.bytes,
            &record.updated_at,
            &display_or(&record.expire_at, NONE),
            &abbreviate(record.value.as_ref()),
        ]);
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
