//! Hands a response on part by part, for a reader that needs each event as soon as it has arrived.
//!
//! [`ReplyBody::chunk`] instead waits for enough bytes to keep its searches cheap, and leaves short secrets unmasked.

use bytes::Bytes;
use forebay_platform::outbound::BodyError;

use super::ReplyBody;
use super::copy::{End, MaskedText};

/// The rest of a [`ReplyBody`], masked like a whole one.
pub struct BodyParts<'a> {
    body: ReplyBody<'a>,
    /// `None` once the last part has been returned.
    masker: Option<MaskedText>,
}

impl<'a> From<ReplyBody<'a>> for BodyParts<'a> {
    fn from(body: ReplyBody<'a>) -> Self {
        Self { body, masker: Some(MaskedText::default()) }
    }
}

impl BodyParts<'_> {
    /// Waits for more of the body, and returns what is safe to show, which may be nothing. Returns `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails like [`ReplyBody::fill`].
    pub async fn read(&mut self) -> Result<Option<Bytes>, BodyError> {
        let Self { body, masker: Some(masker) } = self else { return Ok(None) };
        body.fill(0).await?;
        if body.is_withheld {
            return Err(BodyError::Withheld);
        }
        let arrived = body.buffer.split();
        masker.extend(&arrived);
        let end = if body.is_complete { End::Reached } else { End::Open };
        let access = &*body.access;
        let part = access.offload_masking(arrived.len(), || masker.take_bytes(access, end, |_| 0)).await;
        if end == End::Reached {
            self.masker = None;
        }
        part.map(Some).ok_or(BodyError::Withheld)
    }
}
