//! `forebay run resolve` and `forebay message resolve`, which say what has become of an attempt whose outcome is unknown.
//!
//! A step whose request waits for that is *held*. The first command selects such steps by their runs, and the second by
//! their messages.

use std::path::PathBuf;

use clap::Args;
use forebay_api as api;
use forebay_core::model::ids::WorkItemId;
use forebay_store::Resolution;
use serde_json::value::RawValue;

use super::bulk::Bulk;
use super::choice::one_of;
use super::client::{Client, HostArguments};
use super::exit::CliError;
use super::input::{json_text, parse_header, read};
use super::search::RunFilter;

const RESPONSE: &str = "Response of a step that was carried out";

pub(super) const RUN_HELP: &str = "\
For runs that wait with the reason `uncertain`, because a write may have been carried out. Check with the API first. \
With filters, this applies to the held steps of all matching runs.

Outcomes:
  retry      not carried out: send it again now, with the same idempotency key
  published  carried out: the flow gets the response that you supply, or else the error `uncertain`
  failed     not carried out: fail the step

A response cannot be supplied later. Without one, the run fails unless its flow catches that error.

Examples:
  forebay run resolve run_019a… --as published --body '{\"id\":\"em_42\"}'
  forebay run resolve --stuck --as retry
  forebay run resolve --tenant acme --flow invite --as failed --dry-run

Exit code 4: a run has no held step.";

/// A decision, with the response that a step gets.
#[derive(Debug, Args)]
pub(super) struct Decision {
    /// Outcome to record
    #[arg(long = "as", value_name = "OUTCOME", value_parser = one_of(Resolution::ALL))]
    pub(super) resolution: Resolution,
    /// Its status; defaults to 200
    #[arg(long, help_heading = RESPONSE, value_name = "CODE", conflicts_with = "filter")]
    response_status: Option<u32>,
    /// One of its headers; can be repeated
    #[arg(long = "header", help_heading = RESPONSE, value_name = "NAME:VALUE", conflicts_with = "filter")]
    #[arg(value_parser = parse_header)]
    headers: Vec<(String, String)>,
    /// Its body
    #[arg(long, help_heading = RESPONSE, value_name = "TEXT", conflicts_with = "filter")]
    body: Option<String>,
    /// File with its body; `-` reads standard input
    #[arg(long, help_heading = RESPONSE, value_name = "FILE", conflicts_with_all = ["body", "filter"])]
    file: Option<PathBuf>,
}

#[derive(Debug, Args)]
#[group(
    id = "filter",
    args = ["tenant", "since", "until", "pack", "flow", "status", "stuck", "failure", "tag", "parent", "active_since"]
)]
struct Selection {
    #[command(flatten)]
    runs: RunFilter,
}

#[derive(Debug, Args)]
pub(super) struct RunArguments {
    /// Run ID; omit it to select runs with filters
    #[arg(value_name = "ID", required_unless_present = "filter", conflicts_with = "filter")]
    id: Option<WorkItemId>,
    /// Resolve only the step with this number
    #[arg(long, value_name = "N", conflicts_with = "filter")]
    step: Option<u32>,
    /// Count the matches without changing anything
    #[arg(long, conflicts_with = "id")]
    dry_run: bool,
    #[command(flatten)]
    decision: Decision,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    host: HostArguments,
}

impl Decision {
    /// Returns the response, if any part of one is given.
    pub(super) fn into_response(self) -> Result<Option<api::SuppliedResponse>, CliError> {
        let Self { response_status: status, headers, body, file, .. } = self;
        let bytes = match file {
            Some(file) => Some(read(&file)?),
            None => body.map(String::into_bytes),
        };
        if status.is_none() && headers.is_empty() && bytes.is_none() {
            return Ok(None);
        }
        // A body that is sent as JSON gets that content type.
        let json = bytes.as_deref().and_then(|bytes| json_text(bytes).ok());
        let body = json.and_then(|json| serde_json::from_str::<Option<Box<RawValue>>>(&json).ok()?);
        let body_base64 = if body.is_some() { None } else { bytes.map(|bytes| data_encoding::BASE64.encode(&bytes)) };
        let headers = headers.into_iter().collect();
        Ok(Some(api::SuppliedResponse { status, headers, body, body_text: None, body_base64 }))
    }
}

pub(super) async fn run(arguments: RunArguments) -> Result<(), CliError> {
    let RunArguments { id, step, dry_run, decision, selection, host } = arguments;
    let resolution = decision.resolution;
    let Some(id) = id else { return Bulk::new(&host, dry_run)?.resolve_runs(selection.runs, resolution).await };
    let request = api::ResolveRun { resolution, step, attempt: None, response: decision.into_response()? };
    let response = Client::new(&host)?.post_json(&format!("/api/v1/runs/{id}/resolve"), &request).await?;
    response.print(&host, |run: api::Run| format!("resolved {} as {resolution}: it is {}\n", run.id, run.status))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(bytes: &[u8]) -> api::SuppliedResponse {
        let temporary = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(temporary.path(), bytes).unwrap();
        let decision = Decision {
            resolution: Resolution::Published,
            response_status: None,
            headers: Vec::new(),
            body: None,
            file: Some(temporary.path().to_owned()),
        };
        decision.into_response().unwrap().unwrap()
    }

    #[test]
    fn file_with_a_byte_order_mark_is_json_and_any_other_stays_whole() {
        assert_eq!(response(b"\xef\xbb\xbf{\"id\":7}\r\n").body.unwrap().get(), "{\"id\":7}");
        assert_eq!(response(b"\xef\xbb\xbfa,b").body_base64.unwrap(), "77u/YSxi");
    }
}
