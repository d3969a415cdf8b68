//! Opens the connections of outbound HTTP, as hyper's connector.
//!
//! A [`Dialer`] resolves a URL's host, checks every address with the [`SsrfGuard`], and then connects directly or
//! through the egress proxy. A [`Connector`] adds TLS. This module also words their errors for operators and tenants. A
//! *channel* is the socket of one connection, wrapped so that it is counted for the pool's limits.
//!
//! Invariants:
//! - The checked addresses are the ones dialled. A name is resolved once per connection, which defeats DNS rebinding.
//! - A name is rejected if any of its addresses is denied.
//! - With `proxy.resolves_names`, the operator has left both of these to the proxy.
//! - Proxy environment variables are ignored.
//! - Connecting has its own timeout, because the pool continues it after the request is cancelled.

use std::error::Error as StdError;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use forebay_core::model::hash::fnv1a;
use forebay_core::model::names::TenantName;
use forebay_core::model::url::{Host, UrlError, port_or_default};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::Uri;
use http::uri::Scheme;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use socket2::{SockRef, TcpKeepalive};
use tokio::time::{Instant, timeout_at};
use tower::Service;

use super::channel::{Channel, ChannelIo, Channels};
use super::meter::Closed;
use super::proxy::Proxy;
use super::resolver::Resolver;
use super::ssrf::{AddressDenied, SsrfGuard, canonical};
use super::tls::is_authority;
use super::{find_cause, root_cause};
use crate::net::{self, Socket};
use crate::rate_limited_log::RateLimitedLog;
use crate::{env, offload};

/// Maximum number of headers in an HTTP/1.1 response. hyper allocates 64 bytes times this number for every response.
pub(super) const HEADERS_MAX: usize = 256;
/// Maximum size of a response head, in bytes. A larger one is a protocol error.
pub(super) const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Total timeout for DNS, TCP and TLS. Request deadlines are usually shorter; this bounds the pool's background
/// connects.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// TCP connect timeout per address. Allows for the second SYN retransmission, which happens after 3 s.
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Head start of each address before the next one is tried as well (RFC 8305, 5).
const DIAL_STAGGER: Duration = Duration::from_millis(250);
/// Silence after which a connection is probed. NAT gateways forget one within minutes, and would lose a slow response.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
/// Maximum number of addresses tried per name.
const ADDRESSES_MAX: usize = 8;

tokio::task_local! {
    /// The tenant whose request is being polled. hyper calls the connector during that poll, but passes it only the
    /// URL, so the tenant has to travel in a task-local.
    pub(super) static REQUESTER: Option<TenantName>;
}

/// Number of hosts whose [hidden causes](ConnectError::detail) can be logged in one interval.
const LOGGED_HOSTS_MAX: usize = 32;

/// Describes a denied address and an unknown name alike. Telling them apart would let a tenant probe internal names.
const NO_ALLOWED_ADDRESS: &str = "the URL's host does not resolve, or its address is not allowed (the log says which): check \
    the name, and allow a private address with `publish.allow_networks` (for a tenant's own URL, or one outside \
    a destination's base URL, `publish.tenant_networks`)";

const CLIENT_REFUSED: &str =
    "the server needs a valid client certificate: give the destination a `template` credential with a `certificate`";

/// Ends the error of a request whose server may not speak HTTP/1.1.
pub const HTTP2_HINT: &str = "if the server speaks only HTTP/2, an operator must set `http2 = true` on the destination";

/// Failure to establish a connection. No part of the request was sent.
///
/// The message is stored where tenants can read it, so it names no address.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The guard denied the address.
    #[error("{NO_ALLOWED_ADDRESS}")]
    Denied(#[from] AddressDenied),
    /// The URL's host or port is invalid.
    #[error("the URL {0}")]
    Host(#[from] UrlError),
    /// DNS resolution failed.
    #[error("{NO_ALLOWED_ADDRESS}")]
    Lookup(io::Error),
    /// DNS resolution returned no addresses.
    #[error("{NO_ALLOWED_ADDRESS}")]
    NoAddress,
    /// No address accepted the connection. Contains the last error.
    #[error("failed to connect: {0}")]
    Dial(io::Error),
    /// The egress proxy is unreachable or refused the tunnel.
    #[error("egress proxy failed: {0}")]
    Proxy(String),
    /// The TLS handshake failed.
    #[error("TLS handshake failed: {}", describe_tls_error(.0.as_ref()))]
    Tls(Box<dyn StdError + Send + Sync>),
    /// The overall connect timeout elapsed.
    #[error("connection timed out after {} s", CONNECT_TIMEOUT.as_secs())]
    TimedOut,
}

impl ConnectError {
    /// Returns the cause that the message hides, if any. It is for operators, or for whoever wrote the address.
    pub fn detail(&self) -> Option<String> {
        match self {
            Self::Denied(denied) => Some(denied.to_string()),
            Self::Lookup(error) => Some(format!("DNS lookup failed: {error}")),
            Self::NoAddress => Some("DNS lookup returned no addresses".to_owned()),
            _ => None,
        }
    }

    /// Returns the [detail](Self::detail), or else the message.
    pub fn explain(&self) -> String {
        self.detail().unwrap_or_else(|| self.to_string())
    }
}

/// Why a URL can never be called, as reported when it is configured.
///
/// Unlike that of a [`ConnectError`], the message names the denied address. It is only for an operator, or for whoever
/// wrote the URL.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.explain())]
pub struct UrlRefused(pub ConnectError);

/// Returns rustls's error, which is wrapped in `io::Error`s that do not expose it through `source()`.
fn find_tls_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a rustls::Error> {
    find_cause(error).or_else(|| find_tls_error(find_cause::<io::Error>(error)?.get_ref()?))
}

fn is_about_certificate(alert: rustls::AlertDescription) -> bool {
    use rustls::AlertDescription::*;

    matches!(alert, CertificateRequired | BadCertificate | CertificateExpired | CertificateRevoked | UnknownCA)
}

/// Explains `error` if the server has refused the client's certificate. With TLS 1.3, that shows only after the request
/// has been written, although the server has not read it.
pub fn describe_refused_certificate(error: &(dyn StdError + 'static)) -> Option<&'static str> {
    match find_tls_error(error)? {
        rustls::Error::AlertReceived(alert) if is_about_certificate(*alert) => Some(CLIENT_REFUSED),
        _ => None,
    }
}

/// Explains `error` if the server has answered, but with no head that the host can read. It has then probably carried
/// out the request, which a connection that merely closes does not show.
pub fn describe_unreadable_head(error: &(dyn StdError + 'static)) -> Option<String> {
    let cause = root_cause(error).to_string();
    let kib_max = HEAD_BYTES_MAX / 1024;
    let hyper_error = find_cause::<hyper::Error>(error);
    let reason = if hyper_error.is_some_and(hyper::Error::is_parse_too_large) {
        format!("its head exceeds {kib_max} KiB or {HEADERS_MAX} headers")
    } else if hyper_error.is_some_and(hyper::Error::is_parse) {
        // A server that ignores ALPN answers with its HTTP/2 settings, which are no status line.
        format!("{cause} ({HTTP2_HINT})")
    } else if find_cause::<h2::Error>(error).is_some_and(h2::Error::is_library) {
        // h2 reports both with the same code.
        format!("its head exceeds {kib_max} KiB, or it is not valid HTTP/2 ({cause})")
    } else if cause == Closed::Flooded.to_string() {
        // h2 keeps only the text of an I/O error, so this one cannot be found by its type.
        cause
    } else {
        return None;
    };
    Some(format!("the response cannot be read: {reason}"))
}

/// Describes the failure of a request on an established connection.
pub fn describe_broken_connection(error: &(dyn StdError + 'static)) -> String {
    describe_unreadable_head(error).unwrap_or_else(|| format!("connection error: {}", root_cause(error)))
}

/// Describes a TLS error for operators. rustls prints only variant names for certificate errors.
fn describe_tls_error(error: &(dyn StdError + 'static)) -> String {
    use rustls::AlertDescription::{HandshakeFailure, NoApplicationProtocol, ProtocolVersion};
    use rustls::CertificateError;

    let certificate_error = match find_tls_error(error) {
        Some(rustls::Error::InvalidCertificate(certificate_error)) => certificate_error,
        Some(rustls::Error::AlertReceived(alert)) if is_about_certificate(*alert) => return CLIENT_REFUSED.to_owned(),
        Some(error @ rustls::Error::AlertReceived(HandshakeFailure | ProtocolVersion)) => {
            return format!("{error} (the server needs a client certificate, or lacks TLS 1.2 with ECDHE and an AEAD)");
        }
        Some(rustls::Error::AlertReceived(NoApplicationProtocol)) => {
            return format!("the server has refused HTTP/1.1 ({HTTP2_HINT})");
        }
        Some(_) | None => return root_cause(error).to_string(),
    };
    let reason = match certificate_error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => "not yet valid",
        CertificateError::UnknownIssuer => "unknown issuer (add the CA to `publish.ca_file`)",
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "hostname mismatch (the URL's host must be in the certificate's subjectAltName)"
        }
        CertificateError::Revoked => "revoked",
        CertificateError::BadSignature => "invalid signature",
        other if is_authority(other) => "it is self-signed (add that very certificate to `publish.ca_file`)",
        other => return format!("certificate verification failed: {other}"),
    };
    format!("certificate verification failed: {reason}")
}

/// Opens TCP connections to addresses that the guard allows.
#[derive(Clone)]
pub struct Dialer {
    guard: Arc<SsrfGuard>,
    proxy: Option<Arc<Proxy>>,
    pub(super) resolver: Arc<Resolver>,
    /// The tenant whose share of the resolver's threads a lookup uses.
    tenant: Option<TenantName>,
    channels: Channels,
    /// Rate limits for the log, indexed by a hash of the host, so that one failing URL does not keep the others out of
    /// the log.
    logs: Arc<[RateLimitedLog; LOGGED_HOSTS_MAX]>,
    created_at: Instant,
    /// Counts the connections in the pool of one remote server, including those that are not established yet.
    /// `channels` counts the open connections to all servers.
    host_channels: Channels,
}

impl Dialer {
    /// Creates a dialer that connects directly, or through `proxy` if there is one.
    pub fn new(guard: SsrfGuard, proxy: Option<Proxy>) -> Self {
        Self {
            guard: Arc::new(guard),
            proxy: proxy.map(Arc::new),
            resolver: Resolver::system(),
            tenant: None,
            channels: Channels::default(),
            logs: Arc::default(),
            created_at: env::instant(),
            host_channels: Channels::default(),
        }
    }

    /// Validates a URL's host and port, and checks an IP literal against the guard. Does not resolve names.
    ///
    /// # Errors
    ///
    /// [`ConnectError::Host`] if the host or port is invalid, and [`ConnectError::Denied`] if the guard denies it.
    pub fn check(&self, url: &Uri) -> Result<(), ConnectError> {
        let port = port_or_default(url)?;
        match Host::from_url(url)? {
            Host::Address(ip) => Ok(self.guard.check(canonical(SocketAddr::new(ip, port)))?),
            Host::Name(_) => Ok(()),
        }
    }

    /// Returns the counter of open connections.
    pub fn channels(&self) -> Channels {
        self.channels.clone()
    }

    async fn connect(self, url: Uri) -> Result<Socket, ConnectError> {
        self.route(&url).await.inspect_err(|error| self.log_detail(&url, error))
    }

    /// Resolves the URL's host and dials it, unless the operator has left name resolution to the proxy.
    async fn route(&self, url: &Uri) -> Result<Socket, ConnectError> {
        let proxy = self.proxy.as_ref().filter(|proxy| proxy.resolves_names);
        let (Some(proxy), Host::Name(name)) = (proxy, Host::from_url(url)?) else {
            return self.dial(self.resolve(url).await?).await;
        };
        // Only a lookup tells whether a name bypasses the proxy. It may well fail, if the proxy alone has a resolver.
        if proxy.has_bypass()
            && let Ok(addresses) = self.resolve(url).await
            && addresses.iter().all(|address| !proxy.applies_to(canonical(*address).ip()))
        {
            return self.dial(addresses).await;
        }
        self.tunnel(proxy, &format!("{name}:{}", port_or_default(url)?)).await
    }

    /// Logs the cause that the error's message hides from tenants.
    fn log_detail(&self, url: &Uri, error: &ConnectError) {
        let (Some(host), Some(error)) = (url.host(), error.detail()) else { return };
        let log = &self.logs[fnv1a(host.bytes()) as usize % LOGGED_HOSTS_MAX];
        if log.should_log(self.created_at.elapsed()) {
            tracing::warn!(host, error, "cannot connect to a destination");
        }
    }

    /// Checks all `addresses`, then connects to one of them.
    async fn dial(&self, addresses: Vec<SocketAddr>) -> Result<Socket, ConnectError> {
        let addresses: Vec<SocketAddr> = addresses.into_iter().map(canonical).collect();
        for address in &addresses {
            self.guard.check(*address)?;
        }
        race(addresses, |address| self.dial_checked(address)).await
    }

    async fn dial_checked(&self, address: SocketAddr) -> Result<Socket, ConnectError> {
        let Some(proxy) = self.proxy.as_ref().filter(|proxy| proxy.applies_to(address.ip())) else {
            return connect_tcp(address).await;
        };
        self.tunnel(proxy, &address.to_string()).await
    }

    async fn tunnel(&self, proxy: &Proxy, target: &str) -> Result<Socket, ConnectError> {
        // The operator chose the proxy, so its own address may be private.
        let connecting = async { race(self.resolve(&proxy.url).await?, connect_tcp).await };
        let mut stream = connecting.await.map_err(|error| ConnectError::Proxy(error.explain()))?;
        proxy.tunnel(&mut stream, target).await.map_err(|error| ConnectError::Proxy(error.to_string()))?;
        Ok(stream)
    }

    async fn resolve(&self, url: &Uri) -> Result<Vec<SocketAddr>, ConnectError> {
        let port = port_or_default(url)?;
        match Host::from_url(url)? {
            Host::Address(ip) => Ok(vec![SocketAddr::new(ip, port)]),
            Host::Name(name) => {
                self.resolver.resolve(self.tenant.as_ref(), &name, port).await.map_err(ConnectError::Lookup)
            }
        }
    }
}

/// Starts connecting to one address after another, and returns the first connection that succeeds.
///
/// An unreachable address delays the next one by [`DIAL_STAGGER`] instead of using up the request's deadline.
async fn race<T, F>(addresses: Vec<SocketAddr>, connect: impl Fn(SocketAddr) -> F) -> Result<T, ConnectError>
where
    F: Future<Output = Result<T, ConnectError>>,
{
    let mut waiting = interleave_families(addresses).into_iter().take(ADDRESSES_MAX);
    let mut connecting = FuturesUnordered::new();
    let mut last_error = ConnectError::NoAddress;
    loop {
        connecting.extend(waiting.next().map(&connect));
        match timeout_at(env::deadline(DIAL_STAGGER), connecting.next()).await {
            Ok(Some(Ok(connection))) => return Ok(connection),
            Ok(Some(Err(error))) => last_error = error,
            Ok(None) => return Err(last_error),
            Err(_elapsed) => {}
        }
    }
}

/// Alternates between IPv4 and IPv6, so that a broken family cannot fill all [`ADDRESSES_MAX`] tries.
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, other): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == prefers_ipv6);
    let mut interleaved = Vec::with_capacity(preferred.len() + other.len());
    for index in 0..preferred.len().max(other.len()) {
        interleaved.extend(preferred.get(index).copied());
        interleaved.extend(other.get(index).copied());
    }
    interleaved
}

async fn connect_tcp(address: SocketAddr) -> Result<Socket, ConnectError> {
    let connected = timeout_at(env::deadline(DIAL_TIMEOUT), net::connect(address)).await;
    let socket = connected.map_err(io::Error::from).flatten().map_err(ConnectError::Dial)?;
    if let Some(stream) = net::tcp(&socket) {
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_AFTER);
        SockRef::from(stream).set_tcp_keepalive(&keepalive).map_err(ConnectError::Dial)?;
    }
    Ok(socket)
}

impl Service<Uri> for Dialer {
    type Response = ChannelIo;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let channels = self.channels.clone();
        let for_host = self.host_channels.count();
        let connecting = Self { tenant: REQUESTER.try_with(Clone::clone).unwrap_or(None), ..self.clone() }.connect(url);
        Box::pin(async move { Ok(TokioIo::new(Channel::new(connecting.await?, [channels.count(), for_host]))) })
    }
}

/// A [`Dialer`] with TLS support and an overall timeout.
#[derive(Clone)]
pub(super) struct Connector {
    inner: HttpsConnector<Dialer>,
}

impl Connector {
    /// Creates a connector that uses `tls` for `https` URLs and plain TCP for `http` URLs, and counts its connections in
    /// `host_channels`.
    pub(super) fn new(dialer: Dialer, tls: ClientConfig, host_channels: Channels) -> Self {
        Self { inner: HttpsConnector::from((Dialer { host_channels, ..dialer }, tls)) }
    }
}

impl Service<Uri> for Connector {
    type Response = MaybeHttpsStream<ChannelIo>;
    type Error = ConnectError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, ConnectError>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let is_tls = url.scheme() == Some(&Scheme::HTTPS);
        let tenant = REQUESTER.try_with(Clone::clone).unwrap_or(None);
        let connecting = self.inner.call(url);
        // The server decides how many signatures its certificates take to verify. The handshake is therefore offloaded:
        // it runs within the tenant's share of a few cores, without stalling the runtime's other tasks.
        let connecting =
            async move { if is_tls { offload::run(tenant.as_ref(), connecting).await } else { connecting.await } };
        let connecting = timeout_at(env::deadline(CONNECT_TIMEOUT), connecting);
        Box::pin(async move {
            let connected = connecting.await.map_err(|_elapsed| ConnectError::TimedOut)?;
            // Any error that is not the dialer's comes from the TLS handshake.
            connected.map_err(|error| match error.downcast::<ConnectError>() {
                Ok(error) => *error,
                Err(error) => ConnectError::Tls(error),
            })
        })
    }
}

#[cfg(test)]
mod tests;
