//! `forebay pack schedule`: shows and changes a pack's schedules in one tenant.
//!
//! A *schedule* starts a flow periodically. The pack's manifest declares its cadence, and each tenant can pause it or
//! have its own period. A schedule with an *app* runs only for the tenants that have connected to that provider.

use clap::Args;
use forebay_api::{ScheduleUpdate, Schedules, TenantSchedule};
use forebay_core::model::names::{PackName, RouteName, TenantName};

use crate::client::{Client, HostArguments};
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or};

pub(super) const HELP: &str = "\
Changes apply to all generations and hosts. To run a schedule now, pass its name to `forebay run start`.

Examples:
  forebay pack schedule issue-sync --tenant acme
  forebay pack schedule issue-sync sync --tenant acme --pause
  forebay pack schedule issue-sync sync --tenant acme --resume --every-seconds 600";

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").multiple(true).requires("name"))]
pub(crate) struct Arguments {
    /// Pack name
    pack: PackName,
    /// The schedule to change; omit it to list them
    #[arg(value_name = "SCHEDULE", requires = "change")]
    name: Option<RouteName>,
    /// Tenant whose schedules to show or change
    #[arg(long, value_name = "NAME")]
    tenant: TenantName,
    /// Stop its ticks
    #[arg(long, group = "change", conflicts_with = "resume")]
    pause: bool,
    /// Let it tick again; it runs once if it has missed any ticks
    #[arg(long, group = "change")]
    resume: bool,
    /// Give the tenant its own period; 0 restores the manifest's
    #[arg(long, group = "change", value_name = "N")]
    every_seconds: Option<u32>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(
    Arguments { pack, name, tenant, pause, resume, every_seconds, host }: Arguments,
) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    let path = format!("/api/v1/packs/{pack}/schedules/{tenant}");
    let Some(name) = name else {
        return client.get(&path).await?.print(&host, |Schedules { items }| schedule_table(&items));
    };
    // Without either flag, `paused` is `None`, which leaves it as it is.
    let update = ScheduleUpdate { name, paused: (pause || resume).then_some(pause), every_seconds };
    client.patch(&path, &update).await?.print(&host, |schedule| schedule_table(&[schedule]))
}

fn schedule_table(schedules: &[TenantSchedule]) -> String {
    let mut table = Table::new(["SCHEDULE", "APP", "STATE", "CADENCE", "FROM", "NEXT"]);
    for TenantSchedule { name, app, state, cadence, every_seconds, next_at } in schedules {
        let source = if every_seconds.is_some() { "tenant" } else { "manifest" };
        table.row([&name, &display_or(app, NONE), &state, &cadence, &source, &display_or(next_at, NONE)]);
    }
    table.render()
}
