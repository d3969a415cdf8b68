//! Checks that every clause (numbered guarantee) of `docs/contract.md` has a test, and that tests cite only clauses
//! that exist. CI must run one of a clause's tests, unless the clause is marked with `‡`.
//!
//! A test cites clauses in a tag comment above it, such as `// CLM-5` or `// ADM-4, ADM-5`.

use std::collections::BTreeMap;
use std::fs;

use super::source::{assert_no_findings, files, root};
use super::test_functions::{EngineSets, test_functions};

/// Follows the ID of a clause whose tests all run outside CI.
const NOT_IN_CI: &str = "** ‡";

#[test]
fn clauses_and_tags_match() {
    let sources = files("rs");
    let sets = EngineSets::find(&sources);
    // Whether CI runs any of the tests that cite an ID.
    let mut cited: BTreeMap<&str, bool> = BTreeMap::new();
    for test in sources.iter().flat_map(test_functions) {
        for id in test.header.iter().copied().flat_map(parse_tags) {
            *cited.entry(id).or_default() |= test.runs_in_ci(&sets);
        }
    }

    let contract = fs::read_to_string(root().join("docs/contract.md")).expect("failed to read the contract");
    let mut findings = Vec::new();
    for line in contract.lines() {
        let Some(id) = line_id(line) else { continue };
        let is_marked = line.contains(NOT_IN_CI);
        match cited.remove(id) {
            None => findings.push(format!("{id} has no tagged test")),
            Some(false) if !is_marked => findings.push(format!("{id} has no test in CI: add one, or mark it with ‡")),
            Some(true) if is_marked => findings.push(format!("{id} has a test in CI: remove its ‡")),
            Some(_) => {}
        }
    }
    findings.extend(cited.keys().map(|id| format!("{id} is not in the contract")));
    assert_no_findings(findings, "the contract and the tags of the tests disagree:");
}

/// Returns the ID of the contract entry that starts on `line`, if any.
fn line_id(line: &str) -> Option<&str> {
    let (id, _) = line.strip_prefix("**")?.split_once("**")?;
    is_id(id).then_some(id)
}

fn is_id(text: &str) -> bool {
    let Some((letters, number)) = text.split_once('-') else { return false };
    (2..=3).contains(&letters.len())
        && letters.bytes().all(|byte| byte.is_ascii_uppercase())
        && number.parse::<u8>().is_ok()
}

/// Parses a tag comment: comma-separated IDs, optionally followed by a colon and a remark.
fn parse_tags(line: &str) -> Vec<&str> {
    let Some(comment) = line.trim_start().strip_prefix("// ") else { return Vec::new() };
    let list = comment.split(':').next().unwrap_or(comment).trim_end_matches('.');
    let ids: Vec<&str> = list.split(',').map(str::trim).collect();
    if ids.iter().all(|id| is_id(id)) { ids } else { Vec::new() }
}
