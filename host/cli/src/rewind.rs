//! `forebay rewind`: shows and acknowledges what the database has lost, and holds or releases work.
//!
//! After a [`Rewind`](forebay_api::Rewind), hosts *hold* the work that was unfinished, and refuse the API tokens that
//! existed, so that the operator can first repeat the cancellations and revocations that were lost. The operator can
//! also hold all other work.

use clap::Args;
use forebay_api as api;
use forebay_core::model::time::CLOCK_TOLERANCE;

use super::client::{ApiResponse, Client, HostArguments};
use super::doctor::format_table;
use super::exit::CliError;

const HELP: &str = "\
After a restore, or a failover that lost commits, this shows the interval that providers and applications must resend. \
It is reported until you acknowledge it. The runs and messages from before it are held until you release them, and \
the API tokens from before it are refused until you resume them. New work goes on.

Examples:
  forebay rewind
  forebay rewind --release --resume-tokens
  forebay rewind --acknowledge 1";

const CAUTION: &str = "\
Before you resend or release anything, check at your APIs which writes were made in the lost interval.
Resent webhooks and run starts, and released runs, make them again, even those that are not safe to repeat.

";

/// Arguments for `forebay rewind`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Stop reporting the rewind with this number
    #[arg(long, value_name = "NUMBER")]
    acknowledge: Option<u64>,
    /// Hold all delivery and flows, including new work
    #[arg(long, conflicts_with = "release")]
    hold: bool,
    /// Let all held runs and messages continue; first cancel those that must not be repeated
    #[arg(long)]
    release: bool,
    /// Accept the API tokens from before the rewind again; first delete those that had been revoked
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
        _ => update(&client, &api::RewindsUpdate { held, acknowledge, resume_tokens }).await?,
    };
    response.print(&host, |rewinds: api::Rewinds| format_rewinds(&rewinds))
}

async fn update(client: &Client, request: &api::RewindsUpdate) -> Result<ApiResponse, CliError> {
    match (client.patch("/api/v1/rewinds", request).await, request.acknowledge) {
        (Err(CliError::NotFound(_)), Some(number)) => Err(CliError::NotFound(format!(
            "there is no rewind {number}, so nothing has changed: `forebay rewind` shows the numbers"
        ))),
        (result, _) => result,
    }
}

/// Formats the findings, after what an operator must know before following their advice.
pub(super) fn format_rewinds(rewinds: &api::Rewinds) -> String {
    let findings = rewinds.findings();
    if findings.is_empty() {
        return "no rewind is waiting to be acknowledged, and nothing is held\n".to_owned();
    }
    let is_open = rewinds.open().next().is_some();
    let caution = if is_open || rewinds.restored.is_some() { CAUTION } else { "" };
    let margin = format!(
        "\nThe interval begins before the last surviving commit, because a request may then have been on its way.\n\
         Both ends allow for a sender's clock that is off by {} s.\n\
         `--until` is the time of noticing, since later runs have lost nothing.\n",
        CLOCK_TOLERANCE.as_secs()
    );
    format!("{caution}{}{}", format_table(&findings), if is_open { margin.as_str() } else { "" })
}

/// Returns the host's rewinds, or none if it does not tell this token.
pub(super) async fn current(client: &Client) -> api::Rewinds {
    let stats = client.get("/api/v1/stats").await;
    stats.and_then(|stats| stats.field("rewinds")?.json()).unwrap_or_default()
}
