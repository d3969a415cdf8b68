//! Style checks for source files and Markdown documents.

use std::fs;
use std::path::Path;

use super::source::{Source, assert_no_findings, files, production_files, root};

/// Patterns banned from source files, with the reason. They are split so that this file does not match them.
const BANNED_PATTERNS: [(&str, &str); 6] = [
    (concat!("todo", "!("), "unfinished"),
    (concat!("unimplemented", "!("), "unfinished"),
    (concat!("dbg", "!("), "leftover debug output"),
    (concat!("TO", "DO"), "open an issue instead"),
    (concat!("FIX", "ME"), "open an issue instead"),
    (concat!("#[ig", "nore]"), "say what the test needs, or fix it"),
];

/// Attributes that suppress a lint.
const EXEMPTIONS: [&str; 4] =
    [concat!("#[al", "low("), concat!("#![al", "low("), concat!("#[ex", "pect("), concat!("#![ex", "pect(")];

/// Maximum Markdown line width. Tables, code and unbreakable lines are exempt.
const COLUMNS_MAX: usize = 100;

/// Module names that do not describe their contents.
const GENERIC_NAMES: [&str; 6] = ["common", "helper", "helpers", "misc", "util", "utils"];

#[test]
fn modules_have_doc_comments() {
    // A `tests.rs` file needs no description.
    let undocumented =
        |file: &Source| (!file.text.starts_with("//!") && !file.path.ends_with("/tests.rs")).then(|| file.path.clone());
    assert_no_findings(
        files("rs").iter().filter_map(undocumented).collect(),
        "add a `//!` module comment to these files:",
    );
}

#[test]
fn module_names_are_descriptive() {
    let badly_named = |file: &Source| {
        let path = Path::new(&file.path);
        let names = [path.file_stem(), path.parent().and_then(Path::file_name)];
        let generic = names.into_iter().flatten().any(|name| GENERIC_NAMES.iter().any(|generic| name == *generic));
        generic.then(|| file.path.clone())
    };
    assert_no_findings(files("rs").iter().filter_map(badly_named).collect(), "give these modules descriptive names:");
}

#[test]
fn source_has_no_banned_patterns() {
    let mut findings = Vec::new();
    for file in files("rs") {
        for (index, line) in file.text.lines().enumerate() {
            for (text, reason) in BANNED_PATTERNS.iter().filter(|(text, _)| line.contains(text)) {
                findings.push(format!("{}:{}: `{text}`: {reason}", file.path, index + 1));
            }
        }
    }
    assert_no_findings(findings, "remove these banned patterns:");
}

#[test]
fn each_let_binds_one_value() {
    let mut findings = Vec::new();
    for file in production_files("") {
        findings.extend(tuple_bindings(file.production()).map(|line| format!("{}:{line}", file.path)));
    }
    assert_no_findings(findings, "write `let a = x; let b = y;` instead of `let (a, b) = (x, y);`:");
}

/// Returns the numbers of the lines on which a `let` builds a tuple only to take it apart.
fn tuple_bindings(text: &str) -> impl Iterator<Item = usize> {
    let is_tuple = |statement: &str| {
        let value = statement.split_once('=').map_or("", |(_, value)| value.trim_start());
        let mut depth = 0;
        let end = value.find(|character| {
            depth += i32::from(character == '(') - i32::from(character == ')');
            depth == 0
        });
        value.starts_with('(') && end.is_some_and(|end| value[end..].starts_with(");"))
    };
    let bindings = text.match_indices(" let (").filter(move |(start, _)| is_tuple(&text[*start..]));
    bindings.map(|(start, _)| text[..=start].lines().count())
}

#[test]
fn tuple_bindings_are_recognized() {
    let text = "    let (a, b) = (f(x), y);
        let (a, b) = (x + y).split();
        let (a, b) = pair(x, y);
        let (Some(a), Some(b)) = (x, y) else { return };
        let (mut a, b): (Vec<_>, u8) =
            (Vec::new(), [0; 2].len());";
    assert_eq!(Vec::from_iter(tuple_bindings(text)), [1, 5]);
}

#[test]
fn lint_exemptions_have_reasons() {
    let mut findings = Vec::new();
    for file in files("rs") {
        for exemption in EXEMPTIONS {
            for (start, _) in file.text.match_indices(exemption) {
                let attribute = file.text[start..].split(")]").next().unwrap_or_default();
                if !attribute.contains("reason =") {
                    let line = file.text[..start].lines().count();
                    findings.push(format!("{}:{line}: {attribute})]", file.path));
                }
            }
        }
    }
    assert_no_findings(findings, "add `reason = \"...\"` to these attributes:");
}

#[test]
fn markdown_links_resolve() {
    let mut findings = Vec::new();
    for document in files("md") {
        let document_path = root().join(&document.path);
        let dir = document_path.parent().expect("path has no parent");
        for target in link_targets(&document.text) {
            let (path, heading) = target.split_once('#').unwrap_or((target, ""));
            let file = if path.is_empty() { document_path.clone() } else { dir.join(path) };
            let anchor_exists =
                heading.is_empty() || fs::read_to_string(&file).is_ok_and(|text| has_anchor(&text, heading));
            if !file.exists() || !anchor_exists {
                findings.push(format!("{}: {target}", document.path));
            }
        }
    }
    assert_no_findings(findings, "broken links:");
}

/// Returns the targets of all relative Markdown links.
fn link_targets(text: &str) -> impl Iterator<Item = &str> {
    let targets = text.match_indices("](").filter_map(move |(start, _)| text[start + 2..].split(')').next());
    targets.filter(|target| !target.contains("://"))
}

/// Returns `true` if the document has a heading with this anchor.
fn has_anchor(text: &str, anchor: &str) -> bool {
    text.lines().filter(|line| line.starts_with('#')).any(|line| heading_anchor(line) == anchor)
}

/// Converts a heading to its anchor: lowercase, with hyphens for spaces and no punctuation.
fn heading_anchor(heading: &str) -> String {
    let characters = heading.trim_start_matches('#').trim().chars().filter_map(|character| match character {
        ' ' => Some('-'),
        '-' | '_' => Some(character),
        _ if character.is_alphanumeric() => Some(character.to_ascii_lowercase()),
        _ => None,
    });
    characters.collect()
}

#[test]
fn markdown_lines_fit_width_limit() {
    let findings = files("md").into_iter().flat_map(|document| {
        let mut is_code = false;
        let wide = document.text.lines().zip(1..).filter(move |(line, _)| {
            is_code ^= line.starts_with("```");
            let text = line.trim_start().trim_start_matches("- ");
            let is_span = text.starts_with('`') && text.trim_end_matches(['.', ',']).ends_with('`');
            let cannot_break = is_span || text.contains("](") || !text.contains(' ');
            let may_be_wide = is_code || line.starts_with(['|', '#']) || cannot_break;
            !may_be_wide && line.chars().count() > COLUMNS_MAX
        });
        wide.map(|(_, number)| format!("{}:{number}: at most {COLUMNS_MAX} columns", document.path)).collect::<Vec<_>>()
    });
    assert_no_findings(findings.collect(), "wrap these lines:");
}

#[test]
fn markdown_has_no_local_paths_or_todos() {
    let banned = [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("../sh", "ared/des"), concat!("TO", "DO")];
    let mut findings = Vec::new();
    for document in files("md") {
        for (index, line) in document.text.lines().enumerate() {
            // Ignore matches inside a longer project path.
            let is_path = |index: usize| !line[..index].ends_with(char::is_alphanumeric);
            if banned.iter().flat_map(|banned| line.match_indices(banned)).any(|(index, _)| is_path(index)) {
                findings.push(format!("{}:{}: {line}", document.path, index + 1));
            }
        }
    }
    assert_no_findings(findings, "remove local paths and to-do markers from these lines:");
}

#[test]
fn repository_is_self_contained() {
    let external = [concat!("/wo", "rk/"), concat!("../sh", "ared")];
    let mut sources: Vec<Source> = ["rs", "md", "toml"].into_iter().flat_map(files).collect();
    for path in [
        "Makefile",
        ".ci/build-packs",
        ".ci/cache",
        ".ci/loopback",
        ".ci/run",
        ".ci/setup",
        ".ci/steps",
        ".ci/test",
        "tests/campaign",
    ] {
        let text = std::fs::read_to_string(root().join(path)).expect("failed to read file");
        sources.push(Source { path: path.to_owned(), text });
    }
    let mut findings = Vec::new();
    for file in sources {
        for (index, line) in file.text.lines().enumerate() {
            // A leading slash only marks an absolute path if no path component precedes it.
            let is_path =
                |index: usize| !line[..index].ends_with(|before: char| before.is_alphanumeric() || before == '.');
            if external.iter().flat_map(|external| line.match_indices(external)).any(|(index, _)| is_path(index)) {
                findings.push(format!("{}:{}: {line}", file.path, index + 1));
            }
        }
    }
    assert_no_findings(findings, "these lines refer to a path outside the repository:");
}
