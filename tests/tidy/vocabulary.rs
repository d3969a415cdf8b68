//! Checks that retired words do not return. `docs/concepts.md` defines the current ones.

use super::source::{assert_no_findings, files};

/// A word that must not appear, in any letter case, in the files below `dir`.
struct Retired {
    word: &'static str,
    dir: &'static str,
    replacement: &'static str,
}

const RETIRED: [Retired; 4] = [
    Retired { word: "namespace", dir: "", replacement: "tenant" },
    Retired { word: "redeliver", dir: "", replacement: "duplicate or resent" },
    Retired { word: "work item", dir: "docs/tutorial.md", replacement: "run" },
    Retired { word: "work item", dir: "docs/how-to/", replacement: "run" },
];

/// Files and directories that list the retired words, or use the namespaces of Linux, XML, PostgreSQL, JavaScript or WIT.
const EXEMPT: [&str; 9] = [
    "docs/reference/specifications.md",
    "tests/tidy/vocabulary.rs",
    "host/admin/console/js/dom.js",
    "host/platform/src/local_hosts.rs",
    "host/sql/src/destination/postgres/receipts.rs",
    "host/sql/src/migrations/privileges.rs",
    "host/store/src/tests/measure.rs",
    "sdk/runtime/",
    "host/wasm/src/check.rs",
];

#[test]
fn retired_words_are_not_used() {
    let sources = ["js", "md", "rs", "sql", "ts", "wit"].into_iter().flat_map(files);
    let mut findings = Vec::new();
    for file in sources.filter(|file| !EXEMPT.iter().any(|path| file.path.starts_with(path))) {
        let text = file.text.to_lowercase();
        for Retired { word, replacement, .. } in RETIRED.iter().filter(|retired| file.path.starts_with(retired.dir)) {
            for (index, _) in text.lines().enumerate().filter(|(_, line)| line.contains(*word)) {
                findings.push(format!("{}:{}: `{word}`: say {replacement}", file.path, index + 1));
            }
        }
    }
    assert_no_findings(findings, "replace these retired words:");
}
