//! Rules for the parts of a message, whether a flow emits it or an application sends it.
//!
//! A message that passes them can be stored and sent. Errors describe the problem without quoting a value.

use bytes::Bytes;
use http::{HeaderName, HeaderValue};

use super::is_reserved_header;
use crate::model::event::CONTENT_TYPE_BYTES_MAX;
use crate::model::header::Header;

/// Maximum number of custom headers per request. Servers commonly accept about 100 headers in total.
pub const HEADERS_MAX: usize = 64;
const HEADER_NAME_BYTES_MAX: usize = 256;
const HEADER_VALUE_BYTES_MAX: usize = 8 * 1_024;
/// Maximum length of an ordering or idempotency key.
const KEY_BYTES_MAX: usize = 255;

/// Checks that a content type is a non-empty header value.
///
/// # Errors
///
/// A message for the sender, if it is empty, too long or not a header value.
pub fn check_content_type(content_type: String) -> Result<String, String> {
    if HeaderValue::from_str(&content_type).is_err() || content_type.is_empty() {
        return Err("message has an invalid content-type".to_owned());
    }
    if content_type.len() > CONTENT_TYPE_BYTES_MAX {
        let bytes = content_type.len();
        return Err(format!("message content-type is {bytes} bytes long (maximum {CONTENT_TYPE_BYTES_MAX})"));
    }
    Ok(content_type)
}

/// Checks that a header is well-formed and not reserved, and converts its name to lowercase.
///
/// # Errors
///
/// A message for the sender, if the name is reserved, or the name or the value is invalid or too long.
pub fn check_header(name: &str, value: Bytes) -> Result<Header, String> {
    let name_bytes = name.len();
    let value_bytes = value.len();
    if name_bytes > HEADER_NAME_BYTES_MAX || value_bytes > HEADER_VALUE_BYTES_MAX {
        return Err(format!(
            "message header is too long: the name has {name_bytes} bytes (maximum {HEADER_NAME_BYTES_MAX}) and the \
             value {value_bytes} (maximum {HEADER_VALUE_BYTES_MAX})"
        ));
    }
    let name = HeaderName::from_bytes(name.as_bytes()).map_err(|_| "message has an invalid header name")?;
    if is_reserved_header(name.as_str()) {
        return Err(format!("message sets the reserved header `{name}`"));
    }
    if HeaderValue::from_bytes(&value).is_err() {
        return Err(format!("message header `{name}` has an invalid value"));
    }
    Ok(Header { name: name.as_str().to_owned(), value })
}

/// Checks the length of an ordering key.
///
/// # Errors
///
/// A message for the sender, if the key is empty or too long.
pub fn check_ordering_key(key: String) -> Result<String, String> {
    check_key("ordering", key)
}

/// Checks an idempotency key. It is sent as a header value, so it must be visible ASCII.
///
/// # Errors
///
/// A message for the sender, if the key is empty, too long or has any other character.
pub fn check_idempotency_key(key: String) -> Result<String, String> {
    if !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("idempotency key must contain only visible ASCII characters".to_owned());
    }
    check_key("idempotency", key)
}

fn check_key(kind: &str, key: String) -> Result<String, String> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        Ok(key)
    } else {
        Err(format!("{kind} key is {} bytes long (expected 1 to {KEY_BYTES_MAX})", key.len()))
    }
}
