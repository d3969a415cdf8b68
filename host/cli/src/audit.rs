//! `forebay audit`: lists the audit log.

use clap::Args;
use forebay_api::AuditEntry;

use super::client::HostArguments;
use super::exit::CliError;
use super::output::{NONE, Table, display_or};
use super::search;

const HELP: &str = "\
A request without a status is running or was interrupted, and may have taken effect. --json shows entries in full.

Examples:
  forebay audit --since 2h
  forebay audit --actor acme/ci --operation create_token --json";

/// Arguments for `forebay audit`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    #[command(flatten)]
    scope: search::Scope,
    /// Filter by caller: NAME or TENANT/NAME of a token, or admin.token
    #[arg(long, help_heading = search::FILTERS, value_name = "NAME")]
    actor: Option<String>,
    /// Filter by API operation
    #[arg(long, help_heading = search::FILTERS, value_name = "ID")]
    operation: Option<String>,
    /// Leave out the reads of payloads
    #[arg(long, help_heading = search::FILTERS)]
    changes_only: bool,
    #[command(flatten)]
    page: search::Page,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let query = args.scope.into_query("/api/v1/audit").param("actor", args.actor).param("operation", args.operation);
    search::list(&args.host, query.param("changes_only", args.changes_only.then_some(true)), args.page, table).await
}

fn table(entries: &[AuditEntry]) -> String {
    let mut table = Table::new(["TIME", "ACTOR", "OPERATION", "STATUS", "TENANT", "TARGET", "DETAILS"]);
    for entry in entries {
        let details = entry.details.iter().filter(|(_, value)| !value.is_null());
        let details: Vec<_> = details.map(|(name, value)| format!("{name}={value}").replace('"', "")).collect();
        table.row([
            &entry.at,
            &entry.actor,
            &entry.operation,
            &display_or(&entry.status, NONE),
            &display_or(&entry.tenant, NONE),
            &entry.path.trim_start_matches("/api/v1/"),
            &details.join(" "),
        ]);
    }
    table.render()
}
