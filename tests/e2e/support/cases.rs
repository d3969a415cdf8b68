//! Real webhook bodies, from `tests/data/cases`.

use std::path::Path;

use bytes::Bytes;

use crate::support::paths;

/// A sample webhook payload.
#[derive(Debug, Clone)]
pub(crate) struct Case {
    /// Value of the `X-GitHub-Event` header.
    pub(crate) event: String,
    /// Raw request body.
    pub(crate) body: Bytes,
}

/// Returns all GitHub samples, sorted by event type.
pub(crate) fn github() -> Vec<Case> {
    let dir = paths::root().join("tests/data/cases/github");
    let cases = load_cases(&dir);
    assert!(!cases.is_empty(), "no sample payloads in {}", dir.display());
    cases
}

/// Returns the sample body for a GitHub event type. Panics if there is none.
pub(crate) fn github_body(event: &str) -> Bytes {
    let case = github().into_iter().find(|case| case.event == event);
    case.unwrap_or_else(|| panic!("no sample payload for `{event}`")).body
}

fn load_cases(dir: &Path) -> Vec<Case> {
    let mut cases: Vec<Case> = std::fs::read_dir(dir)
        .unwrap_or_else(|error| panic!("failed to read {}: {error}", dir.display()))
        .filter_map(|entry| {
            let path = entry.expect("failed to read directory entry").path();
            let event = path.file_stem()?.to_str()?.to_owned();
            (path.extension()? == "json")
                .then(|| Case { event, body: std::fs::read(&path).expect("failed to read sample").into() })
        })
        .collect();
    cases.sort_by(|a, b| a.event.cmp(&b.event));
    cases
}
