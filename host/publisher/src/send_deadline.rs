//! The last check that a request may still be sent, made just before it is written.
//!
//! A host sends only the messages of the shards that it has leased. Its leases are valid only until its latest
//! heartbeat in the database expires. The store checks the lease when it records the start of an attempt, but payload
//! loading, DNS and connecting come afterwards. A host that stalls there beyond its heartbeat must not send: the
//! shard's next owner has marked the attempt uncertain, and an operator may have cancelled the message since. A message
//! that expired during the stall must not be sent either.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use forebay_platform::env::Clock;
use http::{Method, Request};
use http_body_util::{Either, Full};
use hyper::body::{Body, Frame, SizeHint};

use super::upload::UploadBody;

/// The earlier of the end of the host's heartbeat and a message's expiry, measured by [`Clock::monotonic`].
///
/// Each heartbeat extends the deadline, so that is read again on every check.
#[derive(Clone)]
pub struct SendDeadline {
    lease_deadline: Arc<dyn Fn() -> Duration + Send + Sync>,
    /// Earliest time at which the message may have expired.
    expires: Option<Duration>,
    clock: Arc<dyn Clock>,
}

/// Reason why a message may no longer be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum DeadlineExceeded {
    /// The host's heartbeat may have expired, and with it its leases.
    #[error("shard lease expired before the request was sent")]
    Lease,
    /// The message may have expired.
    #[error("message expired before the request was sent")]
    Expiry,
}

impl SendDeadline {
    /// Creates a deadline from a function that returns the current lease deadline.
    pub fn new(lease_deadline: impl Fn() -> Duration + Send + Sync + 'static, clock: Arc<dyn Clock>) -> Self {
        Self { lease_deadline: Arc::new(lease_deadline), expires: None, clock }
    }

    /// Adds a message's expiry, in monotonic time.
    pub(super) fn with_expiry(self, expires: Option<Duration>) -> Self {
        Self { expires, ..self }
    }

    /// Returns the time remaining, or which deadline has passed.
    pub(super) fn remaining(&self) -> Result<Duration, DeadlineExceeded> {
        let deadline = (self.lease_deadline)();
        let now = self.clock.monotonic();
        let message_remaining = self.expires.map_or(Duration::MAX, |expires| expires.saturating_sub(now));
        if message_remaining.is_zero() {
            return Err(DeadlineExceeded::Expiry);
        }
        let lease_remaining = deadline.saturating_sub(now);
        if lease_remaining.is_zero() {
            return Err(DeadlineExceeded::Lease);
        }
        Ok(lease_remaining.min(message_remaining))
    }
}

/// A request body that fails if it is first polled after the send deadline.
///
/// hyper polls the body after encoding the head but before writing it, so an error here means that nothing is sent.
/// hyper never polls an empty body. After the deadline, an empty body therefore reports itself as non-empty to force a
/// poll. A `Content-Length` header would override that, so the request must not have one.
pub(super) struct DeadlineBody {
    body: Either<Full<Bytes>, UploadBody>,
    send_deadline: Option<SendDeadline>,
    /// Whether to send the length even of an empty body. Some servers respond with 411 otherwise.
    requires_length: bool,
}

impl DeadlineBody {
    pub(super) fn wrap(
        request: Request<Either<Full<Bytes>, UploadBody>>,
        send_deadline: SendDeadline,
    ) -> Request<Self> {
        let requires_length = [Method::POST, Method::PUT, Method::PATCH].contains(request.method());
        request.map(|body| Self { body, send_deadline: Some(send_deadline), requires_length })
    }

    fn is_overdue(&self) -> bool {
        self.send_deadline.as_ref().is_some_and(|send_deadline| send_deadline.remaining().is_err())
    }
}

impl Body for DeadlineBody {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        // Check only the first poll; afterwards the request is already being sent.
        if let Some(send_deadline) = self.send_deadline.take()
            && let Err(reason) = send_deadline.remaining()
        {
            return Poll::Ready(Some(Err(reason.into())));
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        // A body that has been polled has given up its deadline, and hyper already knows its length.
        // hyper omits `Content-Length` for a body that has ended from the start, so such a body must claim otherwise.
        let length_pending = self.requires_length && self.send_deadline.is_some();
        self.body.is_end_stream() && !length_pending && !self.is_overdue()
    }

    fn size_hint(&self) -> SizeHint {
        // The length must be exact: for GET and HEAD, hyper takes an unknown length to be zero.
        if self.body.is_end_stream() && self.is_overdue() { SizeHint::with_exact(1) } else { self.body.size_hint() }
    }
}
