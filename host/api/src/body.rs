//! JSON representation of bodies and headers, with credentials redacted.

use data_encoding::{BASE64, HEXLOWER};
use forebay_core::model::header::Header;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Maximum number of payload bytes included in a response.
pub const BODY_DISPLAY_BYTES_MAX: usize = 256 * 1_024;

/// Headers that carry credentials. Their values are redacted.
const CREDENTIAL_HEADERS: [&str; 4] = ["authorization", "cookie", "proxy-authorization", "set-cookie"];

/// A payload, possibly truncated.
#[apply(response!)]
#[derive(Eq)]
pub struct Body {
    /// Encoding of `data`.
    pub encoding: Encoding,
    /// The encoded content.
    pub data: String,
    /// Size in bytes before truncation.
    pub bytes: u64,
    /// Whether `data` is truncated.
    pub truncated: bool,
}

/// Encoding of binary data in a JSON string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub enum Encoding {
    /// UTF-8 text.
    #[serde(rename = "utf-8")]
    Utf8,
    /// Base64 with padding.
    #[serde(rename = "base64")]
    Base64,
}

/// An HTTP header.
#[apply(response!)]
#[derive(Eq)]
pub struct HeaderValue {
    /// Header name, in lowercase.
    pub name: String,
    /// Header value with invalid UTF-8 replaced, or null if it is a redacted credential.
    pub value: Option<String>,
}

impl Body {
    /// Encodes up to [`BODY_DISPLAY_BYTES_MAX`] bytes.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        Self::truncated(bytes, BODY_DISPLAY_BYTES_MAX)
    }

    /// Removes the content, and keeps the size. This is for a caller whose token may not see payloads.
    pub fn withhold(&mut self) {
        *self = Self { encoding: Encoding::Utf8, data: String::new(), bytes: self.bytes, truncated: self.bytes > 0 };
    }

    pub(super) fn complete(bytes: &[u8]) -> Self {
        Self::truncated(bytes, usize::MAX)
    }

    fn truncated(bytes: &[u8], bytes_max: usize) -> Self {
        let prefix = &bytes[..bytes.len().min(bytes_max)];
        let (encoding, data) = match std::str::from_utf8(prefix) {
            Ok(text) => (Encoding::Utf8, text.to_owned()),
            // Truncation split a multi-byte character. Drop it instead of falling back to base64.
            Err(error) if error.error_len().is_none() && prefix.len() < bytes.len() => {
                (Encoding::Utf8, String::from_utf8_lossy(&prefix[..error.valid_up_to()]).into_owned())
            }
            Err(_) => (Encoding::Base64, BASE64.encode(prefix)),
        };
        Self { encoding, data, bytes: bytes.len() as u64, truncated: prefix.len() < bytes.len() }
    }
}

impl From<Header> for HeaderValue {
    fn from(header: Header) -> Self {
        let is_credential = CREDENTIAL_HEADERS.contains(&header.name.as_str());
        let value = (!is_credential).then(|| String::from_utf8_lossy(&header.value).into_owned());
        Self { name: header.name, value }
    }
}

/// Formats a SHA-256 digest in hexadecimal.
pub fn hex(digest: [u8; 32]) -> String {
    HEXLOWER.encode(&digest)
}
