//! Checks that the patches in `tests/chaos` still apply to the source.
//!
//! The campaign `bugs` uses them to plant bugs that the tests must find, and `upgrade` to build a mock next release.
//! Those campaigns take long, so an outdated patch would otherwise be noticed late.

use super::source::{Source, assert_no_findings, files, root};

/// Returns `true` if the lines that each hunk expects occur exactly once, and no new file exists already.
fn applies(patch: &Source) -> bool {
    let (_, diffs) = patch.text.split_once("\n--- ").expect("the patch has no diff");
    diffs.split("\n--- ").all(applies_to_file)
}

fn applies_to_file(diff: &str) -> bool {
    let path = root().join(diff.lines().find_map(|line| line.strip_prefix("+++ b/")).expect("the patch names no file"));
    if diff.starts_with("/dev/null") {
        return !path.exists();
    }
    let Ok(text) = std::fs::read_to_string(path) else { return false };
    diff.split("\n@@").skip(1).all(|hunk| {
        let expected: Vec<_> = hunk.lines().skip(1).filter_map(|line| line.strip_prefix([' ', '-'])).collect();
        text.matches(&expected.join("\n")).count() == 1
    })
}

#[test]
fn patches_still_apply() {
    let mut patches = files("patch");
    patches.retain(|patch| patch.path.starts_with("tests/chaos/"));
    assert!(patches.len() > 1);
    let outdated = patches.into_iter().filter(|patch| !applies(patch)).map(|patch| patch.path);
    assert_no_findings(outdated.collect(), "update these patches, and run their campaigns (`bugs` or `upgrade`):");
}

/// A migration whose number is taken would apply as a patch, but no host would run it.
#[test]
fn next_release_has_the_next_migration() {
    let numbers = files("sql").into_iter().filter_map(|file| {
        let (number, _) = file.path.strip_prefix("migrations/sqlite/")?.split_once('_')?;
        number.parse::<u32>().ok()
    });
    let next = numbers.max().unwrap() + 1;
    let patch = std::fs::read_to_string(root().join("tests/chaos/next-release.patch")).unwrap();
    for expected in [format!("version: {next},"), format!("WHERE version = {next} "), format!("/{next:04}_")] {
        assert!(patch.contains(&expected), "next-release.patch lacks `{expected}`");
    }
}

/// All bugs are planted in one build, and switched on one at a time. A bug without its switch would always be active,
/// and be found in place of the others.
#[test]
fn each_bug_has_its_own_switch() {
    let mut findings = Vec::new();
    for patch in files("patch") {
        let Some(file) = patch.path.strip_prefix("tests/chaos/bugs/") else { continue };
        let switch = format!("is_planted({:?})", file.trim_end_matches(".patch"));
        if !patch.text.split("\n@@").skip(1).all(|hunk| hunk.contains(&switch)) {
            findings.push(format!("{}: {switch}", patch.path));
        }
    }
    assert_no_findings(findings, "put each hunk of these patches behind its switch:");
}
