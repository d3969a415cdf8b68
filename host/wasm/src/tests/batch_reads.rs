//! Tests for batch reads. Special keys, such as `encode-loop`, make the `hostile` pack misbehave.

use std::collections::BTreeSet;

use expect_test::{Expect, expect};
use forebay_core::model::pack::{DeclaredDestination, Reader};
use forebay_core::model::reading::{Reading, RecordedReads};
use http::StatusCode;
use http::header::{HeaderMap, HeaderValue};
use serde_json::json;

use super::*;

const NOW: Timestamp = Timestamp::from_millis(1_700_000_000_000);

fn reader(generation: &LoadedGeneration) -> Reader {
    generation.manifest().reader("records").unwrap().clone()
}

fn keys(keys: &[&str]) -> Vec<String> {
    keys.iter().map(|key| (*key).to_owned()).collect()
}

fn response(body: &str) -> ReadResponse {
    let mut headers = HeaderMap::new();
    headers.insert("set-cookie", HeaderValue::from_static("session=1"));
    ReadResponse { status: StatusCode::OK, headers, body: Bytes::copy_from_slice(body.as_bytes()) }
}

async fn encode(generation: &LoadedGeneration, requested: &[&str]) -> Result<ReadRequest, Failure> {
    generation.encode_read(&reader(generation), &keys(requested), &read_context(NOW), far_deadline()).await
}

async fn decode(generation: &LoadedGeneration, requested: &[&str], body: &str) -> Result<DecodedRecords, Failure> {
    generation
        .decode_read(&reader(generation), &keys(requested), response(body), &read_context(NOW), far_deadline())
        .await
}

fn far_deadline() -> Deadline {
    Deadline::after(LONG_TIMEOUT)
}

fn assert_fails<T: std::fmt::Debug>(result: Result<T, Failure>, expected: Expect) {
    expected.assert_eq(&result.unwrap_err().to_string());
}

fn read_event(reader: &str, requested: &[&str]) -> Event {
    event("hostile", &[], json!({ "do": "prepare_read_from", "reader": reader, "keys": requested }).to_string())
}

#[tokio::test]
async fn batch_read_round_trip() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let event = event("hostile", &[], json!({ "do": "prepare_read", "keys": ["a", "b", "a"] }).to_string());
    let reads = generation.prepare(Invocation::new(&event, 1), far_deadline()).await.unwrap();
    assert_eq!(reads.len(), 1);
    assert_eq!(reads[0].keys, ["a", "b"], "keys should be deduplicated");

    let request = encode(&generation, &["a", "b"]).await.unwrap();
    assert_eq!((request.method.as_str(), request.path.as_str()), ("POST", "/records"));
    assert_eq!(request.body, r#"["a","b"]"#);
    let decoded = decode(&generation, &["a", "b"], r#"{"a":"1"}"#).await.unwrap();
    assert_eq!(decoded.records["a"], "1");

    let name = &reader(&generation).name;
    let reading = |key: &str, value| Reading { reader: name.clone(), key: key.to_owned(), value };
    let readings = [reading("a", Some(Bytes::from_static(b"1"))), reading("b", None)];
    let output = completed(
        run_without_journal(&generation, Invocation::new(&event, 1), &readings, far_deadline()).await.unwrap(),
    );
    assert_eq!(output.note.as_deref(), Some("a=1, b not found"));
}

#[tokio::test]
async fn requested_reads_are_validated() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let prepare = async |event| generation.prepare(Invocation::new(&event, 1), far_deadline()).await;
    assert_fails(
        prepare(read_event("unknown", &["a"])).await,
        expect!["bad_output: reader `unknown` is not in the manifest's `readers` [records]"],
    );
    let long = "x".repeat(513);
    assert_fails(
        prepare(read_event("records", &[&long])).await,
        expect!["bad_output: key for reader `records` is 513 bytes long (expected 1 to 512)"],
    );
    assert_fails(
        prepare(read_event("records", &[""])).await,
        expect!["bad_output: key for reader `records` is 0 bytes long (expected 1 to 512)"],
    );
    let many: Vec<String> = (0..1_001).map(|n| n.to_string()).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_fails(
        prepare(read_event("records", &many)).await,
        expect!["bad_output: requested 1001 keys (maximum 1000 per event)"],
    );
    let reads = prepare(read_event("records", &[])).await.unwrap();
    assert!(reads.is_empty(), "a read without keys should be dropped");
}

/// A guest can choose neither the origin nor the credential.
#[tokio::test]
async fn encoded_request_is_validated() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    assert_fails(
        encode(&generation, &["encode-host"]).await,
        expect!["bad_output: the request for reader `records` sets the reserved header `host`"],
    );
    assert_fails(
        encode(&generation, &["encode-secret"]).await,
        expect!["bad_output: the request for reader `records` sets the reserved header `proxy-authorization`"],
    );
    assert_fails(
        encode(&generation, &["encode-trace"]).await,
        expect!["bad_output: the request for reader `records` must use GET, HEAD, OPTIONS, POST, PUT, PATCH or DELETE"],
    );
}

/// The transport refuses a URL that stays absolute, unless it is below the base URL.
#[tokio::test]
async fn absolute_url_of_a_read_is_mapped_within_its_destination() {
    let engine = TestEngine::start();
    for (is_own, expected) in [(true, ""), (false, "http://127.0.0.1/")] {
        let declare = |manifest: &mut Manifest| {
            let name = if is_own { manifest.readers[0].destination.clone() } else { "other".parse().unwrap() };
            manifest.destinations = vec![DeclaredDestination { url: "http://127.0.0.1".parse().ok(), ..name.into() }];
        };
        let generation = engine.load("hostile", declare).await;
        assert_eq!(encode(&generation, &["encode-path"]).await.unwrap().path, expected);
    }
}

#[tokio::test]
async fn encode_and_decode_failures_are_classified() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    assert_fails(encode(&generation, &["a", "encode-reject"]).await, expect!["rejected: unsupported key"]);
    for key in ["encode-loop", "decode-loop"] {
        let failure = match key.starts_with("encode") {
            true => encode(&generation, &[key]).await.unwrap_err(),
            false => decode(&generation, &[key], "{}").await.unwrap_err(),
        };
        assert_eq!(failure.class, FailureClass::OutOfFuel, "{failure}");
    }
    let failure = decode(&generation, &["decode-panic"], "{}").await.unwrap_err();
    assert_eq!(failure.class, FailureClass::Panic);
    assert!(failure.message.contains("cannot be decoded"), "{failure}");
    assert_eq!(decode(&generation, &["decode-abort"], "{}").await.unwrap_err().class, FailureClass::Trap);
    let retry = decode(&generation, &["decode-retry"], "{}").await.unwrap_err();
    assert_eq!(retry.class, FailureClass::Retry { delay: Some(Duration::from_secs(7)) });
    assert_fails(
        decode(&generation, &["a"], "no JSON").await,
        expect!["retry: invalid JSON in response: syntax error at line 1 column 2"],
    );
    assert_eq!(encode(&generation, &["encode-large"]).await.unwrap_err().class, FailureClass::BadOutput);
    assert_fails(
        decode(&generation, &["decode-large"], "{}").await,
        expect!["bad_output: returned 1048588 bytes: `limits.output_kib` allows 262144"],
    );
    // The failures do not affect later calls.
    assert!(decode(&generation, &["a"], "{}").await.is_ok());
}

#[tokio::test]
async fn response_exceeding_guest_memory_fails_call() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let large = format!(r#"{{"a":"{}"}}"#, "x".repeat(20 * 1024 * 1024));
    assert_eq!(decode(&generation, &["a"], &large).await.unwrap_err().class, FailureClass::Memory);
}

#[tokio::test]
async fn unrequested_and_duplicate_records_are_dropped() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let with_extras = decode(&generation, &["decode-unrequested"], "{}").await.unwrap();
    assert_eq!((with_extras.records.len(), with_extras.unrequested), (1, 100));
    let duplicates = decode(&generation, &["decode-twice", "a"], "{}").await.unwrap();
    assert!(duplicates.records.is_empty());
    assert_eq!(duplicates.ambiguous, BTreeSet::from(["a".to_owned(), "decode-twice".to_owned()]));
}

#[tokio::test]
async fn dry_run_uses_only_recorded_reads() {
    let engine = TestEngine::start();
    let generation = engine.load("hostile", |_| ()).await;
    let event = event("hostile", &[], json!({ "do": "prepare_read", "keys": ["a"] }).to_string());
    let value = Some(Bytes::from_static(b"1"));
    let reading = Reading { reader: reader(&generation).name, key: "a".to_owned(), value };
    let requested = generation.prepare(Invocation::new(&event, 1), Deadline::after(LONG_TIMEOUT)).await.unwrap();
    let recording = RecordedReads::Retained(vec![reading.clone()]);
    assert_eq!(crate::replay_reads(&requested, &recording), Ok(vec![reading]));
    for missing in [RecordedReads::NONE, RecordedReads::TooLarge { count: 1, bytes: 1 << 20 }] {
        let outcome = crate::replay_reads(&requested, &missing);
        assert!(matches!(&outcome, Err(failure) if failure.class == FailureClass::ReadRejected), "{outcome:?}");
    }
}
