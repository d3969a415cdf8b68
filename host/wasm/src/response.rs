//! The rules for a response to a webhook, whether a flow gives it or the manifest declares it.

use forebay_core::model::event::Header;
use forebay_core::model::message::limits::HEADERS_MAX;
use forebay_core::model::step::StepResponse;
use http::{HeaderName, HeaderValue};

/// Maximum size of all names and values together. Proxies commonly reject more.
const HEADER_BYTES_MAX: usize = 16 * 1_024;
/// Headers that describe the connection or the framing, which only the server knows.
const SERVER_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-authenticate",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Checks that a response can be sent, and converts its header names to lowercase.
///
/// An error continues a sentence that begins with "the response". It never quotes a value.
pub(super) fn check_response(
    status: u16,
    headers: Vec<(String, Vec<u8>)>,
    body: Vec<u8>,
) -> Result<StepResponse, String> {
    if !(200..=599).contains(&status) {
        return Err(format!("has the status {status} (expected 200 to 599)"));
    }
    if matches!(status, 204 | 205 | 304) && !body.is_empty() {
        return Err(format!("has a body, which the status {status} does not allow: remove it, or use 200"));
    }
    let count = headers.len();
    let bytes = headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>();
    if count > HEADERS_MAX || bytes > HEADER_BYTES_MAX {
        return Err(format!(
            "has {count} headers (maximum {HEADERS_MAX}) of {bytes} bytes in total (maximum {HEADER_BYTES_MAX})"
        ));
    }
    let headers = headers.into_iter().map(|(name, value)| check_header(&name, value)).collect::<Result<_, _>>()?;
    Ok(StepResponse::new(status, headers, body))
}

fn check_header(name: &str, value: Vec<u8>) -> Result<Header, String> {
    let Ok(name) = HeaderName::from_bytes(name.as_bytes()) else {
        return Err("has an invalid header name: use letters, digits and `-`".to_owned());
    };
    if SERVER_HEADERS.contains(&name.as_str()) {
        return Err(format!("sets the header `{name}`, which only the server may set: remove it"));
    }
    if HeaderValue::from_bytes(&value).is_err() {
        return Err(format!("has a line break or another control character in the header `{name}`"));
    }
    Ok(Header { name: name.as_str().to_owned(), value: value.into() })
}
