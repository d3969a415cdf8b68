//! Decides whether the error of an OAuth2 token endpoint says that a grant has ended. The customer then has to connect
//! again, whereas other failures are just retried.
//!
//! Many providers do not use `invalid_grant`, so this looks for phrases in all strings of the body. A wrong guess
//! corrects itself either way: `refresh` still retries a grant that seems revoked now and then, and it treats a grant
//! as revoked once the provider has refused it several times without a known reason.

use forebay_core::http::retry_after;
use forebay_core::model::time::Timestamp;
use forebay_platform::outbound::Response;
use http::StatusCode;
use serde_json::Value;

use super::TokenError;

/// Where providers put an error code.
const CODE_POINTERS: [&str; 7] =
    ["/error", "/error/code", "/error/type", "/errors/0/code", "/error_code", "/status", "/code"];
const CODE_BYTES_MAX: usize = 40;
/// Phrases that blame the client or the provider. `invalid_grant` takes precedence over them.
const UNRELATED: &str = "invalid client|bad client|client id|client secret|client credentials|client authentication|\
    invalid scope|unsupported grant type|too many|rate limit|ratelimited|slow down|temporarily|server error|internal error";
/// Phrases with which a provider refuses the client's ID or secret.
const BAD_CLIENT: &str = "invalid client|bad client|unauthorized client";
/// Phrases that mean a revoked grant by themselves.
const REVOKED: &str = "revoked|invalid token|token expired|expired token|invalid code|account inactive|\
    interaction required|consent required|login required|error validating access token";
/// Phrases that mean a revoked grant if the refresh token is mentioned too.
const REVOKED_IF_MENTIONED: &str =
    "invalid|bad|expired|incorrect|unknown|not found|not valid|reused|already used|requires an active";

/// What a failed token request says about the grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Nothing: the network, the provider or the client's configuration is at fault.
    Unrelated,
    /// The provider has refused the request without a known reason.
    Unexplained,
    /// The provider says that the grant has ended.
    Revoked,
}

/// Describes a response without a token. `body` is its decoded body.
pub(super) fn error(response: &Response, body: &Value, now: Timestamp) -> TokenError {
    let code = CODE_POINTERS.iter().find_map(|pointer| body.pointer(pointer)?.as_str().filter(|text| is_code(text)));
    let detail = match code {
        Some(code) => code,
        None if response.status.is_success() && body.is_object() => "no access token: check `access_token_pointer`",
        None => "no access token",
    };
    TokenError {
        reason: format!("HTTP {}, {detail}", response.status.as_u16()),
        cause: cause(response.status, body),
        blames_client: matches!(response.status.as_u16(), 400 | 401) && Words::of(body).include(BAD_CLIENT),
        retry_after: retry_after(&response.headers, now),
        refresh: None,
    }
}

/// Returns `true` if `text` looks like an error code, and so is safe to quote. Other text could contain a secret.
fn is_code(text: &str) -> bool {
    (1..=CODE_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_')
}

fn cause(status: StatusCode, body: &Value) -> Cause {
    // A page of HTML comes from a proxy or a maintenance mode, whatever its status.
    // The status 200 is included because some providers report their errors with it.
    if !matches!(status.as_u16(), 200 | 400 | 401 | 403) || !body.is_object() {
        return Cause::Unrelated;
    }
    let words = Words::of(body);
    let mentions_token = words.include("refresh token|refreshtoken");
    if words.include("invalid grant") {
        Cause::Revoked
    } else if words.include(UNRELATED) {
        Cause::Unrelated
    } else if words.include(REVOKED) || mentions_token && words.include(REVOKED_IF_MENTIONED) {
        Cause::Revoked
    } else if status == StatusCode::BAD_REQUEST {
        Cause::Unexplained
    } else {
        Cause::Unrelated
    }
}

/// The strings of a JSON value in lowercase, with each word between single spaces.
pub(super) struct Words(String);

impl Words {
    pub(super) fn of(body: &Value) -> Self {
        let mut words = String::new();
        let mut pending = vec![body];
        while let Some(value) = pending.pop() {
            match value {
                Value::String(text) => {
                    let parts = text.split(|character: char| !character.is_ascii_alphanumeric());
                    words.extend(parts.filter(|word| !word.is_empty()).flat_map(|word| [" ", word]));
                    // The dot keeps a phrase from matching across two strings.
                    words.push_str(" .");
                }
                Value::Array(items) => pending.extend(items),
                Value::Object(fields) => pending.extend(fields.values()),
                Value::Null | Value::Bool(_) | Value::Number(_) => {}
            }
        }
        // These generic phrases are removed, so that their `invalid` or `bad` is not taken to describe a refresh token.
        Self(words.to_ascii_lowercase().replace(" invalid request ", " . ").replace(" bad request ", " . "))
    }

    /// Returns `true` if one of `phrases` occurs. They are separated by `|`.
    pub(super) fn include(&self, phrases: &str) -> bool {
        phrases.split('|').any(|phrase| self.0.contains(&format!(" {phrase} ")))
    }
}
