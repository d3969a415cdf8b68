//! An HTTP client that buffers the whole response, up to a size limit.
//!
//! It serves the reads that a flow declares before it runs, and the host's own calls, such as those to an OAuth2 token
//! endpoint. Messages are delivered through a [`Pool`] directly. Both apply the same address [`SsrfGuard`]. It prevents
//! SSRF, by denying private addresses and the host's own listeners.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use forebay_core::model::names::TenantName;
use http::header::{CONTENT_LENGTH, HeaderMap};
use http::{Method, Request, StatusCode};
use http_body_util::Full;
use hyper::body::Body;
use tokio::time::{Instant, timeout_at};

use super::{
    BodyError, ConnectError, DecodedBody, Dialer, InvalidNetwork, Pool, PoolKey, PoolLimits, Proxy, SsrfGuard,
    TlsConfigError, UrlRefused, client_config, describe_broken_connection, describe_refused_certificate, find_cause,
};

/// Configuration of a [`Client`].
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// Non-public networks that may be called, in CIDR notation.
    pub allow_networks: Vec<String>,
    /// PEM file of CA certificates to trust in addition to the public roots.
    pub ca_file: Option<PathBuf>,
    /// The host's own listeners, which must never be called.
    pub deny_addresses: Vec<std::net::SocketAddr>,
    /// Limits on the reuse of connections.
    pub pool: PoolLimits,
    /// Egress proxy, if any.
    pub proxy: Option<Proxy>,
}

/// Why [`ClientOptions`] are invalid.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// An allowed network is malformed.
    #[error(transparent)]
    Network(#[from] InvalidNetwork),
    /// The CA file is unusable.
    #[error(transparent)]
    Tls(#[from] TlsConfigError),
}

/// An HTTP client for any host that the address guard allows. Clones share the connection pool.
#[derive(Clone)]
pub struct Client {
    pool: Arc<Pool<Full<Bytes>>>,
}

/// A fully buffered response.
#[derive(Debug, Clone)]
pub struct Response {
    /// Status code.
    pub status: StatusCode,
    /// Response headers.
    pub headers: HeaderMap,
    /// Response body, without its content codings.
    pub body: Bytes,
}

/// Error returned by [`Client::call`]. Messages never include the path, query or headers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallFailure {
    /// The guard denied the address, or the host is invalid.
    #[error("{0}")]
    Denied(String),
    /// No connection could be established.
    #[error("{0}")]
    Unreachable(String),
    /// The connection failed after it was established, or the body cannot be decoded.
    #[error("{0}")]
    Interrupted(String),
    /// The deadline passed.
    #[error("request timed out")]
    TimedOut,
    /// The response body exceeds the limit.
    #[error("response body is longer than {bytes_max} bytes")]
    TooLong {
        /// The limit, in bytes.
        bytes_max: usize,
    },
}

impl Client {
    /// Creates a client.
    ///
    /// # Errors
    ///
    /// Fails if an allowed network or the CA file is invalid.
    pub fn new(options: &ClientOptions) -> Result<Self, ClientError> {
        let guard = SsrfGuard::new(&options.allow_networks, &options.deny_addresses)?;
        let tls = client_config("publish.ca_file", options.ca_file.as_deref())?;
        Ok(Self { pool: Arc::new(Pool::new(Dialer::new(guard, options.proxy.clone()), tls, options.pool)) })
    }

    /// Checks a URL against the address guard, without resolving DNS names.
    ///
    /// # Errors
    ///
    /// Fails if the host or port is invalid, or the host is a denied IP address. The message names the reason, so it is
    /// only for an operator or for whoever wrote the URL.
    pub fn check(&self, url: &http::Uri) -> Result<(), UrlRefused> {
        self.pool.dialer().check(url).map_err(UrlRefused)
    }

    /// Sends a request and reads a response body of at most `body_bytes_max` bytes. A DNS lookup counts against
    /// `tenant`'s share of the resolver's threads.
    ///
    /// # Errors
    ///
    /// Fails as [`Client::send`] does, also while reading the body, and with [`CallFailure::TooLong`] if the body
    /// exceeds the limit.
    pub async fn call(
        &self,
        tenant: Option<&TenantName>,
        request: Request<Full<Bytes>>,
        body_bytes_max: usize,
        deadline: Instant,
    ) -> Result<Response, CallFailure> {
        let (head, body) = self.send(tenant, request, deadline).await?.into_parts();
        let body = timeout_at(deadline, read_body(body, body_bytes_max)).await.map_err(|_| CallFailure::TimedOut)??;
        Ok(Response { status: head.status, headers: head.headers, body })
    }

    /// Like [`Client::call`], but leaves it to the caller to read the body, and to bound its size, its
    /// duration and the memory for decoding it.
    ///
    /// # Errors
    ///
    /// [`CallFailure::Denied`] or [`CallFailure::Unreachable`] if no connection was established. After
    /// [`CallFailure::Interrupted`] or [`CallFailure::TimedOut`], the server may have processed the request.
    pub async fn send(
        &self,
        tenant: Option<&TenantName>,
        mut request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<http::Response<DecodedBody>, CallFailure> {
        // hyper would omit the length, to which some servers respond with 411.
        if request.body().is_end_stream() && matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH) {
            request.headers_mut().insert(CONTENT_LENGTH, 0.into());
        }
        let key = PoolKey::of(&request);
        let (response, _connection) = self.pool.request(tenant, request);
        let failure = match timeout_at(deadline, response).await {
            Ok(Ok(response)) => return Ok(DecodedBody::wrap(tenant, response)),
            Ok(Err(error)) => classify_error(&error),
            Err(_elapsed) => CallFailure::TimedOut,
        };
        // The other idle connections to this server are probably broken too, as after its restart, and each would fail
        // another request.
        if matches!(failure, CallFailure::Interrupted(_) | CallFailure::TimedOut) {
            self.pool.retire(&key);
        }
        Err(failure)
    }
}

impl From<BodyError> for CallFailure {
    fn from(error: BodyError) -> Self {
        Self::Interrupted(error.to_string())
    }
}

fn classify_error(error: &hyper_util::client::legacy::Error) -> CallFailure {
    // With TLS 1.3, a refused client certificate shows only after the request has been written. The server has not read
    // it, so this counts as a failure to connect.
    if let Some(reason) = describe_refused_certificate(error) {
        return CallFailure::Unreachable(reason.to_owned());
    }
    match find_cause::<ConnectError>(error) {
        Some(error @ (ConnectError::Denied(_) | ConnectError::Host(_))) => CallFailure::Denied(error.to_string()),
        Some(error) => CallFailure::Unreachable(error.to_string()),
        None => CallFailure::Interrupted(describe_broken_connection(error)),
    }
}

/// Reads a body of at most `bytes_max` bytes. The declared length is used only to fail early.
async fn read_body(mut body: DecodedBody, bytes_max: usize) -> Result<Bytes, CallFailure> {
    // Decoding Brotli or Zstandard needs a large window buffer. No memory is reserved for one, because these calls do
    // not ask for compression.
    if body.window_bytes() > 0 {
        return Err(CallFailure::Interrupted("the response is in `br` or `zstd`, which was not requested".to_owned()));
    }
    if body.remaining_bytes() > Some(bytes_max as u64) {
        return Err(CallFailure::TooLong { bytes_max });
    }
    let mut buffer = BytesMut::new();
    while let Some(chunk) = body.chunk().await? {
        if buffer.len() + chunk.len() > bytes_max {
            return Err(CallFailure::TooLong { bytes_max });
        }
        buffer.extend_from_slice(&chunk);
    }
    Ok(buffer.freeze())
}

#[cfg(test)]
mod tests;
