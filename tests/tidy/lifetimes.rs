//! Checks that `docs/reference/retention.md` says for every table of the schema when its rows are deleted, so that no
//! table grows forever unnoticed.

use std::collections::BTreeSet;
use std::fs;

use super::source::{assert_no_findings, production_files, root};

const DOCUMENT: &str = "docs/reference/retention.md";

/// The first word of the rule for a table whose number of rows is bounded, so that nothing needs to delete them.
const FIXED: &str = "Never";

/// Returns the tables that MySQL's scripts leave, which rename none. The store's tests compare the other engines.
fn tables() -> BTreeSet<String> {
    let mut tables = BTreeSet::new();
    let scripts = fs::read_dir(root().join("migrations/mysql")).unwrap();
    for script in BTreeSet::from_iter(scripts.map(|script| script.unwrap().path())) {
        for line in fs::read_to_string(script).unwrap().lines().map(|line| line.trim_end_matches([' ', '(', ';'])) {
            if let Some(table) = line.strip_prefix("CREATE TABLE ") {
                tables.insert(table.to_owned());
            } else if let Some(table) = line.strip_prefix("DROP TABLE ") {
                tables.remove(table);
            }
        }
    }
    tables
}

#[test]
fn every_table_has_an_end_of_life() {
    let document = fs::read_to_string(root().join(DOCUMENT)).unwrap();
    let section = document.split("\n## ").find(|section| section.starts_with("Tables")).expect("no section on tables");
    let code = String::from_iter(production_files("host/store/").iter().map(|file| file.production()));
    let mut unstated = tables();
    let mut findings = Vec::new();
    for (names, rule) in section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | ")) {
        for table in names.split("`, `") {
            if !unstated.remove(table) {
                findings.push(format!("{table} is not in the schema, or has two rules"));
            } else if !rule.starts_with(FIXED)
                && !code.split("DELETE FROM ").any(|rest| rest.split([' ', '\n', '"']).next() == Some(table))
            {
                findings.push(format!("{table} has a rule, but no statement deletes its rows"));
            }
        }
    }
    findings.extend(unstated.iter().map(|table| format!("{table} has no rule")));
    assert_no_findings(findings, "update docs/reference/retention.md:");
}
