//! The three fields in which a request to the API can give a body: `body`, `body_text` and `body_base64`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::value::RawValue;

/// A body, with the content type that its field implies.
pub(super) struct GivenBody {
    pub(super) bytes: Bytes,
    pub(super) content_type: &'static str,
}

/// Why the fields are not a body.
#[derive(Debug, thiserror::Error)]
pub(super) enum BodyError {
    #[error("specify exactly one of `body`, `body_text` and `body_base64`")]
    Several,
    #[error("`body_base64` is not padded base64")]
    MalformedBase64,
}

impl GivenBody {
    /// Decodes the field that is set, if there is one.
    pub(super) fn decode(
        json: Option<Box<RawValue>>,
        text: Option<String>,
        base64: Option<String>,
    ) -> Result<Option<Self>, BodyError> {
        let (bytes, content_type): (Bytes, _) = match (json, text, base64) {
            (None, None, None) => return Ok(None),
            (Some(json), None, None) => (Box::<str>::from(json).into_string().into(), "application/json"),
            (None, Some(text), None) => (text.into(), "text/plain; charset=utf-8"),
            (None, None, Some(text)) => {
                (STANDARD.decode(text).map_err(|_| BodyError::MalformedBase64)?.into(), "application/octet-stream")
            }
            _ => return Err(BodyError::Several),
        };
        Ok(Some(Self { bytes, content_type }))
    }
}
