//! Checks that `docs/reference/metrics.md` lists exactly the metrics that the host records.

use std::collections::BTreeSet;
use std::fs;

use super::source::{assert_no_findings, production_files, root};

const DOCUMENT: &str = "docs/reference/metrics.md";
/// Prefix of all metric names.
const PREFIX: &str = "forebay_";

#[test]
fn documented_metrics_match_recorded_metrics() {
    let document = fs::read_to_string(root().join(DOCUMENT)).expect("failed to read the metrics reference");
    let documented = documented(&document);
    let sources = production_files("host/").into_iter();
    let recorded: BTreeSet<String> = sources.flat_map(|file| names(file.production(), '"')).collect();
    let missing = recorded.difference(&documented).map(|name| format!("{name} is missing"));
    let unknown = documented.difference(&recorded).map(|name| format!("{name} is not recorded anywhere"));
    assert_no_findings(missing.chain(unknown).collect(), "update docs/reference/metrics.md:");
}

/// Returns the metrics that the tables of `document` list.
pub(super) fn documented(document: &str) -> BTreeSet<String> {
    let rows = document.lines().filter(|line| line.starts_with('|'));
    rows.filter_map(|row| row.split('|').nth(1)).flat_map(|cell| names(cell, '`')).collect()
}

/// Returns the metric names in `text` that are enclosed in `quote`. A bucket counts as its histogram.
fn names(text: &str, quote: char) -> BTreeSet<String> {
    let is_name_char =
        |character: char| character.is_ascii_lowercase() || character.is_ascii_digit() || character == '_';
    text.split(quote)
        .filter(|part| part.starts_with(PREFIX) && part.chars().all(is_name_char))
        .map(|name| name.trim_end_matches("_bucket").to_owned())
        .collect()
}
