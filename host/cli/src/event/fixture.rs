//! `forebay event fixture`: turns a stored run into a pack fixture.

use clap::Args;
use forebay_api::fixture::Scenario;
use forebay_core::model::ids::{EventId, WorkItemId};

use crate::client::{Client, HostArguments, Query};
use crate::exit::CliError;
use crate::output::print;

pub(super) const HELP: &str = "\
The fixture repeats the run with the same state, settings, records, responses, signals, results of children, clock and \
random numbers. It contains real data: review it before you commit it.

Examples:
  forebay event fixture evt_019a… > orders/fixtures/refund.request.json
  forebay pack test orders --bless";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Event ID
    id: EventId,
    /// Export this run, such as a timer's, instead of the event's latest
    #[arg(long, value_name = "ID")]
    run: Option<WorkItemId>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn export(Arguments { id, run, host }: Arguments) -> Result<(), CliError> {
    let query = Query::new(format!("/api/v1/events/{id}/fixture")).param("run", run);
    let scenario: Scenario = Client::new(&host)?.get(query.as_str()).await?.json()?;
    Ok(print(&format!("{}\n", serde_json::to_string_pretty(&scenario).map_err(anyhow::Error::from)?))?)
}
