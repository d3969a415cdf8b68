//! `forebay rewind`: shows and acknowledges what the database has lost, and holds or releases work.
//!
//! A *rewind* is the loss of the database's latest commits, as after a restore or a failover to a lagging replica.
//! During a *hold*, hosts accept input but run and send nothing, so that the operator can first review what would be
//! repeated.
//!
//! A restore also brings back the API tokens that were revoked after the backup. Hosts therefore refuse all API tokens
//! until the operator resumes them, with the admin token from the configuration.

use clap::Args;
use forebay_api as api;

use super::client::{Client, HostArguments};
use super::doctor::format_table;
use super::exit::CliError;

const HELP: &str = "\
After a restore, or a failover that lost commits, this shows the interval that providers and applications must resend. \
It is reported until you acknowledge it. During a hold, all hosts accept input, but run and send nothing. \
Other hosts can take a few seconds to notice it.

Examples:
  forebay rewind
  forebay rewind --release
  forebay rewind --acknowledge 1";

/// Arguments for `forebay rewind`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Stop reporting the rewind with this number
    #[arg(long, value_name = "NUMBER")]
    acknowledge: Option<u64>,
    /// Hold delivery and flows
    #[arg(long, conflicts_with = "release")]
    hold: bool,
    /// Let delivery and flows continue
    #[arg(long)]
    release: bool,
    /// Accept API tokens again after a restore; first delete those that had been revoked
    #[arg(long)]
    resume_tokens: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn run(
    Arguments { acknowledge, hold, release, resume_tokens, host }: Arguments,
) -> Result<(), CliError> {
    let client = Client::new(&host)?;
    // `None` leaves the hold as it is.
    let held = (hold || release).then_some(hold);
    let response = match (held, acknowledge) {
        // Without a change to make, the report is read from the host's statistics.
        (None, None) if !resume_tokens => client.get("/api/v1/stats").await?.field("rewinds")?,
        _ => client.patch("/api/v1/rewinds", &api::RewindsUpdate { held, acknowledge, resume_tokens }).await?,
    };
    response.print(&host, |rewinds: api::Rewinds| match rewinds.findings().as_slice() {
        [] => "no rewind is waiting to be acknowledged, and nothing is held\n".to_owned(),
        findings => format_table(findings),
    })
}
