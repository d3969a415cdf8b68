//! Tests of requests that contain several events.

use forebay_core::model::event::Event;
use forebay_core::model::pack::{EventList, GenerationNumber, KeyRule, Ordering, Route};
use forebay_core::model::time::Timestamp;
use forebay_store::testing::RawConnection;
use http::{HeaderMap, HeaderName};
use serde_json::json;

use super::client::request;
use super::fixture::{Harness, Setup, options, plain_route};
use crate::{IntakeOptions, Sample};

fn pointer(text: &str) -> Option<KeyRule> {
    Some(KeyRule::Pointer(text.to_owned()))
}

/// Returns a route that expects up to three events per request.
fn batch_route(dedup_key: Option<KeyRule>) -> Route {
    Route {
        event_list: Some(EventList { pointer: "/events".to_owned(), events_max: 3 }),
        dedup_key,
        source_key: pointer("/repo"),
        ordering: Ordering::Route,
        ..plain_route("batch")
    }
}

async fn start(dedup_key: Option<KeyRule>) -> Harness {
    Harness::start(Setup { routes: vec![batch_route(dedup_key)], ..Setup::default() }).await
}

async fn send(harness: &Harness, body: &str) -> (u16, serde_json::Value) {
    let reply = harness.send(&request("POST", "/in/acme/batch", &[("x-id", "r-1")], body.as_bytes())).await;
    (reply.status, reply.json())
}

async fn oldest_first(harness: &Harness) -> Vec<Event> {
    let mut events = harness.events().await;
    events.reverse();
    events
}

#[test]
fn small_batch_is_costly_if_it_has_many_events_or_a_long_key() {
    let name = HeaderName::from_static("x-id");
    let route = batch_route(Some(KeyRule::Header(name.clone())));
    let is_cheap = |events: usize, key_bytes: usize| {
        let sample = Sample {
            tenant: "acme".parse().unwrap(),
            pack: "p".parse().unwrap(),
            generation: GenerationNumber(1),
            route: &route,
            query: String::new(),
            headers: HeaderMap::from_iter([(name.clone(), "k".repeat(key_bytes).parse().unwrap())]),
            body: json!({"events": vec![0; events]}).to_string().into(),
            received_at: Timestamp::default(),
            entropy: [0; 10],
        };
        sample.submission().is_cheap()
    };
    assert_eq!([is_cheap(100, 36), is_cheap(5_000, 36), is_cheap(100, 30_000)], [true, false, false]);
}

#[tokio::test]
async fn elements_become_events_in_payload_order() {
    let harness = start(pointer("/id")).await;
    let body = r#"{"events":[{"id":"a","repo":1, "n":1e21},{"id":"b"},{"id":"c","repo":2}]}"#;
    let (status, response) = send(&harness, body).await;
    assert_eq!((status, &response["duplicate"]), (202, &json!(false)));
    let events = oldest_first(&harness).await;
    let ids: Vec<String> = events.iter().map(|event| event.id.to_string()).collect();
    assert_eq!(response["events"], json!(ids), "the receipt lists all events in payload order");
    let keys: Vec<_> = events.iter().map(|event| (event.dedup_key.as_str(), event.source_key.as_deref())).collect();
    assert_eq!(keys, [("a", Some("1")), ("b", None), ("c", Some("2"))]);
    assert_eq!(events[0].body.as_ref(), br#"{"id":"a","repo":1, "n":1e21}"#);
    assert!(events.iter().all(|event| event.receipt_id == events[0].receipt_id));
    assert_eq!(harness.anomaly_count("source_key_missing"), 1);

    // A resent event keeps its id, even in a different batch.
    let (status, response) = send(&harness, r#"{"events":[{"id":"d"},{"id":"b"}]}"#).await;
    assert_eq!((status, &response["events"][1]), (202, &json!(ids[1])));
    let (status, response) = send(&harness, body).await;
    assert_eq!((status, &response["events"], &response["duplicate"]), (202, &json!(ids), &json!(true)));
    assert_eq!(harness.events().await.len(), 4);
}

#[tokio::test]
async fn odd_elements_and_lists_are_stored_and_flagged() {
    let harness = start(pointer("/id")).await;
    for (body, events, anomaly, flagged) in [
        (r#"{"events":[null,{"id":"a"},null]}"#, 3, "dedup_key_missing", 2),
        (r#"{"events":[{"id":"b"},{"id":"a","other":1}]}"#, 2, "dedup_key_reused", 1),
        (r#"{"events":[{"id":"c"},{"id":"c","other":1},{"id":"c"}]}"#, 2, "dedup_key_reused", 1),
        (r#"{"events":[{"id":"d"},{"id":"e"},{"id":"f"},{"id":"g"}]}"#, 4, "too_many_events", 1),
        (r#"{"events":[]}"#, 1, "event_list_missing", 1),
        (r#"{"id":"a"}"#, 1, "event_list_missing", 1),
        (r#"{"events":[{"id":"b"}"#, 1, "body_not_json", 1),
    ] {
        let expected = (harness.events().await.len() + events, harness.anomaly_count(anomaly) + flagged);
        assert_eq!(send(&harness, body).await.0, 202, "{body}");
        assert_eq!((harness.events().await.len(), harness.anomaly_count(anomaly)), expected, "{body}");
    }
}

#[tokio::test]
async fn header_key_is_suffixed_with_event_position() {
    let harness = start(Some(KeyRule::Header("x-id".parse().unwrap()))).await;
    let body = r#"{"events":[{"repo":1},{"repo":1}]}"#;
    assert_eq!(send(&harness, body).await.0, 202);
    assert_eq!(send(&harness, body).await.1["duplicate"], true);
    let keys: Vec<_> = oldest_first(&harness).await.into_iter().map(|event| event.dedup_key).collect();
    assert_eq!(keys, ["r-1#0", "r-1#1"]);
}

/// The companion context is the document around a list of events that was split.
#[tokio::test]
async fn elements_carry_the_rest_of_the_body_as_companion_context() {
    let harness = start(pointer("/id")).await;
    send(&harness, r#"{"account":7,"events":[{"id":"a"},{"id":"b"}], "page":1}"#).await;
    let large = format!(r#"{{"events":[],"padding":"{}"}}"#, "x".repeat(20 << 10));
    send(&harness, &large.replace("[]", r#"[{"id":"c"}]"#)).await;
    let companion =
        |event: Event| Some(event.headers.into_iter().find(|header| header.name == "forebay-companion")?.value);
    let companions: Vec<_> = oldest_first(&harness).await.into_iter().map(companion).collect();
    let expected = Some(bytes::Bytes::from(r#"{"account":7,"events":[], "page":1}"#));
    assert_eq!(companions, [expected.clone(), expected, Some(large.into())]);
}

/// The events of a request commit in payload order, in transactions of up to 5,000, and are acknowledged after the
/// last.
#[tokio::test]
async fn elements_beyond_one_transaction_are_stored_and_deduplicated_one_by_one() {
    let harness = start(Some(KeyRule::Header("x-id".parse().unwrap()))).await;
    let body = json!({"events": vec![0; 5_002]}).to_string();
    let (status, first) = send(&harness, &body).await;
    assert_eq!((status, first["events"].as_array().unwrap().len()), (202, 5_002));
    let (_, second) = send(&harness, &body).await;
    assert!(
        second["duplicate"] == true && second["receipt"] == first["receipt"] && second["events"] == first["events"]
    );
    assert_eq!(RawConnection::open(&harness.fixture).await.count("SELECT count(*) FROM event").await, 5_002);
}

/// A request beyond the size limits is refused, and never cut.
#[tokio::test]
async fn batch_that_cannot_be_kept_whole_is_refused() {
    let options = IntakeOptions { body_bytes_max: 2 << 20, ..options() };
    let harness = Harness::start(Setup { routes: vec![batch_route(None)], options, ..Setup::default() }).await;
    for (elements, padding) in [(50_001, 0), (1, 1 << 20), (600, 512 << 10)] {
        let body = json!({"events": vec![0; elements], "padding": "x".repeat(padding)});
        assert_eq!(send(&harness, &body.to_string()).await.0, 413, "{elements}, {padding}");
    }
    assert!(harness.events().await.is_empty());
}
