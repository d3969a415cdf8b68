//! Skipping of tests with optional dependencies, such as Node.js or an S3 server.
//!
//! With `make check TESTS=all`, a missing dependency fails the test instead.

use std::io::Write;

const TESTS_ENV_VAR: &str = "TESTS";
/// Value of [`TESTS_ENV_VAR`] that forbids skipping.
const ALL: &str = "all";

/// Checks that the running part of `tests/plan.toml`, if there is one, lists `group` in its `needs`.
///
/// # Panics
///
/// Panics if it does not, because the test would pass only where something else has installed that group.
pub fn assert_needed(group: &str) {
    let Ok(needs) = std::env::var("TEST_NEEDS") else { return };
    assert!(
        needs.split(',').any(|need| need == group),
        "in tests/plan.toml, move this test to a part that needs {group}"
    );
}

/// Reports that the current test is skipped.
///
/// # Panics
///
/// Panics if `TESTS=all` is set.
pub fn skip_test(reason: &str) {
    let run_all = std::env::var_os(TESTS_ENV_VAR).is_some_and(|value| value == ALL);
    assert!(!run_all, "{TESTS_ENV_VAR}={ALL}, but {reason}");
    // The test harness captures `eprintln!` and hides it for passing tests, so write to stderr directly.
    let line = format!("\n*** SKIPPED: {reason}\n");
    std::io::stderr().write_all(line.as_bytes()).expect("failed to write to stderr");
}
