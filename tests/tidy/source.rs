//! Loads files from the working tree for the checks.

use std::fs;
use std::path::Path;

pub(super) use forebay_testkit::paths::root;

/// Directories that contain no source files.
const SKIPPED_DIRS: [&str; 4] = ["target", "target-guests", ".git", "node_modules"];

/// A text file in the repository.
pub(super) struct Source {
    /// Path relative to the repository root, with `/` separators.
    pub(super) path: String,
    /// File contents.
    pub(super) text: String,
}

impl Source {
    /// Returns the contents without the inline test module.
    pub(super) fn production(&self) -> &str {
        let end = self.text.find("\n#[cfg(test)]\nmod tests {").unwrap_or(self.text.len());
        &self.text[..end]
    }

    /// Returns `true` if the file contains only test code.
    pub(super) fn is_test(&self) -> bool {
        self.path.starts_with("tests/")
            || self.path.ends_with("/tests.rs")
            || self.path.contains("/tests/")
            || self.path.ends_with("/testing.rs")
            || self.path.contains("/testing/")
            || self.path.starts_with("host/builder/examples/")
    }
}

/// Returns all files with `extension`, sorted by path.
pub(super) fn files(extension: &str) -> Vec<Source> {
    let root = root();
    let mut sources = Vec::new();
    let mut dirs = vec![root.clone()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("failed to read directory") {
            let path = entry.expect("failed to read directory entry").path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if path.is_dir() {
                if !SKIPPED_DIRS.contains(&name) {
                    dirs.push(path);
                }
            } else if path.extension().is_some_and(|actual| actual == extension) {
                sources.push(Source {
                    path: relative(&path, &root),
                    text: fs::read_to_string(&path).expect("failed to read file"),
                });
            }
        }
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    sources
}

fn relative(path: &Path, root: &Path) -> String {
    let suffix = path.strip_prefix(root).expect("path is outside the repository");
    suffix.to_str().expect("path is not UTF-8").replace(std::path::MAIN_SEPARATOR, "/")
}

/// Panics with `remedy` and one line per finding, unless there are no findings.
pub(super) fn assert_no_findings(findings: Vec<String>, remedy: &str) {
    assert!(findings.is_empty(), "{remedy}\n  {}\n", findings.join("\n  "));
}

/// Returns the non-test Rust files below `dir`. Panics if there are none, so that a check cannot pass vacuously.
pub(super) fn production_files(dir: &str) -> Vec<Source> {
    let mut sources = files("rs");
    sources.retain(|file| file.path.starts_with(dir) && !file.is_test());
    assert!(!sources.is_empty(), "no Rust files in {dir}");
    sources
}
