//! URL verification handshakes that providers perform before sending webhooks. Performs no I/O and stores nothing.
//!
//! Invariants:
//! - A route responds only to the handshake that it declares.
//! - Responses are never rendered as HTML.
//! - A signed handshake gets a response only if its signature is valid.
//! - The host is not a signing oracle: a token signed for an unauthenticated caller is never a valid webhook body. This
//!   matters for X (Twitter), whose handshake has the host sign the caller's token with the webhook secret.

use data_encoding::{BASE64, HEXLOWER};
use forebay_core::model::handshake::Handshake;
use forebay_core::model::verification::SignatureHash;
use forebay_platform::secrets::Secret;
use http::{HeaderMap, HeaderName, Method, Uri};
use serde::Deserialize;
use serde_json::{Value, json};

use super::form;
use super::pointer;
use super::response::{HandshakeReply, Rejection};
use super::verify;

/// Maximum length of an echoed challenge or token, in bytes.
const CHALLENGE_BYTES_MAX: usize = 4_096;
/// Maximum length of a token signed for an unauthenticated caller, in bytes.
const SIGNED_TOKEN_BYTES_MAX: usize = 256;

/// Returns the challenge in the query string, or `None` if the request is not this handshake.
pub(super) fn parse_challenge(handshake: &Handshake, method: &Method, uri: &Uri) -> Option<String> {
    match (handshake, method.as_str()) {
        (Handshake::Dropbox, "GET") => param(uri, "challenge"),
        (Handshake::Meta { .. }, "GET") if param(uri, "hub.mode")? == "subscribe" => param(uri, "hub.challenge"),
        (Handshake::MicrosoftGraph, "POST") => param(uri, "validationToken"),
        (Handshake::Head, "HEAD") | (Handshake::Get, "GET") => Some(String::new()),
        (Handshake::X, "GET") => param(uri, "crc_token"),
        _ => None,
    }
}

/// Responds to a query challenge. `secrets` are the verify tokens or the route's secrets, depending on the handshake.
///
/// X gets the HMAC of its challenge, and the others an echo. Meta must first present one of the verify tokens.
pub(super) fn reply(
    handshake: &Handshake,
    challenge: String,
    uri: &Uri,
    secrets: &[Secret],
) -> Result<HandshakeReply, Rejection> {
    if *handshake == Handshake::X {
        if !is_token(challenge.as_bytes()) {
            return Err(Rejection::HandshakeMalformed);
        }
        // The request does not identify which secret the provider has, so use the newest.
        let signature = BASE64.encode(&sign(&challenge, secrets.first())?);
        return Ok(HandshakeReply::Json(json!({ "response_token": format!("sha256={signature}") }).to_string()));
    }
    if let Handshake::Meta { .. } = handshake {
        let token = param(uri, "hub.verify_token").unwrap_or_default();
        verify::verify_token(token.as_bytes(), secrets).map_err(|_| Rejection::HandshakeDenied)?;
    }
    if challenge.len() > CHALLENGE_BYTES_MAX {
        return Err(Rejection::HandshakeMalformed);
    }
    Ok(HandshakeReply::Text(challenge))
}

fn param(uri: &Uri, name: &str) -> Option<String> {
    form_urlencoded::parse(uri.query()?.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
}

/// Responds to a handshake in a verified body, or returns `None` if the body is an ordinary webhook.
///
/// `secret` yields the secret that verified the request.
pub(super) fn reply_to_body<'s>(
    handshake: &Handshake,
    body: &[u8],
    secret: impl FnOnce() -> Option<&'s Secret>,
) -> Result<Option<HandshakeReply>, Rejection> {
    let fields = match handshake {
        Handshake::Slack => ["/type", "/challenge"],
        Handshake::Zoom => ["/event", "/payload/plainToken"],
        // Discord sends both interactions, such as commands, and webhook events, and numbers their types differently.
        // Only interactions have a token.
        Handshake::Discord => ["/type", "/token"],
        Handshake::Asana => return Ok(is_heartbeat(body).then(|| HandshakeReply::Text(String::new()))),
        Handshake::Dropbox
        | Handshake::Meta { .. }
        | Handshake::MicrosoftGraph
        | Handshake::Head
        | Handshake::Get
        | Handshake::WooCommerce
        | Handshake::Notion
        | Handshake::X => {
            return Ok(None);
        }
    };
    let Ok([kind, value]) = pointer::find(body, fields.map(Some)) else { return Ok(None) };
    // A signed body that is not a well-formed handshake is stored like any other.
    let value = value.filter(|value| value.len() <= CHALLENGE_BYTES_MAX);
    match (handshake, kind.as_deref(), value) {
        (Handshake::Slack, Some("url_verification"), Some(challenge)) => Ok(Some(HandshakeReply::Text(challenge))),
        (Handshake::Zoom, Some("endpoint.url_validation"), Some(token)) if is_token(token.as_bytes()) => {
            let encrypted = HEXLOWER.encode(&sign(&token, secret())?);
            Ok(Some(HandshakeReply::Json(json!({ "plainToken": token, "encryptedToken": encrypted }).to_string())))
        }
        // For webhook events, the ping by which Discord checks the URL has type 0.
        (Handshake::Discord, Some("0"), None) => Ok(Some(HandshakeReply::Empty)),
        // Type 1 is a ping only for interactions. For webhook events it is a webhook.
        (Handshake::Discord, Some("1"), Some(_)) => Ok(Some(HandshakeReply::Json(json!({ "type": 1 }).to_string()))),
        (_, _, _) => Ok(None),
    }
}

/// Returns whether `body` is the empty batch with which Asana checks that a webhook still works.
fn is_heartbeat(body: &[u8]) -> bool {
    body.len() <= CHALLENGE_BYTES_MAX
        && serde_json::from_slice::<Value>(body).is_ok_and(|body| body == json!({"events": []}))
}

/// An unsigned request that brings what it claims to be the route's secret. Anyone can send one.
pub(super) enum Offer {
    /// It gets this reply only while a step is registering the route.
    DuringRegistration(HandshakeReply),
    /// An administrator has to confirm this secret.
    ToConfirm(String),
}

/// Returns the secret that a `POST` offers, or `None` if the request is not this handshake.
pub(super) fn parse_offer(handshake: &Handshake, headers: &HeaderMap, body: &[u8]) -> Result<Option<Offer>, Rejection> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Verification {
        verification_token: String,
    }
    match handshake {
        Handshake::Asana => {
            let name = HeaderName::from_static("x-hook-secret");
            match headers.get(&name) {
                Some(secret) if !is_token(secret.as_bytes()) => Err(Rejection::HandshakeMalformed),
                secret => {
                    Ok(secret.map(|secret| Offer::DuringRegistration(HandshakeReply::Header(name, secret.clone()))))
                }
            }
        }
        Handshake::Notion if body.len() <= CHALLENGE_BYTES_MAX && body.trim_ascii_start().starts_with(b"{") => {
            match serde_json::from_slice::<Verification>(body) {
                Ok(body) if !is_token(body.verification_token.as_bytes()) => Err(Rejection::HandshakeMalformed),
                body => Ok(body.ok().map(|body| Offer::ToConfirm(body.verification_token))),
            }
        }
        _ => Ok(None),
    }
}

/// Returns whether `body` is acceptable as a webhook on a route with this handshake.
///
/// The X handshake signs any token with the webhook secret, so a token must never pass as a webhook.
pub(super) fn may_deliver(handshake: &Handshake, body: &[u8]) -> bool {
    // The signed message need not be just the body. If the route's scheme also signs headers, a caller could spread a
    // token over those and the body, which may leave the body empty. If it signs a form's `payload`, the token could be
    // that field.
    *handshake != Handshake::X || !(body.is_empty() || is_token(body) || body.starts_with(b"payload="))
}

/// Returns whether `body` is the unsigned form with which Slack or WooCommerce tests the URL. It gets an empty `200`,
/// and nothing is stored.
pub(super) fn is_probe(handshake: Option<&Handshake>, body: &[u8]) -> bool {
    match handshake {
        _ if body.len() > CHALLENGE_BYTES_MAX => false,
        Some(Handshake::Slack) => form::field(body, "ssl_check").as_deref() == Some(b"1".as_slice()),
        Some(Handshake::WooCommerce) => {
            body.strip_prefix(b"webhook_id=").is_some_and(|id| id.iter().all(u8::is_ascii_digit))
        }
        _ => false,
    }
}

fn is_token(bytes: &[u8]) -> bool {
    (1..=SIGNED_TOKEN_BYTES_MAX).contains(&bytes.len()) && bytes.iter().copied().all(is_token_byte)
}

/// Returns whether `byte` is in the base64 or base64url alphabet. Without a dot, a token cannot be a JWT.
fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'=' | b'-' | b'_')
}

/// Returns the HMAC-SHA-256 of `message`.
fn sign(message: &str, secret: Option<&Secret>) -> Result<Vec<u8>, Rejection> {
    let secret = secret.ok_or(Rejection::SecretInvalid)?;
    Ok(verify::keyed_hash(SignatureHash::Sha256, secret.expose(), &[message]))
}

#[cfg(test)]
mod tests;
