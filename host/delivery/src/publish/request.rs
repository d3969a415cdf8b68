//! Builds the HTTP request for a message and validates the headers set by its flow.

use std::borrow::Cow;

use bytes::Bytes;
use forebay_core::model::event::Header;
use forebay_core::model::message::is_reserved_header;
use forebay_core::model::message::limits::HEADERS_MAX;
use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::url::join;
use forebay_platform::secrets::Secret;
use forebay_platform::trace;
use forebay_store::Payload;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use http::{Method, Request, Uri};
use http_body_util::Full;

use super::sign::{InvalidSecret, sign};

const TENANT: HeaderName = HeaderName::from_static("forebay-tenant");
const WEBHOOK_ID: HeaderName = HeaderName::from_static("webhook-id");
const WEBHOOK_TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
const WEBHOOK_SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");
const USER_AGENT_VALUE: HeaderValue = HeaderValue::from_static(concat!("forebay/", env!("CARGO_PKG_VERSION")));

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

/// Builds the request for `payload`, signed at `now`. It is unsigned if `secrets` is empty.
pub(super) fn build(
    url: &Uri,
    idempotency_header: &HeaderName,
    tenant: &TenantName,
    payload: Payload,
    secrets: &[Secret],
    now: Timestamp,
) -> Result<Request<Full<Bytes>>, BuildRequestError> {
    if payload.headers.len() > HEADERS_MAX {
        return Err(invalid_message(format!("message has more than {HEADERS_MAX} headers")));
    }
    let seconds = now.as_millis().div_euclid(1_000);
    let mut headers = HeaderMap::with_capacity(payload.headers.len() + 7);
    headers.insert(USER_AGENT, USER_AGENT_VALUE);
    headers.insert(TENANT, HeaderValue::from_str(tenant.as_str()).expect("tenants are printable ASCII"));
    if !payload.content_type.is_empty() {
        let content_type = HeaderValue::try_from(payload.content_type);
        headers.insert(
            CONTENT_TYPE,
            content_type.map_err(|_| invalid_message("content type is not a valid header value"))?,
        );
    }
    headers.insert(WEBHOOK_TIMESTAMP, HeaderValue::from(seconds));
    if !secrets.is_empty() {
        headers.insert(WEBHOOK_SIGNATURE, sign(secrets, &payload.idempotency_key, seconds, &payload.body)?);
    }
    let key = webhook_id(payload.idempotency_key)?;
    for header in payload.headers {
        let (name, value) = guest_header(header)?;
        headers.append(name, value);
    }
    let (method, url) = match payload.step {
        None => (Method::POST, url.clone()),
        Some(step) => {
            headers.entry(idempotency_header).or_insert_with(|| key.clone());
            (step.method, join(url, &step.path).map_err(|error| invalid_message(format!("invalid path: {error}")))?)
        }
    };
    headers.insert(WEBHOOK_ID, key);
    trace::inject(payload.trace, &mut headers);
    let mut request = Request::new(Full::new(payload.body));
    *request.method_mut() = method;
    *request.uri_mut() = url;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Validates the idempotency key as a header value.
///
/// Receivers may trim surrounding spaces or decode non-ASCII bytes differently, which would break the signature.
fn webhook_id(key: String) -> Result<HeaderValue, BuildRequestError> {
    let invalid_key =
        || invalid_message("invalid idempotency key: use printable ASCII without leading or trailing spaces");
    let is_printable = key.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
    if key.is_empty() || key.trim().len() != key.len() || !is_printable {
        return Err(invalid_key());
    }
    HeaderValue::try_from(key).map_err(|_| invalid_key())
}

fn guest_header(header: Header) -> Result<(HeaderName, HeaderValue), BuildRequestError> {
    let bad_name = |_| invalid_message("message has an invalid header name");
    let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(bad_name)?;
    if is_reserved_header(name.as_str()) {
        return Err(invalid_message(format!("header `{name}` is reserved by the host")));
    }
    let bad_value = |_| invalid_message(format!("header `{name}` has an invalid value"));
    let value = HeaderValue::from_maybe_shared(header.value).map_err(bad_value)?;
    Ok((name, value))
}

fn invalid_message(text: impl Into<Cow<'static, str>>) -> BuildRequestError {
    BuildRequestError::Message(text.into())
}

#[cfg(test)]
mod tests;
