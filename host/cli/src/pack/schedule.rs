//! `forebay pack schedule`: shows and changes a pack's schedules in one tenant.

use clap::Args;
use forebay_api::{ScheduleUpdate, Schedules, TenantSchedule};
use forebay_core::model::names::{PackName, RouteName, TenantName};

use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::{NONE, Table, display_or};

pub(super) const HELP: &str = "\
Changes apply to all generations and hosts. To run a schedule now, pass its name to `forebay run start`.

Examples:
  forebay pack schedule issue-sync --tenant acme
  forebay pack schedule issue-sync sync --tenant acme --pause
  forebay pack schedule issue-sync sync --tenant acme --connection work --pause
  forebay pack schedule issue-sync sync --tenant acme --resume --every-seconds 600
  forebay pack schedule inbox digest --tenant acme --cron '30 8 * * *' --time-zone Asia/Tokyo";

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
    /// Only for the connection with this name or ID
    #[arg(long, value_name = "NAME")]
    connection: Option<String>,
    /// Stop its ticks
    #[arg(long, group = "change", conflicts_with = "resume")]
    pause: bool,
    /// Let it tick again; it runs once if it has missed any ticks
    #[arg(long, group = "change")]
    resume: bool,
    /// Give the tenant or connection its own period; 0 removes it
    #[arg(long, group = "change", value_name = "N")]
    every_seconds: Option<u32>,
    /// Give it its own cron expression, with five fields or as in `@daily`; '' removes it
    #[arg(long, group = "change", value_name = "EXPRESSION")]
    cron: Option<String>,
    /// Give it its own IANA time zone, also for the manifest's cron expression; '' removes it
    #[arg(long, group = "change", value_name = "ZONE")]
    time_zone: Option<String>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(
    Arguments { pack, name, tenant, connection, pause, resume, every_seconds, cron, time_zone, host }: Arguments,
) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    let path = format!("/api/v1/packs/{pack}/schedules/{tenant}");
    let Some(name) = name else {
        let query = Query::new(&path).param("connection", connection);
        return client.get(query.as_str()).await?.print(&host, |Schedules { items }| schedule_table(&items));
    };
    // Without either flag, `paused` is `None`, which leaves it as it is.
    let paused = (pause || resume).then_some(pause);
    let update = ScheduleUpdate { name, connection, paused, every_seconds, cron, time_zone };
    client.patch(&path, &update).await?.print(&host, |schedule| schedule_table(&[schedule]))
}

fn schedule_table(schedules: &[TenantSchedule]) -> String {
    let mut table = Table::new(["SCHEDULE", "APP", "STATE", "CADENCE", "FROM", "NEXT"]);
    for schedule in schedules {
        let TenantSchedule { name, app, connection, state, cadence, every_seconds, cron, time_zone, next_at, .. } =
            schedule;
        // A connection's ID begins with its app.
        let app = connection.as_ref().map_or_else(|| display_or(app, NONE), ToString::to_string);
        let source = if schedule.operator_keys.iter().any(|key| ScheduleUpdate::TIMING_KEYS.contains(&key.as_str())) {
            "operator"
        } else if every_seconds.is_some() || cron.is_some() || time_zone.is_some() {
            "tenant"
        } else {
            "manifest"
        };
        table.row([&name, &app, &state, &cadence, &source, &display_or(next_at, NONE)]);
    }
    table.render()
}
