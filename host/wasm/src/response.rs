//! Validates the HTTP response that a pack gives to a webhook.
//!
//! The same rules apply to a flow's `respond` step (`operation`) and to a constant response in the manifest
//! (`manifest::response`).

use forebay_core::model::header::Header;
use forebay_core::model::message::limits::HEADERS_MAX;
use forebay_core::model::step::StepResponse;
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue};

/// Maximum size of all names and values together. Proxies commonly reject more.
const HEADER_BYTES_MAX: usize = 16 * 1_024;
/// The headers that affect nothing but their own response.
///
/// All tenants share the origin, and browsers and proxies act on an open-ended set of names, many of which begin with
/// `x-`. The last four are those that providers ask for.
const ALLOWED_HEADERS: [&str; 8] = [
    "content-type",
    "content-language",
    "content-disposition",
    "retry-after",
    "validation-token",
    "x-adobesign-clientid",
    "x-hook-secret",
    "x-slack-no-retry",
];

/// Why a response cannot be sent.
///
/// Each message continues a sentence that begins with "the response". None quotes the value of a header.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidResponse {
    #[error("has the status {0} (expected 200 to 599)")]
    Status(u16),
    #[error("has a body, which the status {status} does not allow: remove it, or use 200")]
    UnexpectedBody { status: u16 },
    #[error("has {count} headers (maximum {HEADERS_MAX}) of {bytes} bytes in total (maximum {HEADER_BYTES_MAX})")]
    HeadersTooLarge { count: usize, bytes: usize },
    #[error("has an invalid header name: use letters, digits and `-`")]
    HeaderName,
    #[error("has a line break or another control character in the header `{0}`")]
    HeaderValue(HeaderName),
    #[error("sets the header `{name}`, which only the server may set: use only {}", ALLOWED_HEADERS.join(", "))]
    ReservedHeader { name: HeaderName },
    #[error("has a multipart content type, whose parts could set any header: use another")]
    Multipart,
}

/// Checks that a response can be sent, and converts its header names to lowercase.
pub(super) fn check_response(
    status: u16,
    headers: Vec<(String, Vec<u8>)>,
    body: Vec<u8>,
) -> Result<StepResponse, InvalidResponse> {
    if !(200..=599).contains(&status) {
        return Err(InvalidResponse::Status(status));
    }
    if matches!(status, 204 | 205 | 304) && !body.is_empty() {
        return Err(InvalidResponse::UnexpectedBody { status });
    }
    let count = headers.len();
    let bytes = headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
    if count > HEADERS_MAX || bytes > HEADER_BYTES_MAX {
        return Err(InvalidResponse::HeadersTooLarge { count, bytes });
    }
    let headers = headers.into_iter().map(|(name, value)| check_header(&name, value)).collect::<Result<_, _>>()?;
    Ok(StepResponse::new(status, headers, body))
}

fn check_header(name: &str, value: Vec<u8>) -> Result<Header, InvalidResponse> {
    let Ok(name) = HeaderName::from_bytes(name.as_bytes()) else {
        return Err(InvalidResponse::HeaderName);
    };
    if HeaderValue::from_bytes(&value).is_err() {
        return Err(InvalidResponse::HeaderValue(name));
    }
    if !ALLOWED_HEADERS.contains(&name.as_str()) {
        return Err(InvalidResponse::ReservedHeader { name });
    }
    // A browser applies the headers inside the parts of `multipart/x-mixed-replace`, including `set-cookie`.
    if name == CONTENT_TYPE && String::from_utf8_lossy(&value).to_ascii_lowercase().contains("multipart/") {
        return Err(InvalidResponse::Multipart);
    }
    Ok(Header { name: name.as_str().to_owned(), value: value.into() })
}
