//! Shows the steps at which a replay or a drain would go wrong.

use forebay_api::{RequestedStep, StepConflict};

use super::output::sanitize_multiline;
use super::pack::diff::diff;

/// Formats the reason for a conflict, and a diff from the recorded step to the one that the flow would start instead.
pub(super) fn format_conflict(StepConflict { run_id, reason, recorded, requested, .. }: &StepConflict) -> String {
    let pretty = |step: &Option<RequestedStep>| {
        let step = step.clone().map(|step| RequestedStep { result: None, ..step });
        step.and_then(|step| serde_json::to_string_pretty(&step).ok()).unwrap_or_default()
    };
    // The diff may leave out the lines that say what the step is.
    let summary =
        recorded.as_ref().map_or_else(String::new, |step| match (&step.request, &step.destination, step.kind) {
            (Some(request), Some(destination), _) => format!("  {request} to {destination}\n"),
            (Some(request), None, _) => format!("  {request}\n"),
            (.., Some(kind)) => format!("  {kind} {}\n", step.name.as_deref().unwrap_or_default()),
            _ => String::new(),
        });
    let changes = if requested.is_some() { diff(&pretty(recorded), &pretty(requested)) } else { String::new() };
    sanitize_multiline(&format!("{run_id}: {reason}\n{summary}{changes}"))
}
