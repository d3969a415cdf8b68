//! Checks that released migrations are unchanged, and that later ones leave a released binary working.

use std::collections::{BTreeMap, BTreeSet};

use forebay_testkit::release::{self, MIGRATION_CHECKSUMS};

use super::assert_found;
use crate::source::assert_no_findings;

/// A dump restores tables in the order of their names, and hosts resume when this one is back.
const LAST_TABLE: &str = "writer";

fn released_checksums() -> Vec<String> {
    let read = |directory: std::path::PathBuf| std::fs::read_to_string(directory.join(MIGRATION_CHECKSUMS)).unwrap();
    release::directories().into_iter().map(read).collect()
}

/// Compares the current `scripts` with the `checksums` of a release.
fn compare(checksums: &str, scripts: &BTreeMap<String, String>) -> Vec<String> {
    let mut findings = Vec::new();
    let mut later = scripts.clone();
    let mut columns = BTreeSet::new();
    for line in checksums.lines() {
        let (_, path) = line.split_once("  ").expect("malformed checksum");
        match later.remove(path) {
            Some(script) if release::checksum_line(path, &script) == line => columns.extend(column_names(&script)),
            _ => findings.push(format!("{path} was changed or removed: revert that, and add a new migration")),
        }
    }
    for (path, script) in later {
        for column in names_after(&script, "add column").into_iter().filter(|column| columns.contains(column)) {
            findings.push(format!(
                "{path}: another table has a column `{column}`, so the joins of a released binary could become \
                 ambiguous: choose another name"
            ));
        }
        for table in names_after(&script, "create table").into_iter().filter(|table| table.as_str() > LAST_TABLE) {
            findings.push(format!("{path}: `{table}` must sort before `{LAST_TABLE}`, which a dump restores last"));
        }
    }
    findings
}

/// Returns the names that a script defines in the indented lines of its tables, or adds to them.
fn column_names(script: &str) -> Vec<String> {
    let first_words = script.lines().filter_map(|line| line.strip_prefix("    ")?.split(' ').next());
    first_words.map(|word| word.replace('`', "")).chain(names_after(script, "add column")).collect()
}

/// Returns the name that follows each occurrence of `keywords` outside a comment.
fn names_after(script: &str, keywords: &str) -> Vec<String> {
    let code = script.lines().filter_map(|line| line.split("--").next());
    let words: Vec<&str> = code.flat_map(str::split_whitespace).collect();
    let text = words.join(" ").to_lowercase().replace("if not exists ", "").replace(['`', '"'], "");
    let name = |rest: &str| rest.trim_start().split([' ', '(']).next().map(str::to_owned);
    text.split(keywords).skip(1).filter_map(name).collect()
}

// COM-1
#[test]
fn released_migrations_are_unchanged_and_later_ones_are_safe() {
    for checksums in released_checksums() {
        let findings = compare(&checksums, &release::migrations().unwrap());
        assert_no_findings(findings, "these migrations break databases or binaries of a release:");
    }
}

#[test]
fn planted_migrations_are_found() {
    let (checksums, scripts) = (released_checksums().remove(0), release::migrations().unwrap());
    let (first, later) = ("migrations/mysql/0001_schema.sql", "migrations/mysql/9999_later.sql");
    for (path, script, expected) in [
        (first, format!("{}-- A comment.\n", scripts[first]).as_str(), "0001_schema.sql was changed"),
        (later, "ALTER TABLE event\n  ADD COLUMN IF NOT EXISTS `pack` TEXT;", "has a column `pack`"),
        (later, "CREATE TABLE zone(name TEXT);", "`zone` must sort before"),
        (later, "ALTER TABLE event ADD COLUMN unheard_of TEXT;\nCREATE TABLE area (\n    pack TEXT\n);", ""),
    ] {
        let mut scripts = scripts.clone();
        scripts.insert(path.to_owned(), script.to_owned());
        assert_found(&compare(&checksums, &scripts), expected);
    }
}
