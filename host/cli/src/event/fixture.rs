//! `forebay event fixture`: turns a stored run into a pack fixture.
//!
//! From a fixture, `forebay pack test` repeats the run without a host.

use clap::Args;
use forebay_api::fixture::Scenario;

use crate::client::{Client, HostArguments, Query};
use crate::event_or_run::EventOrRun;
use crate::exit::CliError;
use crate::output::print;

pub(super) const HELP: &str = "\
The fixture repeats the run with the same state, settings, readings, responses, signals, results of children, clock and \
random numbers. The last are exported only to an admin of all tenants, and only once the run has succeeded. \
The fixture contains real data: review it before you commit it.

Examples:
  forebay event fixture evt_019a… > orders/fixtures/refund.request.json
  forebay pack test orders --bless";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// ID of the run, or of the event whose latest run to export
    id: EventOrRun,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn export(Arguments { id, host }: Arguments) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    let (event, run) = match id {
        EventOrRun::Event(event) => (event, None),
        EventOrRun::Run(run) => {
            let forebay_api::Execution { event_id, .. } =
                client.get(&format!("/api/v1/executions/{run}")).await?.json()?;
            (event_id, Some(run))
        }
    };
    let query = Query::new(format!("/api/v1/events/{event}/fixture")).param("run", run);
    let scenario: Scenario = client.get(query.as_str()).await?.json()?;
    // The seed reveals every random value of the run, including any that it has yet to draw. The host therefore gives
    // it only to an admin of all tenants, and only once the flow has returned.
    if scenario.scenario.iter().flat_map(|entry| &entry.stored).any(|stored| stored.random_seed.is_none()) {
        eprintln!("note: the run's seed is withheld, so the fixture draws other random values");
    }
    Ok(print(&format!("{}\n", serde_json::to_string_pretty(&scenario).map_err(anyhow::Error::from)?))?)
}
