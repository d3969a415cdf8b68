//! Tests of a destination's response rules and headers.

use forebay_core::model::response_rule::PREFIX_BYTES_MAX;
use serde_json::json;

use super::*;

const RETRIABLE: Outcome = Outcome::Retriable { retry_after: None };

fn ok(body: &str) -> SinkResponse {
    SinkResponse::Raw(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
}

fn error(code: &str) -> SinkResponse {
    ok(&json!({"error": code}).to_string())
}

fn step(method: Method) -> StepCall {
    StepCall { method, response_bytes_max: 1 << 20, ..StepCall::default() }
}

/// Makes one attempt at a destination for which the value of `/error` is the meaning of a `200`.
async fn attempt(sink: &Sink, step: Option<StepCall>, headers: Vec<Header>) -> AttemptReport {
    let (adapter, mut destination) = setup(sink.address);
    let rules = ["unauthorized", "throttled", "transient", "uncertain", "refused"]
        .map(|means| json!({"statuses": [200], "pointer": "/error", "equals": [means], "means": means}));
    destination.http_mut().unwrap().response_rules = serde_json::from_value(rules.into()).unwrap();
    destination.http_mut().unwrap().headers = vec![("api-version".parse().unwrap(), "3".parse().unwrap())];
    let (tenant, payload) = ("acme".parse().unwrap(), Payload { step, headers, ..payload() });
    adapter.call(&destination, &tenant, &Access::default(), &[], payload, &no_deadline()).await
}

async fn report_for(response: SinkResponse, step: Option<StepCall>) -> AttemptReport {
    attempt(&Sink::start(move |_| response.clone()).await, step, Vec::new()).await
}

fn body_for_flow(report: AttemptReport) -> Bytes {
    report.step_outcome.unwrap().unwrap().body
}

#[tokio::test]
async fn message_with_an_error_in_a_200_is_not_delivered() {
    for (code, outcome, is_spent) in [
        ("unauthorized", RETRIABLE, true),
        ("throttled", RETRIABLE, false),
        ("transient", RETRIABLE, true),
        ("uncertain", Outcome::Unknown, true),
        ("refused", Outcome::Permanent, true),
    ] {
        let report = report_for(error(code), None).await;
        let (message, AttemptReport { result, response, .. }) = (report.error().unwrap(), report);
        assert_eq!((result.outcome(), result.consumes_attempt()), (outcome, is_spent), "{code}");
        assert!(message.contains("`response_rules[") && message.ends_with(&format!("means `{code}`")), "{message}");
        assert_eq!(response, json!({"error": code}).to_string());
    }
    assert_eq!(report_for(error("other"), None).await.result.outcome(), Outcome::Published);
}

#[tokio::test]
async fn step_is_retried_and_keeps_the_response_for_its_flow() {
    // The host has no credential that could be corrected.
    let passed_on = Outcome::Published;
    for (code, outcome) in [
        ("unauthorized", passed_on.clone()),
        ("transient", RETRIABLE),
        ("uncertain", Outcome::Unknown),
        ("refused", passed_on),
    ] {
        let report = report_for(error(code), Some(step(Method::POST))).await;
        assert_eq!(report.result.outcome(), outcome, "{code}");
        assert_eq!(body_for_flow(report), json!({"error": code}).to_string());
    }
    let large = json!({"data": "x".repeat(8 * PREFIX_BYTES_MAX)}).to_string();
    assert_eq!(body_for_flow(report_for(ok(&large), Some(step(Method::GET))).await), large);

    let mut once = step(Method::POST);
    once.tag.report_uncertain = true;
    assert_eq!(report_for(error("uncertain"), Some(once.clone())).await.result.outcome(), Outcome::Unknown);
    assert_eq!(report_for(error("throttled"), Some(once)).await.result.outcome(), RETRIABLE);
}

/// A message does not count as delivered after a 2xx response if a rule needs the start of its body and cannot read it.
#[tokio::test]
async fn success_is_uncertain_if_the_rules_cannot_see_its_body() {
    let head = |status: u16| format!("HTTP/1.1 {status} X\r\ncontent-length: 1000\r\n\r\n");
    let (cut_off, slow) = (SinkResponse::Truncated(head(200) + "{"), SinkResponse::Drip(head(200)));
    let (first, second, third) = tokio::join!(
        report_for(cut_off.clone(), None),
        report_for(cut_off, Some(step(Method::POST))),
        report_for(slow, None)
    );
    for report in [first, second, third] {
        assert_eq!(report.result.outcome(), Outcome::Unknown);
    }
    // No rule applies to this status.
    assert_eq!(report_for(SinkResponse::Truncated(head(202)), None).await.result.outcome(), Outcome::Published);
}

/// A destination's constant headers are sent only below its base URL, and never replace a request's own.
#[tokio::test]
async fn rules_and_headers_apply_only_below_the_base_url() {
    let mut sink = Sink::start(|_| error("transient")).await;
    let mut outside = StepCall { path: format!("http://{}/elsewhere", sink.address), ..step(Method::GET) };
    outside.options.hosts = vec!["127.0.0.1:*".parse().unwrap()];
    let own = Header { name: "api-version".to_owned(), value: Bytes::from("2") };
    for (step, headers, outcome, version) in [
        (None, vec![], RETRIABLE, Some("3")),
        (Some(step(Method::GET)), vec![own], RETRIABLE, Some("2")),
        (Some(outside), vec![], Outcome::Published, None),
    ] {
        assert_eq!(attempt(&sink, step, headers).await.result.outcome(), outcome);
        assert_eq!(sink.next().await.header("api-version"), version);
    }
}
