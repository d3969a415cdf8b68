//! Checks that no test skips itself by returning early, because it would then seem to have passed.

use super::source::{Source, assert_no_findings, files};

/// The ends of the lines that leave a test with success.
const RETURNS: [&str; 6] =
    [" return;", " return Ok(());", " return };", " return Ok(()) };", " return,", " return Ok(()),"];

/// A function with an attribute such as `#[test]`.
struct TestFunction<'a> {
    path: &'a str,
    signature: &'a str,
    body: Vec<&'a str>,
}

impl TestFunction<'_> {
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
fn test_functions(file: &Source) -> Vec<TestFunction<'_>> {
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
                signature: line.trim(),
                body: lines[index + 1..].iter().copied().take_while(|line| *line != end).collect(),
            });
        }
    }
    tests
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
