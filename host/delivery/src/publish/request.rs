//! The headers of a message's request: those that its flow has set, and those that the host adds.

use std::borrow::Cow;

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

use super::sign::{InvalidSecret, Signer};

const TENANT: HeaderName = HeaderName::from_static("forebay-tenant");
const WEBHOOK_ID: HeaderName = HeaderName::from_static("webhook-id");
const WEBHOOK_TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
pub(super) const WEBHOOK_SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");
/// Number of headers that the host may add to a request.
const HOST_HEADERS_MAX: usize = 9;

/// Error returned when a request cannot be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum BuildRequestError {
    /// The message is invalid, which is permanent. Silently dropping a bad header would hide the mistake from the pack
    /// author.
    #[error("{0}")]
    Message(Cow<'static, str>),
    /// The signing secret is invalid.
    #[error(transparent)]
    Secret(#[from] InvalidSecret),
}

/// Validates and returns the headers that the sender of `payload` has set.
pub(super) fn sender_headers(payload: &Payload) -> Result<HeaderMap, BuildRequestError> {
    if payload.headers.len() > HEADERS_MAX {
        return Err(invalid_message(format!("message has more than {HEADERS_MAX} headers")));
    }
    let mut headers = HeaderMap::with_capacity(payload.headers.len() + HOST_HEADERS_MAX);
    if !payload.content_type.is_empty() {
        let content_type = HeaderValue::try_from(&payload.content_type);
        headers.insert(
            CONTENT_TYPE,
            content_type.map_err(|_| invalid_message("content type is not a valid header value"))?,
        );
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
    ) -> Result<Option<Signer>, BuildRequestError> {
        if hop.is_outside {
            return Ok(None);
        }
        let seconds = now.as_millis().div_euclid(1_000);
        headers.insert(TENANT, HeaderValue::from_str(self.tenant.as_str()).expect("tenants are printable ASCII"));
        headers.insert(WEBHOOK_TIMESTAMP, HeaderValue::from(seconds));
        let signer = (!self.secrets.is_empty()).then(|| Signer::new(self.secrets, &payload.idempotency_key, seconds));
        let signer = signer.transpose()?;
        let key = webhook_id(&payload.idempotency_key)?;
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
fn webhook_id(key: &str) -> Result<HeaderValue, BuildRequestError> {
    let invalid_key =
        || invalid_message("invalid idempotency key: use printable ASCII without leading or trailing spaces");
    let is_printable = key.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
    if key.is_empty() || key.trim().len() != key.len() || !is_printable {
        return Err(invalid_key());
    }
    HeaderValue::try_from(key).map_err(|_| invalid_key())
}

fn guest_header(header: &Header) -> Result<(HeaderName, HeaderValue), BuildRequestError> {
    let bad_name = |_| invalid_message("message has an invalid header name");
    let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(bad_name)?;
    if is_reserved_header(name.as_str()) {
        return Err(invalid_message(format!("header `{name}` is reserved by the host")));
    }
    let bad_value = |_| invalid_message(format!("header `{name}` has an invalid value"));
    let value = HeaderValue::from_maybe_shared(header.value.clone()).map_err(bad_value)?;
    Ok((name, value))
}

fn invalid_message(text: impl Into<Cow<'static, str>>) -> BuildRequestError {
    BuildRequestError::Message(text.into())
}

#[cfg(test)]
mod tests;
