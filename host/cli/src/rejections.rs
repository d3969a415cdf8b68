//! `forebay rejections`: lists recently rejected webhook requests and their likely cause.

use clap::Args;
use forebay_admin::wire::{Rejection, Rejections};
use forebay_core::model::names::{RouteName, TenantName};

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::format_fields;

const HELP: &str = "\
Each host keeps its own log in memory. Header values and bodies are never recorded.

Examples:
  forebay rejections
  forebay rejections --tenant acme --route github --json";

/// Arguments for `forebay rejections`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Filter by tenant
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
    /// Filter by route
    #[arg(long, value_name = "NAME")]
    route: Option<RouteName>,
    /// Maximum number of entries
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let Arguments { tenant, route, limit, host } = args;
    let query = Query::new("/api/v1/rejections").param("tenant", tenant).param("route", route);
    let response = Client::new(&host)?.get(query.param("limit", Some(limit)).as_str()).await?;
    response.print(&host, |Rejections { items }| {
        if items.is_empty() {
            return "no matching rejections since this host started\n".to_owned();
        }
        items.into_iter().map(format_entry).collect::<Vec<_>>().join("\n")
    })
}

fn format_entry(entry: Rejection) -> String {
    let route = entry.tenant.zip(entry.route).map(|(tenant, route)| format!("{tenant}/{route}"));
    format_fields(&[
        ("route", route.as_deref()),
        ("response", Some(&format!("{} {}", entry.status, entry.reason))),
        ("requests", Some(&format!("{}, last at {}", entry.count, entry.last_at))),
        ("headers", Some(&entry.header_names.join(", "))),
        ("likely cause", Some(&entry.likely_cause)),
    ])
}
