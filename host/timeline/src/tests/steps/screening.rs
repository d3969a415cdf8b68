//! Tests of the steps that the publisher withholds while the rest of their lane goes on: writes that an outage would
//! leave uncertain, and requests that are over a rate limit of their own.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use forebay_core::model::message::Resolution;
use forebay_platform::outbound::testing::{Sink, SinkRequest};
use forebay_publisher::destinations::parse_destination;
use http::Method;
use serde_json::{Value, json};

use super::*;

/// The limit on requests in flight.
const IN_FLIGHT: usize = 4;

impl Harness {
    /// Adds the destination `api` with the settings `keys`, on a server that answers with `respond`.
    async fn add_server(
        &mut self,
        mut keys: Value,
        respond: impl Fn(&SinkRequest) -> SinkResponse + Send + Sync + 'static,
    ) -> Sink {
        let sink = Sink::start(respond).await;
        keys["url"] = format!("http://{}/api", sink.address).into();
        keys["in_flight_messages"] = IN_FLIGHT.into();
        let limits = InFlightMax { messages: 1_024, bytes: 64 << 20 };
        self.destinations.insert(parse_destination(&"api".parse().unwrap(), &keys.to_string(), limits).unwrap());
        sink
    }

    /// Queues `count` steps for `api`, each of a run of its own.
    async fn queue_steps(&self, count: usize, method: &Method, path: &str) -> Vec<MessageId> {
        let mut ids = Vec::new();
        for _ in 0..count {
            let mut step = self.step("api");
            let call = step.step.as_mut().unwrap();
            call.method = method.clone();
            call.path = path.to_owned();
            call.options.is_idempotent = false;
            // Other runs may have been woken by their responses, and would be claimed in place of a new one.
            self.fixture.claim(64).await;
            self.suspend(&self.run_of("acme").await, &step, None, Vec::new()).await;
            ids.push(step.id);
        }
        ids
    }

    async fn count_in(&self, ids: &[MessageId], state: MessageState) -> usize {
        self.store.messages().entries(ids).await.unwrap().iter().filter(|entry| entry.state == state).count()
    }

    /// Lets `duration` pass in small steps.
    async fn run_for(&self, host: &TestHost, ids: &[MessageId], duration: Duration) {
        let end = self.now() + duration;
        self.run_until(host, ids, |_| self.now() >= end).await;
    }
}

fn has_ended(entry: &MessageEntry) -> bool {
    matches!(entry.state, MessageState::Published | MessageState::Uncertain)
}

/// An outage does not turn a backlog into held writes: most of them wait without spending attempts.
#[tokio::test(flavor = "multi_thread")]
async fn outage_holds_few_writes_and_the_rest_follow_its_end() {
    let mut harness = Harness::new().await;
    let is_down = Arc::new(AtomicBool::new(true));
    let server_is_down = Arc::clone(&is_down);
    let respond = move |_: &SinkRequest| SinkResponse::status(if server_is_down.load(SeqCst) { 502 } else { 200 });
    let _sink = harness.add_server(json!({}), respond).await;
    let ids = harness.queue_steps(40, &Method::POST, "/orders").await;
    let host = harness.start().await;
    harness.run_for(&host, &ids, 70 * SECOND).await;
    let held = harness.count_in(&ids, MessageState::Uncertain).await;
    assert!((1..=IN_FLIGHT + 20).contains(&held), "{held}");

    // The next write on the schedule of doubling waits would be about a minute from now.
    is_down.store(false, SeqCst);
    let recovered_at = harness.now();
    harness.run_until(&host, &ids, has_ended).await;
    assert!(harness.now() < recovered_at + 40 * SECOND);
    assert!(harness.count_in(&ids, MessageState::Uncertain).await <= held + 1);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_during_an_outage_hold_no_further_writes() {
    let mut harness = Harness::new().await;
    let _sink = harness.add_server(json!({}), |_| SinkResponse::status(502)).await;
    let ids = harness.queue_steps(40, &Method::POST, "/orders").await;
    for _ in 0..4 {
        let host = harness.start().await;
        harness.run_for(&host, &ids, 20 * SECOND).await;
        host.stop().await;
    }
    let held = harness.count_in(&ids, MessageState::Uncertain).await;
    assert!((1..=IN_FLIGHT + 20).contains(&held), "{held}");
}

#[tokio::test(flavor = "multi_thread")]
async fn resolving_the_held_writes_ends_the_wait_of_the_others() {
    let mut harness = Harness::new().await;
    let is_down = Arc::new(AtomicBool::new(true));
    let server_is_down = Arc::clone(&is_down);
    let respond = move |request: &SinkRequest| {
        let fails = request.request_line.starts_with("POST") && server_is_down.load(SeqCst);
        SinkResponse::status(if fails { 502 } else { 200 })
    };
    let _sink = harness.add_server(json!({}), respond).await;
    let ids = harness.queue_steps(30, &Method::POST, "/orders").await;
    let host = harness.start().await;
    // Only writes fail, so nothing shows the recovery. The next trial is then minutes away.
    while harness.count_in(&ids, MessageState::Uncertain).await < IN_FLIGHT + 12 {
        host.advance(60 * SECOND);
        harness.run_for(&host, &ids, 5 * SECOND).await;
    }
    is_down.store(false, SeqCst);
    for id in &ids {
        harness.store.messages().resolve(*id, Resolution::Published, harness.now()).await.unwrap();
    }
    harness.run_for(&host, &ids, 50 * SECOND).await;
    harness.run_until(&host, &ids, |entry| entry.state != MessageState::Publishing).await;
    assert_eq!(harness.count_in(&ids, MessageState::Scheduled).await, 0);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_messages_pass_the_writes_that_are_withheld() {
    let mut harness = Harness::new().await;
    let respond =
        |request: &SinkRequest| SinkResponse::status(if request.request_line.contains("/orders") { 502 } else { 200 });
    let _sink = harness.add_server(json!({}), respond).await;
    let writes = harness.queue_steps(30, &Method::POST, "/orders").await;
    let mut safe = harness.queue_steps(3, &Method::GET, "/prices").await;
    safe.push(harness.emit_one("api", harness.now()).await);
    let host = harness.start().await;
    harness.run_until(&host, &safe, |entry| entry.state == MessageState::Published).await;
    harness.run_for(&host, &writes, 10 * SECOND).await;
    let held = harness.count_in(&writes, MessageState::Uncertain).await;
    assert!(held <= IN_FLIGHT + 20, "{held}");
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_is_sent_once_to_an_api_that_always_fails() {
    let mut harness = Harness::new().await;
    let mut sink = harness.add_server(json!({}), |_| SinkResponse::status(502)).await;
    let ids = harness.queue_steps(14, &Method::POST, "/emails").await;
    let host = harness.start().await;
    harness.run_until(&host, &ids, |entry| entry.state == MessageState::Uncertain).await;
    let requests = std::iter::from_fn(|| sink.received.try_recv().ok());
    assert_eq!(requests.filter(|request| !request.request_line.starts_with("HEAD /api ")).count(), ids.len());
    host.stop().await;
}

/// If a response rule gives a rate limit a scope, a refusal postpones only the requests in that scope, on the host that
/// was refused.
#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_postpones_only_the_requests_in_its_scope() {
    const SLACK: &str = "429 No\r\nretry-after: 30";
    const GITHUB: &str = "403 No\r\nx-ratelimit-remaining: 0\r\nx-ratelimit-reset: 30";
    for (preset, head, [limited, same_scope, other_scope]) in [
        ("slack", SLACK, ["/conversations.history?cursor=1", "/conversations.history", "/chat.postMessage"]),
        ("github", GITHUB, ["/search/issues?q=a", "/search/users", "/repos/a/b/issues"]),
        ("github", GITHUB, ["/repos/a/b/issues", "/user", "/graphql"]),
    ] {
        let mut harness = Harness::new().await;
        let refusal = SinkResponse::Raw(format!("HTTP/1.1 {head}\r\ncontent-length: 0\r\n\r\n"));
        let is_first = AtomicBool::new(true);
        let respond = move |_: &SinkRequest| {
            if is_first.swap(false, SeqCst) { refusal.clone() } else { SinkResponse::status(200) }
        };
        let _sink = harness.add_server(json!({"preset": preset, "credential": null}), respond).await;
        let host = harness.start().await;
        let import = harness.queue_steps(1, &Method::GET, limited).await;
        harness.run_until(&host, &import, |entry| entry.state == MessageState::RetryWait).await;

        let waiting = harness.queue_steps(6, &Method::GET, same_scope).await;
        let reply = harness.queue_steps(1, &Method::POST, other_scope).await;
        harness.run_for(&host, &reply, 5 * SECOND).await;
        assert_eq!(harness.count_in(&reply, MessageState::Published).await, 1, "{limited}");
        assert_eq!(harness.count_in(&waiting, MessageState::Scheduled).await, waiting.len(), "{limited}");
        harness.run_until(&host, &waiting, |entry| entry.state == MessageState::Published).await;
        host.stop().await;
    }
}
