//! Authenticates requests against a route's secrets.
//!
//! Schemes are data ([`Verification`]), so there are no per-provider code paths.
//!
//! Invariants:
//! - Signatures are checked over the raw body and header bytes, except in schemes that sign parsed values.
//! - Values derived from a shared secret are compared in constant time, and all failures get the same response.
//! - A required header must appear exactly once. Otherwise a proxy and this host could act on different values.
//! - Verification never panics, and its cost is bounded by the request size and the number of secrets.

mod form;
pub(super) mod jwt;
mod key;
mod url;

use std::borrow::Cow;

use data_encoding::BASE64;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::verification::{
    Algorithm, SignatureFormat, SignatureLocation, SignatureScheme, SignedPart, TimestampLocation, TimestampUnit,
    Verification,
};
use forebay_platform::secrets::Secret;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName};
use jsonwebtoken::DecodingKey;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

pub use self::form::fields as signed_form;
pub use self::key::keyed_hash;
use self::key::{Key, Signature};
use super::pointer;
use super::response::Rejection;

/// Maximum length of a header used in verification. For scale, two hex SHA-512 signatures take 256 bytes.
const HEADER_BYTES_MAX: usize = 4096;

/// Maximum signatures per request. With a public key, each one costs a hash of the whole body.
const SIGNATURES_MAX: usize = 8;

/// Maximum digits in a signature timestamp. In milliseconds, this reaches beyond the year 30,000.
const TIMESTAMP_DIGITS_MAX: usize = 15;

/// The parts of a request that a signature can cover.
#[derive(Clone, Copy)]
pub(super) struct SignedRequest<'request> {
    pub(super) method: &'request str,
    /// The full URL that the sender used.
    pub(super) uri: &'request str,
    /// The query, without its `?`.
    pub(super) query: &'request str,
    pub(super) headers: &'request HeaderMap,
    pub(super) body: &'request [u8],
    /// The published key that the request's JSON Web Token names.
    pub(super) issuer_key: Option<&'request DecodingKey>,
}

/// Verifies `request` against any one of `secrets`.
pub(super) fn verify(
    verification: &Verification,
    request: SignedRequest<'_>,
    secrets: &[Secret],
    now: Timestamp,
) -> Result<(), Rejection> {
    match verification {
        Verification::Plain => Ok(()),
        Verification::SharedToken { header, .. } => verify_token(single_header(request.headers, header)?, secrets),
        Verification::QueryToken { parameter, .. } => verify_query_token(request.query, parameter, secrets),
        Verification::Basic { .. } => verify_token(&basic_credentials(request.headers)?, secrets),
        Verification::Signature { scheme, .. } => verify_signature(scheme, request, secrets, now),
        Verification::Jwt { scheme, .. } => jwt::verify(scheme, request, secrets, now),
    }
}

/// Identifies a signed message. It stays the same however the signature and the unsigned rest of the request are
/// spelled.
///
/// Some providers leave the customer's account or the whole body unsigned. Intake records this digest, so that a
/// captured request cannot be sent again with another.
pub(super) type SignedDigest = [u8; 32];

/// Returns the digest of what a verified request's signature covers, or of the body if it has none. `scope` is the name
/// of the route's app, or else empty.
pub(super) fn signed_digest(
    scope: &str,
    verification: &Verification,
    request: SignedRequest<'_>,
    now: Timestamp,
) -> Result<SignedDigest, Rejection> {
    let hash = Sha256::new_with_prefix(format!("{scope}/"));
    let Verification::Signature { scheme, .. } = verification else {
        return Ok(hash.chain_update(request.body).finalize().into());
    };
    let timestamp = checked_timestamp(scheme, request, now)?;
    let uri = url::canonical(scheme, request.uri);
    let parts = signed_parts(scheme, request, &uri, &timestamp)?;
    Ok(parts.iter().fold(hash, |hash, part| hash.chain_update(part)).finalize().into())
}

/// Returns the digest of a verified body's one-time token alone, which stays the same if the token is signed anew.
/// Senders choose their tokens independently, so these are distinct for each tenant and secret.
pub(super) fn token_digest(
    tenant: &TenantName,
    verification: &Verification,
    body: &[u8],
) -> Result<SignedDigest, Rejection> {
    let Verification::Signature { scheme, secret, .. } = verification else { return Err(Rejection::SignatureMissing) };
    // No app has such a name, so no digest of a signed message begins alike.
    let mut hash = Sha256::new_with_prefix(format!("token {tenant} {secret}/"));
    for part in &scheme.signed {
        if let SignedPart::Pointer(pointer) = part {
            hash.update(Sha256::digest(body_value(body, pointer)?));
        }
    }
    Ok(hash.finalize().into())
}

/// Returns how often [`verify`] may hash the body, but at least one. The caller uses this to decide whether to verify
/// on the blocking pool.
pub(super) fn passes_max(verification: &Verification, secrets: &[Secret]) -> usize {
    let Verification::Signature { scheme, .. } = verification else { return 1 };
    // One HMAC is compared with all signatures, whereas a public key hashes the body again for each. A prefixed header
    // has only one signature.
    let is_one_pass =
        matches!(scheme.algorithm, Algorithm::Hmac { .. }) || matches!(scheme.form, SignatureFormat::Prefixed(_));
    // Each value in the body takes a pass to verify it, and one for each of the two digests.
    let parses = if verification.is_single_use() { 3 * scheme.signed.len() } else { 0 };
    parses + secrets.len().max(1) * if is_one_pass { 1 } else { SIGNATURES_MAX }
}

/// Checks that at least one secret is valid for the scheme. The error describes the expected format.
pub(super) fn check_secrets(verification: &Verification, secrets: &[Secret]) -> Result<(), &'static str> {
    match verification {
        Verification::Plain => Ok(()),
        Verification::SharedToken { .. } | Verification::QueryToken { .. } | Verification::Jwt { .. } => {
            ensure(!secrets.is_empty(), "a string")
        }
        Verification::Basic { .. } => {
            let is_pair = |secret: &Secret| secret.expose().contains(&b':');
            ensure(secrets.iter().any(is_pair), "`user:password`")
        }
        Verification::Signature { scheme, .. } => {
            let is_key = |secret: &Secret| Key::from_secret(scheme.algorithm, secret).is_some();
            ensure(secrets.iter().any(is_key), key::expected_format(scheme.algorithm))
        }
    }
}

fn ensure(condition: bool, expected: &'static str) -> Result<(), &'static str> {
    if condition { Ok(()) } else { Err(expected) }
}

/// Checks that `token` equals one of the secrets. Compares hashes, so that timing does not reveal a secret's length.
pub(super) fn verify_token(token: &[u8], secrets: &[Secret]) -> Result<(), Rejection> {
    let token = Sha256::digest(token);
    let matches = |secret: &Secret| bool::from(Sha256::digest(secret.expose()).ct_eq(&token));
    if secrets.iter().any(matches) { Ok(()) } else { Err(Rejection::SignatureMismatch) }
}

/// Checks the token in the query parameter `name`, which must appear exactly once.
fn verify_query_token(query: &str, name: &str, secrets: &[Secret]) -> Result<(), Rejection> {
    let verify = |query: &str| {
        let mut values = super::form::pairs(query.as_bytes()).filter(|(key, _)| **key == *name.as_bytes());
        let (_, token) = values.next().ok_or(Rejection::SignatureMissing)?;
        if values.next().is_some() { Err(Rejection::SignatureRepeated) } else { verify_token(&token, secrets) }
    };
    // A `+` is an encoded space, unless a token in base64 has been pasted into the URL as it is.
    verify(query).or_else(|_| verify(&query.replace('+', "%2B")))
}

/// Decodes `user:password` from the `Authorization` header.
fn basic_credentials(headers: &HeaderMap) -> Result<Vec<u8>, Rejection> {
    BASE64.decode(credentials(headers, "basic ")?.as_bytes()).map_err(|_| Rejection::SignatureMalformed)
}

/// Returns what follows `prefix`, in any letter case, in the `Authorization` header.
fn credentials<'request>(headers: &'request HeaderMap, prefix: &str) -> Result<&'request str, Rejection> {
    match single_ascii_header(headers, &AUTHORIZATION)?.split_at_checked(prefix.len()) {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case(prefix) => Ok(rest),
        _ => Err(Rejection::SignatureMalformed),
    }
}

fn verify_signature(
    scheme: &SignatureScheme,
    request: SignedRequest<'_>,
    secrets: &[Secret],
    now: Timestamp,
) -> Result<(), Rejection> {
    let text = signature_text(scheme, request)?;
    let timestamp = checked_timestamp(scheme, request, now)?;
    let signatures = parse_signatures(scheme, &text)?;
    let keys: Vec<Key> = secrets.iter().filter_map(|secret| Key::from_secret(scheme.algorithm, secret)).collect();
    if keys.is_empty() {
        return Err(Rejection::SecretInvalid);
    }
    for uri in url::candidates(scheme, request.uri) {
        let parts = signed_parts(scheme, request, &uri, &timestamp)?;
        if keys.iter().any(|key| key.verifies(&parts, &signatures)) {
            return Ok(());
        }
    }
    Err(Rejection::SignatureMismatch)
}

/// Returns the segments of the signed message, in order.
fn signed_parts<'request>(
    scheme: &'request SignatureScheme,
    request: SignedRequest<'request>,
    uri: &'request str,
    timestamp: &'request str,
) -> Result<Vec<Cow<'request, [u8]>>, Rejection> {
    let part = |part: &'request SignedPart| match part {
        SignedPart::Body => Ok(Cow::Borrowed(request.body)),
        SignedPart::Payload => Ok(super::form::payload(request.body).map_or(Cow::Borrowed(request.body), Cow::Owned)),
        SignedPart::Form => form::signed_bytes(uri, request.body).map(Cow::Owned),
        SignedPart::Method => Ok(Cow::Borrowed(request.method.as_bytes())),
        SignedPart::Uri(_) => Ok(Cow::Borrowed(uri.as_bytes())),
        SignedPart::Timestamp => Ok(Cow::Borrowed(timestamp.as_bytes())),
        SignedPart::Header(name) => single_header(request.headers, name).map(Cow::Borrowed),
        SignedPart::Pointer(pointer) => body_value(request.body, pointer).map(|value| Cow::Owned(value.into_bytes())),
        SignedPart::Literal(text) => Ok(Cow::Borrowed(text.as_bytes())),
    };
    scheme.signed.iter().map(part).collect()
}

/// Returns the value that holds the signatures.
fn signature_text<'request>(
    scheme: &SignatureScheme,
    request: SignedRequest<'request>,
) -> Result<Cow<'request, str>, Rejection> {
    match &scheme.location {
        SignatureLocation::Header(name) => single_ascii_header(request.headers, name).map(Cow::Borrowed),
        SignatureLocation::Pointer(pointer) => body_value(request.body, pointer).map(Cow::Owned),
    }
}

/// Returns the string or number at `pointer`, which has the same length limit as a header.
fn body_value(body: &[u8], pointer: &str) -> Result<String, Rejection> {
    let Ok([Some(value)]) = pointer::find(body, [Some(pointer)]) else { return Err(Rejection::SignatureMissing) };
    if value.len() > HEADER_BYTES_MAX { Err(Rejection::SignatureMalformed) } else { Ok(value) }
}

/// Returns the well-formed signatures in `header`. Fails if there are none or too many.
fn parse_signatures(scheme: &SignatureScheme, header: &str) -> Result<Vec<Signature>, Rejection> {
    let decode = |text: &str| Signature::decode(scheme.algorithm, scheme.encoding, text);
    let signatures: Vec<Signature> = match &scheme.form {
        SignatureFormat::Prefixed(prefix) => {
            header.strip_prefix(prefix.as_str()).and_then(decode).into_iter().collect()
        }
        SignatureFormat::VersionList(version) => {
            header.split(' ').filter_map(|item| strip_name(item, ',', version)).filter_map(decode).collect()
        }
        SignatureFormat::Fields(name) => field_values(header, name).filter_map(decode).collect(),
    };
    if (1..=SIGNATURES_MAX).contains(&signatures.len()) { Ok(signatures) } else { Err(Rejection::SignatureMalformed) }
}

/// Returns the signature timestamp as sent, after checking that it is within the tolerance window. Empty if there is none.
fn checked_timestamp<'request>(
    scheme: &SignatureScheme,
    request: SignedRequest<'request>,
    now: Timestamp,
) -> Result<Cow<'request, str>, Rejection> {
    let Some(rule) = &scheme.timestamp else { return Ok(Cow::Borrowed("")) };
    let text = match &rule.location {
        TimestampLocation::Header(name) => Cow::Borrowed(single_ascii_header(request.headers, name)?),
        TimestampLocation::Field(name) => {
            let fields = signature_text(scheme, request)?;
            let mut found = field_values(&fields, name);
            let first = found.next().ok_or(Rejection::SignatureMissing)?;
            if found.next().is_some() {
                return Err(Rejection::SignatureRepeated);
            }
            Cow::Owned(first.to_owned())
        }
        TimestampLocation::Pointer(pointer) => Cow::Owned(body_value(request.body, pointer)?),
    };
    let is_numeric =
        !text.is_empty() && text.len() <= TIMESTAMP_DIGITS_MAX && text.bytes().all(|byte| byte.is_ascii_digit());
    let signed_at: Timestamp = if is_numeric {
        let value: i64 = text.parse().map_err(|_| Rejection::SignatureMalformed)?;
        Timestamp::from_millis(match rule.unit {
            TimestampUnit::Seconds => value.saturating_mul(1_000),
            TimestampUnit::Milliseconds => value,
        })
    } else {
        text.parse().map_err(|_| Rejection::SignatureMalformed)?
    };
    if now.since(signed_at) > rule.window || signed_at.since(now) > rule.window {
        return Err(Rejection::SignatureStale);
    }
    Ok(text)
}

/// Returns the values for `name` in a list of `name=value` fields, separated by commas or semicolons.
fn field_values<'text>(header: &'text str, name: &str) -> impl Iterator<Item = &'text str> {
    header.split([',', ';']).filter_map(move |field| strip_name(field, '=', name))
}

/// Strips `name` and `separator` from the start of `item`.
fn strip_name<'text>(item: &'text str, separator: char, name: &str) -> Option<&'text str> {
    item.strip_prefix(name)?.strip_prefix(separator)
}

/// Returns a header's value, requiring that it appears exactly once and is within the length limit.
fn single_header<'request>(headers: &'request HeaderMap, name: &HeaderName) -> Result<&'request [u8], Rejection> {
    let mut values = headers.get_all(name).iter();
    let value = values.next().ok_or(Rejection::SignatureMissing)?.as_bytes();
    if values.next().is_some() {
        return Err(Rejection::SignatureRepeated);
    }
    if value.len() > HEADER_BYTES_MAX { Err(Rejection::SignatureMalformed) } else { Ok(value) }
}

/// Like [`single_header`], but also requires printable ASCII.
fn single_ascii_header<'request>(headers: &'request HeaderMap, name: &HeaderName) -> Result<&'request str, Rejection> {
    let value = single_header(headers, name)?;
    let is_printable = value.iter().all(|byte| matches!(byte, b' '..=b'~'));
    if !is_printable {
        return Err(Rejection::SignatureMalformed);
    }
    std::str::from_utf8(value).map_err(|_| Rejection::SignatureMalformed)
}

#[cfg(test)]
pub(super) mod tests;
