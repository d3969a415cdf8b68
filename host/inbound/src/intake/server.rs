//! The accept loop, connection limits, timeouts and graceful shutdown.
//!
//! Invariants:
//! - A new connection is always served. At the limit, an old one is evicted (ADM-8).
//! - Eviction never drops a connection silently (ADM-2): a complete request gets its normal response, and any other
//!   client is sent a `503`. Eviction never waits for the peer.
//! - Every wait on a peer has a timeout: slow headers, idle connections and unread responses.
//! - During shutdown every request gets a response. Complete requests are processed normally. New requests, and those
//!   still incomplete after [`SHUTDOWN_BODY_GRACE`], get a `503`. Connections are then closed gracefully.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use forebay_platform::env;
use forebay_platform::listener::{Listener, Stream};
use forebay_platform::rate_limited_log::RateLimitedLog;
use futures_util::FutureExt;
use http::HeaderValue;
use http::header::CONNECTION;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::admit::Intake;
use super::connections::{ConnectionSlot, Connections};

/// Maximum size of a request head. Also caps each connection's buffer.
pub(super) const HEAD_BYTES_MAX: usize = 32 * 1024;

/// Timeout for reading a request head. Also acts as the idle timeout.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Age at which a connection is closed gracefully.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(600);

/// Maximum evicted connections that have yet to close. Beyond it, new connections wait in the listen backlog.
pub(super) const EVICTING_MAX: usize = 64;

/// Time allowed for a closing connection to write its final response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after an accept error, such as file descriptor exhaustion.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Time allowed for incomplete bodies at shutdown. Nearly finished uploads succeed, but slow ones cannot stall it.
const SHUTDOWN_BODY_GRACE: Duration = Duration::from_secs(1);

/// Connection limits and the shutdown grace period.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServerLimits {
    /// Maximum number of connections served at once.
    pub(super) connections_max: usize,
    /// Time allowed for incomplete bodies at shutdown.
    pub(super) body_grace: Duration,
}

impl ServerLimits {
    pub(super) fn new(connections_max: usize) -> Self {
        Self { connections_max, body_grace: SHUTDOWN_BODY_GRACE }
    }
}

/// Serves until `stop` is cancelled, then drains and returns.
pub(super) async fn run(listener: Listener, intake: Arc<Intake>, limits: ServerLimits, stop: CancellationToken) {
    let closing = CancellationToken::new();
    let connections = TaskTracker::new();
    let shutdown = async {
        stop.cancelled().await;
        if !intake.drain(limits.body_grace).await {
            tracing::warn!("intake drain timed out with webhooks still being written");
        }
        closing.cancel();
    };
    // Keep accepting during the drain, so that new clients get a `503` with `Retry-After`.
    tokio::join!(accept_loop(&listener, &intake, limits, &closing, &connections), shutdown);
    drop(listener);
    connections.close();
    // Connections that outlast this timeout belong to peers that are not reading.
    let _ = timeout_at(env::deadline(CLOSE_TIMEOUT), connections.wait()).await;
}

async fn accept_loop(
    listener: &Listener,
    intake: &Arc<Intake>,
    limits: ServerLimits,
    closing: &CancellationToken,
    connections: &TaskTracker,
) {
    let descriptors = Arc::new(Semaphore::new(limits.connections_max + EVICTING_MAX));
    let metrics = &intake.metrics;
    let slots = Connections::new(limits.connections_max, metrics.connections.clone(), metrics.evicted.clone());
    let accept_log = RateLimitedLog::default();
    let accept = async {
        loop {
            let descriptor = descriptors.clone().acquire_owned().await.expect("the semaphore is never closed");
            match listener.accept().await {
                Ok((stream, _)) => {
                    let (slot, intake, closing) = (slots.insert(), intake.clone(), closing.clone());
                    let task = async move {
                        serve_connection(stream, &slot, &intake, &closing).await;
                        drop(descriptor);
                    };
                    drop(env::spawn("intake connection", connections.track_future(task)));
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    if accept_log.should_log(intake.monotonic()) {
                        tracing::warn!(%error, "failed to accept connection; retrying");
                    }
                    env::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    };
    tokio::select! {
        () = closing.cancelled() => {}
        () = accept => {}
    }
}

/// Returns whether an accept error affects only the incoming connection rather than the listener.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionRefused
    )
}

async fn serve_connection(mut stream: Stream, slot: &ConnectionSlot, intake: &Intake, closing: &CancellationToken) {
    match serve_requests(&mut stream, slot, intake, closing).await {
        // A request may be on its way. The write fails if the peer has stopped reading or is still in its TLS handshake.
        None => drop(stream.write(&intake.eviction_notice()).now_or_never()),
        Some(Err(error)) if error.is_parse() => intake.metrics.malformed.increment(1),
        // Other errors are ordinary client behavior: disconnects and timeouts.
        Some(_) => {}
    }
}

/// Serves HTTP until the connection ends. Returns `None` if it was evicted with no request to respond to.
async fn serve_requests(
    stream: &mut Stream,
    slot: &ConnectionSlot,
    intake: &Intake,
    closing: &CancellationToken,
) -> Option<hyper::Result<()>> {
    let service = service_fn(move |request| async move {
        slot.begin_request();
        let mut response = intake.handle(request, slot).await;
        if !slot.end_request() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok::<_, Infallible>(response)
    });
    let mut connection = pin!(http_builder().serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        () = slot.eviction.cancelled() => if !slot.is_handling() {
            return None;
        },
        () = env::sleep(CONNECTION_AGE_MAX) => {}
        result = connection.as_mut() => return Some(result),
        () = closing.cancelled() => {}
    }
    connection.as_mut().graceful_shutdown();
    let mut eviction = pin!(slot.eviction.cancelled());
    let close = poll_fn(|context| match connection.as_mut().poll(context) {
        // The response has been offered to the socket, so the connection is only waiting for the peer.
        Poll::Pending if !slot.is_handling() => eviction.as_mut().poll(context).map(Ok),
        poll => poll,
    });
    // Allow the full deadline, since a request may have just started.
    Some(timeout_at(env::deadline(intake.deadline() + CLOSE_TIMEOUT), close).await.unwrap_or(Ok(())))
}

fn http_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        // A client may shut down its write side after the request and still read the response.
        .half_close(true);
    builder
}
