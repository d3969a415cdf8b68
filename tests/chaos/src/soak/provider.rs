//! The fake APIs that only the flows of a soak call: an OAuth2 provider, a store of files and records, and one that
//! refuses everything.
//!
//! They keep no state, and their requests are not part of the history. The flows verify the responses.

use std::sync::LazyLock;

use bytes::Bytes;
use forebay_testkit::receiver::{ReceivedRequest, Reply};
use http::header::AUTHORIZATION;
use http::{HeaderMap, StatusCode};
use serde_json::json;

use crate::history::now;

const TOKEN_LIFETIME_SECONDS: i64 = 20;

/// Four times the size that `ts-ledger` keeps in its journal.
static FILE: LazyLock<Bytes> = LazyLock::new(|| (0..65_536_u32).flat_map(u32::to_be_bytes).collect());

/// Returns `None` if the request is for another API.
pub(crate) fn respond(request: &ReceivedRequest) -> Option<Reply> {
    let (body, failure) = match request.path.as_str() {
        "/token" => (issue_tokens(request), StatusCode::BAD_REQUEST),
        "/revoke" => return Some(Reply::OK),
        "/crm/me" => (account(request), StatusCode::UNAUTHORIZED),
        "/files/download" => (Some(FILE.clone()), StatusCode::NOT_FOUND),
        "/files/upload" => ((request.body == *FILE).then(Bytes::new), StatusCode::UNPROCESSABLE_ENTITY),
        "/files/squares" => (squares(request), StatusCode::BAD_REQUEST),
        "/refusing" => (None, StatusCode::UNPROCESSABLE_ENTITY),
        _ => return None,
    };
    let success = |body| Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body };
    Some(body.map_or(Reply::Status(failure), success))
}

/// A code is the name of an account. A token is that name, a dot and the time at which the access token expires.
fn issue_tokens(request: &ReceivedRequest) -> Option<Bytes> {
    let mut fields = str::from_utf8(&request.body).ok()?.split('&');
    let grant = fields.find_map(|field| field.strip_prefix("code=").or(field.strip_prefix("refresh_token=")))?;
    let account = grant.split('.').next()?;
    let token = format!("{account}.{}", now() + TOKEN_LIFETIME_SECONDS * 1_000);
    let tokens = json!({"access_token": token, "refresh_token": token, "expires_in": TOKEN_LIFETIME_SECONDS, "account": account});
    Some(tokens.to_string().into())
}

/// Returns the account of the request's access token, unless that has expired.
fn account(request: &ReceivedRequest) -> Option<Bytes> {
    let token = request.headers.get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")?;
    let (account, expiry) = token.split_once('.')?;
    (now() < expiry.parse().ok()?).then(|| account.to_owned().into())
}

/// Answers a batch read of numbers with each number and its square.
fn squares(request: &ReceivedRequest) -> Option<Bytes> {
    let keys: Vec<u32> = serde_json::from_slice(&request.body).ok()?;
    let records: Vec<_> = keys.into_iter().map(|key| (key, u64::from(key).pow(2))).collect();
    Some(json!(records).to_string().into())
}
