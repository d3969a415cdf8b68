//! Tests of signal routes and callback URLs.

use forebay_api::SignalState;
use forebay_core::model::header::Header;
use forebay_core::model::pack::{GuestLimits, KeyRule, Route};
use forebay_core::model::signal::{CallbackToken, SignalAddress};
use forebay_core::model::tenant::{Tenant, TenantState};
use forebay_store::testing::{GENERATION, pack, tenant};
use forebay_store::{CancelMode, EnqueueOutcome, EventFilter, PageRequest};

use super::client::{Reply, head, request};
use super::fixture::{Harness, Setup, header_name, options, plain_route};
use crate::{IntakeOptions, Recipient};

/// Starts a server with a run that has created a callback URL.
async fn start(options: IntakeOptions) -> (Harness, CallbackToken) {
    let harness = Harness::start(Setup { options, ..Setup::default() }).await;
    harness.fixture.deliver("export", None).await;
    let item = harness.fixture.claim(1).await.pop().unwrap();
    let token = harness.fixture.suspend_with_callback(&item).await;
    (harness, token)
}

async fn post(harness: &Harness, token: &CallbackToken, body: &[u8]) -> Reply {
    harness.send(&request("POST", &token.url(""), &[], body)).await
}

/// Returns the name and the key of each signal that is kept, newest first.
async fn signals(harness: &Harness) -> Vec<(String, Option<String>)> {
    let page =
        harness.store.queries().list_events(&EventFilter::default(), PageRequest { after: None, limit: 100 }).await;
    let signals = page.unwrap().items.into_iter().filter_map(|event| Some((event.signal?, event.source_key)));
    let kept = signals.filter(|(signal, _)| signal.state == SignalState::Kept);
    kept.map(|(signal, key)| (signal.name.to_string(), key)).collect()
}

/// A signal is deduplicated and stored as an Event, and waits in no ordering lane.
#[tokio::test]
async fn signal_route_stores_signals_and_starts_no_flow() {
    let route = Route {
        signal: Some("decision".parse().unwrap()),
        source_key: Some(KeyRule::Pointer("/expense".to_owned())),
        dedup_key: Some(KeyRule::Body),
        ..plain_route("clicks")
    };
    let options = IntakeOptions { body_bytes_max: 4 << 20, ..options() };
    let harness = Harness::start(Setup { routes: vec![route], options, ..Setup::default() }).await;
    let body = format!(r#"{{"expense":"e1","more":"{}"}}"#, "x".repeat(GuestLimits::DEFAULT.response_bytes as usize));
    for is_duplicate in [false, true] {
        let reply = harness.send(&request("POST", "/in/acme/clicks", &[], body.as_bytes())).await;
        assert_eq!((reply.status, reply.json()["duplicate"].as_bool()), (202, Some(is_duplicate)));
    }
    assert_eq!(signals(&harness).await, [("decision".to_owned(), Some("e1".to_owned()))]);
    assert!(harness.fixture.claim(1).await.is_empty());
}

/// A request to a used callback URL gets an error and changes nothing.
#[tokio::test]
async fn callback_accepts_one_request_and_stores_no_credential() {
    let (harness, token) = start(options()).await;
    let path = token.url("/prefix");
    let headers = [
        ("content-type", "text/csv"),
        ("x-job", "7"),
        ("authorization", "Bearer x"),
        ("x_api_key", "x"),
        ("x-original-uri", &path),
    ];
    assert_eq!(harness.send(&request("PUT", &path, &headers, b"a,b")).await.status, 202);
    for body in [b"a,b", b"c,d"] {
        let reply = post(&harness, &token, body).await;
        assert_eq!((reply.status, reply.code().as_str()), (409, "callback_used"));
    }

    assert_eq!(signals(&harness).await, [("callback".to_owned(), Some(SignalAddress::for_callback(&token).key))]);
    let event = harness.events().await.remove(0);
    assert_eq!((&*event.content_type, &*event.body), ("text/csv", &b"a,b"[..]));
    assert_eq!(event.headers, [Header { name: "x-job".to_owned(), value: "7".into() }]);
    let records = format!("{event:?} {:?}", harness.intake.rejections.list(None, None, 10));
    assert!(records.contains("callback_used") && !records.contains(&token.to_string()[40..]));
}

#[tokio::test]
async fn only_one_of_two_concurrent_callbacks_is_accepted() {
    for second_body in [b"1", b"2"] {
        let (harness, token) = start(options()).await;
        let mut slow = harness.connect().await;
        slow.send(&head("POST", &token.url(""), &[("content-length", "1"), ("expect", "100-continue")])).await;
        assert_eq!(slow.reply().await.status, 100);
        assert_eq!(post(&harness, &token, b"1").await.status, 202);
        slow.send(second_body).await;
        assert_eq!((slow.reply().await.status, signals(&harness).await.len()), (409, 1));
    }
}

#[tokio::test]
async fn refused_requests_do_not_use_up_a_callback() {
    let options = IntakeOptions { body_bytes_max: 4 << 20, ..options() };
    let tenants = options.tenants.clone();
    let (harness, token) = start(options).await;
    let (genuine, forged) = (token.url(""), CallbackToken::new(token.run, token.step, b"guess").url(""));
    let too_large = (GuestLimits::DEFAULT.response_bytes + 1).to_string();
    // None of these clients is asked for its body.
    for (method, path, length, expected) in [
        ("POST", &*forged, "1", (404, "unknown_callback")),
        ("POST", &genuine[..genuine.len() - 1], "1", (404, "unknown_callback")),
        ("GET", &genuine, "1", (405, "method_not_allowed")),
        ("POST", &genuine, &too_large, (413, "too_large")),
    ] {
        let reply = harness.send(&head(method, path, &[("content-length", length), ("expect", "100-continue")])).await;
        assert_eq!((reply.status, reply.code().as_str()), expected);
    }

    let active = tenants.get(&tenant()).unwrap();
    tenants.set(&tenant(), Some(Tenant { state: TenantState::Disabled, ..active.clone() }));
    assert_eq!(post(&harness, &token, b"{}").await.code(), "tenant_disabled");
    tenants.set(&tenant(), Some(active));
    assert!(signals(&harness).await.is_empty());
    assert_eq!(post(&harness, &token, b"{}").await.status, 202);
}

#[tokio::test]
async fn callback_of_a_run_that_is_done_is_gone() {
    let (harness, token) = start(options()).await;
    harness.store.runs().cancel(vec![token.run], CancelMode::Force, harness.fixture.now()).await.unwrap();
    let reply = post(&harness, &token, b"{}").await;
    assert_eq!((reply.status, reply.code().as_str()), (410, "callback_gone"));
    assert!(signals(&harness).await.is_empty());
}

#[tokio::test]
async fn idempotency_keys_collide_with_neither_webhooks_nor_signals() {
    let route = Route { dedup_key: Some(KeyRule::Header(header_name("x-id"))), ..plain_route("export") };
    let harness = Harness::start(Setup { routes: vec![route], ..Setup::default() }).await;
    let (recipient, env) = (Recipient { tenant: tenant(), pack: pack(), generation: GENERATION }, &harness.fixture.env);
    let start = recipient.clone().start("export".parse().unwrap(), "1".into(), None, Some("key"), env);
    let address = SignalAddress { name: "export".parse().unwrap(), key: String::new() };
    let signal = recipient.signal(address, "2".into(), Some("key"), env);

    let imitation = request("POST", "/in/acme/export", &[("x-id", &start.events[0].dedup_key)], b"3");
    assert_eq!(harness.send(&imitation).await.status, 202);
    for webhook in [start, signal] {
        assert!(matches!(harness.store.work().enqueue(webhook).await, Ok(EnqueueOutcome::Stored { .. })));
    }
}
