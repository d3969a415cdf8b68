//! The HTTP/1.1 accept loop of the intake and admin listeners, with timeouts and graceful shutdown.
//!
//! Invariants:
//! - A new connection is always served. At the limit, an old one is evicted.
//! - On eviction, a request that is being handled gets its normal response, and any other client is sent a prepared
//!   response, the *eviction notice*. Eviction never waits for the peer.
//! - Every wait on a peer has a timeout: slow headers, idle connections and unread responses. Handlers limit the time
//!   that they take themselves, including the time for reading a body.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use futures_util::FutureExt;
use http::header::CONNECTION;
use http::{HeaderValue, Request};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics::{Counter, Gauge};
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::time::{sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::connections::{Connection, Connections};
use super::socket::{Listener, Stream};
use crate::env;
use crate::rate_limited_log::RateLimitedLog;

/// Maximum size of a request head. Also caps each connection's buffer.
pub const HEAD_BYTES_MAX: usize = 32 * 1024;

/// Timeout for reading a request head. Also acts as the idle timeout.
pub const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(20);

/// Age at which a connection is closed gracefully.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(600);

/// Maximum evicted connections that have yet to close. Beyond it, new connections wait in the listen backlog.
const EVICTING_MAX: usize = 48;

/// Time allowed for a closing connection to write its final response.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after an accept error, such as file descriptor exhaustion.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Time for which a client may leave a response unread. One that keeps reading gets longer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// How a listener treats its connections.
pub struct ServeOptions {
    /// Maximum number of open connections.
    pub connections_max: usize,
    /// Whether a client may shut down its write side after a request and still read the response. If not, the end of
    /// the stream counts as a disconnect, which cancels the handler.
    pub half_close: bool,
    /// Time for which a new connection outlasts its eviction, so that a request that has already arrived is read. It
    /// lets a listener with a low limit answer a burst, but slows the eviction of a flood.
    pub eviction_grace: Option<Duration>,
    /// Returns the raw response for a connection that is evicted between requests. The client may just have sent one,
    /// and this can tell it to try again.
    pub eviction_notice: Box<dyn Fn() -> Vec<u8> + Send + Sync>,
    /// Where the connections are counted.
    pub metrics: ConnectionMetrics,
}

/// The metrics of one listener.
#[derive(Clone)]
pub struct ConnectionMetrics {
    /// Open connections.
    pub open: Gauge,
    /// Connections closed to make room for newer ones.
    pub evicted: Counter,
    /// Connections closed because of invalid HTTP or oversized headers.
    pub malformed: Counter,
}

impl ConnectionMetrics {
    /// Returns metrics that are not recorded.
    pub fn noop() -> Self {
        Self { open: Gauge::noop(), evicted: Counter::noop(), malformed: Counter::noop() }
    }
}

/// Returns the most file descriptors that [`serve`] uses: one for each open connection, and for each evicted one that
/// has yet to close. Connections that a handler has transferred to a separate quota are not included.
pub fn descriptors(connections_max: usize) -> usize {
    connections_max + connections_max.min(EVICTING_MAX)
}

/// Serves until `stop` is cancelled, then completes the requests in flight and closes all connections.
///
/// Each request has its `Arc<Connection>` as an extension. The router's handlers must limit their own time.
pub async fn serve(listener: Listener, router: Router, options: ServeOptions, stop: CancellationToken) {
    let descriptors = Arc::new(Semaphore::new(descriptors(options.connections_max)));
    let ConnectionMetrics { open, evicted, .. } = options.metrics.clone();
    let connections = Connections::new(options.connections_max, open, evicted);
    let server = Arc::new(Server { router, options, stop: stop.clone() });
    let tasks = TaskTracker::new();
    let started_at = env::instant();
    let accept_log = RateLimitedLog::default();
    let accept = async {
        loop {
            let descriptor = descriptors.clone().acquire_owned().await.expect("the semaphore is never closed");
            match listener.accept(WRITE_TIMEOUT).await {
                Ok((stream, peer)) => {
                    let task = server.clone().serve_connection(stream, connections.insert(peer, descriptor));
                    drop(env::spawn("connection", tasks.track_future(task)));
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    if accept_log.should_log(started_at.elapsed()) {
                        tracing::warn!(%error, "failed to accept connection; retrying");
                    }
                    env::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = accept => {}
    }
    drop(listener);
    tasks.close();
    tasks.wait().await;
}

/// Returns whether an accept error affects only the incoming connection rather than the listener.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionRefused
    )
}

/// The state that the tasks of all connections share.
struct Server {
    router: Router,
    options: ServeOptions,
    stop: CancellationToken,
}

impl Server {
    async fn serve_connection(self: Arc<Self>, mut stream: Stream, connection: Arc<Connection>) {
        match self.serve_requests(&mut stream, &connection).await {
            // The connection was evicted between requests. One may be on its way, so the client gets the notice. The
            // write is tried only once, and fails if the peer has stopped reading or is in its TLS handshake.
            None => drop(stream.write(&(self.options.eviction_notice)()).now_or_never()),
            Some(Err(error)) if error.is_parse() => self.options.metrics.malformed.increment(1),
            // Other errors are ordinary client behavior: disconnects and timeouts.
            Some(_) => {}
        }
    }

    /// Serves HTTP until the connection ends. Returns `None` if it was evicted with no request to respond to.
    async fn serve_requests(&self, stream: &mut Stream, connection: &Arc<Connection>) -> Option<hyper::Result<()>> {
        let service = service_fn(move |mut request: Request<Incoming>| async move {
            connection.begin_request();
            request.extensions_mut().insert(Arc::clone(connection));
            let Ok(mut response) = self.router.clone().oneshot(request).await;
            if !connection.end_request() {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        });
        let http = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_READ_TIMEOUT)
            .max_buf_size(HEAD_BYTES_MAX)
            .half_close(self.options.half_close)
            .serve_connection(TokioIo::new(stream), service);
        let mut http = pin!(http);
        let grace_ends_at = self.options.eviction_grace.map(env::deadline);
        let evicted = async {
            connection.evicted().await;
            if let Some(deadline) = grace_ends_at {
                sleep_until(deadline).await;
                // On a busy machine, the grace period may end before the socket has been read once.
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = evicted => if !connection.is_handling() {
                return None;
            },
            () = env::sleep(CONNECTION_AGE_MAX) => {}
            result = http.as_mut() => return Some(result),
            () = self.stop.cancelled() => {}
        }
        // The connection is too old, was evicted during a request, or the listener is stopping. It finishes its current
        // request and then closes.
        http.as_mut().graceful_shutdown();
        let mut eviction = pin!(connection.evicted());
        let mut close = poll_fn(|context| match http.as_mut().poll(context) {
            // The response has been offered to the socket, so the connection is only waiting for the peer. An eviction
            // must not wait for that, and ends the connection at once.
            Poll::Pending if !connection.is_handling() => eviction.as_mut().poll(context).map(Ok),
            poll => poll,
        });
        // Only time spent waiting for the peer counts towards the timeout. At most one request remains to be handled.
        loop {
            let was_handling = connection.is_handling();
            match timeout_at(env::deadline(CLOSE_TIMEOUT), &mut close).await {
                Ok(result) => return Some(result),
                Err(_) if was_handling || connection.is_handling() => {}
                Err(_) => return Some(Ok(())),
            }
        }
    }
}
