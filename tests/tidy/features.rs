//! Checks that every build gives a dependency the same features, and that a release has no test features.

use std::collections::BTreeSet;
use std::process::Command;

use super::source::{assert_no_findings, root};

/// Returns a line with the name, version and features of each package that `cargo tree` lists with `options`.
fn packages(options: &[&str]) -> BTreeSet<String> {
    let mut command = Command::new(env!("CARGO"));
    command.args(["tree", "--locked", "--color=never", "--prefix=none", "--format={p} [{f}]"]);
    // Without a target, Cargo merges a crate that is also a build dependency, and lists only one set of its dependencies.
    command.arg("--target=host-tuple");
    let output = command.args(options).current_dir(root()).output().expect("failed to run cargo");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).expect("the output is not UTF-8");
    text.lines().filter(|line| !line.is_empty()).map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

fn name(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

/// Describes each of `selected` that has other features in a build of the `workspace`.
fn differences(selected: &BTreeSet<String>, workspace: &BTreeSet<String>) -> Vec<String> {
    let mut findings = Vec::new();
    for line in selected.difference(workspace) {
        let expected: Vec<_> = workspace.iter().filter(|other| name(other) == name(line)).collect();
        findings.push(format!("{line}, instead of one of {expected:?}"));
    }
    findings
}

#[test]
fn release_lacks_only_the_test_features() {
    let mut release = packages(&["--package=forebay", "--edges=no-dev"]);
    let for_tests = release.iter().filter(|line| line.contains("test-util") || name(line) == "forebay-testkit");
    assert_no_findings(for_tests.cloned().collect(), "turn on test features only in [dev-dependencies]:");

    let workspace = packages(&["--workspace"]);
    for line in workspace.iter().filter(|line| line.contains("test-util")) {
        release.retain(|other| name(other) != name(line));
    }
    assert!(release.iter().any(|line| name(line) == "cranelift-codegen"));
    assert_no_findings(differences(&release, &workspace), "add the missing features to host/shims/features:");
}

mod extended {
    use super::*;

    #[test]
    fn tests_of_one_crate_reuse_the_build_of_the_workspace() {
        let workspace = packages(&["--workspace"]);
        let mut members = packages(&["--workspace", "--depth=0"]);
        // These have no tests.
        members.retain(|line| !matches!(name(line), "forebay-features" | "forebay-fuzz"));
        assert!(members.len() > 1);
        let mut findings = Vec::new();
        for member in members.iter().map(|line| name(line)) {
            for difference in differences(&packages(&["--package", member, "--all-features"]), &workspace) {
                findings.push(format!("{member} has {difference}"));
            }
        }
        assert_no_findings(
            findings,
            "add the missing features to host/shims/features, or those of our own crates to [dev-dependencies]:",
        );
    }
}
