//! Tests of JSON Web Tokens, and of fetching their issuers' keys from a local server.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use forebay_core::model::verification::SignatureHash;
use forebay_platform::env;
use futures_util::future::join_all;
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::client::request;
use super::fixture::{Harness, Setup, options, preset_route};
use crate::{IntakeOptions, STAND_IN_KEY_ID, keyed_hash};

const URL: &str = "https://hooks.example/in/acme/google-pubsub";
const SENDER: &str = "push@acme.iam.gserviceaccount.com";
const LOOPBACK: &[&str] = &["127.0.0.0/8"];

/// An issuer's signing key.
pub(super) struct Key(String, EcdsaKeyPair);

impl Key {
    pub(super) fn new(id: &str) -> Self {
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let private = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        Self(id.to_owned(), EcdsaKeyPair::from_pkcs8(algorithm, private.as_ref(), &random).unwrap())
    }

    pub(super) fn point(&self) -> Vec<u8> {
        self.1.public_key().as_ref().to_vec()
    }

    fn jwk(&self) -> Value {
        let point = self.point();
        let [x, y] = [&point[1..33], &point[33..]].map(|bytes| BASE64URL_NOPAD.encode(bytes));
        json!({"kty": "EC", "crv": "P-256", "kid": self.0, "x": x, "y": y})
    }

    pub(super) fn sign(&self, claims: &Value) -> String {
        let message = message("ES256", &self.0, claims);
        let signature = self.1.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", BASE64URL_NOPAD.encode(signature.as_ref()))
    }
}

fn message(algorithm: &str, id: &str, claims: &Value) -> String {
    [&json!({"alg": algorithm, "kid": id}), claims]
        .map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes()))
        .join(".")
}

/// Returns the claims of a token from Pub/Sub.
pub(super) fn claims(audience: &str, sender: &str, issued_at: i64) -> Value {
    json!({
        "iss": "https://accounts.google.com", "aud": audience, "sub": "1137", "email": sender, "email_verified": true,
        "iat": issued_at, "exp": issued_at + 3_600,
    })
}

/// The state of the server at which the keys are published.
#[derive(Default)]
struct Published {
    set: Value,
    fetches: usize,
}

struct Host {
    harness: Harness,
    published: Arc<Mutex<Published>>,
}

impl Host {
    async fn start(networks: &'static [&'static str], keys: &str) -> Self {
        let published = Arc::<Mutex<Published>>::default();
        let state = Arc::clone(&published);
        let server = axum::Router::new().fallback(move || {
            let mut state = state.lock();
            state.fetches += 1;
            std::future::ready(state.set.to_string())
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let keys = format!("jwks_url = 'http://{}/certs'\n{keys}", listener.local_addr().unwrap());
        drop(env::spawn("issuer", async move { axum::serve(listener, server).await.unwrap() }));
        let options = IntakeOptions { public_url: Some("https://hooks.example".to_owned()), ..options() };
        let routes = vec![preset_route("google-pubsub", &keys)];
        let setup = Setup { routes, secret: SENDER.to_owned(), options, networks, ..Setup::default() };
        Self { harness: Harness::start(setup).await, published }
    }

    fn publish(&self, key: &Key) {
        self.published.lock().set = json!({"keys": [{"kty": "of the future", "kid": "z"}, key.jwk()]});
    }

    fn claims(&self) -> Value {
        claims(URL, SENDER, self.harness.fixture.now().as_millis() / 1_000)
    }

    async fn send(&self, token: &str) -> u16 {
        let authorization = format!("Bearer {token}");
        let request = request("POST", "/in/acme/google-pubsub", &[("authorization", &authorization)], b"{}");
        self.harness.send(&request).await.status
    }

    /// Returns the status of a request that `key` has signed, and the number of fetches so far.
    async fn send_with(&self, key: &Key) -> (u16, usize) {
        let status = self.send(&key.sign(&self.claims())).await;
        (status, self.published.lock().fetches)
    }

    fn wait(&self, seconds: u64) {
        self.harness.fixture.advance(Duration::from_secs(seconds));
    }
}

/// A JSON Web Token is accepted only if it is current, is signed with a key that the route's issuer publishes, and
/// names that issuer, the route's audience and one of its senders.
#[tokio::test]
async fn token_needs_its_issuer_audience_sender_and_time() {
    let (host, key) = (Host::start(LOOPBACK, "").await, Key::new("a"));
    host.publish(&key);
    let now = host.claims()["iat"].as_i64().unwrap();
    for (claim, value, reason) in [
        ("iss", json!("https://id.example"), "signature_mismatch"),
        ("iss", Value::Null, "signature_mismatch"),
        ("iss", json!(7), "signature_mismatch"),
        ("aud", json!("https://hooks.example/in/beta/google-pubsub"), "audience_mismatch"),
        ("aud", json!([]), "audience_mismatch"),
        ("aud", Value::Null, "signature_mismatch"),
        ("email", json!("push@other.iam.gserviceaccount.com"), "sender_mismatch"),
        ("email", Value::Null, "sender_mismatch"),
        ("email_verified", json!(false), "sender_mismatch"),
        ("exp", json!(now - 61), "signature_stale"),
        ("exp", Value::Null, "signature_malformed"),
        ("nbf", json!(now + 61), "signature_stale"),
    ] {
        let mut claims = host.claims();
        claims[claim] = value;
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        let before = host.harness.response_count(401, reason);
        assert_eq!(host.send(&key.sign(&claims)).await, 401, "{claims}");
        assert_eq!(host.harness.response_count(401, reason), before + 1, "{claims}");
    }
    let symmetric = message("HS256", "a", &host.claims());
    let mac = BASE64URL_NOPAD.encode(&keyed_hash(SignatureHash::Sha256, &key.point(), &[&symmetric]));
    for token in [
        format!("{symmetric}.{mac}"),
        format!("{}.", message("none", "a", &host.claims())),
        Key::new("a").sign(&host.claims()),
        Key::new(STAND_IN_KEY_ID).sign(&host.claims()),
        "a.b.c".to_owned(),
    ] {
        assert_eq!(host.send(&token).await, 401, "{token}");
    }
    assert_eq!(host.harness.events().await.len(), 0);
    assert_eq!(host.send_with(&key).await, (204, 1));
}

#[tokio::test]
async fn declared_audience_replaces_the_url() {
    let (host, key) = (Host::start(LOOPBACK, "audience = 'forebay'").await, Key::new("a"));
    host.publish(&key);
    assert_eq!(host.send_with(&key).await, (401, 1));
    let mut claims = host.claims();
    claims["aud"] = "forebay".into();
    assert_eq!(host.send(&key.sign(&claims)).await, 204);
}

/// A host fetches each set of keys at most once in 30 seconds.
#[tokio::test]
async fn keys_follow_a_rotation_but_unknown_ones_cause_one_fetch_per_interval() {
    let (host, old, new) = (Host::start(LOOPBACK, "").await, Key::new("old"), Key::new("new"));
    host.publish(&old);
    let unknown = Vec::from_iter((0..20).map(|number| Key::new(&number.to_string())));
    assert_eq!(join_all(unknown.iter().map(|key| host.send_with(key))).await, [(401, 1); 20]);
    assert_eq!(host.send_with(&old).await, (204, 1));
    host.publish(&new);
    assert_eq!(host.send_with(&new).await, (401, 1));
    host.wait(30);
    assert_eq!(host.send_with(&old).await, (204, 1));
    assert_eq!(host.send_with(&new).await, (204, 2));
    assert_eq!(host.send_with(&old).await, (401, 2));
    host.publish(&old);
    host.wait(3_600);
    assert_eq!(host.send_with(&new).await, (401, 3), "a withdrawn key expires by itself");
}

#[tokio::test]
async fn known_keys_outlast_a_failing_issuer_for_a_day() {
    let (host, key) = (Host::start(LOOPBACK, "").await, Key::new("a"));
    assert_eq!([host.send_with(&key).await, host.send_with(&key).await], [(503, 1); 2]);
    host.publish(&key);
    host.wait(30);
    assert_eq!(host.send_with(&key).await, (204, 2));
    host.published.lock().set = json!({"keys": []});
    host.wait(3_600);
    assert_eq!([host.send_with(&key).await, host.send_with(&key).await], [(204, 3); 2]);
    host.wait(86_400);
    assert_eq!(host.send_with(&key).await, (503, 4));
}

#[tokio::test]
async fn keys_are_fetched_through_the_address_guard() {
    let (host, key) = (Host::start(&[], "").await, Key::new("a"));
    host.publish(&key);
    assert_eq!(host.send_with(&key).await, (503, 0));
    assert_eq!(host.harness.response_count(503, "keys_unavailable"), 1);
}

#[test]
fn manifest_cannot_leave_a_check_out() {
    let complete = "secret = 's'\njwks_url = 'https://id.example/keys'\nverify.scheme = 'jwt'\n\
                    verify.issuers = ['a']\nverify.sender_claim = 'sub'";
    let parse = |keys: &str| {
        forebay_wasm::parse_manifest(&format!("name = 'p'\nversion = '1'\n[[routes]]\npath = 'a'\n{keys}"))
    };
    parse(complete).unwrap();
    for (from, to, expected) in [
        ("verify.issuers = ['a']", "", "verify.issuers` is missing"),
        ("verify.sender_claim = 'sub'", "", "names the sender"),
        ("'sub'", "'aud'", "names the sender"),
        ("secret = 's'", "", "secret` is missing"),
        ("secret = 's'", "registered = true", "cannot be a JWT with `registered`"),
        ("jwks_url = 'https://id.example/keys'", "", "jwks_url` is missing"),
        ("https:", "http:", "must begin with https://"),
        ("'jwt'", "'hmac'", "unless `verify` is a JWT"),
    ] {
        let error = parse(&complete.replace(from, to)).unwrap_err().to_string();
        assert!(error.contains(expected), "{from}: {error}");
    }
}
