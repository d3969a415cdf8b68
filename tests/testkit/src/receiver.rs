//! An HTTP server that acts as a destination, with responses scripted by the test.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_platform::net::{Acceptor, Socket};
use hmac::{Hmac, KeyInit, Mac};
use http::{HeaderMap, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use sha2::Sha256;
use tokio_util::sync::{CancellationToken, DropGuard};

const BODY_BYTES_MAX: usize = 32 * 1024 * 1024;

/// A request received from the host.
#[derive(Debug, Clone)]
pub struct ReceivedRequest {
    /// `webhook-id`: the same on every attempt.
    pub id: String,
    /// Request method.
    pub method: http::Method,
    /// Query string, without the `?`.
    pub query: Option<String>,
    /// Request path.
    pub path: String,
    /// Request headers.
    pub headers: HeaderMap,
    /// Request body.
    pub body: Bytes,
    /// Time at which the body was fully received.
    pub received_at: Timestamp,
}

/// A receiver's reaction to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Respond with this status and an empty body.
    Status(StatusCode),
    /// Respond with a custom status, headers and body.
    Custom {
        /// Status code.
        status: StatusCode,
        /// Response headers, excluding `content-length`.
        headers: HeaderMap,
        /// Response body.
        body: Bytes,
    },
    /// Respond with `200` after a delay.
    Delayed(Duration),
    /// Close the connection without responding.
    Hangup,
    /// React in this way once the latch is open.
    After(Latch, Box<Reply>),
}

/// Holds replies back until it is opened. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Latch(Arc<CancellationToken>);

impl Latch {
    /// Releases the replies that are held, and all later ones.
    pub fn open(&self) {
        self.0.cancel();
    }

    /// Returns `true` while a clone exists. A reply drops its clone when it is sent, or its client disconnects.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl PartialEq for Latch {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Latch {}

impl Reply {
    /// An empty `200` response.
    pub const OK: Reply = Reply::Status(StatusCode::OK);
}

/// A running receiver, stopped on drop.
pub struct Receiver {
    /// Listen address.
    pub address: SocketAddr,
    _stop: DropGuard,
}

type Handler = Arc<dyn Fn(ReceivedRequest) -> Reply + Send + Sync>;

impl Receiver {
    /// Listens on an ephemeral loopback port and passes every request to `handler`.
    pub async fn start(handler: impl Fn(ReceivedRequest) -> Reply + Send + Sync + 'static) -> anyhow::Result<Self> {
        let listener = Acceptor::bind((std::net::Ipv4Addr::LOCALHOST, 0).into(), None).context("binding a receiver")?;
        let address = listener.local_addr()?;
        let stop = CancellationToken::new();
        let handler: Handler = Arc::new(handler);
        drop(env::spawn("testkit receiver", accept(listener, handler, stop.clone())));
        Ok(Self { address, _stop: stop.drop_guard() })
    }
}

async fn accept(listener: Acceptor, handler: Handler, stop: CancellationToken) {
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let Ok((stream, _)) = accepted else { continue };
        let (handler, stop) = (handler.clone(), stop.clone());
        drop(env::spawn("testkit receiver connection", async move {
            stop.run_until_cancelled(serve(stream, handler)).await;
        }));
    }
}

async fn serve(stream: Socket, handler: Handler) {
    // Connection errors are ignored, because the sender may disconnect at any time.
    let hangup = CancellationToken::new();
    let service = service_fn(|request| handle_request(request, handler.clone(), hangup.clone()));
    let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    let _ = hangup.run_until_cancelled(connection).await;
}

async fn handle_request(
    request: hyper::Request<hyper::body::Incoming>,
    handler: Handler,
    hangup: CancellationToken,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (head, body) = request.into_parts();
    let (status, headers, body) = match http_body_util::Limited::new(body, BODY_BYTES_MAX).collect().await {
        Err(_) => (StatusCode::BAD_REQUEST, HeaderMap::new(), Bytes::new()),
        Ok(body) => {
            let id = head.headers.get("webhook-id").and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
            let (method, query) = (head.method, head.uri.query().map(str::to_owned));
            let path = head.uri.path().to_owned();
            let received_at = Env::system().now();
            let (headers, body) = (head.headers, body.to_bytes());
            react(handler(ReceivedRequest { id, method, query, path, headers, body, received_at }), &hangup).await
        }
    };
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    Ok(response)
}

async fn react(mut reply: Reply, hangup: &CancellationToken) -> (StatusCode, HeaderMap, Bytes) {
    loop {
        reply = match reply {
            Reply::Status(status) => return (status, HeaderMap::new(), Bytes::new()),
            Reply::Custom { status, headers, body } => return (status, headers, body),
            Reply::Delayed(delay) => {
                env::sleep(delay).await;
                Reply::OK
            }
            Reply::Hangup => {
                hangup.cancel();
                std::future::pending().await
            }
            Reply::After(latch, reply) => {
                latch.0.cancelled().await;
                *reply
            }
        };
    }
}

impl ReceivedRequest {
    /// Returns whether any Standard Webhooks signature is valid for `secret` (`whsec_` followed by base64).
    pub fn is_signed_with(&self, secret: &str) -> bool {
        let header = |name: &str| self.headers.get(name).and_then(|value| value.to_str().ok());
        let (Some(timestamp), Some(signatures)) = (header("webhook-timestamp"), header("webhook-signature")) else {
            return false;
        };
        let Ok(key) = BASE64.decode(secret.trim_start_matches("whsec_")) else { return false };
        let mut mac = Hmac::<Sha256>::new_from_slice(&key).expect("HMAC accepts keys of any length");
        mac.update(format!("{}.{timestamp}.", self.id).as_bytes());
        mac.update(&self.body);
        let expected = format!("v1,{}", BASE64.encode(mac.finalize().into_bytes()));
        signatures.split(' ').any(|signature| signature == expected)
    }
}
