//! The bodies of requests and responses.
//!
//! A [`Body`] may refer to *blobs*, which are bodies in the host's object store. The host inserts their bytes when it
//! sends the request, so they never have to fit in the flow's memory.

use std::borrow::Cow;
use std::convert::Infallible;
use std::fmt;
use std::pin::Pin;
use std::task::{self, Poll};

use bytes::Bytes;
use http_body::{Frame, SizeHint};

use crate::Blob;

/// The body of a request or response: bytes in memory, a [`Blob`], or a sequence of both.
///
/// A response's body can be used as that of a request, wherever it is kept.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Body {
    pub(crate) bytes: Vec<u8>,
    /// Each blob, with the number of `bytes` that precede it.
    pub(crate) blobs: Vec<(usize, Blob)>,
}

impl Body {
    /// Returns the size in bytes, including blobs.
    pub fn size(&self) -> u64 {
        self.blobs.iter().fold(self.bytes.len() as u64, |size, (_, blob)| size.saturating_add(blob.size))
    }

    /// Returns the blob, if that is all that the body consists of.
    pub fn blob(&self) -> Option<&Blob> {
        match self.blobs.as_slice() {
            [(_, blob)] if self.bytes.is_empty() => Some(blob),
            _ => None,
        }
    }

    /// Returns the whole body, [reading](Blob::read) its blobs.
    pub fn bytes(&self) -> Cow<'_, [u8]> {
        if self.blobs.is_empty() {
            return Cow::Borrowed(&self.bytes);
        }
        if let Some(blob) = self.blob() {
            return Cow::Owned(blob.read());
        }
        let mut whole = Vec::new();
        let mut copied = 0;
        for (position, blob) in &self.blobs {
            whole.extend_from_slice(&self.bytes[copied..*position]);
            whole.extend(blob.read());
            copied = *position;
        }
        whole.extend_from_slice(&self.bytes[copied..]);
        Cow::Owned(whole)
    }

    /// Adds bytes or a blob at the end.
    pub fn append(&mut self, other: impl Into<Self>) {
        let Self { bytes, blobs } = other.into();
        self.blobs.extend(blobs.into_iter().map(|(position, blob)| (self.bytes.len() + position, blob)));
        self.bytes.extend(bytes);
    }
}

/// Omits the content, so that formatting a [`Failure`](crate::Failure) does not put it in a log.
impl fmt::Debug for Body {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Body").field("size", &self.size()).finish_non_exhaustive()
    }
}

/// Yields a blob in parts, so that a client can stream one that does not fit in memory.
impl http_body::Body for Body {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut task::Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        const FRAME_BYTES: u64 = 1 << 20;
        if self.size() == 0 {
            return Poll::Ready(None);
        }
        // The frame is the whole body, unless that is a single blob. Then the rest of the blob stays for the next call.
        let mut part = std::mem::take(&mut *self);
        if let Some(blob) = part.blob() {
            *self = blob.range(FRAME_BYTES..).into();
            part = blob.range(..FRAME_BYTES).into();
        }
        Poll::Ready(Some(Ok(Frame::data(part.into()))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.size())
    }
}

macro_rules! from_bytes {
    ($($source:ty),+) => {$(
        impl From<$source> for Body {
            fn from(bytes: $source) -> Self {
                Self { bytes: bytes.into(), blobs: Vec::new() }
            }
        }
    )+};
}

from_bytes!(Vec<u8>, &[u8], Cow<'_, [u8]>, String, &str, Bytes);

impl<const N: usize> From<&[u8; N]> for Body {
    fn from(bytes: &[u8; N]) -> Self {
        bytes.as_slice().into()
    }
}

impl From<()> for Body {
    fn from((): ()) -> Self {
        Self::default()
    }
}

impl<T: Into<Self>> From<Option<T>> for Body {
    fn from(body: Option<T>) -> Self {
        body.map(T::into).unwrap_or_default()
    }
}

impl From<Blob> for Body {
    fn from(blob: Blob) -> Self {
        Self { bytes: Vec::new(), blobs: vec![(0, blob)] }
    }
}

impl From<&Blob> for Body {
    fn from(blob: &Blob) -> Self {
        blob.clone().into()
    }
}

/// [Reads](Blob::read) the body's blobs.
impl From<Body> for Vec<u8> {
    fn from(body: Body) -> Self {
        if body.blobs.is_empty() { body.bytes } else { body.bytes().into_owned() }
    }
}

/// [Reads](Blob::read) the body's blobs.
impl From<Body> for Bytes {
    fn from(body: Body) -> Self {
        Vec::from(body).into()
    }
}
