//! Runs the corpus of `tests/packs/ts-oracle` in Node.js and in the real engine, and compares the results.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use forebay_builder::testing::install_packages;
use forebay_builder::{BuildChecks, PackBuildOptions, build_pack};
use forebay_testkit::needs;

use super::steps::TestFlow;
use super::*;

/// Descriptions of results, by the name of the case.
type Results = BTreeMap<String, String>;

fn output_of(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn run_in_node(dir: &Path) -> BTreeMap<String, Results> {
    let mut node = Command::new("node");
    node.arg("src/node.js").current_dir(dir).envs([("TZ", "UTC"), ("LC_ALL", "en_US.UTF-8")]);
    serde_json::from_slice(&output_of(&mut node)).unwrap()
}

/// Returns the pack and the output of its build.
fn build(dir: &Path) -> (Result<PackFile, LoadError>, String) {
    let (output, tools) = (tempfile::NamedTempFile::new().unwrap(), forebay_builder::testing::tools_directory());
    let options = PackBuildOptions {
        dir,
        output: Some(output.path()),
        target_directory: Some(&tools),
        checks: BuildChecks::Types,
    };
    let mut log = String::new();
    let built = build_pack(options, &mut |line| log.extend([line, "\n"]));
    let built = built.map_err(|error| LoadError(error.0));
    (built.map(|built| PackFile::parse(&fs::read(built.file).unwrap()).unwrap()), log)
}

async fn run_in_pack(generation: &LoadedGeneration, subject: &str) -> Results {
    let mut flow = TestFlow::new(generation, event("ts-oracle", &[], subject.to_owned()));
    let outcome = flow.answer_all().await.unwrap_or_else(|failure| panic!("{subject}: {failure}"));
    serde_json::from_slice(&completed(outcome).result.unwrap()).unwrap()
}

#[test]
#[ignore = "needs node"]
fn unavailable_node_module_fails_the_build() {
    needs::declared("node");
    let directory = tempfile::tempdir().unwrap();
    let manifest = include_str!("../../../../tests/packs/ts-oracle/pack.toml");
    fs::create_dir(directory.path().join("src")).unwrap();
    fs::write(directory.path().join("pack.toml"), manifest).unwrap();
    fs::write(directory.path().join("src/pack.js"), r#"export { connect as default } from "node:net";"#).unwrap();
    let (pack, log) = build(directory.path());
    assert!(pack.is_err());
    assert!(log.contains("node:net is not available in a pack: use `fetch`") && log.contains("pack.js:1"), "{log}");
}

mod extended {
    use super::*;

    /// JavaScript in a pack computes what it computes in Node.js, or else throws or fails the build, except for the
    /// listed differences.
    #[tokio::test]
    #[ignore = "needs node"]
    async fn packs_compute_what_node_computes() {
        needs::declared("node");
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/packs/ts-oracle");
        install_packages(&dir);
        let (pack, log) = build(&dir);
        let PackFile { manifest, component, .. } = pack.unwrap_or_else(|error| panic!("{error}\n{log}"));
        assert!(!log.contains("top-level code"), "the corpus should be part of the snapshot:\n{log}");
        let generation =
            TestEngine::start().host.load(GenerationNumber(1), Arc::new(manifest), component).await.unwrap();

        let mut differences = Vec::new();
        let subjects = run_in_node(&dir);
        assert!(!subjects.is_empty());
        for (subject, in_node) in subjects {
            let in_pack = run_in_pack(&generation, &subject).await;
            assert!(!in_node.is_empty() && in_pack.keys().eq(in_node.keys()), "{subject} has different cases");
            for ((name, expected), actual) in in_node.iter().zip(in_pack.values()) {
                if actual != expected || expected.starts_with("uncaught") {
                    differences.push(format!("{subject}: {name}\n  Node.js: {expected}\n  pack:    {actual}"));
                }
            }
        }
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }
}
