//! The projects of `forebay pack new`, and the examples: they pass their tests and can be served.

use std::path::Path;
use std::process::Output;

use forebay_testkit::needs;
use serde_json::Value;

use super::prebuilt_example;
use crate::support::harness::{Harness, event_ids, signed};
use crate::support::{paths, programs, wait};

fn forebay(dir: &Path, args: &[&str]) -> Output {
    programs::forebay(dir, args).output().expect("failed to run forebay")
}

#[test]
fn fixtures_are_compared_and_blessed() -> anyhow::Result<()> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    prebuilt_example("hello", dir)?;

    // A wrong expectation prints a diff, and `--bless` corrects it.
    let expected = dir.join("hello/fixtures/greeting.expected.json");
    let original = std::fs::read_to_string(&expected)?;
    std::fs::write(&expected, original.replace("hello, world", "good bye"))?;
    let mismatch = forebay(dir, &["pack", "test", "hello"]);
    let stdout = String::from_utf8_lossy(&mismatch.stdout);
    assert_eq!(mismatch.status.code(), Some(6), "{mismatch:?}");
    assert!(stdout.contains("-       \"note\": \"good bye\"\n+       \"note\": \"hello, world\""), "{stdout}");
    assert!(forebay(dir, &["pack", "test", "hello", "--bless"]).status.success());
    assert_eq!(std::fs::read_to_string(&expected)?, original);

    // A failure can be the expected result, but must not become that unnoticed.
    std::fs::write(dir.join("hello/fixtures/bad.request.json"), r#"{"body": {"kind": "greeting", "subject": 7}}"#)?;
    let stdout = String::from_utf8(forebay(dir, &["pack", "test", "hello", "--bless"]).stdout)?;
    assert!(stdout.ends_with("note: bad now expects a run to fail\n1 of 4 fixtures blessed for hello\n"), "{stdout}");
    Ok(())
}

/// The unit tests of a JavaScript pack run in the pack's engine, with its globals, modules and locales. They cannot
/// reach the network.
#[test]
#[ignore = "needs node"]
fn typescript_pack_reports_failed_unit_tests_and_syntax_errors() -> anyhow::Result<()> {
    needs::declared("node");
    let dir = tempfile::tempdir()?;
    let output = forebay(dir.path(), &["pack", "new", "orders"]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(forebay(dir.path(), &["pack", "new", "orders"]).status.code(), Some(4), "already exists");
    check_unit_tests(&dir.path().join("orders"))?;
    // A syntax error is reported with its file and line.
    std::fs::write(
        dir.path().join("orders/src/pack.ts"),
        "export const flow = {\n  prepare(event) { return ; }\n  }}\n",
    )?;
    let build_output = forebay(dir.path(), &["pack", "build", "orders"]);
    let stderr = String::from_utf8_lossy(&build_output.stderr);
    assert!(!build_output.status.success() && stderr.contains("pack.ts:3"), "{stderr}");
    Ok(())
}

/// Only the first two tests pass. Most of the others use something that Node.js has and a pack lacks.
const UNIT_TESTS: &str = r#"import assert from "node:assert/strict";
import { test } from "node:test";
import { TestHost, event } from "forebay-sdk/testing";
import { charge } from "vendor";
const flow = () => new TestHost().respond("https://api.vendor.test", 200, { json: 7 }).flow(event({}));
test("client", async () => assert.equal((await flow()).result, 7));
test("time zone", () => assert.equal(new Date(0).getTimezoneOffset(), 0));
test("environment", () => assert.ok(process.env.PATH));
test("locale", () => new Intl.PluralRules("de-DE").select(1));
test("cipher", () => crypto.subtle.generateKey({ name: "AES-GCM", length: 128 }, true, ["encrypt"]));
test("network", () => charge());
test("recursion", () => (function descend(depth) { return depth && 1 + descend(depth - 1); })(5_000));
test("assertion", () => {
  assert.deepEqual({ order: 7 }, { order: 8 });
});
"#;

fn check_unit_tests(pack: &Path) -> anyhow::Result<()> {
    // Like real clients, this one uses `fetch` only outside Node.js.
    let vendor = pack.join("node_modules/vendor");
    std::fs::create_dir_all(&vendor)?;
    std::fs::write(vendor.join("package.json"), r#"{"exports": {"worker": "./web.js", "default": "./node.js"}}"#)?;
    let client = "export const charge = async () => (await fetch('https://api.vendor.test/charges')).json();";
    std::fs::write(vendor.join("web.js"), client)?;
    std::fs::write(
        pack.join("src/pack.ts"),
        "// @ts-ignore\nimport { charge } from 'vendor'; export default { run: charge };",
    )?;
    let manifest = std::fs::read_to_string(pack.join("pack.toml"))?;
    let destinations = "destinations = [{ name = 'vendor', url = 'https://api.vendor.test' }]";
    std::fs::write(pack.join("pack.toml"), manifest.replace("destinations = []", destinations))?;
    std::fs::write(pack.join("src/pack.test.ts"), UNIT_TESTS)?;

    let output = forebay(pack, &["pack", "test", "--json"]);
    assert_eq!(output.status.code(), Some(6), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout)?;
    let expected = [
        ("client", None),
        ("time zone", None),
        ("environment", Some("actual:   undefined")),
        ("locale", Some("de-DE")),
        ("cipher", Some("NotSupportedError")),
        ("network", Some("fetch works only in a flow")),
        ("recursion", Some("stack")),
        ("assertion", Some("actual:   {\"order\":7}\n  expected: {\"order\":8}\n  at src/pack.test.ts:14:")),
    ];
    for (index, (name, error)) in expected.into_iter().enumerate() {
        let test = &report["tests"][index];
        assert_eq!(test["name"], name);
        assert_eq!(test["location"], format!("src/pack.test.ts:{}", index + 6));
        match error {
            Some(error) => assert!(test["error"].as_str().is_some_and(|text| text.contains(error)), "{test}"),
            None => assert_eq!(test["status"], "passed", "{test}"),
        }
    }
    Ok(())
}

#[test]
fn rust_examples_pass_their_fixtures() -> anyhow::Result<()> {
    for name in examples_with("src/lib.rs")? {
        check_fixtures(&name)?;
    }
    Ok(())
}

/// Connectors in `tests/packs`. `refund-bot-rust` takes minutes to compile, so `make test-crates` tests it.
const TEST_CONNECTORS: [&str; 7] = ["backfill", "comment-poller", "dunning", "export", "github", "pr-bot", "relay"];

#[test]
fn test_connectors_pass_their_fixtures() -> anyhow::Result<()> {
    TEST_CONNECTORS.into_iter().try_for_each(check_fixtures)
}

/// Examples whose npm packages take long to install and bundle.
const LARGE_EXAMPLES: [&str; 2] = ["agent", "csv-import"];

/// One of them, `refund-bot`, uses the unmodified clients of GitHub and Stripe.
#[test]
#[ignore = "needs node"]
fn typescript_examples_pass_their_fixtures() -> anyhow::Result<()> {
    for name in examples_with("src/pack.ts")?.iter().filter(|name| !LARGE_EXAMPLES.contains(&name.as_str())) {
        check_fixtures(name)?;
    }
    Ok(())
}

fn check_fixtures(example: &str) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let output = forebay(&prebuilt_example(example, dir.path())?, &["pack", "test"]);
    assert!(output.status.success(), "{example}: {output:?}");
    Ok(())
}

/// Returns the names of the examples that have this source file.
fn examples_with(source_file: &str) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(paths::root().join("guest-examples"))? {
        let entry = entry?;
        if entry.path().join(source_file).exists() {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    assert!(names.len() > 1);
    Ok(names)
}

/// Each of these builds and compiles packs. In CI, the tutorial and the Rust guide create and test a new project.
mod extended {
    use super::*;

    #[test]
    #[ignore = "needs node"]
    fn typescript_examples_pass_their_unit_tests() -> anyhow::Result<()> {
        needs::declared("node");
        let dir = tempfile::tempdir()?;
        for name in examples_with("src/pack.test.ts")? {
            let example = paths::root().join("guest-examples").join(&name);
            forebay_builder::testing::install_packages(&example);
            let output = forebay(dir.path(), &["pack", "test", &example.to_string_lossy(), "--output", "tested.fpk"]);
            assert!(output.status.success(), "{name}: {output:?}");
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn new_pack_passes_tests_and_serves_event() -> anyhow::Result<()> {
        let mut harness = Harness::prepare(&[], "").await?;
        let dir = harness.deployment.path().to_owned();
        let output = forebay(&dir, &["pack", "new", "orders", "--lang", "rust"]);
        assert!(output.status.success(), "{output:?}");

        let test_output = forebay(&dir, &["pack", "test", "orders", "--json"]);
        assert!(test_output.status.success(), "{test_output:?}");
        let report: Value = serde_json::from_slice(&test_output.stdout)?;
        assert_eq!(report["fixtures"].as_array().map(Vec::len), Some(3), "{report}");

        harness.deployment.host.packs = vec![dir.join("orders/orders-0.1.0.fpk")];
        harness.restart().await?;
        let delivery = signed("one", "greeting", r#"{"kind":"greeting","subject":"world"}"#);
        let response = harness.deliver_to("orders", &delivery).await?;
        let event = event_ids(&response)?.remove(0);
        let done = |event: &Value| event["runs"][0]["status"] == "succeeded";
        let detail = wait::until("the event is done", async || harness.admin().event(&event).await, done).await?;
        assert_eq!(detail["runs"][0]["note"], "hello, world", "{detail}");
        Ok(())
    }

    #[test]
    #[ignore = "needs node"]
    fn new_typescript_pack_passes_its_tests() -> anyhow::Result<()> {
        needs::declared("node");
        let dir = tempfile::tempdir()?;
        let output = forebay(dir.path(), &["pack", "new", "orders"]);
        assert!(output.status.success(), "{output:?}");
        let test_output = forebay(dir.path(), &["pack", "test", "orders", "--json"]);
        assert!(test_output.status.success(), "{test_output:?}");
        Ok(())
    }

    #[test]
    #[ignore = "needs node"]
    fn large_examples_pass_their_fixtures() -> anyhow::Result<()> {
        LARGE_EXAMPLES.into_iter().try_for_each(check_fixtures)
    }
}
