//! Checks that every clause of `docs/contract.md` has a test, and that tests cite only clauses that exist.
//!
//! A test cites clauses in a tag comment above it, such as `// CLM-5` or `// ADM-4, ADM-5`.

use std::collections::BTreeSet;
use std::fs;

use super::source::{assert_no_findings, files, root};

#[test]
fn clauses_and_tags_match() {
    let contract = fs::read_to_string(root().join("docs/contract.md")).expect("failed to read the contract");
    let clauses: BTreeSet<&str> = contract.lines().filter_map(line_id).collect();
    let sources = files("rs");
    let cited: BTreeSet<&str> = sources.iter().flat_map(|file| cited_ids(&file.text)).collect();
    assert_no_findings(cited.difference(&clauses).map(ToString::to_string).collect(), "unknown contract IDs:");
    assert_no_findings(clauses.difference(&cited).map(ToString::to_string).collect(), "clauses without a tagged test:");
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

/// Returns the contract IDs of the tags that precede a function.
fn cited_ids(text: &str) -> Vec<&str> {
    let mut cited = Vec::new();
    let mut pending = Vec::new();
    for line in text.lines() {
        if is_attribute_or_comment(line) {
            pending.extend(parse_tags(line));
        } else if line.contains("fn ") {
            cited.append(&mut pending);
        } else {
            pending.clear();
        }
    }
    cited
}

fn is_attribute_or_comment(line: &str) -> bool {
    let line = line.trim_start();
    line.starts_with("#[") || line.starts_with("//") || line.starts_with(')') || line.is_empty()
}

/// Parses a tag comment: comma-separated IDs, optionally followed by a colon and a remark.
fn parse_tags(line: &str) -> Vec<&str> {
    let Some(comment) = line.trim_start().strip_prefix("// ") else { return Vec::new() };
    let list = comment.split(':').next().unwrap_or(comment).trim_end_matches('.');
    let ids: Vec<&str> = list.split(',').map(str::trim).collect();
    if ids.iter().all(|id| is_id(id)) { ids } else { Vec::new() }
}
