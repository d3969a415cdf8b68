//! Tests of which writes are repeated after an attempt that may have been carried out, and which are held.

use forebay_core::model::message::AfterAttempt;

use super::*;
use crate::attempt_result::RetryState;

const DAY: Duration = Duration::from_secs(86_400);

fn write() -> Payload {
    let call = StepCall { method: Method::POST, response_bytes_max: 1_000, ..StepCall::default() };
    Payload { step: Some(call), ..payload() }
}

fn raw(status: u16, headers: &str, body: &str) -> SinkResponse {
    SinkResponse::Raw(format!("HTTP/1.1 {status} X\r\n{headers}content-length: {}\r\n\r\n{body}", body.len()))
}

/// Makes one attempt, and returns what follows from it.
async fn decide(adapter: &HttpAdapter, destination: &Destination, payload: Payload) -> AfterAttempt {
    let state = RetryState {
        id: payload.id,
        expire_at: None,
        attempt: 1,
        failed_attempts: 0,
        attempts_max: None,
        failing_since: None,
        elapsed: Duration::ZERO,
    };
    let tenant = "acme".parse().unwrap();
    let mut report = adapter.call(destination, &tenant, &Access::default(), &[], payload, &no_deadline()).await;
    report.decide(state, &destination.policy(), Env::system().now())
}

#[tokio::test]
async fn write_is_held_exactly_if_it_may_have_been_carried_out() {
    let cut = SinkResponse::Truncated("HTTP/1.1 201 X\r\ncontent-length: 100\r\n\r\nx".to_owned());
    let cases = [
        (SinkResponse::Close, true),
        (cut, true),
        (raw(200, "content-encoding: gzip\r\n", "not compressed"), true),
        (raw(500, "", ""), true),
        (raw(500, "retry-after: 1\r\n", ""), true),
        (raw(500, "x-should-retry: false\r\n", ""), true),
        (raw(502, "", ""), true),
        (raw(502, "x-should-retry: true\r\n", ""), false),
        (raw(503, "", ""), false),
        (raw(408, "", ""), false),
        (raw(429, "", ""), false),
        (raw(529, "", ""), false),
    ];
    for (index, (response, is_held)) in cases.into_iter().enumerate() {
        let sink = Sink::start(move |_| response.clone()).await;
        let (adapter, destination) = setup(sink.address);
        match decide(&adapter, &destination, write()).await {
            AfterAttempt::Uncertain => assert!(is_held, "case {index}"),
            AfterAttempt::RetryAt(_) => assert!(!is_held, "case {index}"),
            other => panic!("case {index}: {other:?}"),
        }
    }
}

#[test]
fn slow_503_may_follow_the_effect() {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let verdict = Verdict::of(status, &HeaderMap::new(), Env::system().now());
    let answer = Answer { status, verdict, is_ruled: false, elapsed: Duration::from_secs(30) };
    let treatment = step::Treatment::of(&write().step.unwrap(), answer, UncertainPolicy::Hold, true);
    assert!(treatment == step::Treatment::Doubt);
}

#[tokio::test]
async fn declaration_or_explicit_policy_restores_repeats() {
    let sink = Sink::start(|_| SinkResponse::status(502)).await;
    let (adapter, destination) = setup(sink.address);
    let changes: [fn(&mut Destination, &mut StepCall); 5] = [
        |_, call| call.method = Method::PUT,
        |_, call| call.options.is_idempotent = true,
        |to, _| to.http_mut().unwrap().idempotence.requests = vec!["/**".parse().unwrap()],
        |to, _| to.http_mut().unwrap().idempotence.key_lifetime = Some(DAY),
        |to, _| to.http_mut().unwrap().repeats_all = true,
    ];
    for change in changes {
        let mut destination = destination.clone();
        let mut payload = write();
        change(&mut destination, payload.step.as_mut().unwrap());
        assert!(matches!(decide(&adapter, &destination, payload).await, AfterAttempt::RetryAt(_)));
    }
    assert!(matches!(decide(&adapter, &destination, payload()).await, AfterAttempt::RetryAt(_)), "a message");
}

#[tokio::test]
async fn write_is_not_sent_again_once_the_api_may_have_forgotten_its_key() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let (adapter, mut destination) = setup(sink.address);
    destination.http_mut().unwrap().idempotence.key_lifetime = Some(DAY);
    let now = Env::system().now();
    for (uncertain_attempts, failing_since, expected) in [
        (1, Some(now - DAY / 2), AfterAttempt::Published),
        (1, Some(now - DAY), AfterAttempt::Uncertain),
        // No earlier attempt has arrived.
        (0, Some(now - DAY), AfterAttempt::Published),
        // An operator has released it.
        (1, None, AfterAttempt::Published),
    ] {
        let payload = Payload { uncertain_attempts, failing_since, ..write() };
        assert_eq!(decide(&adapter, &destination, payload).await, expected);
    }
}

#[tokio::test]
async fn write_reuses_a_connection_unless_that_has_been_idle() {
    let mut sink = Sink::start(|_| SinkResponse::status(200)).await;
    let (adapter, destination) = setup(sink.address);
    let mut peer = async || {
        assert_eq!(decide(&adapter, &destination, write()).await, AfterAttempt::Published);
        sink.next().await.peer
    };
    let mut previous = peer().await;
    // A connection returns to the pool a moment after its response.
    loop {
        let next = peer().await;
        if std::mem::replace(&mut previous, next) == next {
            break;
        }
    }
    env::sleep(FRESH_IDLE_TIME_MAX + FRESH_IDLE_TIME_MAX / 10).await;
    assert_ne!(peer().await, previous);
}

#[tokio::test]
async fn flow_repeats_a_write_of_unknown_outcome_only_under_its_own_key() {
    let sink = Sink::start(|_| SinkResponse::status(200)).await;
    let (adapter, mut destination) = setup(sink.address);
    let key = Header { name: "idempotency-key".to_owned(), value: "k".into() };
    for (key_lifetime, headers, expected) in [
        (None, vec![key.clone()], AfterAttempt::HandedOff),
        (Some(DAY), vec![], AfterAttempt::HandedOff),
        (Some(DAY), vec![key], AfterAttempt::Published),
    ] {
        destination.http_mut().unwrap().idempotence.key_lifetime = key_lifetime;
        let mut payload = Payload { headers, ..write() };
        payload.step.as_mut().unwrap().options.is_repeat = true;
        assert_eq!(decide(&adapter, &destination, payload).await, expected);
    }
}

#[test]
fn presets_except_the_calls_whose_options_make_them_add_something() {
    for (preset, method, path, safe, adding) in [
        ("openai", "POST", "/responses", r#"{"input":"a conversation"}"#, r#"{"conversation":"conv_1"}"#),
        ("openai", "POST", "/responses", r#"{"tools":[{"type":"function"}]}"#, r#"{"tools":[{"type":"mcp"}]}"#),
        ("openai", "POST", "/responses", r#"{"prompt_cache_key":"a"}"#, r#"{"prompt":{"id":"pmpt_1"}}"#),
        ("notion", "PATCH", "/v1/pages/7", r#"{"in_trash":true}"#, r#"{"template":{"type":"default"}}"#),
        ("zendesk", "PUT", "/api/v2/tickets/7.json", r#"{"ticket":{}}"#, r#"{"ticket":{"comment":{}}}"#),
        ("jira", "PUT", "/rest/api/3/issue/A-7", r#"{"fields":{}}"#, r#"{"update":{"comment":[{"add":{}}]}}"#),
    ] {
        let document = serde_json::json!({"preset": preset}).to_string();
        let limits = crate::destinations::InFlightMax { messages: 1_024, bytes: 64 << 20 };
        let destination = crate::destinations::parse_destination(&"api".parse().unwrap(), &document, limits).unwrap();
        let idempotence = &destination.http().unwrap().idempotence;
        let is_safe = |body: &str| idempotence.is_safe(&method.parse().unwrap(), path, body.as_bytes());
        assert_eq!([safe, adding].map(is_safe), [true, false], "{adding}");
    }
}
