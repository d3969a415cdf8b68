//! The headers of a message's request: those that its flow has set, and those that the host adds.
//!
//! The host's headers follow Standard Webhooks.

use forebay_core::http::Hop;
use forebay_core::model::header::Header;
use forebay_core::model::message::is_reserved_header;
use forebay_core::model::message::limits::HEADERS_MAX;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_platform::secrets::Secret;
use forebay_platform::trace;
use forebay_store::Payload;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};

use super::attempt_result::AttemptResult;
use super::sign::Signer;

const TENANT: HeaderName = HeaderName::from_static("forebay-tenant");
const WEBHOOK_ID: HeaderName = HeaderName::from_static("webhook-id");
const WEBHOOK_TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
pub(super) const WEBHOOK_SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");
/// Number of headers that the host may add to a request.
const HOST_HEADERS_MAX: usize = 9;

/// Validates and returns the headers that the sender of `payload` has set.
///
/// An invalid one fails the message for good. Silently dropping it would hide the mistake from the pack author.
pub(super) fn sender_headers(payload: &Payload) -> Result<HeaderMap, AttemptResult> {
    if payload.headers.len() > HEADERS_MAX {
        return Err(AttemptResult::invalid(format!("message has more than {HEADERS_MAX} headers")));
    }
    let mut headers = HeaderMap::with_capacity(payload.headers.len() + HOST_HEADERS_MAX);
    if !payload.content_type.is_empty() {
        let invalid = |_| AttemptResult::invalid("content type is not a valid header value");
        headers.insert(CONTENT_TYPE, HeaderValue::from_bytes(payload.content_type.as_bytes()).map_err(invalid)?);
    }
    for header in &payload.headers {
        let (name, value) = guest_header(header)?;
        headers.append(name, value);
    }
    Ok(headers)
}

/// What the host tells a destination about a request, and tells no other host.
pub(super) struct Identity<'a> {
    pub(super) tenant: &'a TenantName,
    pub(super) idempotency_header: &'a HeaderName,
    /// The request is unsigned if there are none.
    pub(super) secrets: &'a [Secret],
}

impl Identity<'_> {
    /// Adds the host's headers to a hop of `payload`, and starts its signature at `now`.
    ///
    /// The caller must pass the body to the returned signer, and add the signature.
    pub(super) fn add_to(
        &self,
        headers: &mut HeaderMap,
        hop: &Hop,
        payload: &Payload,
        now: Timestamp,
    ) -> Result<Option<Signer>, AttemptResult> {
        // The hop has left the destination's base URL, and another server must not learn the tenant or get a signature.
        if hop.is_outside {
            return Ok(None);
        }
        let seconds = now.as_millis().div_euclid(1_000);
        headers.insert(TENANT, HeaderValue::from_str(self.tenant.as_str()).expect("tenants are printable ASCII"));
        headers.insert(WEBHOOK_TIMESTAMP, HeaderValue::from(seconds));
        let signer = (!self.secrets.is_empty()).then(|| Signer::new(self.secrets, &payload.idempotency_key, seconds));
        let signer = signer.transpose().map_err(|error| AttemptResult::Misconfigured(error.to_string()))?;
        let key = webhook_id(&payload.idempotency_key)?;
        // A step is a flow's call to an API, which expects the key in a header of its own. A value that the flow has
        // set takes precedence. A retrieval is the `GET` to which a write was redirected, and is not that write.
        if payload.step.is_some() && !hop.is_retrieval {
            headers.entry(self.idempotency_header).or_insert_with(|| key.clone());
        }
        headers.insert(WEBHOOK_ID, key);
        trace::inject(payload.trace, headers);
        Ok(signer)
    }
}

/// Validates the idempotency key as a header value.
///
/// Receivers may trim surrounding spaces or decode non-ASCII bytes differently, which would break the signature.
fn webhook_id(key: &str) -> Result<HeaderValue, AttemptResult> {
    let invalid_key =
        || AttemptResult::invalid("invalid idempotency key: use printable ASCII without leading or trailing spaces");
    let is_printable = key.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
    if key.is_empty() || key.trim().len() != key.len() || !is_printable {
        return Err(invalid_key());
    }
    HeaderValue::try_from(key).map_err(|_| invalid_key())
}

fn guest_header(header: &Header) -> Result<(HeaderName, HeaderValue), AttemptResult> {
    let bad_name = |_| AttemptResult::invalid("message has an invalid header name");
    let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(bad_name)?;
    if is_reserved_header(name.as_str()) {
        return Err(AttemptResult::invalid(format!("header `{name}` is reserved by the host")));
    }
    let bad_value = |_| AttemptResult::invalid(format!("header `{name}` has an invalid value"));
    let value = HeaderValue::from_maybe_shared(header.value.clone()).map_err(bad_value)?;
    Ok((name, value))
}

#[cfg(test)]
mod tests;
