//! Checks that the patches of `make chaos-bugs` still match the source.

use super::source::{Source, assert_no_findings, files, root};

/// Returns `true` if the lines that a patch expects occur exactly once. It must have a single hunk per file.
fn applies(patch: &Source) -> bool {
    let (_, diffs) = patch.text.split_once("\n--- a/").expect("the patch has no diff");
    diffs.split("\n--- a/").all(applies_to_file)
}

fn applies_to_file(diff: &str) -> bool {
    let mut lines = diff.lines();
    let path = lines.find_map(|line| line.strip_prefix("+++ b/")).expect("the patch names no file");
    let expected: Vec<_> = lines.filter_map(|line| line.strip_prefix([' ', '-'])).collect();
    std::fs::read_to_string(root().join(path)).is_ok_and(|text| text.matches(&expected.join("\n")).count() == 1)
}

#[test]
fn planted_bugs_still_apply() {
    let mut patches = files("patch");
    patches.retain(|patch| patch.path.starts_with("tests/chaos/bugs/"));
    assert!(!patches.is_empty());
    let outdated = patches.into_iter().filter(|patch| !applies(patch)).map(|patch| patch.path);
    assert_no_findings(outdated.collect(), "update these patches, and run `make chaos-bugs`:");
}
