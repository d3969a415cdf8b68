//! Tests of the JavaScript example pack. They are skipped if it was not built, which requires Node.js.

use forebay_testkit::optional;
use serde_json::json;

use super::*;

/// Returns the pack, or reports the test as skipped.
fn pack() -> Option<PackFile> {
    let file = target_directory().join("packs/js-hello.fpk");
    match std::fs::read(&file) {
        Ok(bytes) => Some(PackFile::parse(&bytes).unwrap()),
        Err(_) => {
            optional::skip_test("the JavaScript example pack is not built (install Node.js and run `make guests`)");
            None
        }
    }
}

async fn load(engine: &TestEngine, pack: PackFile) -> Arc<LoadedGeneration> {
    engine.host.load(GenerationNumber(1), Arc::new(pack.manifest), pack.component).await.unwrap()
}

fn greeting(body: impl ToString) -> Event {
    event("js-hello", &[], body.to_string())
}

// GST-1, GST-4
#[tokio::test]
async fn imports_only_contract_interfaces() {
    let Some(pack) = pack() else { return };
    let interfaces = crate::check::check(&pack.component, &pack.manifest.imports).unwrap();
    assert_eq!(interfaces.imports, ["forebay:connector/diagnostics@0.1.0", "forebay:connector/types@0.1.0"]);
    assert_eq!(interfaces.exports, ["forebay:connector/flow@0.1.0"]);
}

// GST-1, GST-5
#[tokio::test]
async fn output_is_deterministic() {
    let Some(pack) = pack() else { return };
    let engine = TestEngine::start();
    let generation = load(&engine, pack).await;
    let hello = greeting(json!({ "kind": "greeting", "subject": "wörld" }));
    let output = run_flow(&generation, &hello).await.unwrap().unwrap();
    assert_eq!(output, FlowOutput { note: Some("hello, wörld".to_owned()), ..FlowOutput::EMPTY });
    assert_eq!(run_flow(&generation, &hello).await.unwrap(), Some(output));
    assert_eq!(run_flow(&generation, &greeting(json!({ "kind": "farewell" }))).await.unwrap(), None);
}

#[tokio::test]
async fn exception_reports_message_and_location() {
    let Some(pack) = pack() else { return };
    let engine = TestEngine::start();
    let generation = load(&engine, pack).await;
    let failure = run_flow(&generation, &greeting("null")).await.unwrap_err();
    assert_eq!(failure.class, FailureClass::Panic, "{failure}");
    assert!(failure.message.contains("TypeError") && failure.message.contains("src/pack.js:"), "{failure}");
    let malformed = run_flow(&generation, &greeting("{")).await.unwrap_err();
    assert_eq!(malformed.to_string(), "invalid_input: the body is not JSON");
}

// GST-2, GST-3
#[tokio::test]
async fn fuel_and_memory_limits_apply() {
    let Some(pack) = pack() else { return };
    let engine = TestEngine::start();
    let mut low_fuel = pack.clone();
    low_fuel.manifest.limits.fuel = 20_000;
    let generation = load(&engine, low_fuel).await;
    let hello = greeting(json!({ "kind": "greeting", "subject": "world" }));
    assert_eq!(run_flow(&generation, &hello).await.unwrap_err().class, FailureClass::OutOfFuel);
    let mut low_memory = pack;
    low_memory.manifest.limits.memory_bytes = 1024 * 1024;
    let error =
        engine.host.load(GenerationNumber(1), Arc::new(low_memory.manifest), low_memory.component).await.unwrap_err();
    assert!(error.to_string().contains("`limits.memory_mib`"), "{error}");
}
