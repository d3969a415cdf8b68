//! Wraps the body of an outbound request, to find out whether hyper has finished sending it.
//!
//! An HTTP/2 server may respond before it has read the request, and the pool must not reuse the connection while that
//! upload continues. hyper does not report this. So the body and each of its chunks hold a clone of one `Arc`, and the
//! upload has ended when all of them have been dropped.

use std::io::IoSlice;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::Buf;
use hyper::body::{Body, Frame, SizeHint};

/// A body, or one of its chunks. h2 takes a whole chunk at once, and drops it when the server's window has let it through.
pub(super) struct Outgoing<T> {
    inner: T,
    unsent: Arc<()>,
}

/// Observes an [`Outgoing`] body.
pub(super) struct Progress(Weak<()>);

impl Progress {
    /// Returns `true` once the whole body has been written, or its stream has been reset.
    pub(super) fn has_ended(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl<B> Outgoing<B> {
    pub(super) fn new(body: B) -> Self {
        Self { inner: body, unsent: Arc::default() }
    }

    pub(super) fn progress(&self) -> Progress {
        Progress(Arc::downgrade(&self.unsent))
    }
}

impl<B: Body + Unpin> Body for Outgoing<B> {
    type Data = Outgoing<B::Data>;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(context);
        polled.map_ok(|frame| frame.map_data(|chunk| Outgoing { inner: chunk, unsent: Arc::clone(&self.unsent) }))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

impl<D: Buf> Buf for Outgoing<D> {
    fn remaining(&self) -> usize {
        self.inner.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.inner.chunk()
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.inner.chunks_vectored(slices)
    }

    fn advance(&mut self, bytes: usize) {
        self.inner.advance(bytes);
    }
}
