//! Checks that the working tree is compatible with each release that is recorded in `tests/data/releases`: its guest
//! interface, API, configuration, manifests and metrics. Also checks that recordings and migrations stay as they were
//! committed.
//!
//! Every comparison has a second test, which makes breaking changes to a release's own files and expects them to be
//! found.

mod history;
mod migrations;
mod schema;
mod wit;

use std::fs;

use forebay_testkit::release::{self, API, CONFIGURATION, INTERFACE_ARCHIVE, MANIFEST, METRICS, WIT};

use super::metrics;
use super::source::{assert_no_findings, root};

/// Describes how the second version of a file breaks the users of the first.
type Comparison = fn(&str, &str) -> Vec<String>;

/// Deliberate breaks: a part of each finding, and the words with which the changelog announces it.
const BREAKS: &[(&str, &str)] = &[
    ("gates > each item > gone ", "a gate has no field `gone`"),
    (r#""forbidden_origin" was removed"#, "error code `forbidden_origin`"),
    ("settings > deadline_ms", "`settings` leave out"),
    ("settings > in_flight_mib", "`settings` leave out"),
    ("settings > ordering", "`settings` leave out"),
    ("settings > uncertain", "`settings` leave out"),
    (r#"kind: "displaced"#, "`displaced`, `displaced_state` and `staged_timer`"),
    (r#"kind: "staged_timer""#, "`displaced`, `displaced_state` and `staged_timer`"),
];

/// Returns each release's directory name, and its copy of the file at `path`.
fn released(path: &str) -> Vec<(String, String)> {
    let read = |directory: std::path::PathBuf| {
        let mut files = release::read_archive(&directory.join(INTERFACE_ARCHIVE), &[]).unwrap();
        let text = String::from_utf8(files.remove(path).expect("the release lacks this file")).unwrap();
        (directory.file_name().unwrap().display().to_string(), text)
    };
    release::directories().into_iter().map(read).collect()
}

fn assert_compatible(path: &str, compare: Comparison) {
    let current = fs::read_to_string(root().join(path)).expect("failed to read the interface");
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).expect("failed to read the changelog");
    let is_announced =
        |finding: &String| BREAKS.iter().any(|(part, words)| finding.contains(part) && changelog.contains(words));
    for (version, old) in released(path) {
        let remedy = format!(
            "{path} breaks users of {version}. Keep the old form and add the new one beside it, as \
             docs/reference/compatibility.md describes:"
        );
        let mut findings = compare(&old, &current);
        findings.retain(|finding| !is_announced(finding));
        assert_no_findings(findings, &remedy);
    }
}

/// Asserts that one of the `findings` contains `expected`, or that there are none if it is empty.
#[track_caller]
fn assert_found(findings: &[String], expected: &str) {
    let is_found = findings.iter().any(|finding| finding.contains(expected));
    assert!(if expected.is_empty() { findings.is_empty() } else { is_found }, "expected `{expected}`: {findings:#?}");
}

fn compare_metrics(old: &str, new: &str) -> Vec<String> {
    metrics::documented(old).difference(&metrics::documented(new)).map(|name| format!("{name} was removed")).collect()
}

/// Within a minor version, the guest interface only gains imports, so a pack runs on every host that has the functions
/// that it uses.
#[test]
fn guest_interface_only_grows() {
    assert_compatible(WIT, wit::compare);
}

/// Within a minor version, no API operation, field or enum value is removed, and no input becomes required.
#[test]
fn api_only_grows() {
    assert_compatible(API, schema::compare_apis);
}

#[test]
fn configuration_and_manifests_only_grow() {
    assert_compatible(CONFIGURATION, schema::compare_inputs);
    assert_compatible(MANIFEST, schema::compare_inputs);
}

#[test]
fn metrics_only_grow() {
    assert_compatible(METRICS, compare_metrics);
}

#[test]
fn renamed_metric_is_found() {
    let (_, old) = released(METRICS).remove(0);
    let new = old.replace("forebay_intake_connections`", "forebay_intake_sockets`");
    assert_found(&compare_metrics(&old, &new), "forebay_intake_connections was removed");
}
