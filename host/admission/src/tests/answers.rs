//! Tests of routes that answer with a constant, or with their flow's response.

use std::time::Duration;

use forebay_core::model::header::Header;
use forebay_core::model::pack::{AckResponse, KeyRule, Route};
use forebay_core::model::step::StepResponse;
use forebay_store::testing::done;

use super::client::{Connection, request};
use super::fixture::{Harness, Setup, header_name, options, plain_route, tenants};
use crate::IntakeOptions;

const NEVER: Duration = Duration::from_secs(3_600);

fn xml(status: u16, body: &str) -> StepResponse {
    let headers = vec![Header { name: "content-type".to_owned(), value: "text/xml".into() }];
    StepResponse::new(status, headers, body.to_owned())
}

fn setup(deadline: Duration) -> Setup {
    let call = Route {
        response: AckResponse::Flow { deadline, fallback: xml(200, "<Busy/>") },
        dedup_key: Some(KeyRule::Header(header_name("x-id"))),
        ..plain_route("call")
    };
    Setup { routes: vec![call, plain_route("plain")], ..Setup::default() }
}

async fn call(harness: &Harness, id: usize) -> Connection {
    let mut connection = harness.connect().await;
    connection.send(&request("POST", "/in/acme/call", &[("x-id", &id.to_string())], b"ring")).await;
    connection
}

fn fallbacks(harness: &Harness, reason: &str) -> f64 {
    harness.metric(&format!(r#"forebay_intake_fallbacks_total{{reason="{reason}"}}"#))
}

#[tokio::test]
async fn constant_is_sent_once_the_event_is_stored() {
    let route = Route { response: AckResponse::Constant(xml(200, "<Response/>")), ..plain_route("sms") };
    let harness = Harness::start(Setup { routes: vec![route], ..Setup::default() }).await;
    let reply = harness.send(&request("POST", "/in/acme/sms", &[], b"hi")).await;
    assert_eq!((reply.status, reply.header("content-type"), &*reply.body), (200, Some("text/xml"), "<Response/>"));
    assert_eq!(harness.events().await.len(), 1);
}

/// Both the Event and the response are durable before the answer is sent. A duplicate gets the same response.
#[tokio::test]
async fn caller_and_its_duplicates_get_the_flows_response() {
    let harness = Harness::start(setup(NEVER)).await;
    for (id, body) in ["<Say/>".to_owned(), "x".repeat(100_000)].into_iter().enumerate() {
        let (first, early) = (call(&harness, id).await, call(&harness, id).await);
        harness.store.wait_for_idle_waiters(2).await;
        let item = harness.fixture.claim(2).await.pop().unwrap();
        harness.fixture.suspend_with_response(&item, xml(202, &body)).await;
        for mut connection in [first, early, call(&harness, id).await] {
            let reply = connection.reply().await;
            assert_eq!((reply.status, reply.header("content-type"), &reply.body), (202, Some("text/xml"), &body));
        }
    }
    assert_eq!((harness.response_count(202, "stored"), harness.response_count(202, "duplicate")), (2, 4));
}

#[tokio::test]
async fn fallback_is_sent_at_the_deadline_and_the_run_goes_on() {
    let harness = Harness::start(setup(Duration::from_millis(1))).await;
    assert_eq!(call(&harness, 1).await.reply().await.body, "<Busy/>");
    assert_eq!((fallbacks(&harness, "deadline"), harness.fixture.claim(2).await.len()), (1.0, 1));
}

/// The fallback is sent at the deadline, or once the run has ended without a response.
#[tokio::test]
async fn fallback_is_sent_when_the_run_ends_or_the_host_stops() {
    let mut harness = Harness::start(Setup { body_grace: Duration::ZERO, ..setup(NEVER) }).await;
    let mut unanswered = call(&harness, 1).await;
    harness.store.wait_for_idle_waiters(1).await;
    let item = harness.fixture.claim(1).await.pop().unwrap();
    harness.fixture.finish(&item, done(vec![])).await;
    assert_eq!(unanswered.reply().await.body, "<Busy/>");

    let mut interrupted = call(&harness, 2).await;
    harness.store.wait_for_idle_waiters(1).await;
    harness.shutdown().await;
    assert_eq!(interrupted.reply().await.body, "<Busy/>");
    assert_eq!((fallbacks(&harness, "ended"), fallbacks(&harness, "stopping")), (1.0, 1.0));
}

/// Intake runs no guest and holds no admission permit while it waits for a flow's response. The number of waiting
/// callers is bounded, and they delay no other webhook.
#[tokio::test]
async fn waiting_callers_are_bounded_and_hold_no_permit() {
    // Of 32 places, a tenant must leave a quarter to others.
    let options =
        IntakeOptions { connections_max: 64, requests_max: 2, tenants: tenants(&["acme", "beta"]), ..options() };
    let harness = Harness::start(Setup { options, ..setup(NEVER) }).await;
    let mut callers = Vec::new();
    while callers.len() < 24 {
        callers.push(call(&harness, callers.len()).await);
        harness.store.wait_for_idle_waiters(callers.len()).await;
    }
    assert_eq!(
        (harness.metric("forebay_intake_waiting_callers"), harness.metric("forebay_intake_in_flight")),
        (24.0, 0.0)
    );
    assert_eq!(call(&harness, 24).await.reply().await.body, "<Busy/>");
    assert_eq!((fallbacks(&harness, "full"), harness.events().await.len()), (1.0, 25));

    // Strangers cannot evict them, and other webhooks get through.
    let mut strangers = Vec::new();
    for _ in 0..100 {
        strangers.push(harness.connect().await);
    }
    assert_eq!(harness.send(&request("POST", "/in/acme/plain", &[], b"{}")).await.status, 202);
    assert_eq!(harness.metric("forebay_intake_waiting_callers"), 24.0);
}
