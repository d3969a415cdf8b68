//! `forebay event verify`: repeats finished runs and compares their outputs.
//!
//! The host executes each run again with its recorded inputs, on the generation that ran it. It sends and stores
//! nothing. Another output shows that the flow is not deterministic.

use std::fmt::Write;

use clap::{ArgGroup, Args};
use forebay_api::{self as api, PREVIEW_EVENTS_MAX};
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;

use crate::client::{Client, HostArguments};
use crate::exit::CliError;
use crate::output::sanitize_multiline;

pub(super) const HELP: &str = "\
Repeats each run on its original generation, using the recorded reads. This is a dry run: nothing is stored, \
sent, fetched or logged.

Examples:
  forebay event verify evt_019a…
  forebay event verify --last 1000 --pack hubspot

Exit code 6: an output differs. Exit code 4: the run has not succeeded, or its output or reads were not recorded.";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").required(true).args(["id", "last"]))]
pub(crate) struct Arguments {
    /// Event ID
    #[arg(value_name = "ID")]
    id: Option<EventId>,
    /// Verify the N most recent events
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(PREVIEW_EVENTS_MAX)))]
    last: Option<u32>,
    /// Filter by pack (requires --last)
    #[arg(long, value_name = "NAME", requires = "last", conflicts_with = "id")]
    pack: Option<PackName>,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn verify(args: Arguments) -> Result<(), CliError> {
    let Arguments { id, last, pack, host } = args;
    let request = api::VerifyRequest { event: id, last, pack };
    let response = Client::for_packs(&host)?.post_json("/api/v1/events/verify", &request).await?;
    let verification: api::Verification = response.json()?;
    response.print(&host, |verification| sanitize_multiline(&format_verification(&verification)))?;
    match (verification.differing, id.is_some(), verification.same) {
        (1.., _, _) => Err(CliError::Differs(format!("output differs in {} runs", verification.differing))),
        // The one event that was named could not be compared, which must not look like a success. With `--last`, such
        // runs are only counted.
        (0, true, 0) => Err(CliError::Conflict("nothing to compare".to_owned())),
        (0, _, _) => Ok(()),
    }
}

fn format_verification(verification: &api::Verification) -> String {
    let mut text = String::new();
    for api::VerifiedRun { event_id, run_id, generation, result } in &verification.runs {
        let (result, detail) = match result {
            api::RunComparison::Same => ("same", String::new()),
            api::RunComparison::Differs { actual, .. } => {
                ("differs", serde_json::to_string_pretty(actual).unwrap_or_default() + "\n")
            }
            api::RunComparison::Unknown { reason } => ("unknown", format!("         {reason}\n")),
        };
        let _ = write!(text, "{result:<7}  {event_id}  {run_id}  generation {generation}\n{detail}");
    }
    let api::Verification { same, differing, unknown, .. } = verification;
    let _ = writeln!(text, "{same} identical, {differing} different, {unknown} not comparable");
    if verification.timed_out {
        text.push_str("timed out before all events were compared: use a smaller --last\n");
    }
    text
}
