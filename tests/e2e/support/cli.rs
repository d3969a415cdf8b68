//! Commands against a running host.

use std::process::{Command, Output};

use serde_json::Value;

use crate::support::harness::Harness;
use crate::support::paths;

/// Runs a CLI command against the test host.
pub(crate) fn forebay(harness: &Harness, args: &[&str]) -> Output {
    let mut command = Command::new(paths::binary());
    command.args(args).env("FOREBAY_ADMIN_URL", format!("http://{}", harness.deployment.host.admin));
    command.output().expect("failed to run forebay")
}

/// Runs a command and returns its exit code and JSON output.
pub(crate) fn json(harness: &Harness, args: &[&str]) -> (Option<i32>, Value) {
    let output = forebay(harness, args);
    let value = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
    (output.status.code(), value)
}
