//! Rules for the parts of a message, whether a flow emits it or an application sends it.
//!
//! A message that passes them can be stored and sent. Errors describe the problem without quoting a value.

use bytes::Bytes;
use http::{HeaderName, HeaderValue};

use super::is_reserved_header;
use crate::model::event::CONTENT_TYPE_BYTES_MAX;
use crate::model::header::Header;
use crate::model::query::{QUERY_BYTES_MAX, QUERY_HEADER};

/// Maximum number of custom headers per request. Servers commonly accept about 100 headers in total.
pub const HEADERS_MAX: usize = 64;
const HEADER_NAME_BYTES_MAX: usize = 256;
const HEADER_VALUE_BYTES_MAX: usize = 8 * 1_024;
/// Maximum length of an ordering or idempotency key.
const KEY_BYTES_MAX: usize = 255;

/// The reason why a part of a message is invalid. The text is shown to the sender.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessagePartError {
    /// The content type is empty, or is not a header value.
    #[error("message has an invalid content-type")]
    InvalidContentType,
    /// The content type has this many bytes, which is too long.
    #[error("message content-type is {0} bytes long (maximum {CONTENT_TYPE_BYTES_MAX})")]
    ContentTypeTooLong(usize),
    /// The name or the value of a header is too long.
    #[error(
        "message header is too long: the name has {name_bytes} bytes (maximum {HEADER_NAME_BYTES_MAX}) and the value \
         {value_bytes} (maximum {HEADER_VALUE_BYTES_MAX})"
    )]
    HeaderTooLong {
        /// The length of the name.
        name_bytes: usize,
        /// The length of the value.
        value_bytes: usize,
    },
    /// The name of a header is malformed.
    #[error("message has an invalid header name")]
    InvalidHeaderName,
    /// Only the host may set this header.
    #[error("message sets the reserved header `{0}`")]
    ReservedHeader(HeaderName),
    /// The value of this header is malformed.
    #[error("message header `{0}` has an invalid value")]
    InvalidHeaderValue(HeaderName),
    /// The idempotency key cannot be sent as a header value.
    #[error("idempotency key must contain only visible ASCII characters")]
    InvalidIdempotencyKey,
    /// A key is empty or too long.
    #[error("{kind} key is {bytes} bytes long (expected 1 to {KEY_BYTES_MAX})")]
    KeyLength {
        /// Which key it is: `ordering` or `idempotency`.
        kind: &'static str,
        /// The length of the key.
        bytes: usize,
    },
}

/// Checks that a content type is a non-empty header value.
///
/// # Errors
///
/// Fails if the content type is empty, too long or not a header value.
pub fn check_content_type(content_type: String) -> Result<String, MessagePartError> {
    if HeaderValue::from_bytes(content_type.as_bytes()).is_err() || content_type.is_empty() {
        return Err(MessagePartError::InvalidContentType);
    }
    if content_type.len() > CONTENT_TYPE_BYTES_MAX {
        return Err(MessagePartError::ContentTypeTooLong(content_type.len()));
    }
    Ok(content_type)
}

/// Checks that a header is well-formed and not reserved, and converts its name to lowercase.
///
/// # Errors
///
/// Fails if the name is reserved, or the name or the value is invalid or too long.
pub fn check_header(name: &str, value: Bytes) -> Result<Header, MessagePartError> {
    let name_bytes = name.len();
    let value_bytes = value.len();
    // A flow can pass on the query of any event.
    let value_bytes_max = if name == QUERY_HEADER { QUERY_BYTES_MAX } else { HEADER_VALUE_BYTES_MAX };
    if name_bytes > HEADER_NAME_BYTES_MAX || value_bytes > value_bytes_max {
        return Err(MessagePartError::HeaderTooLong { name_bytes, value_bytes });
    }
    check_received_header(name, value)
}

/// Like [`check_header`], for a header whose size intake has already bounded.
///
/// # Errors
///
/// Fails if the name is reserved, or the name or the value is invalid.
pub fn check_received_header(name: &str, value: Bytes) -> Result<Header, MessagePartError> {
    let name = HeaderName::from_bytes(name.as_bytes()).map_err(|_| MessagePartError::InvalidHeaderName)?;
    if is_reserved_header(name.as_str()) {
        return Err(MessagePartError::ReservedHeader(name));
    }
    if HeaderValue::from_bytes(&value).is_err() {
        return Err(MessagePartError::InvalidHeaderValue(name));
    }
    Ok(Header { name: name.as_str().to_owned(), value })
}

/// Checks the length of an ordering key.
///
/// # Errors
///
/// Fails if the key is empty or too long.
pub fn check_ordering_key(key: String) -> Result<String, MessagePartError> {
    check_key("ordering", key)
}

/// Checks an idempotency key. It is sent as a header value, so it must be visible ASCII.
///
/// # Errors
///
/// Fails if the key is empty, too long or has any other character.
pub fn check_idempotency_key(key: String) -> Result<String, MessagePartError> {
    if !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(MessagePartError::InvalidIdempotencyKey);
    }
    check_key("idempotency", key)
}

fn check_key(kind: &'static str, key: String) -> Result<String, MessagePartError> {
    if (1..=KEY_BYTES_MAX).contains(&key.len()) {
        Ok(key)
    } else {
        Err(MessagePartError::KeyLength { kind, bytes: key.len() })
    }
}
