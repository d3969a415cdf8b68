//! Tests of sending one payload over HTTP, and of how the response, or its absence, is classified.

use std::net::TcpListener;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use forebay_core::http::Verdict;
use forebay_core::model::header::Header;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{Outcome, UncertainPolicy};
use forebay_core::model::step::{StepCall, StepErrorKind};
use forebay_platform::env::{Clock, ManualClock};
use forebay_platform::outbound::testing::{Sink, SinkRequest, SinkResponse, UNRESOLVABLE_NAME};
use forebay_platform::outbound::{SsrfGuard, client_config};
use hmac::{Hmac, KeyInit, Mac};
use http::{HeaderMap, Method, StatusCode, Uri};
use sha2::Sha256;

use super::*;
use crate::attempt::mask_url;

mod repeats;
mod rules;
mod steps;

/// Long enough to send a request on a loaded machine.
const DEADLINE: Duration = Duration::from_secs(2);
const IDLE_CONNECTIONS_MAX: usize = 4;

fn destination(url: &str) -> Destination {
    Destination {
        deadline: DEADLINE,
        write_deadline: DEADLINE,
        ..Destination::new("sink".parse().unwrap(), url.parse().unwrap())
    }
}

fn adapter_with_guard(guard: SsrfGuard) -> HttpAdapter {
    let limits = PoolLimits {
        idle_connections_max: IDLE_CONNECTIONS_MAX,
        connection_lifetime: Duration::from_secs(60),
        ..PoolLimits::DEFAULT
    };
    let tls = client_config("publish.ca_file", None).unwrap();
    HttpAdapter::new(Dialer::new(guard, None), tls, limits, FairSemaphore::strict(64 << 20), Env::system())
}

impl HttpAdapter {
    async fn send(&self, to: &Destination, secrets: &[Secret], payload: Payload, by: &SendDeadline) -> AttemptResult {
        self.call(to, &"acme".parse().unwrap(), &Access::default(), secrets, payload, by).await.result
    }
}

fn loopback_allowed() -> SsrfGuard {
    SsrfGuard::new(&["127.0.0.0/8".to_owned()], &[]).unwrap()
}

/// Returns an adapter that allows loopback, and a destination at `address`.
fn setup(address: std::net::SocketAddr) -> (HttpAdapter, Destination) {
    let destination = destination(&format!("http://{address}/hook?token=hidden"));
    (adapter_with_guard(loopback_allowed()), destination)
}

fn no_deadline() -> SendDeadline {
    SendDeadline::new(|| Duration::MAX, Env::system().clock)
}

fn payload() -> Payload {
    Payload {
        id: MessageId::from_bytes([1; 16]),
        idempotency_key: "msg_1".to_owned(),
        content_type: "application/json".to_owned(),
        headers: Vec::new(),
        body: Bytes::from_static(br#"{"a":1}"#),
        failed_attempts: 0,
        uncertain_attempts: 0,
        accounts: Default::default(),
        failing_since: None,
        step: None,
        work_item_id: None,
        trace: None,
    }
}

async fn result_for(response: SinkResponse) -> AttemptResult {
    let sink = Sink::start(move |_| response.clone()).await;
    let (adapter, destination) = setup(sink.address);
    adapter.send(&destination, &[], payload(), &no_deadline()).await
}

#[tokio::test]
async fn response_status_determines_result() {
    let sink = Sink::start(|received| SinkResponse::status(received.header("x-want").unwrap().parse().unwrap())).await;
    let (adapter, destination) = setup(sink.address);
    for status in [200, 204, 302, 404, 408, 410, 429, 500, 503] {
        let status_header = Header { name: "x-want".to_owned(), value: Bytes::from(status.to_string()) };
        let result = adapter
            .send(&destination, &[], Payload { headers: vec![status_header], ..payload() }, &no_deadline())
            .await;
        let verdict = Verdict::of(StatusCode::from_u16(status).unwrap(), &HeaderMap::new(), Env::system().now());
        let expected = AttemptResult::from_response(status, verdict, &[]);
        assert_eq!(result, expected);
    }
}

#[tokio::test]
async fn request_is_signed_with_every_secret() {
    let mut sink = Sink::start(|_| SinkResponse::status(200)).await;
    let (adapter, destination) = setup(sink.address);
    let keys = [b"the old one".as_slice(), b"the new one"];
    let secrets = keys.map(|key| Secret::new(format!("whsec_{}", STANDARD.encode(key)).into_bytes()));
    let result = adapter.send(&destination, &secrets, payload(), &no_deadline()).await;
    assert_eq!(result.outcome(), Outcome::Published);

    let received = sink.next().await;
    assert_eq!(received.request_line, "POST /hook?token=hidden HTTP/1.1");
    assert_eq!(received.body, payload().body);
    assert_eq!(received.header("content-type"), Some("application/json"));
    assert_eq!(received.header("host"), Some(sink.address.to_string().as_str()));
    let signatures: Vec<&str> = received.header("webhook-signature").unwrap().split(' ').collect();
    assert_eq!(signatures, keys.map(|key| signature(key, &received)));
}

/// Computes the expected signature as a receiver would.
fn signature(key: &[u8], received: &SinkRequest) -> String {
    let mut signed = Vec::new();
    for part in [received.header("webhook-id").unwrap(), received.header("webhook-timestamp").unwrap()] {
        signed.extend_from_slice(part.as_bytes());
        signed.push(b'.');
    }
    signed.extend_from_slice(&received.body);
    let mac = Hmac::<Sha256>::new_from_slice(key).unwrap().chain_update(&signed);
    format!("v1,{}", STANDARD.encode(mac.finalize().into_bytes()))
}

#[tokio::test]
async fn message_follows_no_redirect_to_another_origin() {
    let target = Sink::start(|_| SinkResponse::status(200)).await;
    let location = format!("HTTP/1.1 307 Go\r\nlocation: http://{}/\r\ncontent-length: 0\r\n\r\n", target.address);
    let result = result_for(SinkResponse::Raw(location)).await;
    assert_eq!((result.outcome(), result.status()), (Outcome::Retriable { retry_after: None }, Some(307)));
    assert_eq!(*target.open.borrow(), 0);
    assert!(!target.open.has_changed().unwrap(), "unexpected connection");
}

#[tokio::test]
async fn message_follows_only_redirects_that_repeat_it() {
    for (status, is_followed) in [(301, true), (302, false), (303, false), (307, true), (308, true)] {
        let sink = Sink::start(move |request| match request.request_line.as_str() {
            "POST /hook/?token=hidden HTTP/1.1" if request.body == payload().body => SinkResponse::status(200),
            _ => SinkResponse::Raw(format!("HTTP/1.1 {status} Go\r\nlocation: /hook/\r\ncontent-length: 0\r\n\r\n")),
        })
        .await;
        let (adapter, destination) = setup(sink.address);
        let result = adapter.send(&destination, &[], payload(), &no_deadline()).await;
        assert_eq!(result.status(), Some(if is_followed { 200 } else { status }));
        assert_eq!(sink.received.len(), 1 + usize::from(is_followed));
    }
}

#[tokio::test]
async fn outside_host_affects_neither_circuit_nor_lane() {
    for response in [SinkResponse::status(429), SinkResponse::status(500), SinkResponse::Close] {
        let sink = Sink::start(move |_| response.clone()).await;
        let (adapter, destination) = setup(sink.address);
        let mut step = StepCall { path: format!("http://{}/elsewhere", sink.address), ..StepCall::default() };
        step.options.hosts = vec!["127.0.0.1:*".parse().unwrap()];
        let (tenant, payload) = ("acme".parse().unwrap(), Payload { step: Some(step), ..payload() });
        let report = adapter.call(&destination, &tenant, &Access::default(), &[], payload, &no_deadline()).await;
        assert_eq!(sink.received.len(), 1);
        assert_eq!(report.health(1), forebay_core::lanes::AttemptHealth::Inconclusive);
        assert_eq!(report.lane_delay(&destination.retry), None);
    }
}

#[tokio::test]
async fn stand_in_gets_the_requests_for_other_hosts() {
    for (exempt, expected) in [("other", "GET /127.0.0.1/file?a=1 "), ("sink", "GET /file?a=1 ")] {
        let mut receiver = Sink::start(|_| SinkResponse::status(200)).await;
        let mut outside = Sink::start(|_| SinkResponse::status(200)).await;
        let (adapter, destination) = setup(receiver.address);
        let stand_in = StandIn { address: receiver.address, exempt: [exempt.to_owned()].into() };
        let adapter = adapter.with_stand_in(Some(stand_in));
        let path = format!("http://{}/file?a=1", outside.address);
        let mut step = StepCall { method: Method::GET, path, ..StepCall::default() };
        step.options.hosts = vec!["127.0.0.1:*".parse().unwrap()];
        adapter.send(&destination, &[], Payload { step: Some(step), ..payload() }, &no_deadline()).await;
        assert_eq!(receiver.received.len() + outside.received.len(), 1);
        let called = if exempt == "sink" { &mut outside } else { &mut receiver };
        assert!(called.received.try_recv().unwrap().request_line.starts_with(expected));
    }
}

#[tokio::test]
async fn missing_response_has_unknown_outcome() {
    for response in [
        SinkResponse::Hang,
        SinkResponse::Close,
        SinkResponse::Truncated("HTTP/1.1 20".to_owned()),
        SinkResponse::Truncated("nonsense\r\n\r\n".to_owned()),
        SinkResponse::Drip("HTTP/1.1 200 OK\r\nx-slow: ".to_owned()),
        SinkResponse::Flood("HTTP/1.1 200 OK\r\nx-long: ".to_owned()),
    ] {
        let result = result_for(response.clone()).await;
        assert_eq!(result.outcome(), Outcome::Unknown, "{response:?}: {result:?}");
        assert!(matches!(result, AttemptResult::Unknown { .. }) && result.status().is_none());
        let error = result.error().unwrap();
        assert!(!error.contains("hidden") && !error.contains("msg_1"), "{error}");
    }
}

#[tokio::test]
async fn broken_body_does_not_change_outcome() {
    for (status, outcome) in [(200, Outcome::Published), (500, Outcome::Retriable { retry_after: None })] {
        let head = format!("HTTP/1.1 {status} Test\r\ncontent-length: 60000\r\n\r\n");
        for response in [SinkResponse::Truncated(head.clone()), SinkResponse::Drip(head)] {
            assert_eq!(result_for(response).await.outcome(), outcome);
        }
    }
}

/// A cut response leaves the outcome unknown, and marks a write as unfinished.
#[tokio::test]
async fn cut_response_counts_only_for_a_write() {
    let cut_off = "HTTP/1.1 201 Created\r\ncontent-length: 100\r\n\r\nx";
    let sink = Sink::start(|_| SinkResponse::Truncated(cut_off.to_owned())).await;
    let ((adapter, destination), tenant) = (setup(sink.address), "acme".parse().unwrap());
    for (method, counts) in [(Method::POST, true), (Method::GET, false)] {
        let step = StepCall { method, response_bytes_max: 1_000, ..StepCall::default() };
        let payload = Payload { step: Some(step), ..payload() };
        let report = adapter.call(&destination, &tenant, &Access::default(), &[], payload, &no_deadline()).await;
        assert_eq!((report.result.outcome(), report.is_unfinished_write), (Outcome::Unknown, counts));
    }
}

#[tokio::test]
async fn untidy_head_is_accepted() {
    let many = "x-a: 1\r\n".repeat(255);
    for headers in [many.as_str(), "x-a: 1\r\n 2\r\n", "x-a : 1\r\n", "x a: 1\r\n", "no colon\r\n"] {
        let response = SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\n{headers}content-length: 0\r\n\r\n"));
        assert_eq!(result_for(response).await, AttemptResult::Accepted(Some(200)), "{headers}");
    }
}

/// A response whose head is too large or cannot be parsed counts as cut off, and the error names the limit or the
/// cause.
#[tokio::test]
async fn unreadable_head_counts_as_a_cut_response() {
    let with_headers = |headers: &str| SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\n{headers}\r\n"));
    let interim = format!("HTTP/1.1 103 Early Hints\r\nlink: {}\r\n\r\n", "x".repeat(1_000));
    for (response, cause, is_answer) in [
        (with_headers(&"x-a: 1\r\n".repeat(257)), "256 headers", true),
        (SinkResponse::Flood("HTTP/1.1 200 OK\r\nx-long: ".to_owned()), "64 KiB", true),
        (with_headers("content-length: many\r\n"), "content-length", true),
        (SinkResponse::Raw("HTTP/1.1 2000 OK\r\n\r\n".to_owned()), "status", true),
        (SinkResponse::Raw(interim.repeat(2_000)), "interim responses", true),
        (SinkResponse::Close, "connection error", false),
    ] {
        let sink = Sink::start(move |_| response.clone()).await;
        let ((adapter, destination), tenant) = (setup(sink.address), "acme".parse().unwrap());
        for method in [Some(Method::POST), Some(Method::GET), None] {
            let counts = is_answer && method == Some(Method::POST);
            let payload =
                Payload { step: method.map(|method| StepCall { method, ..StepCall::default() }), ..payload() };
            let report = adapter.call(&destination, &tenant, &Access::default(), &[], payload, &no_deadline()).await;
            let error = report.error().unwrap();
            assert_eq!((report.result.outcome(), report.is_unfinished_write), (Outcome::Unknown, counts), "{error}");
            assert!(error.contains(cause), "{error}");
        }
    }
}

#[tokio::test]
async fn unsupported_transfer_coding_ends_a_step_and_repeats_no_message() {
    let response = "HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    assert_eq!(result_for(SinkResponse::Raw(response.to_owned())).await, AttemptResult::Accepted(Some(200)));
    let sink = Sink::start(|_| SinkResponse::Raw(response.to_owned())).await;
    let ((adapter, destination), tenant) = (setup(sink.address), "acme".parse().unwrap());
    for (method, kind) in [(Method::PUT, StepErrorKind::Uncertain), (Method::GET, StepErrorKind::Failed)] {
        let step = StepCall { method, response_bytes_max: 1_000, ..StepCall::default() };
        let payload = Payload { step: Some(step), ..payload() };
        let report = adapter.call(&destination, &tenant, &Access::default(), &[], payload, &no_deadline()).await;
        let error = report.step_outcome.unwrap().unwrap_err();
        assert_eq!(error.kind, kind);
        assert!(error.message.contains("`transfer-encoding`"), "{}", error.message);
    }
}

#[tokio::test]
async fn endless_body_is_read_only_up_to_limit() {
    for head in [
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ncontent-encoding: gzip\r\n\r\n",
        "HTTP/1.1 200 OK\r\ncontent-length: 1000000000\r\n\r\n",
    ] {
        let mut sink = Sink::start(|_| SinkResponse::Flood(head.to_owned())).await;
        let (adapter, destination) = setup(sink.address);
        let result = adapter.send(&destination, &[], payload(), &no_deadline()).await;
        assert_eq!(result.outcome(), Outcome::Published);
        // The bound is generous because socket buffers absorb more than the client reads.
        let written = sink.flooded.recv().await.unwrap();
        assert!(written < 64 << 20, "{written} bytes");
    }
}

#[tokio::test]
async fn connect_failures_are_retriable() {
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (adapter, destination) = setup(closed);
    let refused = adapter.send(&destination, &[], payload(), &no_deadline()).await;

    let plain = Sink::start(|_| SinkResponse::status(200)).await;
    let tls = super::tests::destination(&format!("https://{}/", plain.address));
    let no_tls = adapter_with_guard(loopback_allowed()).send(&tls, &[], payload(), &no_deadline()).await;

    let unresolvable = super::tests::destination(&format!("http://{UNRESOLVABLE_NAME}/"));
    let no_name = adapter_with_guard(loopback_allowed()).send(&unresolvable, &[], payload(), &no_deadline()).await;

    for result in [refused, no_tls, no_name] {
        assert_eq!(result.outcome(), Outcome::Retriable { retry_after: None }, "{result:?}");
        assert!(matches!(result, AttemptResult::Failed { .. }), "{result:?}");
    }
}

#[test]
fn private_addresses_fail_the_check_in_any_notation() {
    let dialer = Dialer::new(SsrfGuard::new(&[], &[]).unwrap(), None);
    let check = |host: &str| dialer.check(&format!("http://{host}/").parse().unwrap());
    for host in ["[::127.0.0.1]", "[64:ff9b::7f00:1]", "[2002:7f00:1::]", "169.254.169.254", "10.0.0.1", "[fd00::1]"] {
        assert!(matches!(check(host), Err(ConnectError::Denied(_))), "{host}");
    }
    for host in ["0xa000001", "10.1", "127.0.0.1."] {
        assert!(matches!(check(host), Err(ConnectError::Host(_))), "{host}");
    }
}

#[tokio::test]
async fn loopback_is_not_dialled_in_any_notation() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let port = sink.address.port();
    for host in [
        "127.0.0.1",
        "localhost",
        "LOCALHOST",
        "0.0.0.0",
        "[::1]",
        "[::]",
        "[::ffff:127.0.0.1]",
        "[::ffff:7f00:1]",
        "2130706433",
        "0x7f000001",
        "0177.0.0.1",
        "127.1",
    ] {
        let destination = destination(&format!("http://{host}:{port}/"));
        let adapter = adapter_with_guard(SsrfGuard::new(&[], &[]).unwrap());
        let is_malformed = matches!(adapter.dialer.check(&destination.http().unwrap().url), Err(ConnectError::Host(_)));
        let result = adapter.send(&destination, &[], payload(), &no_deadline()).await;
        assert!(is_malformed || matches!(result, AttemptResult::Denied(_)), "{host}: {result:?}");
        assert_eq!(result.outcome(), Outcome::Retriable { retry_after: None }, "the DNS record may be corrected");
    }
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");
}

#[tokio::test]
async fn own_listeners_are_denied() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let wildcard = format!("0.0.0.0:{}", sink.address.port()).parse().unwrap();
    let guard = SsrfGuard::new(&["127.0.0.0/8".to_owned()], &[wildcard]).unwrap();
    let destination = destination(&format!("http://{}/", sink.address));
    let result = adapter_with_guard(guard).send(&destination, &[], payload(), &no_deadline()).await;
    assert!(matches!(result, AttemptResult::Denied(_)), "{result:?}");
    assert_eq!(result.outcome(), Outcome::Retriable { retry_after: None });
    assert!(!sink.open.has_changed().unwrap(), "unexpected connection");
}

#[tokio::test]
async fn connections_are_reused() {
    let sink = Sink::start(|_| SinkResponse::Raw("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello".to_owned())).await;
    let (adapter, destination) = setup(sink.address);
    for _ in 0..50 {
        assert_eq!(adapter.send(&destination, &[], payload(), &no_deadline()).await.outcome(), Outcome::Published);
        assert_eq!(*sink.open.borrow(), 1);
    }
}

#[tokio::test]
async fn failing_requests_leak_no_connections_or_tasks() {
    let response = |received: &SinkRequest| match received.header("x-number").unwrap().parse::<usize>().unwrap() % 4 {
        0 => SinkResponse::Close,
        1 => SinkResponse::status(500),
        2 => SinkResponse::Truncated("HTTP/1.1 200 OK\r\ncontent-length: 10\r\n\r\n".to_owned()),
        _ => SinkResponse::status(200),
    };
    let mut sink = Sink::start(response).await;
    let (adapter, destination) = setup(sink.address);
    let tasks_before = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let send_deadline = no_deadline();
    let calls = (0..200).map(|number: usize| {
        let number = Header { name: "x-number".to_owned(), value: Bytes::from(number.to_string()) };
        adapter.send(&destination, &[], Payload { headers: vec![number], ..payload() }, &send_deadline)
    });
    futures_util::future::join_all(calls).await;
    sink.wait_for_connections(|open| *open <= IDLE_CONNECTIONS_MAX).await;
    drop(adapter);
    sink.wait_for_connections(|open| *open == 0).await;
    while tokio::runtime::Handle::current().metrics().num_alive_tasks() > tasks_before {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn connect_is_aborted_when_lease_expires() {
    // Accepts TCP connections but never completes a TLS handshake.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let destination = Destination {
        deadline: Duration::from_secs(600),
        ..destination(&format!("https://{}/", listener.local_addr().unwrap()))
    };
    let adapter = adapter_with_guard(loopback_allowed());
    let clock = Arc::new(ManualClock::at(forebay_core::model::time::Timestamp::from_millis(0)));
    let lease = Duration::from_millis(200);
    let send_deadline = SendDeadline::new(move || lease, Arc::clone(&clock) as Arc<dyn Clock>);
    let call = adapter.send(&destination, &[], payload(), &send_deadline);
    let expire_lease = async {
        listener.accept().await.unwrap();
        clock.advance(lease);
        // The call sees the expired lease on its next poll, as after a process pause.
        std::future::pending::<()>().await;
    };
    let result = tokio::select! {
        result = call => result,
        () = expire_lease => unreachable!(),
    };
    assert_eq!(result.outcome(), Outcome::Retriable { retry_after: None });
    assert_eq!(result.error().unwrap(), DeadlineExceeded::Lease.to_string());
}

/// Starts a sink that drops each connection when it is reused, like a server whose keep-alive timeout has just passed.
async fn sink_with_stale_connections() -> Sink {
    let peers = parking_lot::Mutex::new(std::collections::HashSet::new());
    Sink::start(
        move |request| if peers.lock().insert(request.peer) { SinkResponse::status(200) } else { SinkResponse::Close },
    )
    .await
}

#[tokio::test]
async fn one_stale_connection_retires_the_others() {
    let sink = sink_with_stale_connections().await;
    let (adapter, destination) = setup(sink.address);
    let send = async || adapter.send(&destination, &[], payload(), &no_deadline()).await.outcome();
    futures_util::future::join_all((0..IDLE_CONNECTIONS_MAX).map(|_| send())).await;
    while send().await == Outcome::Published {}
    assert_eq!(send().await, Outcome::Published);
}

#[tokio::test]
async fn stale_connections_never_hold_or_end_a_message() {
    for uncertain in [UncertainPolicy::Hold, UncertainPolicy::End] {
        let sink = sink_with_stale_connections().await;
        let (adapter, destination) = setup(sink.address);
        let destination = Destination { uncertain, ..destination };
        for _ in 0..3 {
            assert_eq!(adapter.send(&destination, &[], payload(), &no_deadline()).await.outcome(), Outcome::Published);
        }
    }
}

#[test]
fn echoed_path_and_query_are_masked() {
    let mask = |url: &'static str| mask_url(b"Cannot POST /h/abc?t=1".to_vec(), &Uri::from_static(url));
    assert_eq!(mask("http://sink.example/h/abc?t=1"), "Cannot POST ******?***");
    assert_eq!(mask("http://sink.example/"), "Cannot POST /h/abc?t=1");
}
