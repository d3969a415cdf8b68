//! The headers of Events, messages and steps.

use bytes::Bytes;

/// An HTTP header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// Lowercase name.
    pub name: String,
    /// Raw value; not necessarily UTF-8.
    pub value: Bytes,
}
