//! Sends the body of a request that has attachments.
//!
//! The attempt itself reads the blobs, and passes small frames to the connection. It therefore knows whether it waits for
//! the object store or for the destination, and a connection that outlives it holds no buffer and no permit.

use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::maybe_done;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::{Response, StatusCode};
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;

use super::timer::Timer;
use crate::blobs::{SplicedBody, Unavailable};

/// Size of the frames, by which the attempt's timer measures progress.
const FRAME_BYTES: usize = 64 * 1024;

/// The body of an attempt. It is sent anew in each hop.
pub(super) struct Upload {
    body: SplicedBody,
    /// Dropping the sender of an unfinished body closes the connection, from which a response may yet have to be read.
    sender: Mutex<Option<mpsc::Sender<Bytes>>>,
}

/// The connection's end of an [`Upload`].
pub(super) struct UploadBody {
    frames: mpsc::Receiver<Bytes>,
    remaining: u64,
}

#[derive(Debug, thiserror::Error)]
#[error("the upload was abandoned")]
pub(super) struct Abandoned;

/// An upload of which the destination has not received everything.
pub(super) struct Incomplete {
    /// The 2xx status with which the destination has accepted the request nevertheless.
    pub(super) accepted_with: Option<u16>,
    pub(super) cause: Interruption,
}

/// The reason why an upload is [`Incomplete`].
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(super) enum Interruption {
    #[error(transparent)]
    Storage(#[from] Unavailable),
    #[error("the connection was closed")]
    Closed,
    #[error("the destination stopped reading it")]
    Stalled,
}

impl Upload {
    pub(super) fn new(body: SplicedBody) -> Self {
        Self { body, sender: Mutex::default() }
    }

    /// Reads the whole body for its signatures, which have to precede it.
    pub(super) async fn read_ahead(&self, mut update: impl FnMut(&[u8]), timer: &Timer) -> Result<(), Unavailable> {
        let _pause = timer.pause();
        let mut parts = self.body.stream();
        while let Some(part) = parts.try_next().await? {
            for frame in part.chunks(FRAME_BYTES) {
                update(frame);
                // Hashing a large part in one go would block the thread's other tasks.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Returns the body for the next hop, which [`Self::send`] fills.
    pub(super) fn open(&self) -> UploadBody {
        let (sender, frames) = mpsc::channel(2);
        *self.sender.lock() = Some(sender);
        UploadBody { frames, remaining: self.body.size() }
    }

    /// Fills the body while waiting for `response`, for as long as `timer` allows. A 2xx response is returned only if
    /// the whole body has been sent, because the flow would otherwise take a partial upload for a success.
    ///
    /// From the outside in, the errors are an incomplete upload, the timer's expiry, and the two of `response` itself.
    pub(super) async fn send<B, E, F>(
        &self,
        response: impl Future<Output = Result<Result<Response<B>, E>, F>>,
        timer: &Timer,
    ) -> Result<Result<Result<Result<Response<B>, E>, F>, Elapsed>, Incomplete> {
        let mut response = pin!(response);
        let mut fill = pin!(maybe_done(self.fill(timer)));
        let answer = timer.limit(async {
            tokio::select! {
                biased;
                answer = &mut response => return Ok(answer),
                () = &mut fill => {}
            }
            match fill.as_mut().output_mut().copied() {
                Some(Err(cause @ Interruption::Storage(_))) => Err(Incomplete { accepted_with: None, cause }),
                // If the connection has ended, the response or its error says why.
                _ => Ok(response.await),
            }
        });
        let answer = match answer.await {
            Ok(answer) => answer?,
            Err(elapsed) => return Ok(Err(elapsed)),
        };
        // A server may accept a request before it has read the body. Any other early answer ends the upload.
        let status = answer.as_ref().ok().and_then(|answer| answer.as_ref().ok()).map(Response::status);
        if let Some(status) = status.filter(StatusCode::is_success) {
            let _ = timer.limit(&mut fill).await;
            let filled = fill.take_output().unwrap_or(Err(Interruption::Stalled));
            filled.map_err(|cause| Incomplete { accepted_with: Some(status.as_u16()), cause })?;
        }
        Ok(Ok(answer))
    }

    async fn fill(&self, timer: &Timer) -> Result<(), Interruption> {
        let sender = self.sender.lock().clone().expect("the body has been opened");
        let mut parts = self.body.stream();
        loop {
            // The wait for the object store is not the destination's fault, so it does not count towards the timeout.
            let pause = timer.pause();
            let Some(part) = parts.next().await.transpose()? else { return Ok(()) };
            drop(pause);
            for frame in part.chunks(FRAME_BYTES) {
                sender.send(Bytes::copy_from_slice(frame)).await.map_err(|_| Interruption::Closed)?;
                timer.advance(frame.len() as u64);
            }
        }
    }

    /// Releases the memory that was reserved for reading the blobs. The result keeps the connection open, so it must be
    /// kept until the response has been read.
    pub(super) fn finish(self) -> Option<mpsc::Sender<Bytes>> {
        self.sender.into_inner()
    }
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = Abandoned;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Abandoned>>> {
        if self.remaining == 0 {
            return Poll::Ready(None);
        }
        let frame = ready!(self.frames.poll_recv(context)).ok_or(Abandoned)?;
        self.remaining -= frame.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(frame))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}
