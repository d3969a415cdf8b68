//! Line diffs for `pack test` and `pack preview`, and for showing how a repeated run would change a recorded request.

use std::time::Duration;

use forebay_platform::env;
use similar::{Algorithm, capture_diff_slices_deadline, group_diff_ops};

/// Number of unchanged lines to show around a change.
const CONTEXT: usize = 2;
/// Maximum number of consecutive removed or added lines to show.
const RUN_LINES_MAX: usize = 60;
/// Maximum number of lines to show in total.
const LINES_MAX: usize = 200;
/// Time after which a longer diff is accepted. Finding the shortest is quadratic in the number of changed lines.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);

/// Returns the changed lines with their context, or an empty string if the lines are equal.
pub(crate) fn diff(before: &str, after: &str) -> String {
    let old: Vec<&str> = before.lines().collect();
    let new: Vec<&str> = after.lines().collect();
    let mut lines = Vec::new();
    let deadline = env::deadline(SEARCH_TIME_MAX).into_std();
    for hunk in group_diff_ops(capture_diff_slices_deadline(Algorithm::Myers, &old, &new, Some(deadline)), CONTEXT) {
        if !lines.is_empty() {
            lines.push("  …\n".to_owned());
        }
        for (tag, run) in hunk.iter().flat_map(|op| op.iter_slices(&old, &new)) {
            lines.extend(truncate(run.iter().map(|line| format!("{tag} {line}\n")).collect(), RUN_LINES_MAX));
        }
    }
    truncate(lines, LINES_MAX).concat()
}

fn truncate(mut lines: Vec<String>, max: usize) -> Vec<String> {
    if let Some(omitted @ 1..) = lines.len().checked_sub(max) {
        lines.truncate(max);
        lines.push(format!("  … {omitted} more lines\n"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distant_changes_form_separate_hunks() {
        assert_eq!(diff("a\n1\n2\n3\n4\n5\nb", "A\n1\n2\n3\n4\n5\nB"), "- a\n+ A\n  1\n  2\n  …\n  4\n  5\n- b\n+ B\n");
    }

    #[test]
    fn long_removal_does_not_hide_addition() {
        assert!(diff(&"a\n".repeat(300), "b").ends_with("- a\n  … 240 more lines\n+ b\n"));
    }

    #[test]
    fn shows_changes_with_context() {
        assert_eq!(diff("a\nb\n", "a\nb\n"), "");
        assert_eq!(diff("a\nb\nc\nd\ne\nf\n", "a\nb\nc\nX\nY\ne\nf\n"), "  b\n  c\n- d\n+ X\n+ Y\n  e\n  f\n");
        assert_eq!(diff("", "a\n"), "+ a\n");
        assert_eq!(diff("a\na\n", "a\n"), "  a\n- a\n");
    }
}
