//! Programs that only some tests need, such as Node.js, a database server or a browser.
//!
//! Such a test is marked `#[ignore = "needs GROUP .."]`, with the groups of `.ci/setup` that install the programs. Plain
//! `cargo test` then reports it as ignored. `.ci/test` installs those groups and runs it. No test passes without running.

use std::path::PathBuf;

use anyhow::Context;

use crate::paths::programs_directory;

/// Checks that the running test is marked as ignored, because it is about to use a program of `group`.
///
/// # Panics
///
/// Panics if it is not, because it would fail wherever that program is missing. Only nextest reveals the mark, by
/// passing `--ignored` to the process of such a test.
pub fn declared(group: &str) {
    let is_under_nextest = std::env::var_os("NEXTEST").is_some();
    let is_marked = std::env::args().any(|argument| argument == "--ignored");
    assert!(is_marked || !is_under_nextest, "mark this test with #[ignore = \"needs {group}\"]");
}

/// Finds a program of `group` on the `PATH`.
pub fn program(group: &str, name: &str) -> anyhow::Result<PathBuf> {
    declared(group);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path).chain(["/usr/sbin".into()]).map(|directory| directory.join(name));
    candidates.find(|file| file.is_file()).with_context(|| format!("{name} is not installed: run `.ci/setup {group}`"))
}

/// Finds a file of `group` that `.ci/setup` installs at `path`, which is absolute or in the [`programs_directory`].
pub fn file(group: &str, path: impl AsRef<std::path::Path>) -> anyhow::Result<PathBuf> {
    declared(group);
    let file = programs_directory().join(path);
    anyhow::ensure!(file.exists(), "{} is missing: run `.ci/setup {group}`", file.display());
    Ok(file)
}

/// Finds a program of `group`: the one that the environment `variable` names, or else the one that `.ci/setup` installs
/// at `path` in the [`programs_directory`].
pub fn configurable_program(group: &str, variable: &str, path: &str) -> anyhow::Result<PathBuf> {
    file(group, std::env::var_os(variable).unwrap_or_else(|| path.into()))
}
