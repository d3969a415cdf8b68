//! Finds the test functions in the source, and tells for each whether CI runs it, which the check of the contract
//! needs. Also checks that no test skips itself by returning early, because it would then seem to have passed.

use std::collections::BTreeMap;

use super::source::{Source, assert_no_findings, files};

/// The ends of the lines that leave a test with success.
const RETURNS: [&str; 6] =
    [" return;", " return Ok(());", " return };", " return Ok(()) };", " return,", " return Ok(()),"];

/// A function with an attribute such as `#[test]`.
pub(super) struct TestFunction<'a> {
    path: &'a str,
    /// The comments and attributes above it.
    pub(super) header: Vec<&'a str>,
    /// The first lines of the blocks that it is in.
    enclosing: Vec<&'a str>,
    signature: &'a str,
    body: Vec<&'a str>,
}

/// The lists of engines that macros such as `all_engines` pass to `on_backends!`, by the macro's name.
pub(super) struct EngineSets<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> EngineSets<'a> {
    pub(super) fn find(sources: &'a [Source]) -> Self {
        let mut sets = BTreeMap::new();
        for text in sources.iter().flat_map(|file| file.text.split("macro_rules! ").skip(1)) {
            let Some((name, rules)) = text.split_once(" {\n") else { continue };
            if let Some(list) = rules.split(';').next().and_then(engine_list) {
                let other = sets.insert(name, list);
                assert!(other.is_none_or(|other| other == list), "two sets of engines have the name `{name}`");
            }
        }
        Self(sets)
    }
}

impl<'a> TestFunction<'a> {
    /// Returns the name of the function, without its module.
    pub(super) fn name(&self) -> &'a str {
        let rest = self.signature.split_once("fn ").map_or("", |(_, rest)| rest);
        rest.split('(').next().unwrap_or_default()
    }

    /// Returns `true` if CI runs the test on any engine. This follows the profiles of `.config/nextest.toml`.
    pub(super) fn runs_in_ci(&self, sets: &EngineSets<'_>) -> bool {
        let inline = self.enclosing.iter().filter_map(|line| line.split_once("mod ")?.1.strip_suffix(" {"));
        let mut modules = self.path.trim_end_matches(".rs").split('/').chain(inline);
        if modules.any(|module| ["extended", "campaign"].contains(&module)) {
            return false;
        }
        let Some(engines) = self.engines(sets) else { return true };
        let is_unit_test = !self.path.starts_with("tests/e2e/");
        engines.contains("on_sqlite")
            || engines.contains("on_postgres")
            || (is_unit_test && engines.contains("on_mariadb"))
    }

    /// Returns the list of the test's engines, or `None` for a plain test.
    fn engines<'b>(&'b self, sets: &EngineSets<'b>) -> Option<&'b str> {
        self.header.iter().find_map(|line| {
            let Some(path) = line.trim().strip_prefix("#[apply(") else { return engine_list(line) };
            let name = path.trim_end_matches(")]").rsplit("::").next()?;
            Some(*sets.0.get(name).unwrap_or_else(|| panic!("{}: `{name}` is not a set of engines", self.path)))
        })
    }

    /// Returns `true` if a condition ends the test with success. A `return` in a loop or a closure does not count,
    /// because it ends a search or a task.
    fn skips_itself(&self) -> bool {
        self.body.iter().enumerate().any(|(index, line)| {
            let is_return = !line.trim().starts_with("//") && RETURNS.iter().any(|end| line.ends_with(end));
            is_return && enclosing(&self.body, index).into_iter().all(opens_branch)
        })
    }
}

/// Returns the tests in `file`.
pub(super) fn test_functions(file: &Source) -> Vec<TestFunction<'_>> {
    let lines = Vec::from_iter(file.text.lines());
    let mut tests = Vec::new();
    let mut header_start = 0;
    for (index, line) in lines.iter().enumerate() {
        if starts_with_any(line, &["#[", "//", "[on_"]) {
            continue;
        }
        let header = &lines[header_start..index];
        header_start = index + 1;
        if header.iter().any(|line| starts_with_any(line, &["#[test]", "#[tokio::test", "#[cfg_attr(test, test)]"])) {
            let end = format!("{}}}", &line[..indentation(line)]);
            tests.push(TestFunction {
                path: &file.path,
                header: header.to_vec(),
                enclosing: enclosing(&lines, index),
                signature: line.trim(),
                body: lines[index + 1..].iter().copied().take_while(|line| *line != end).collect(),
            });
        }
    }
    tests
}

/// Returns the first list of engines in `text`, in the syntax of `on_backends!`.
fn engine_list(text: &str) -> Option<&str> {
    text[text.find(" [on_")?..].split(']').next()
}

/// Returns the first lines of the blocks that contain the line at `index`.
fn enclosing<'a>(lines: &[&'a str], index: usize) -> Vec<&'a str> {
    let mut depth = indentation(lines[index]);
    let mut blocks = Vec::new();
    for line in lines[..index].iter().rev() {
        // A line of a string can have any indentation.
        if line.ends_with(['{', '(', '[', ';']) && indentation(line) < depth {
            depth = indentation(line);
            blocks.push(*line);
        }
    }
    blocks
}

fn opens_branch(line: &str) -> bool {
    starts_with_any(line, &["if ", "} else ", "match ", "{"]) || line.ends_with(" else {") || line.ends_with(" => {")
}

fn starts_with_any(line: &str, prefixes: &[&str]) -> bool {
    let line = line.trim_start();
    prefixes.iter().any(|prefix| line.starts_with(prefix))
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

#[test]
fn no_test_skips_itself() {
    let sources = files("rs");
    let tests = Vec::from_iter(sources.iter().flat_map(test_functions));
    assert!(tests.len() > 1_000, "only {} tests were found", tests.len());
    let skipping = tests.iter().filter(|test| test.skips_itself());
    assert_no_findings(
        skipping.map(|test| format!("{}: {}", test.path, test.signature)).collect(),
        "these tests can pass without running; give them fewer engines, or mark them as ignored:",
    );
}

#[test]
fn early_returns_are_recognized() {
    for (body, expected) in [
        ("if a {\n        return;\n    }", true),
        ("let Ok(a) = b else { return Ok(()) };", true),
        ("if a {\n        return Err(b);\n    }", false),
        ("spawn(|| {\n        if a {\n            return;\n        }\n    });", false),
    ] {
        let file = Source { path: String::new(), text: format!("#[test]\nfn a() {{\n    {body}\n}}") };
        assert_eq!(test_functions(&file)[0].skips_itself(), expected, "{body}");
    }
}

#[test]
fn tiers_are_recognized() {
    let sources = files("rs");
    let sets = EngineSets::find(&sources);
    for (path, above, expected) in [
        ("host/a.rs", "mod slow {", true),
        ("host/a.rs", "mod extended {", false),
        ("host/a.rs", "mod extended {\n}\nmod other {", true),
        ("host/a.rs", "    #[apply(only_mariadb)]", true),
        ("host/a.rs", "    [on_mysql MySql]", false),
        ("tests/e2e/a.rs", "    #[apply(forebay_testkit::only_mariadb)]", false),
        ("tests/e2e/a.rs", "    #[apply(local_servers)]", true),
        ("tests/e2e/a/campaign.rs", "", false),
    ] {
        let file = Source { path: path.to_owned(), text: format!("{above}\n    #[test]\n    fn a() {{\n    }}") };
        assert_eq!(test_functions(&file)[0].runs_in_ci(&sets), expected, "{path}: {above}");
    }
}
