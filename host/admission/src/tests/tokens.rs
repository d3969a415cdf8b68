//! Tests of tokens in the query, and of one-time tokens in the body.

use data_encoding::HEXLOWER;
use forebay_core::model::pack::Route;
use forebay_core::model::query::QUERY_HEADER;
use forebay_core::model::verification::SignatureHash;
use futures_util::future::join_all;
use serde_json::json;

use super::client::request;
use super::fixture::{Harness, NOW, SECRET, Setup, preset_route};
use crate::keyed_hash;

#[tokio::test]
async fn query_token_is_accepted_however_it_is_escaped_and_is_not_stored() {
    let text = "name = 'p'\nversion = '1'\n[[routes]]\npath = 'a'\nsecret = 'token'\n\
                verify = { scheme = 'shared-token', query = 'k' }";
    let routes = forebay_wasm::parse_manifest(text).unwrap().routes;
    let harness = Harness::start(Setup { routes, secret: "a+b/c=".to_owned(), ..Setup::default() }).await;
    for (query, status) in [
        ("k=a%2Bb%2Fc%3D&list=1", 202),
        ("k=a+b/c=&list=1", 202),
        ("k=a%20b/c=", 401),
        ("k=a+b/c", 401),
        ("k=", 401),
        ("other=a+b/c=", 401),
        ("k=wrong&k=a+b/c=", 401),
    ] {
        let reply = harness.send(&request("POST", &format!("/in/acme/a?{query}"), &[], b"")).await;
        assert_eq!(reply.status, status, "{query}");
    }
    let headers = Vec::from_iter(harness.events().await.into_iter().flat_map(|event| event.headers));
    let stored = Vec::from_iter(headers.iter().map(|header| (header.name.as_str(), &header.value[..])));
    assert_eq!(stored, [(QUERY_HEADER, b"k=<redacted>&list=1".as_slice()); 2]);
}

fn mailgun(path: &str, token: &str, event: usize) -> Vec<u8> {
    mailgun_at(&(NOW.as_millis() / 1_000).to_string(), path, token, event)
}

fn mailgun_at(timestamp: &str, path: &str, token: &str, event: usize) -> Vec<u8> {
    let signature = HEXLOWER.encode(&keyed_hash(SignatureHash::Sha256, SECRET.as_bytes(), &[timestamp, token]));
    let signature = json!({"timestamp": timestamp, "token": token, "signature": signature});
    request("POST", path, &[], json!({"signature": signature, "event-data": {"id": event}}).to_string().as_bytes())
}

/// If a signature covers a one-time token instead of the body, every host accepts that token with only one body.
#[tokio::test]
async fn one_time_token_admits_one_body_across_concurrent_requests_and_routes() {
    let route = preset_route("mailgun", "");
    let routes = vec![Route { path: "other".parse().unwrap(), ..route.clone() }, route];
    let harness = Harness::start(Setup { routes, ..Setup::default() }).await;
    let requests = Vec::from_iter((0..8).map(|event| mailgun("/in/acme/mailgun", "once", event)));
    let replies = join_all(requests.iter().map(|request| harness.send(request))).await;
    assert_eq!(replies.iter().filter(|reply| reply.status == 200).count(), 1);
    assert_eq!(harness.send(&mailgun("/in/acme/other", "once", 8)).await.status, 401);
    assert_eq!(harness.response_count(401, "signature_reused"), 8);
    assert_eq!(harness.events().await.len(), 1);
}

/// A token stays spent whatever time is signed with it. Only the senders that share a secret share their tokens.
#[tokio::test]
async fn one_time_token_is_refused_when_it_is_signed_anew() {
    let route = preset_route("mailgun", "");
    let text = "name = 'p'\nversion = '1'\nroutes = [{ path = 'foreign', verify = 'mailgun', secret = 'token' }]";
    let mut routes = forebay_wasm::parse_manifest(text).unwrap().routes;
    routes.extend([Route { path: "other".parse().unwrap(), ..route.clone() }, route]);
    let harness = Harness::start(Setup { routes, ..Setup::default() }).await;
    let now = NOW.as_millis() / 1_000;
    let mut statuses = Vec::new();
    for (timestamp, route, event) in [
        (now.to_string(), "mailgun", 0),
        ((now + 1).to_string(), "mailgun", 1),
        (format!("0{now}"), "mailgun", 2),
        ((now - 1).to_string(), "other", 3),
        // The provider retries the first request.
        (now.to_string(), "mailgun", 0),
        ((now + 2).to_string(), "foreign", 4),
    ] {
        let request = mailgun_at(&timestamp, &format!("/in/acme/{route}"), "once", event);
        statuses.push(harness.send(&request).await.status);
    }
    assert_eq!(statuses, [200, 401, 401, 401, 200, 200]);
    assert_eq!((harness.response_count(401, "signature_reused"), harness.events().await.len()), (3, 2));
}

#[test]
fn signature_in_the_body_needs_a_token_a_time_and_no_app() {
    const SCHEME: &str = "verify.scheme = 'hmac'\nverify.encoding = 'hex'\nverify.pointer = '/s'\nsecret = 's'";
    const TIME: &str = "verify.timestamp = { pointer = '/t' }";
    for (keys, expected) in [
        (format!("{SCHEME}\n{TIME}"), "of a one-time token"),
        (format!("{SCHEME}\n{TIME}\nverify.signed = ['timestamp']"), "of a one-time token"),
        (format!("{SCHEME}\n{TIME}\nverify.signed = [{{ pointer = '/n' }}]"), "a token must expire"),
        (format!("{SCHEME}\nverify.signed = ['timestamp', {{ pointer = '/n' }}]"), "a token must expire"),
        (format!("{SCHEME}\nverify.header = 'x-s'"), "exactly one of the keys header, pointer"),
        ("verify = 'mailgun'\napp = 'mail'\naccount = { pointer = '/a' }".to_owned(), "must sign the body with `app`"),
    ] {
        let text = format!("name = 'p'\nversion = '1'\n[[routes]]\npath = 'a'\n{keys}");
        let error = forebay_wasm::parse_manifest(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{keys}: {error}");
    }
}
