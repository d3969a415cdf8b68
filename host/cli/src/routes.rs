//! `forebay routes`: lists the URLs at which a tenant receives webhooks, or the webhooks that were rejected.

use clap::Args;
use forebay_api::{Rejection, Rejections, Routes};
use forebay_core::model::names::{RouteName, TenantName};

use super::client::{Client, HostArguments, Query};
use super::exit::CliError;
use super::output::{NONE, Table, display_or, format_fields, optional, sanitize};

const HELP: &str = "\
URLs start with `intake.public_url`, or else with the listener's address. A registered route has a further URL for \
each connection that is not named `default`, which ends in the connection's ID.

Each host keeps its own log of rejections in memory. Header values and bodies are never recorded.

Examples:
  forebay routes --tenant acme
  forebay routes --rejections
  forebay routes --rejections --tenant acme --route github --json";

/// Arguments for `forebay routes`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Filter by tenant; the URLs are otherwise those of the token's tenant, or of `default`
    #[arg(long, value_name = "NAME")]
    tenant: Option<TenantName>,
    /// List recently rejected webhooks and their likely cause
    #[arg(long)]
    rejections: bool,
    /// Filter the rejections by route
    #[arg(long, value_name = "NAME", requires = "rejections")]
    route: Option<RouteName>,
    /// Maximum number of rejections
    #[arg(long, value_name = "N", requires = "rejections")]
    #[arg(default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    limit: u32,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(Arguments { tenant, rejections, route, limit, host }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    if rejections {
        let query = Query::new("/api/v1/rejections").param("tenant", tenant).param("route", route);
        return client.get(query.param("limit", Some(limit)).as_str()).await?.print(&host, format_rejections);
    }
    let query = Query::new("/api/v1/routes").param("tenant", tenant);
    client.get(query.as_str()).await?.print(&host, format_routes)
}

fn format_routes(Routes { items, .. }: Routes) -> String {
    let mut table = Table::new(["URL", "PACK", "VERIFICATION", "SECRET"]);
    let mut problems = String::new();
    for route in &items {
        // An app's route is shared by all tenants, and is verified with the app's secret instead of a tenant's.
        let secret = route.app.as_ref().map_or_else(|| display_or(&route.secret, NONE), |app| format!("app {app}"));
        table.row([&route.url, &route.pack, &route.verification, &secret]);
        if let Some(url) = &route.connection_url {
            table.row([url, &route.pack, &route.verification, &"one for each connection"]);
        }
        problems.extend(route.problem.iter().map(|problem| format!("\nroute {}: {}\n", route.name, sanitize(problem))));
        for offered in route.offered_secrets.iter().flatten() {
            let place =
                if route.app.is_some() { "in the app's `webhook_secrets`" } else { "with `forebay secret set`" };
            problems += &format!(
                "\nroute {}: a handshake has offered the secret {}\nEnter it at the provider. If that accepts it, store it {place}.\n",
                route.name,
                sanitize(offered)
            );
        }
    }
    table.render() + &problems
}

fn format_rejections(Rejections { items }: Rejections) -> String {
    if items.is_empty() {
        return "no matching rejections since this host started\n".to_owned();
    }
    items.into_iter().map(format_rejection).collect::<Vec<_>>().join("\n")
}

/// Formats one entry, which stands for `count` similar requests. Its route and tenant may be unknown.
fn format_rejection(entry: Rejection) -> String {
    let route =
        entry.route.map(|route| entry.tenant.map_or_else(|| route.to_string(), |tenant| format!("{tenant}/{route}")));
    format_fields(&[
        ("route", optional(&route)),
        ("response", Some(&format!("{} {}", entry.status, entry.reason))),
        ("requests", Some(&format!("{}, last at {}", entry.count, entry.last_at))),
        ("headers", Some(&entry.header_names.join(", "))),
        ("likely cause", Some(&entry.likely_cause)),
    ])
}
