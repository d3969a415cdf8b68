//! A cache of the public keys with which issuers sign JSON Web Tokens.
//!
//! Keys are fetched when a request needs one that is unknown or old. That request is not authenticated yet, so:
//! - URLs come only from manifests, which also bounds the cache, and the address guard applies to them.
//! - Each URL is fetched at most once in [`FETCH_INTERVAL`], whatever the result, and even if the caller disconnects.
//! - A request whose key is known and fresh never waits for a fetch.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env::{self, Env};
use forebay_platform::outbound::{CallFailure, Client, USER_AGENT};
use http::{Request, StatusCode, Uri, header};
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::response::Rejection;

/// The ID of [`IntakeOptions::stand_in_key`](crate::IntakeOptions::stand_in_key).
pub const STAND_IN_KEY_ID: &str = "forebay-dev";

/// Minimum time between two fetches of one URL.
const FETCH_INTERVAL: Duration = Duration::from_secs(30);
/// Time limit of a fetch.
const FETCH_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum size of a set of keys.
const SET_BYTES_MAX: usize = 256 << 10;
/// Age at which keys are fetched again, so that a withdrawn one stops verifying.
const FRESH_FOR: Duration = Duration::from_secs(3_600);
/// Age up to which keys are used while they cannot be fetched.
const USABLE_FOR: Duration = Duration::from_secs(86_400);

type Keys = HashMap<String, Arc<DecodingKey>>;

/// The keys at each URL that a route has needed.
pub(super) struct IssuerKeys {
    sources: Arc<Mutex<HashMap<Uri, Source>>>,
    stand_in: Option<Arc<DecodingKey>>,
    client: Client,
    env: Env,
}

/// What is known about one URL. Times are monotonic.
#[derive(Default)]
struct Source {
    keys: Keys,
    /// Start of the fetch that has returned `keys`.
    fetched_at: Option<Duration>,
    /// Start of the latest fetch.
    attempted_at: Option<Duration>,
    /// Cancelled when the latest fetch ends.
    attempt_ended: CancellationToken,
}

impl Source {
    fn key(&self, id: &str, age_max: Duration, now: Duration) -> Option<Arc<DecodingKey>> {
        if now < self.fetched_at? + age_max { self.keys.get(id).cloned() } else { None }
    }
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Call(#[from] CallFailure),
    #[error("the response has the status {0}")]
    Status(StatusCode),
    #[error("the response is not a JWK Set with a signing key that has an ID")]
    Malformed,
}

impl IssuerKeys {
    pub(super) fn new(client: Client, stand_in: Option<&[u8]>, env: Env) -> Self {
        let stand_in = stand_in.map(|point| Arc::new(DecodingKey::from_ec_der(point)));
        Self { sources: Arc::default(), stand_in, client, env }
    }

    /// Returns the key `id` of those that are published at `url`.
    pub(super) async fn find(&self, url: &Uri, id: &str) -> Result<Arc<DecodingKey>, Rejection> {
        if id == STAND_IN_KEY_ID
            && let Some(key) = &self.stand_in
        {
            return Ok(Arc::clone(key));
        }
        let now = self.env.clock.monotonic();
        let attempt_ended = {
            let mut sources = self.sources.lock();
            let source = sources.entry(url.clone()).or_default();
            if let Some(key) = source.key(id, FRESH_FOR, now) {
                return Ok(key);
            }
            if source.attempted_at.is_none_or(|at| now >= at + FETCH_INTERVAL) {
                source.attempted_at = Some(now);
                source.attempt_ended = self.start_fetch(url.clone(), now);
            }
            source.attempt_ended.clone()
        };
        attempt_ended.cancelled().await;
        let sources = self.sources.lock();
        let source = &sources[url];
        let is_current = source.fetched_at == source.attempted_at;
        let rejection = if is_current { Rejection::SignatureMismatch } else { Rejection::KeysUnavailable };
        source.key(id, USABLE_FOR, now).ok_or(rejection)
    }

    /// Returns a token that is cancelled when the fetch has ended.
    fn start_fetch(&self, url: Uri, now: Duration) -> CancellationToken {
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let sources = Arc::clone(&self.sources);
        let client = self.client.clone();
        drop(env::spawn("issuer keys", async move {
            let _guard = guard;
            match fetch(&client, url.clone()).await {
                Ok(keys) => {
                    let mut sources = sources.lock();
                    let source = sources.entry(url).or_default();
                    source.keys = keys;
                    source.fetched_at = Some(now);
                }
                Err(error) => {
                    tracing::warn!(server = url.host(), %error, "failed to fetch the keys at a route's `jwks_url`")
                }
            }
        }));
        ended
    }
}

async fn fetch(client: &Client, url: Uri) -> Result<Keys, FetchError> {
    let mut request = Request::default();
    *request.uri_mut() = url;
    request.headers_mut().insert(header::USER_AGENT, USER_AGENT);
    let response = client.call(None, request, SET_BYTES_MAX, env::deadline(FETCH_TIME_MAX)).await?;
    if response.status != StatusCode::OK {
        return Err(FetchError::Status(response.status));
    }
    parse_set(&response.body).filter(|keys| !keys.is_empty()).ok_or(FetchError::Malformed)
}

/// Parses a JWK Set. Keys that cannot be used are ignored, as RFC 7517 asks.
fn parse_set(body: &[u8]) -> Option<Keys> {
    #[derive(Deserialize)]
    struct Set {
        keys: Vec<Value>,
    }
    let set: Set = serde_json::from_slice(body).ok()?;
    Some(set.keys.into_iter().filter_map(parse_key).collect())
}

fn parse_key(value: Value) -> Option<(String, Arc<DecodingKey>)> {
    let jwk: Jwk = serde_json::from_value(value).ok()?;
    let key = DecodingKey::from_jwk(&jwk).ok()?;
    let is_for_signatures = matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature));
    is_for_signatures.then_some((jwk.common.key_id?, Arc::new(key)))
}
