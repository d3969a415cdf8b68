//! Checks that the table of promises in `docs/reference/reliability.md` quotes the README and names tests that exist.
//!
//! The first cell of a row is a quotation, without links and emphasis. The second lists the names of tests.

use std::collections::BTreeMap;
use std::fs;

use super::source::{assert_no_findings, files, root};
use super::test_functions::{EngineSets, test_functions};

/// Follows the name of a test that runs outside CI.
const NOT_IN_CI: &str = " ‡";

/// The sections of the README whose bullets promise nothing.
const EXEMPT_SECTIONS: [&str; 2] = ["Limitations\n", "Performance\n"];

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect("failed to read file")
}

/// Returns the quotation and the list of tests in each row of the table.
fn promises(page: &str) -> Vec<(&str, &str)> {
    let section = page.split("\n## ").find(|section| section.starts_with("The README's promises\n"));
    let rows = section.expect("the section is missing").lines().filter_map(|line| line.strip_prefix("| "));
    let mut promises = Vec::new();
    for row in rows.skip(1) {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        promises.push((cells[0], cells[1]));
    }
    promises
}

/// Returns Markdown as one line, without emphasis and the targets of links.
fn plain_text(markdown: &str) -> String {
    let mut parts = markdown.split("](");
    let mut text = parts.next().unwrap_or_default().to_owned();
    text.extend(parts.map(|part| part.split_once(')').map_or(part, |(_, rest)| rest)));
    Vec::from_iter(text.replace(['[', '*'], "").split_whitespace()).join(" ")
}

#[test]
fn promises_quote_the_readme_and_cover_its_bullets() {
    let readme = read("README.md");
    let page = read("docs/reference/reliability.md");
    let quotations = Vec::from_iter(promises(&page).into_iter().map(|(quotation, _)| quotation));
    let text = plain_text(&readme);
    let mut findings = Vec::new();
    for quotation in quotations.iter().filter(|quotation| !text.contains(**quotation)) {
        findings.push(format!("the README does not say: {quotation}"));
    }
    let is_exempt = |section: &str| EXEMPT_SECTIONS.iter().any(|heading| section.starts_with(heading));
    for section in readme.split("\n## ").filter(|section| !is_exempt(section)) {
        for bullet in section.split("\n- **").skip(1) {
            let bold = plain_text(bullet.split("**").next().unwrap_or_default());
            if !quotations.iter().any(|quotation| quotation.starts_with(bold.trim_end_matches('.'))) {
                findings.push(format!("no row starts with: {bold}"));
            }
        }
    }
    assert_no_findings(findings, "update the table of promises in docs/reference/reliability.md:");
}

#[test]
fn promises_name_tests_that_exist() {
    let sources = files("rs");
    let sets = EngineSets::find(&sources);
    // Whether CI runs any of the tests with a name.
    let mut tests: BTreeMap<&str, bool> = BTreeMap::new();
    for test in sources.iter().flat_map(test_functions) {
        *tests.entry(test.name()).or_default() |= test.runs_in_ci(&sets);
    }

    let page = read("docs/reference/reliability.md");
    let mut findings = Vec::new();
    for entry in promises(&page).into_iter().flat_map(|(_, list)| list.split(", ")) {
        let is_marked = entry.ends_with(NOT_IN_CI);
        let name = entry.trim_end_matches(NOT_IN_CI).trim_matches('`');
        match tests.get(name) {
            None => findings.push(format!("`{name}` is not a test")),
            Some(false) if !is_marked => findings.push(format!("`{name}` does not run in CI: mark it with ‡")),
            Some(true) if is_marked => findings.push(format!("`{name}` runs in CI: remove its ‡")),
            Some(_) => {}
        }
    }
    assert_no_findings(findings, "update the table of promises in docs/reference/reliability.md:");
}

#[test]
fn readme_agrees_with_the_source() {
    let text = plain_text(&read("README.md"));
    let presets = fs::read_dir(root().join("host/wasm/presets")).expect("failed to list the presets").count();
    let manifest = read("Cargo.toml");
    let rust = manifest.lines().find_map(|line| line.strip_prefix("rust-version = ")).expect("no version of Rust");
    for claim in [format!("presets for {presets} providers"), format!("Rust {} or newer", rust.trim_matches('"'))] {
        assert!(text.contains(&claim), "the README should say: {claim}");
    }
    for part in ["admission", "store", "scheduler", "executor", "timeline", "publisher"] {
        assert!(root().join("host").join(part).join("Cargo.toml").exists(), "the diagram's `{part}` is not a crate");
    }
}
