//! `forebay pack preview`: dry-runs a pack on past events and compares the results with a baseline.
//!
//! The candidate is a pack file or a generation. The host runs both sides with the recorded responses, and sends and
//! stores nothing.

use std::fmt::Write;

use clap::Args;
use forebay_api::{self as api, PREVIEW_EVENTS_MAX};

use super::{GenerationName, read_file};
use crate::client::{Client, HostArguments};
use crate::diff::diff;
use crate::exit::CliError;
use crate::output::sanitize_multiline;

pub(super) const HELP: &str = "\
Runs the candidate and the baseline on the same stored events, using the recorded state, reads and responses, and \
compares their steps, results and outputs. Nothing is stored, sent, fetched or logged.

Examples:
  forebay pack preview orders-1.3.0.fpk --last 1000
  forebay pack preview orders@4 --against recorded
  forebay pack preview orders@4 --fail-on-change && forebay pack activate orders@4

Exit code 6 (with --fail-on-change): a result differs, or the comparison timed out.";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// A pack file, or an installed generation as PACK@N
    #[arg(value_name = "FILE|PACK@N")]
    candidate: String,
    /// Number of recent events to run
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=i64::from(PREVIEW_EVENTS_MAX)))]
    last: u32,
    /// Baseline: `active`, `recorded` (each event's original generation) or a generation number
    #[arg(long, value_name = "BASELINE", default_value = "active")]
    against: String,
    /// Exit with code 6 if any result differs
    #[arg(long)]
    fail_on_change: bool,
    #[command(flatten)]
    host: HostArguments,
}

pub(super) async fn preview(args: Arguments) -> Result<(), CliError> {
    let Arguments { candidate, last, against, fail_on_change, host } = args;
    // The value goes into a query string without being escaped.
    if !against.chars().all(|character| character.is_ascii_alphanumeric()) {
        return Err(CliError::Usage("--against must be `active`, `recorded` or a generation number".to_owned()));
    }
    let client = Client::for_packs(&host)?;
    // An existing file takes precedence over a generation of the same name.
    let response = match candidate.parse::<GenerationName>() {
        Ok(GenerationName { pack, number }) if !std::path::Path::new(&candidate).exists() => {
            let request = api::PreviewRequest { generation: number, last, against };
            client.post_json(&format!("/api/v1/packs/{pack}/preview"), &request).await?
        }
        Ok(_) | Err(_) => {
            let file = read_file(std::path::Path::new(&candidate))?;
            client.post_file(&format!("/api/v1/packs/preview?last={last}&against={against}"), file).await?
        }
    };
    let preview: api::Preview = response.json()?;
    response.print(&host, |preview| sanitize_multiline(&format_preview(&preview)))?;
    match (fail_on_change, preview.changed, preview.timed_out) {
        (true, 1.., _) => Err(CliError::Differs(format!("results differ for {} events", preview.changed))),
        // The events that were not compared may differ, so a script must not take this for a pass.
        (true, 0, true) => {
            Err(CliError::Differs("timed out before all events were compared: use a smaller --last".to_owned()))
        }
        (true, 0, false) | (false, _, _) => Ok(()),
    }
}

fn format_preview(preview: &api::Preview) -> String {
    let mut text = String::new();
    for difference in &preview.differences {
        let timer = difference.timer.as_ref().map(|name| format!(", timer {name}")).unwrap_or_default();
        let _ = writeln!(text, "{} ({}{timer})", difference.event_id, difference.route);
        // Results contain payloads, so the host withholds them from a token that may only deploy.
        if !preview.withheld {
            text.push_str(&diff(&pretty(&difference.before), &pretty(&difference.after)));
            text.push('\n');
        }
    }
    if preview.withheld && preview.changed > 0 {
        text.push_str("to see how they differ, use a token that also has the role `read`\n\n");
    }
    // The host counts all differences, but returns only some of them.
    let hidden = preview.changed - (preview.differences.len() as u64).min(preview.changed);
    if hidden > 0 {
        let _ = writeln!(text, "… {hidden} more events differ\n");
    }
    let _ = writeln!(text, "results differ for {} of {} events", preview.changed, preview.events);
    if preview.timed_out {
        text.push_str("timed out before all events were compared: use a smaller --last\n");
    }
    let per_event = |total: u64| total / preview.events.max(1);
    let before = &preview.before;
    let after = &preview.after;
    let _ = writeln!(text, "failures  {} before, {} after", before.failures, after.failures);
    let _ = writeln!(text, "fuel      {} before, {} after, per event", per_event(before.fuel), per_event(after.fuel));
    let _ = writeln!(
        text,
        "time      {} us before, {} us after, per event",
        per_event(before.time_us),
        per_event(after.time_us)
    );
    text
}

/// Formats an outcome as indented JSON.
fn pretty(outcome: &api::Outcome) -> String {
    serde_json::to_string_pretty(outcome).unwrap_or_default()
}
