//! Measures the size of the project, and compares it with `tests/ceilings.toml`.

use std::collections::BTreeMap;

use super::imports;
use super::source::{assert_no_findings, files, production_files, root};

#[test]
fn project_is_within_its_ceilings() {
    let mut ceilings: BTreeMap<String, usize> = toml::from_str(&read("tests/ceilings.toml")).expect("invalid ceilings");
    let sources = production_files("host/");
    let cycles = imports::cycles(&sources);
    let mut table = format!("\n{:<24}{:>8}{:>9}\n", "", "now", "ceiling");
    let mut findings = Vec::new();
    for (name, figure) in [
        ("production_lines", sources.iter().map(|file| file.production().lines().count()).sum()),
        ("documentation_words", documentation_words()),
        ("import_cycles", cycles.len()),
        ("files_in_import_cycles", cycles.iter().map(Vec::len).sum()),
        ("commands", commands()),
        ("operations", read("docs/reference/openapi.json").matches("\"operationId\"").count()),
        ("configuration_keys", configuration_keys()),
        ("deviations", deviations()),
    ] {
        let ceiling = ceilings.remove(name).unwrap_or_else(|| panic!("`{name}` has no ceiling"));
        table += &format!("{name:<24}{figure:>8}{ceiling:>9}\n");
        // This also notices a measure that a change of format has broken.
        if figure < ceiling / 2 {
            findings.push(format!("{name}: {figure} is less than half of {ceiling}, so lower the ceiling"));
        } else if figure > ceiling {
            findings.push(format!("{name}: {figure} exceeds {ceiling}"));
            if name.ends_with("import_cycles") {
                findings.extend(cycles.iter().map(|cycle| format!("  {}", cycle.join(" "))));
            }
        }
    }
    println!("{table}");
    findings.extend(ceilings.into_keys().map(|name| format!("{name}: nothing measures this")));
    assert_no_findings(findings, "remove something, or change tests/ceilings.toml in a commit that says why:");
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).expect("failed to read file")
}

fn documentation_words() -> usize {
    let pages = files("md").into_iter().filter(|page| page.path.starts_with("docs/"));
    pages.map(|page| page.text.split_whitespace().count()).sum()
}

/// Counts the commands that have no subcommands. Like the next page, this one is generated from the code.
fn commands() -> usize {
    let page = read("docs/reference/cli.md");
    let names: Vec<&str> =
        page.lines().filter_map(|line| line.split_once("# `forebay ")?.1.strip_suffix('`')).collect();
    names.iter().filter(|name| !names.iter().any(|other| other.starts_with(&format!("{name} ")))).count()
}

fn configuration_keys() -> usize {
    read("docs/reference/configuration.md").lines().filter(|line| line.starts_with("| `")).count()
}

fn deviations() -> usize {
    let contract = read("docs/contract.md");
    contract.lines().skip_while(|line| *line != "## Deviations").filter(|line| line.starts_with("**")).count()
}
