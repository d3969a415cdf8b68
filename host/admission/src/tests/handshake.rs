//! Tests of provider URL verification handshakes.

use std::ops::Range;
use std::time::Duration;

use data_encoding::HEXLOWER;
use forebay_core::model::handshake::Handshake;
use forebay_core::model::pack::{KeyRule, Route};
use forebay_platform::secrets::Secrets;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::client::request;
use super::fixture::{Harness, NOW, SECRET, Setup, base64_signature, github_route, plain_route, preset_route, webhook};

/// Serializes a Slack request signed with `secret`.
fn slack_request(body: &[u8], secret: &str) -> Vec<u8> {
    let time = (NOW.as_millis() / 1_000).to_string();
    let mut mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).unwrap();
    mac.update(format!("v0:{time}:").as_bytes());
    mac.update(body);
    let signature = format!("v0={}", HEXLOWER.encode(&mac.finalize().into_bytes()));
    request("POST", "/in/acme/slack", &[("x-slack-request-timestamp", &time), ("x-slack-signature", &signature)], body)
}

#[tokio::test]
async fn slack_challenge_is_echoed_and_not_stored() {
    let harness = Harness::start(Setup { routes: vec![preset_route("slack", "")], ..Setup::default() }).await;
    let body = br#"{"type":"url_verification","challenge":"<b>3eZbrw1a</b>"}"#;
    let reply = harness.send(&slack_request(body, SECRET)).await;
    assert_eq!((reply.status, reply.body.as_str()), (200, "<b>3eZbrw1a</b>"));
    assert_eq!(reply.header("content-type"), Some("text/plain; charset=utf-8"), "must not render as HTML");
    assert_eq!(reply.header("x-content-type-options"), Some("nosniff"));
    assert_eq!(harness.send(&slack_request(body, "forged")).await.status, 401);
    let event = br#"{"type":"event_callback","event_id":"Ev1"}"#;
    assert_eq!(harness.send(&slack_request(event, SECRET)).await.status, 200);
    assert_eq!(harness.events().await.len(), 1, "only the event is stored");
    assert_eq!(harness.metric("forebay_intake_handshakes_total"), 1.0);
}

/// The X handshake signs any token with the webhook secret.
#[tokio::test]
async fn x_handshake_is_not_a_signing_oracle() {
    let route = preset_route("x", "");
    let harness = Harness::start(Setup { routes: vec![route], ..Setup::default() }).await;
    let deliver = |body: &str, signature: &str| {
        request("POST", "/in/acme/x", &[("x-twitter-webhooks-signature", signature)], body.as_bytes())
    };
    let forged = harness.send(&request("GET", "/in/acme/x?crc_token=%7B%22forged%22%3A1%7D", &[], b"")).await;
    assert_eq!((forged.status, forged.code().as_str()), (400, "handshake_malformed"));
    let reply = harness.send(&request("GET", "/in/acme/x?crc_token=12345", &[], b"")).await.json();
    let token_signature = reply["response_token"].as_str().unwrap();
    assert_eq!(token_signature, format!("sha256={}", base64_signature(b"12345")));
    assert_eq!(
        harness.send(&deliver("12345", token_signature)).await.status,
        401,
        "a signed token must not be accepted"
    );
    let body = r#"{"for_user_id":"1"}"#;
    let signature = format!("sha256={}", base64_signature(body.as_bytes()));
    assert_eq!(harness.send(&deliver(body, &signature)).await.status, 200);
    assert_eq!(harness.events().await.len(), 1);
}

#[tokio::test]
async fn meta_route_checks_token_and_accepts_webhooks() {
    let handshake = Some(Handshake::Meta { secret: "token".parse().unwrap() });
    let route = Route { handshake, dedup_key: Some(KeyRule::Body), ..github_route("github") };
    let harness = Harness::start(Setup { routes: vec![route, plain_route("plain")], ..Setup::default() }).await;
    let challenge = |route: &str, token: &str| {
        let path = format!("/in/acme/{route}?hub.mode=subscribe&hub.verify_token={token}&hub.challenge=1158201444");
        request("GET", &path, &[], b"")
    };
    let token = SECRET.replace(' ', "+");
    let reply = harness.send(&challenge("github", &token)).await;
    assert_eq!((reply.status, reply.body.as_str()), (200, "1158201444"));
    assert_eq!(harness.send(&challenge("github", "guess")).await.code(), "handshake_denied");
    assert_eq!(harness.send(&challenge("plain", &token)).await.status, 405, "route has no handshake");
    assert_eq!(harness.send(&request("GET", "/in/acme/github", &[], b"")).await.status, 405);

    // The dedup key is the hash of the body.
    let body = br#"{"repository":{"id":1}}"#;
    let first = harness.send(&webhook("one", body)).await;
    assert_eq!((first.status, first.json()["duplicate"].as_bool()), (202, Some(false)));
    let duplicate = harness.send(&webhook("two", body)).await;
    assert_eq!((duplicate.status, duplicate.json()["duplicate"].as_bool()), (202, Some(true)));
    let other = harness.send(&webhook("one", br#"{"repository":{"id":2}}"#)).await;
    assert_eq!((other.status, other.json()["duplicate"].as_bool()), (202, Some(false)));
    assert!(harness.events().await.iter().all(|event| event.dedup_key.starts_with("sha256:")));
    assert_eq!(harness.events().await.len(), 2);
}

/// A provider tests the URL while the webhook is being created, which is before its secret can have been stored.
#[tokio::test]
async fn probe_is_answered_before_the_secret_is_stored() {
    let text = "name = 'p'\nversion = '1'\nroutes = [
        { path = 'shop', verify = 'woocommerce', secret = 'missing' },
        { path = 'slack', verify = 'slack', secret = 'missing' },
        { path = 'blank', verify = 'woocommerce', secret = 'github' },
    ]";
    let routes = forebay_wasm::parse_manifest(text).unwrap().routes;
    let harness = Harness::start(Setup { routes, secret: String::new(), ..Setup::default() }).await;
    let mut statuses = Vec::new();
    for (route, body) in [
        ("shop", "webhook_id=12"),
        ("slack", "ssl_check=1&token=x"),
        ("blank", "webhook_id=12"),
        ("shop", r#"{"id":7}"#),
    ] {
        statuses.push(harness.send(&request("POST", &format!("/in/acme/{route}"), &[], body.as_bytes())).await.status);
    }
    assert_eq!(statuses, [200, 200, 200, 503]);
    assert_eq!(harness.events().await.len(), 0);
}

async fn offer(harness: &Harness, token: &str) {
    let body = format!(r#"{{"verification_token":"{token}"}}"#);
    assert_eq!(harness.send(&request("POST", "/in/acme/notion", &[], body.as_bytes())).await.status, 200);
}

async fn offer_others(harness: &Harness, numbers: Range<usize>) {
    for number in numbers {
        offer(harness, &format!("other{number}")).await;
    }
}

/// Neither a flood before Notion's request nor one after it hides its secret, and the list stays short.
#[tokio::test]
async fn offered_secret_outlasts_the_offers_of_strangers() {
    let harness = Harness::start(Setup { routes: vec![preset_route("notion", "")], ..Setup::default() }).await;
    let apps = &harness.intake.apps;
    let entry = apps.routes.list(&"acme".parse().unwrap()).remove(0);
    let secrets = Secrets::open(&harness.fixture.directory.path().join("secrets"), apps.env.clone()).unwrap();
    let mut lists = Vec::new();
    // In the last round, the offers of the one before have expired, and must have made room.
    for (before, after) in [(0, 5), (40, 5), (5, 40)] {
        offer_others(&harness, 0..before).await;
        offer(&harness, "genuine").await;
        offer_others(&harness, before..before + after).await;
        let offered = apps.offered_secrets(&entry, &secrets);
        lists.push((offered.iter().any(|text| text == "genuine"), offered.len()));
        harness.fixture.advance(Duration::from_hours(1));
    }
    assert_eq!(lists, [(true, 6), (true, 16), (true, 16)]);
}
