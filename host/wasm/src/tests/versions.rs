//! Tests that one host can run two incompatible contract versions, using a hand-written 0.2.0 connector.

use expect_test::expect;
use forebay_core::model::pack::{ImportName, Reader};
use forebay_core::model::reading::Reading;
use serde_json::json;

use super::hostile::NOOP_GUEST;
use super::*;
use crate::check::check;

async fn load_v0_2(engine: &TestEngine) -> Arc<LoadedGeneration> {
    let manifest = Arc::new(example("hostile").manifest);
    engine.host.load(GenerationNumber(2), manifest, next_version_component()).await.unwrap()
}

// GST-1, GST-6
#[tokio::test]
async fn v0_2_bindings_convert_all_calls() {
    let engine = TestEngine::start();
    let generation = load_v0_2(&engine).await;
    let call_deadline = deadline(LONG_TIMEOUT);
    let output = run_flow(&generation, &event("hostile", &[], "grüße")).await.unwrap().unwrap();
    assert_eq!(output.note.as_deref(), Some("grüße"));
    let [message] = &output.messages[..] else { panic!("{output:?}") };
    assert_eq!((message.destination.as_str(), &message.body[..]), ("sink", "grüße".as_bytes()));
    assert_eq!(
        (message.content_type.as_str(), message.ordering_key.as_deref()),
        ("application/json", Some("webhook-1"))
    );
    // The guest adds `now - received_at` to the delay, so this also checks its clock.
    assert_eq!(message.due, Due::After(Duration::from_millis(1_500)));

    let failure = run_flow(&generation, &event("hostile", &[], "!later")).await.unwrap_err();
    assert_eq!(failure, Failure::new(FailureClass::Retry { delay: Some(Duration::from_secs(7)) }, "!later"));

    let read_event = event("hostile", &[], "?a");
    let invocation = Invocation::new(&read_event, 1);
    let reads = generation.prepare(invocation, call_deadline).await.unwrap();
    assert_eq!((reads.len(), reads[0].reader.as_str(), &reads[0].keys[..]), (1, "records", &["a".to_owned()][..]));
    let reader: Reader = generation.manifest().reader("records").unwrap().clone();
    let request = generation
        .encode_read(&reader, &reads[0].keys, &crate::ReadContext::at(read_event.received_at), call_deadline)
        .await
        .unwrap();
    assert_eq!((request.method.as_str(), request.path.as_str(), &request.body[..]), ("POST", "/records", &b"a"[..]));
    let response = ReadResponse {
        status: http::StatusCode::OK,
        headers: http::HeaderMap::new(),
        body: Bytes::from("record value"),
    };
    let decoded = generation
        .decode_read(&reader, &reads[0].keys, response, &crate::ReadContext::at(read_event.received_at), call_deadline)
        .await
        .unwrap();
    let value = Some(decoded.records["a"].clone());
    let readings = [Reading { reader: reader.name, key: "a".to_owned(), value }];
    let output = completed(generation.run(invocation, &readings, call_deadline).await.unwrap());
    assert_eq!(output.note.as_deref(), Some("record value"));
}

// GST-6
#[tokio::test]
async fn contract_versions_run_concurrently() {
    let engine = TestEngine::start();
    let (first, second) = (engine.load("hostile", |_| ()).await, load_v0_2(&engine).await);
    for number in 0..8 {
        let text = format!("number {number}");
        let note = event("hostile", &[], json!({ "do": "note", "text": text.as_str() }).to_string());
        let echo = event("hostile", &[], text.clone());
        let (first_result, second_result) = tokio::join!(run_flow(&first, &note), run_flow(&second, &echo));
        assert_eq!(first_result.unwrap().unwrap().note.as_ref(), Some(&text));
        assert_eq!(second_result.unwrap().unwrap().note.as_ref(), Some(&text));
    }
    // Limits and output validation are the same for both versions.
    let mut low_fuel = example("hostile").manifest;
    low_fuel.limits.fuel = 100;
    let low_fuel = engine.host.load(GenerationNumber(3), Arc::new(low_fuel), next_version_component()).await.unwrap();
    let failure = run_flow(&low_fuel, &event("hostile", &[], "x")).await.unwrap_err();
    assert_eq!(failure.class, FailureClass::OutOfFuel, "{failure}");
    let mut other_destination = example("hostile").manifest;
    other_destination.destinations = vec!["elsewhere".parse().unwrap()];
    let other_destination =
        engine.host.load(GenerationNumber(4), Arc::new(other_destination), next_version_component()).await.unwrap();
    let failure = run_flow(&other_destination, &event("hostile", &[], "x")).await.unwrap_err();
    expect!["bad_output: emitted a message to `sink`, which is not in the manifest's `destinations` [elsewhere]"]
        .assert_eq(&failure.to_string());
}

// GST-4, GST-6
#[tokio::test]
async fn component_is_checked_against_its_own_version() {
    let interfaces = check(&next_version_component(), &[ImportName::Log, ImportName::Clock]).unwrap();
    assert_eq!(interfaces.contract, ContractVersion::V0_2);
    assert_eq!(interfaces.exports, ["forebay:connector/flow@0.2.0"]);
    let undeclared = check(&next_version_component(), &[ImportName::Log]).unwrap_err();
    expect![[r#"imports `forebay:connector/clock@0.2.0`, which pack.toml does not declare: add "clock" to `imports`"#]]
        .assert_eq(&undeclared.to_string());
    // A component with 0.2.0 names but 0.1.0 types.
    let renamed = replace_bytes(&NOOP_GUEST.component(), b"@0.1.0", b"@0.2.0");
    let manifest = Arc::new(example("hostile").manifest);
    let error = TestEngine::start().host.load(GenerationNumber(1), manifest, renamed.into()).await.unwrap_err();
    expect!["the component is incompatible with forebay:connector@0.2.0: failed to convert function to given type: type mismatch with parameters: expected record of 9 fields, found 12 fields. Rebuild it against a supported contract version"].assert_eq(&error.to_string());
}

fn replace_bytes(bytes: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    assert_eq!(from.len(), to.len());
    let mut replaced = bytes.to_vec();
    for offset in 0..=bytes.len() - from.len() {
        if bytes[offset..].starts_with(from) {
            replaced[offset..offset + to.len()].copy_from_slice(to);
        }
    }
    replaced
}
