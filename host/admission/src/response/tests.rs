//! Tests of the HTTP responses to accepted and rejected webhooks.

use std::collections::BTreeSet;

use expect_test::expect;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::SeededEntropy;
use http_body_util::BodyExt;

use super::*;

async fn body_text(response: Response<Full<Bytes>>) -> String {
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn event_id(number: u8) -> EventId {
    EventId::new(Timestamp::from_millis(i64::from(number)), [number; 10])
}

#[tokio::test]
async fn rejections_are_json_errors_with_unique_reasons() {
    let entropy = SeededEntropy::new(1);
    let mut reasons = BTreeSet::new();
    for &rejection in Rejection::ALL {
        assert!(reasons.insert(rejection.reason()), "{rejection:?}");
        let response = rejected(rejection, &entropy);
        assert!(response.status().is_client_error() || response.status() == StatusCode::SERVICE_UNAVAILABLE);
        let body: serde_json::Value = serde_json::from_str(&body_text(response).await).unwrap();
        assert!(!body["error"]["code"].as_str().unwrap().is_empty(), "{rejection:?}");
        assert!(body["error"]["message"].as_str().unwrap().ends_with('.'), "{rejection:?}");
    }
}

#[tokio::test]
async fn verification_failures_are_indistinguishable() {
    let entropy = SeededEntropy::new(1);
    let mut bodies = BTreeSet::new();
    for &rejection in Rejection::ALL.iter().filter(|rejection| rejection.status() == StatusCode::UNAUTHORIZED) {
        bodies.insert(body_text(rejected(rejection, &entropy)).await);
    }
    assert_eq!(bodies.len(), 1, "{bodies:?}");
}

/// The `Retry-After` is 1 to 30 whole seconds.
#[test]
fn every_503_has_jittered_retry_after() {
    let entropy = SeededEntropy::new(7);
    let mut delays = BTreeSet::new();
    for &rejection in Rejection::ALL {
        for _ in 0..200 {
            let response = rejected(rejection, &entropy);
            let value =
                response.headers().get(RETRY_AFTER).map(|value| value.to_str().unwrap().parse::<u16>().unwrap());
            assert_eq!(value.is_some(), response.status() == StatusCode::SERVICE_UNAVAILABLE, "{rejection:?}");
            delays.extend(value);
        }
    }
    assert_eq!(delays, (1..=30).collect());
}

#[tokio::test]
async fn receipt_lists_events_in_order() {
    let mut webhook = Accepted {
        duplicates: 0,
        receipt_id: ReceiptId::new(Timestamp::from_millis(5), [5; 10]),
        events: vec![event_id(1)],
        new_run: None,
        dedup: DedupStatus::Stored,
    };
    expect![[r#"{"receipt":"rcp_00000000000575058505050505050505","events":["evt_00000000000171018101010101010101"],"duplicate":false}"#]]
        .assert_eq(&body_text(accepted(&webhook)).await);
    webhook.events.push(event_id(2));
    webhook.dedup = DedupStatus::Duplicate;
    expect![[r#"{"receipt":"rcp_00000000000575058505050505050505","events":["evt_00000000000171018101010101010101","evt_00000000000272028202020202020202"],"duplicate":true}"#]]
        .assert_eq(&body_text(accepted(&webhook)).await);
}
