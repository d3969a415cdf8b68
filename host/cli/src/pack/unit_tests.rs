//! Runs the unit tests of a JavaScript pack, each in a new instance of the real engine.

use std::path::Path;

use anyhow::Context;
use forebay_wasm::PackFile;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use forebay_authoring::fixture::scenario::{self, LoadedPack};
use forebay_authoring::test_host::sandbox;

#[derive(Serialize)]
pub(super) struct TestResult {
    name: String,
    /// The file and line that declare the test.
    location: String,
    /// `passed`, `skipped`, or `failed` if there is an `error`.
    pub(super) status: &'static str,
    #[serde(flatten)]
    output: Output,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Declaration {
    name: String,
    location: String,
    is_skipped: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Output {
    /// The failed assertion or the exception, with its source lines.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// What the test and its flows have written to the console.
    log: Vec<String>,
}

/// Runs the tests in the result of [`forebay_builder::build_unit_tests`] against `pack`.
pub(super) async fn run(tests: PackFile, pack: &LoadedPack, cache_dir: &Path) -> anyhow::Result<Vec<TestResult>> {
    let tests = scenario::load(tests, cache_dir).await?;
    let declarations: Vec<Declaration> = call(&tests, pack, None).await.context("failed to load the unit tests")?;
    let mut results = Vec::with_capacity(declarations.len());
    for (index, Declaration { name, location, is_skipped }) in declarations.into_iter().enumerate() {
        let (status, output) = if is_skipped {
            ("skipped", Output::default())
        } else {
            let trapped = |error: anyhow::Error| Output { error: Some(format!("{error:#}")), log: Vec::new() };
            let output = call(&tests, pack, Some(index)).await.unwrap_or_else(trapped);
            (if output.error.is_some() { "failed" } else { "passed" }, output)
        };
        results.push(TestResult { name, location, status, output });
    }
    Ok(results)
}

/// Runs the test with this index, or lists the tests.
async fn call<T: DeserializeOwned>(tests: &LoadedPack, pack: &LoadedPack, index: Option<usize>) -> anyhow::Result<T> {
    Ok(serde_json::from_slice(&sandbox::call(tests, pack, serde_json::to_vec(&index)?.into()).await?)?)
}

pub(super) fn format(results: &[TestResult], pack: &str) -> String {
    let mut text = String::new();
    for TestResult { name, location, status, output } in results {
        text.push_str(&format!("{status:<8} {name} ({location})\n"));
        for line in output.log.iter().chain(&output.error).flat_map(|entry| entry.lines()) {
            text.push_str(&format!("    {line}\n"));
        }
    }
    if !results.is_empty() {
        let passed = results.iter().filter(|test| test.status == "passed").count();
        text.push_str(&format!("{passed} of {} unit tests passed for {pack}\n", results.len()));
    }
    text
}
