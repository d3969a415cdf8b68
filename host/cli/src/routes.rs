//! `forebay routes`: lists the URLs at which a tenant receives webhooks.

use clap::Args;
use forebay_admin::wire::Routes;
use forebay_core::model::names::TenantName;

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, sanitize};

const HELP: &str = "\
URLs start with `intake.public_url`, or else with the listener's address.

Examples:
  forebay routes --tenant acme";

/// Arguments for `forebay routes`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Tenant whose routes to list
    #[arg(long, value_name = "NAME", default_value = "default")]
    tenant: TenantName,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(Arguments { tenant, host }: Arguments) -> Result<(), CliError> {
    let query = Query::new("/api/v1/routes").param("tenant", Some(tenant));
    Client::new(&host)?.get(query.as_str()).await?.print(&host, |routes: Routes| {
        let mut table = Table::new(["URL", "PACK", "VERIFICATION", "SECRET"]);
        let mut problems = String::new();
        for route in &routes.items {
            table.row([&route.url, &route.pack, &route.verification, route.secret.as_deref().unwrap_or(NONE)]);
            problems
                .extend(route.problem.iter().map(|problem| format!("\nroute {}: {}\n", route.name, sanitize(problem))));
        }
        table.render() + &problems
    })
}
