//! Tests of accepted, duplicate and rejected webhooks.

use forebay_core::model::header::Header;
use forebay_core::model::pack::{AckResponse, KeyRule, Ordering, QueueClassRule, Route};
use forebay_core::model::queue::QueueClass;
use forebay_core::model::step::StepResponse;

use super::client::request;
use super::fixture::{
    Harness, NOW, Setup, base64_signature, github_route, header_name, plain_route, preset_route, signature, webhook,
};
use crate::IntakeOptions;

#[tokio::test]
async fn accepted_webhook_is_stored_and_matches_receipt() {
    let harness = Harness::start(Setup::default()).await;
    let body = br#"{"repository": {"id": 9007199254740993}, "text": "caf\u00e9"}"#;
    let signature = signature(body);
    let headers = [
        ("X-GitHub-Event", "push"),
        ("X-GitHub-Delivery", "d-1"),
        ("X-Hub-Signature-256", &signature),
        ("Content-Type", "application/json; charset=utf-8"),
        ("X-Other", "not kept"),
    ];
    let reply = harness.send(&request("POST", "/in/acme/github", &headers, body)).await;
    assert_eq!(reply.status, 202, "{reply:?}");
    assert_eq!(reply.header("content-type"), Some("application/json"));

    let events = harness.events().await;
    let [event] = events.as_slice() else { panic!("{events:?}") };
    let expected = serde_json::json!({
        "receipt": event.receipt_id.to_string(), "events": [event.id.to_string()], "duplicate": false,
    });
    assert_eq!(reply.json(), expected);
    assert_eq!(event.body.as_ref(), body);
    assert_eq!(event.dedup_key, "d-1");
    assert_eq!(event.source_key.as_deref(), Some("9007199254740993"));
    assert_eq!(event.content_type, "application/json; charset=utf-8");
    assert_eq!(event.received_at, NOW);
    let header = |name: &str, value: &'static str| Header { name: name.to_owned(), value: value.into() };
    assert_eq!(event.headers, [header("x-github-event", "push"), header("x-github-delivery", "d-1")]);
    assert_eq!(harness.response_count(202, "stored"), 1);
}

/// If a provider requires another response than `202`, the route defines it, and it follows the same durable commit.
#[tokio::test]
async fn empty_ack_is_sent_after_commit() {
    let route = Route {
        response: AckResponse::Constant(StepResponse { status: 204, ..StepResponse::ok("") }),
        dedup_key: Some(KeyRule::Header(header_name("x-id"))),
        ..plain_route("empty")
    };
    let harness = Harness::start(Setup { routes: vec![route], ..Setup::default() }).await;
    let first = harness.send(&request("POST", "/in/acme/empty", &[("x-id", "1")], b"body")).await;
    assert_eq!((first.status, first.body.as_str()), (204, ""));
    assert_eq!(harness.events().await.len(), 1);
    let second = harness.send(&request("POST", "/in/acme/empty", &[("x-id", "1")], b"body")).await;
    assert_eq!((second.status, second.body.as_str()), (204, ""));
    assert_eq!(harness.events().await.len(), 1);
    assert_eq!((harness.response_count(204, "stored"), harness.response_count(204, "duplicate")), (1, 1));
}

/// A bad signature returns `401`, an unknown route `404` and an oversized body `413`. Each increments one
/// low-cardinality counter.
#[tokio::test]
async fn rejections_are_counted_and_store_nothing() {
    let options = IntakeOptions { body_bytes_max: 100, ..Setup::default().options };
    let harness = Harness::start(Setup { options, ..Setup::default() }).await;
    let post = |path: &str, headers: &[(&str, &str)], body: &[u8]| request("POST", path, headers, body);
    let invalid = signature(b"other");
    let id_header = ("x-github-delivery", "d-1");
    for (raw_request, status, code, reason) in [
        (post("/in/acme/github", &[id_header], b"body"), 401, "unverified", "signature_missing"),
        (
            post("/in/acme/github", &[id_header, ("x-hub-signature-256", &invalid)], b"body"),
            401,
            "unverified",
            "signature_mismatch",
        ),
        (post("/in/acme/absent", &[], b"body"), 404, "no_route", "no_route"),
        (post("/in/other/github", &[], b"body"), 404, "no_route", "no_route"),
        (post("/in/acme/plain", &[], &[b'x'; 101]), 413, "too_large", "too_large"),
        (
            post("/in/acme/github", &[("content-encoding", "gzip"), ("x-hub-signature-256", &invalid)], b"body"),
            415,
            "content_encoding",
            "content_encoding",
        ),
        (request("GET", "/in/acme/plain", &[], b""), 405, "method_not_allowed", "method_not_allowed"),
    ] {
        let before = harness.response_count(status, reason);
        let reply = harness.send(&raw_request).await;
        let context = String::from_utf8_lossy(&raw_request).into_owned();
        assert_eq!((reply.status, reply.code().as_str()), (status, code), "{context}");
        assert_eq!(harness.response_count(status, reason), before + 1, "{context}");
    }
    assert!(harness.events().await.is_empty());
    assert_eq!(harness.metric("forebay_intake_in_flight"), 0.0);
    assert_eq!(harness.metric("forebay_intake_bytes_in_flight"), 0.0);
}

#[tokio::test]
async fn encoded_body_is_stored_and_flagged() {
    let harness = Harness::start(Setup::default()).await;
    for (encoding, flagged) in [("Identity", 0), ("gzip", 1)] {
        let reply = harness.send(&request("POST", "/in/acme/plain", &[("content-encoding", encoding)], b"body")).await;
        assert_eq!((reply.status, harness.anomaly_count("content_encoded")), (202, flagged));
    }
}

#[tokio::test]
async fn route_without_dedup_key_does_not_deduplicate() {
    let harness = Harness::start(Setup::default()).await;
    for _ in 0..2 {
        let reply = harness.send(&request("POST", "/in/acme/plain", &[], b"")).await;
        assert_eq!((reply.status, &reply.json()["duplicate"]), (202, &serde_json::json!(false)));
    }
    let events = harness.events().await;
    assert_eq!(events.len(), 2);
    assert!(events.iter().all(|event| event.dedup_key == event.receipt_id.to_string() && event.body.is_empty()));
}

#[tokio::test]
async fn webhook_without_source_key_is_stored_and_counted() {
    let harness = Harness::start(Setup::default()).await;
    assert_eq!(harness.send(&webhook("form", b"payload=%7B%7D")).await.status, 202);
    let events = harness.events().await;
    assert_eq!((events.len(), &events[0].source_key), (1, &None));
    assert_eq!(harness.anomaly_count("source_key_missing"), 1);
}

/// Receiving the same webhook twice creates one Event. The second response has the same status as the first and reports
/// `duplicate`.
#[tokio::test]
async fn resent_webhook_is_deduplicated() {
    let harness = Harness::start(Setup::default()).await;
    let raw_request = webhook("d-1", br#"{"repository": {"id": 1}}"#);
    let first = harness.send(&raw_request).await;
    let second = harness.send(&raw_request).await;
    let mut expected = first.json();
    expected["duplicate"] = serde_json::json!(true);
    assert_eq!((second.status, second.json()), (first.status, expected));
    assert_eq!(harness.events().await.len(), 1);
    assert_eq!((harness.response_count(202, "stored"), harness.response_count(202, "duplicate")), (1, 1));
}

/// A webhook with a known dedup key and a different payload is acknowledged and kept, never rejected.
#[tokio::test]
async fn same_key_with_different_payload_is_new_event() {
    let harness = Harness::start(Setup::default()).await;
    for (body, duplicate) in [(b"[1]", false), (b"[2]", false), (b"[2]", true)] {
        assert_eq!(harness.send(&webhook("d-1", body)).await.json()["duplicate"], duplicate);
    }
    assert_eq!((harness.events().await.len(), harness.anomaly_count("dedup_key_reused")), (2, 1));
    assert_eq!(harness.metric(r#"forebay_intake_duplicates_total{kind="exact"}"#), 1.0);
}

#[tokio::test]
async fn body_key_deduplicates_replay_with_forged_headers() {
    let routes = vec![preset_route("github", "dedup_key = 'body'")];
    let harness = Harness::start(Setup { routes, ..Setup::default() }).await;
    harness.send(&webhook("d-1", b"{}")).await;
    let signature = signature(b"{}");
    let forged = [("x-github-delivery", "d-2"), ("x-github-event", "delete"), ("x-hub-signature-256", &signature)];
    assert_eq!(harness.send(&request("POST", "/in/acme/github", &forged, b"{}")).await.json()["duplicate"], true);
    let detail = harness.store.queries().event(harness.events().await[0].id).await.unwrap().unwrap();
    assert_eq!(detail.event.event_type.as_deref(), Some("push"));
    assert_eq!(detail.variants[0].event_type.as_deref(), Some("delete"));
    assert_eq!(harness.metric(r#"forebay_intake_duplicates_total{kind="variant"}"#), 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_duplicates_store_one_event() {
    const SENDERS: usize = 50;
    let harness = Harness::start(Setup::default()).await;
    let raw_request = webhook("d-1", br#"{"repository": {"id": 1}}"#);
    let replies = futures_util::future::join_all((0..SENDERS).map(|_| harness.send(&raw_request))).await;
    let events = harness.events().await;
    assert_eq!(events.len(), 1);
    let new_count = replies.iter().filter(|reply| reply.json()["duplicate"] == false).count();
    assert_eq!(new_count, 1);
    for reply in &replies {
        assert_eq!((reply.status, &reply.json()["events"][0]), (202, &serde_json::json!(events[0].id.to_string())));
    }
}

/// A webhook is identified by tenant, route and key.
#[tokio::test]
async fn dedup_keys_are_scoped_to_route() {
    let keyed = |path| Route { dedup_key: Some(KeyRule::Header(header_name("x-id"))), ..plain_route(path) };
    let harness = Harness::start(Setup { routes: vec![keyed("one"), keyed("two")], ..Setup::default() }).await;
    for path in ["/in/acme/one", "/in/acme/two"] {
        let reply = harness.send(&request("POST", path, &[("x-id", "1")], path.as_bytes())).await;
        assert_eq!((reply.status, &reply.json()["duplicate"]), (202, &serde_json::json!(false)));
    }
    assert_eq!(harness.events().await.len(), 2);
}

#[tokio::test]
async fn route_rule_assigns_queue_class() {
    let queue_class = QueueClassRule::ByValue {
        location: KeyRule::Header(header_name("x-kind")),
        classes: [("import".to_owned(), QueueClass::Bulk)].into(),
        otherwise: QueueClass::Interactive,
    };
    let routes = vec![Route { queue_class, ..plain_route("mixed") }, plain_route("plain")];
    let harness = Harness::start(Setup { routes, ..Setup::default() }).await;
    for (path, kind) in [("mixed", "import"), ("mixed", "import"), ("mixed", "click"), ("plain", "import")] {
        let request = request("POST", &format!("/in/acme/{path}"), &[("x-kind", kind)], b"{}");
        assert_eq!(harness.send(&request).await.status, 202);
    }
    assert_eq!(harness.claim_class(QueueClass::Bulk).await, 2);
    assert_eq!(harness.claim_class(QueueClass::Interactive).await, 1);
    assert_eq!(harness.claim_class(QueueClass::Default).await, 1);
}

#[tokio::test]
async fn unusual_bodies_and_content_types_are_stored_verbatim() {
    let route = Route { ordering: Ordering::None, source_key: None, ..github_route("github") };
    let harness = Harness::start(Setup { routes: vec![route], ..Setup::default() }).await;
    let bodies: [&[u8]; 6] =
        [b"", b"\xef\xbb\xbf{}", b"{}\r\n", b"a\0b\xff", "\u{2028}😀".as_bytes(), b"payload=%7B%22a%22%3A1e21%7D"];
    for (index, body) in bodies.iter().enumerate() {
        let (id, signature) = (index.to_string(), signature(body));
        let mut headers = vec![("x-github-delivery", id.as_str()), ("x-hub-signature-256", &signature)];
        headers.extend([("content-type", "text/x-odd; charset=\"utf-16\"")].into_iter().take(index));
        assert_eq!(harness.send(&request("POST", "/in/acme/github", &headers, body)).await.status, 202);
    }
    let events = harness.events().await;
    assert_eq!(events.len(), bodies.len());
    for event in events {
        let index: usize = event.dedup_key.parse().unwrap();
        assert_eq!(event.body.as_ref(), bodies[index]);
        assert_eq!(event.content_type, if index == 0 { "" } else { "text/x-odd; charset=\"utf-16\"" });
    }
}

#[tokio::test]
async fn large_body_is_validated_on_blocking_pool() {
    let harness = Harness::start(Setup::default()).await;
    let body = format!(r#"{{"pad": "{}", "repository": {{"id": 5}}}}"#, "x".repeat(900_000));
    assert_eq!(harness.send(&webhook("large", body.as_bytes())).await.status, 202);
    let mut forged = webhook("forged", body.as_bytes());
    let last = forged.len() - 1;
    forged[last] = b' ';
    assert_eq!(harness.send(&forged).await.status, 401);
    let events = harness.events().await;
    assert_eq!((events.len(), events[0].source_key.as_deref()), (1, Some("5")));
}

/// The signed URL comes from configuration, never from the request.
#[tokio::test]
async fn url_signature_uses_configured_public_url() {
    let route = || preset_route("hubspot", "");
    let change = |event: u64, occurred_at: u64| {
        format!(
            r#"{{"portalId":1,"subscriptionType":"contact.creation","objectId":5,"eventId":{event},"occurredAt":{occurred_at}}}"#
        )
    };
    let body = format!("[{},{}]", change(1, 1), change(1, 2)).into_bytes();
    let time = NOW.as_millis().to_string();
    let signed_request = |url: &str| {
        let signed = [format!("POST{url}/in/acme/hubspot?a=%2F").as_bytes(), &body, time.as_bytes()].concat();
        let signed = String::from_utf8(signed).unwrap().replacen("%2F", "/", 1);
        let headers = [
            ("x-hubspot-request-timestamp", time.as_str()),
            ("x-hubspot-signature-v3", &base64_signature(signed.as_bytes())),
        ];
        request("POST", "/in/acme/hubspot?a=%2F", &headers, &body)
    };
    let options = IntakeOptions { public_url: Some("https://hooks.example".to_owned()), ..Setup::default().options };
    let harness = Harness::start(Setup { routes: vec![route()], options, ..Setup::default() }).await;
    assert_eq!(harness.send(&signed_request("https://hooks.example")).await.status, 202);
    assert_eq!(harness.events().await.len(), 2, "events with the same id differ by timestamp");
    assert_eq!(harness.send(&signed_request("https://attacker.example")).await.status, 401);

    let harness = Harness::start(Setup { routes: vec![route()], ..Setup::default() }).await;
    let reply = harness.send(&signed_request("https://hooks.example")).await;
    assert_eq!((reply.status, harness.response_count(503, "public_url_unset")), (503, 1));
    assert!(harness.events().await.is_empty());
}

#[tokio::test]
async fn content_type_is_kept_whole_or_refused() {
    let harness = Harness::start(Setup::default()).await;
    for (bytes, status) in [(1_024, 202), (1_025, 431)] {
        let content_type = "x".repeat(bytes);
        let reply = harness.send(&request("POST", "/in/acme/plain", &[("content-type", &content_type)], b"body")).await;
        assert_eq!(reply.status, status, "{bytes}");
    }
    assert_eq!(Vec::from_iter(harness.events().await.iter().map(|event| event.content_type.len())), [1_024]);
}

#[tokio::test]
async fn query_is_kept_whole_or_refused() {
    let harness = Harness::start(Setup::default()).await;
    let long = format!("a=1&long={}&b=2", "x".repeat(30_000));
    // Masking makes the second one longer than any head.
    for (query, status) in [(&long, 202), (&"key=1&".repeat(3_000), 414)] {
        assert_eq!(
            harness.send(&request("POST", &format!("/in/acme/plain?{query}"), &[], b"body")).await.status,
            status
        );
    }
    let events = harness.events().await;
    assert!(events.len() == 1 && events[0].headers[0].value == long);
}
