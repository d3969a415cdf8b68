//! The body of a response as it arrives, still compressed. It wraps hyper's body, and decides what becomes of the
//! connection when the response ends.
//!
//! An HTTP/1.1 request uses a *shared* hyper client, which reuses connections by itself. A request that may use HTTP/2
//! has borrowed an *exclusive* client with a single connection (see `pool`), which the body returns or closes. Such a
//! request also *paces* its connection: it lets the socket be read only when the body is waiting for more (see
//! `meter`). Otherwise hyper would buffer whatever an HTTP/2 server sends.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{Response, Version};
use hyper::body::{Body, Frame, Incoming, SizeHint};

use super::meter::InUse;
use super::{BodyError, root_cause};

/// What becomes of a connection when its response ends.
pub(super) enum Reuse {
    /// The connection belongs to a shared client, so hyper decides. Another request may get it before this body is
    /// dropped.
    Shared,
    /// The connection is exclusive, and this function returns its client to the pool.
    Release(Box<dyn FnOnce() + Send>),
    /// The connection is exclusive, and is closed.
    Never,
}

impl Reuse {
    /// Returns `true` if the request has the connection to itself, and paces it.
    pub(super) fn is_exclusive(&self) -> bool {
        !matches!(self, Self::Shared)
    }

    /// Rules out another request on an exclusive connection.
    pub(super) fn forbid(&mut self) {
        if self.is_exclusive() {
            *self = Self::Never;
        }
    }
}

/// The body of a response, still in its content codings.
pub struct IncomingBody {
    body: Incoming,
    is_http2: bool,
    /// `None` once the body has ended.
    connection: Option<InUse>,
    reuse: Reuse,
}

impl IncomingBody {
    pub(super) fn wrap(response: Response<Incoming>, connection: Option<InUse>, reuse: Reuse) -> Response<Self> {
        let is_http2 = response.version() == Version::HTTP_2;
        response.map(|body| Self { body, is_http2, connection, reuse })
    }

    /// Releases or closes the connection, unless that has been done already.
    fn finish(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        match std::mem::replace(&mut self.reuse, Reuse::Never) {
            Reuse::Shared => {}
            Reuse::Release(release) => {
                // Dropping the guard ends the pacing. That must happen before the release, or it would affect the next
                // request.
                drop(connection);
                release();
            }
            Reuse::Never => connection.close(),
        }
    }
}

impl From<Incoming> for IncomingBody {
    fn from(body: Incoming) -> Self {
        Self { body, is_http2: false, connection: None, reuse: Reuse::Shared }
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) else {
            if let Some(connection) = &self.connection
                && self.reuse.is_exclusive()
            {
                connection.request_more(context.waker());
            }
            return Poll::Pending;
        };
        Poll::Ready(match frame {
            Some(Ok(frame)) => {
                // The meter limits what a connection may read without delivering data. It fails a server that floods
                // the host with tiny chunks.
                if let (Some(connection), Some(data)) = (&self.connection, frame.data_ref())
                    && let Err(flooded) = connection.record_chunk(data.len())
                {
                    return Poll::Ready(Some(Err(BodyError::Interrupted(flooded.to_string()))));
                }
                Some(Ok(frame))
            }
            Some(Err(error)) => Some(Err(BodyError::Interrupted(root_cause(&error).to_string()))),
            // hyper takes a reset with the code NO_ERROR for the end of the body, even in the middle of it.
            None if self.is_http2 && !self.body.is_end_stream() && self.body.size_hint().exact() != Some(0) => {
                Some(Err(BodyError::Interrupted("the server has reset the HTTP/2 stream".to_owned())))
            }
            None => {
                self.finish();
                None
            }
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for IncomingBody {
    fn drop(&mut self) {
        // The rest of an abandoned response could still arrive, and would hold up the next request.
        if !self.body.is_end_stream() {
            self.reuse.forbid();
        }
        self.finish();
    }
}
