//! Adapts [`Context::fetch`] to the client crates of APIs.
//!
//! Those crates need an HTTP transport that they can own and that is `Send`, whereas a [`Request`] borrows the context.
//! [`Client`] is such a transport. Each of its requests is a *step*: the host sends it and records its outcome.

use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{self, Poll};

use bytes::BufMut;
use futures_util::future::LocalBoxFuture;

use crate::{Body, Context, Failure, Request};

type Fetch = Request<'static, http::Response<Body>>;

impl Context {
    /// Returns a handle for [`fetch`](Self::fetch) that a client crate can keep.
    pub fn client(&self) -> Client {
        Client { destination: None, configure: |request| request }
    }
}

/// Sends each [`http::Request`] as a step, and returns its response whatever the final status.
///
/// It is a `tower::Service` for any [`http_body::Body`], which is read to its end first. For a client with a trait of
/// its own, implement that with [`Self::send`].
#[derive(Debug, Clone)]
pub struct Client {
    destination: Option<&'static str>,
    configure: fn(Fetch) -> Fetch,
}

impl Client {
    /// Sends all requests to this destination, so that their URIs may be paths.
    pub fn destination(self, name: &'static str) -> Self {
        Self { destination: Some(name), ..self }
    }

    /// Sets the options of all requests, as in `client.configure(|request| request.attempts(3))`.
    pub fn configure(self, configure: fn(Fetch) -> Fetch) -> Self {
        Self { configure, ..self }
    }

    /// Sends a request when the result is awaited. Dropping that aborts the request.
    pub fn send(&self, request: http::Request<impl Into<Body>>) -> ResponseFuture {
        let ctx = Context::current();
        let fetch = match self.destination {
            Some(name) => ctx.destination(name).fetch(request),
            None if request.uri().host().is_some() => ctx.fetch(request),
            None => {
                let failure = Failure::reject("the request's URI has no host: use `ctx.client().destination(name)`");
                return ResponseFuture(Box::pin(std::future::ready(Err(failure))));
            }
        };
        ResponseFuture(Box::pin((self.configure)(fetch)))
    }
}

impl<B> tower_service::Service<http::Request<B>> for Client
where
    B: http_body::Body<Error: fmt::Display> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = ClientError;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), ClientError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> ResponseFuture {
        // This panics outside a pack, which `unsafe impl Send for ResponseFuture` relies on.
        Context::current();
        let client = self.clone();
        ResponseFuture(Box::pin(async move {
            let (head, body) = request.into_parts();
            let mut body = pin!(body);
            let mut bytes = Vec::new();
            while let Some(frame) = poll_fn(|cx| body.as_mut().poll_frame(cx)).await {
                let frame =
                    frame.map_err(|error| Failure::reject(format!("failed to read a request's body: {error}")))?;
                bytes.put(frame.into_data().map_err(|_| Failure::reject("a request cannot have trailers"))?);
            }
            client.send(http::Request::from_parts(head, bytes)).0.await
        }))
    }
}

/// The future of a [`Client`].
#[must_use = "a request is not sent unless it is awaited"]
pub struct ResponseFuture(LocalBoxFuture<'static, Result<http::Response<Body>, Failure>>);

// SAFETY: A value is created only after `Context::current` has succeeded. That happens only in a pack, which has no
// other thread to send it to.
unsafe impl Send for ResponseFuture {}

impl Future for ResponseFuture {
    type Output = Result<http::Response<Body>, ClientError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(cx).map_err(ClientError::from)
    }
}

/// A [`Failure`] as a standard error. `?` recovers the failure from any error that has this among its sources, so a
/// cancellation stays one when a client has wrapped it.
#[derive(Debug, Clone)]
pub struct ClientError(Cause);

/// Holds the failure as the source of a [`ClientError`]. A wrapper such as `io::Error` leaves the error that it wraps
/// out of the chain of sources, but includes that error's source.
#[derive(Debug, Clone)]
pub(crate) struct Cause(pub(crate) Failure);

impl From<Failure> for ClientError {
    fn from(failure: Failure) -> Self {
        Self(Cause(failure))
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl Error for ClientError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

impl Error for Cause {}
