//! Checks that each migration leaves the binaries of the earlier ones working.

use std::collections::BTreeSet;

use super::assert_found;
use crate::source::{Source, assert_no_findings, files};

/// A dump restores tables in the order of their names, and hosts resume when this one is back.
const LAST_TABLE: &str = "writer";

/// Returns the number with which the name of a migration's script begins.
fn number(script: &Source) -> Option<u32> {
    script.path.strip_prefix("migrations/")?.rsplit('/').next()?.split('_').next()?.parse().ok()
}

/// Compares each migration after the first with those that precede it.
fn compare(scripts: &[Source]) -> Vec<String> {
    let mut findings = Vec::new();
    for script in scripts.iter().filter(|script| number(script) > Some(1)) {
        let Source { path, text } = script;
        let earlier = scripts.iter().filter(|other| (Some(1)..number(script)).contains(&number(other)));
        let columns = BTreeSet::from_iter(earlier.flat_map(|other| column_names(&other.text)));
        for column in names_after(text, "add column").into_iter().filter(|column| columns.contains(column)) {
            findings.push(format!(
                "{path}: another table has a column `{column}`, so the joins of a released binary could become \
                 ambiguous: choose another name"
            ));
        }
        for table in names_after(text, "create table").into_iter().filter(|table| table.as_str() > LAST_TABLE) {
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

#[test]
fn later_migrations_are_safe() {
    assert_no_findings(compare(&files("sql")), "these migrations break the binaries of a release:");
}

#[test]
fn planted_migrations_are_found() {
    let earlier = "ALTER TABLE event ADD COLUMN recent TEXT;";
    for (later, expected) in [
        ("ALTER TABLE event\n  ADD COLUMN IF NOT EXISTS `pack` TEXT;", "has a column `pack`"),
        ("ALTER TABLE lane ADD COLUMN recent TEXT;", "has a column `recent`"),
        ("CREATE TABLE zone(name TEXT);", "`zone` must sort before"),
        ("ALTER TABLE event ADD COLUMN unheard_of TEXT;\nCREATE TABLE area (\n    pack TEXT\n);", ""),
    ] {
        let mut scripts = files("sql");
        for (name, text) in [("9998_earlier", earlier), ("9999_later", later)] {
            scripts.push(Source { path: format!("migrations/mysql/{name}.sql"), text: text.to_owned() });
        }
        assert_found(&compare(&scripts), expected);
    }
}
