//! HTTP/1.1 accept loop for the admin listener, with connection limits and timeouts.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use forebay_platform::env;
use forebay_platform::listener::{Listener, Stream};
use http::{HeaderValue, header};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::connections::{ConnectionLimiter, ConnectionSlot};

/// Time limit for an authenticated client to send request headers. Also serves as the idle timeout.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for an anonymous client to send the headers of its first request.
///
/// The client then gets twice as long to read the response. That limit is needed because console assets can exceed the
/// send buffer of a client that never reads.
pub(super) const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, which usually means that file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections until `stop` is cancelled, then waits for all of them to close.
pub(super) async fn serve(
    listener: Listener,
    router: Router,
    connections_max: usize,
    anonymous_timeout: Duration,
    stop: CancellationToken,
) {
    let limiter = ConnectionLimiter::new(connections_max);
    let connections = TaskTracker::new();
    loop {
        let result = tokio::select! {
            () = stop.cancelled() => break,
            result = accept(&listener, &limiter) => result,
        };
        match result {
            Ok((stream, peer, slot)) => {
                let connection = serve_connection(stream, peer, router.clone(), anonymous_timeout, stop.clone(), slot);
                env::spawn("admin connection", connections.track_future(connection));
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept admin connection");
                env::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    connections.close();
    connections.wait().await;
}

/// Accepts a connection before acquiring its slot, so that an older connection is evicted only when needed.
async fn accept(
    listener: &Listener,
    limiter: &Arc<ConnectionLimiter>,
) -> io::Result<(Stream, SocketAddr, Arc<ConnectionSlot>)> {
    let (stream, peer) = listener.accept().await?;
    Ok((stream, peer, limiter.acquire().await))
}

/// Serves a connection until the client closes it, it times out, it is evicted, or `stop` is cancelled.
async fn serve_connection(
    stream: Stream,
    peer: SocketAddr,
    router: Router,
    anonymous_timeout: Duration,
    stop: CancellationToken,
    slot: Arc<ConnectionSlot>,
) {
    let service_slot = slot.clone();
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        service_slot.begin_request();
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(service_slot.clone());
        request.extensions_mut().insert(peer);
        handle_request(router.clone(), request, service_slot.clone())
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let mut eviction = std::pin::pin!(wait_for_eviction(&slot, anonymous_timeout));
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = eviction.as_mut() => return,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            tokio::select! {
                result = connection => result,
                () = eviction => return,
            }
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "admin connection closed with an error");
    }
}

/// Routes a request. Anonymous connections are closed after one response to free their slot.
async fn handle_request(
    router: Router,
    request: http::Request<Body>,
    slot: Arc<ConnectionSlot>,
) -> Result<Response, std::convert::Infallible> {
    let mut response = router.oneshot(request).await?;
    if !slot.may_keep_alive() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

/// Resolves when an anonymous connection should be dropped because it sent no request or is not reading the response.
/// Never resolves for an authenticated connection.
async fn wait_for_eviction(slot: &ConnectionSlot, anonymous_timeout: Duration) {
    tokio::select! {
        () = slot.evicted() => {}
        () = env::sleep(anonymous_timeout) => {}
    }
    if slot.is_waiting() {
        return;
    }
    env::sleep(2 * anonymous_timeout).await;
    if slot.is_authenticated() {
        std::future::pending::<()>().await;
    }
}
