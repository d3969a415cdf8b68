//! Shows the step at which an operator's replay, or a move of a run to other code (a drain), would go wrong.
//!
//! Both reuse the steps that the run has recorded. A *conflict* is a step where the flow would now do something else,
//! so that the run could repeat a write. `forebay run replay` and `forebay pack drain` print it as a diff.

use forebay_api::{RequestedStep, StepConflict};

use super::diff::diff;
use super::output::sanitize_multiline;

/// Formats the reason for a conflict, and a diff from the recorded step to the one that the flow would start instead.
pub(super) fn format_conflict(StepConflict { run_id, reason, recorded, requested, .. }: &StepConflict) -> String {
    // The diff may leave out the lines that say what the step is.
    let summary = recorded.as_ref().map(summarize).unwrap_or_default();
    let changes = match requested {
        Some(requested) => diff(&recorded.as_ref().map(pretty).unwrap_or_default(), &pretty(requested)),
        None => String::new(),
    };
    sanitize_multiline(&format!("{run_id}: {reason}\n{summary}{changes}"))
}

/// Formats a step as indented JSON, without its result.
fn pretty(step: &RequestedStep) -> String {
    serde_json::to_string_pretty(&RequestedStep { result: None, ..step.clone() }).unwrap_or_default()
}

/// Formats one line that says what a step does.
fn summarize(step: &RequestedStep) -> String {
    match (&step.request, &step.destination, step.kind) {
        (Some(request), Some(destination), _) => format!("  {request} to {destination}\n"),
        (Some(request), None, _) => format!("  {request}\n"),
        (.., Some(kind)) => format!("  {kind} {}\n", step.name.as_deref().unwrap_or_default()),
        _ => String::new(),
    }
}
