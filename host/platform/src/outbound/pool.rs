//! Keep-alive connections, pooled per host and port.
//!
//! A host's connections are retired together, by replacing its hyper client. Requests in progress are unaffected.
//! This happens:
//!
//! - Periodically, because a busy connection never becomes idle and would hide a DNS change forever.
//! - After a request gets no response. A restart or an expired NAT entry breaks all idle connections at once, and each
//!   of them would otherwise fail another request.

use std::collections::HashMap;
use std::error::Error as StdError;
use std::time::Duration;

use http::uri::Authority;
use http::{Request, Uri};
use hyper::body::Body;
use hyper_util::client::legacy::{Client, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::Instant;

use super::connect::{Connector, Dialer};
use crate::env;

/// Maximum size of a response head, in bytes. A larger one is a protocol error.
const HEAD_BYTES_MAX: usize = 64 * 1024;

/// Limits on the reuse of connections.
#[derive(Debug, Clone, Copy)]
pub struct PoolLimits {
    /// Maximum number of idle connections per host. With 0, every request gets a new connection.
    pub idle_connections_max: usize,
    /// Time after which a connection is no longer reused.
    pub connection_lifetime: Duration,
}

impl PoolLimits {
    /// The limits of a pool that keeps connections alive. The lifetime bounds how long a DNS change goes unnoticed.
    pub const DEFAULT: Self = Self { idle_connections_max: 64, connection_lifetime: Duration::from_secs(50) };
}

/// Sends requests with bodies of type `B` over guarded connections.
pub struct Pool<B> {
    connector: Connector,
    limits: PoolLimits,
    hosts_max: usize,
    hosts: Mutex<HashMap<Option<Authority>, HostPool<B>>>,
}

struct HostPool<B> {
    client: Client<Connector, B>,
    retire_at: Instant,
}

impl<B> Pool<B>
where
    B: Body<Data: Send, Error: Into<Box<dyn StdError + Send + Sync>>> + Send + Unpin + 'static,
{
    /// Creates an empty pool.
    pub fn new(dialer: Dialer, tls: ClientConfig, limits: PoolLimits) -> Self {
        Self { connector: Connector::new(dialer, tls), limits, hosts_max: usize::MAX, hosts: Mutex::default() }
    }

    /// Keeps connections to at most `hosts_max` hosts, by retiring the oldest early.
    pub fn with_hosts_max(self, hosts_max: usize) -> Self {
        Self { hosts_max, ..self }
    }

    /// Sends a request. If there is no response, the caller should [retire](Self::retire) the host's connections.
    pub fn request(&self, request: Request<B>) -> ResponseFuture {
        let authority = request.uri().authority().cloned();
        let mut hosts = self.hosts.lock();
        if let Some(host) = hosts.get(&authority).filter(|host| !env::has_passed(host.retire_at)) {
            return host.client.request(request);
        }
        // Bounds the table to the hosts that were called within one lifetime.
        hosts.retain(|_, host| !env::has_passed(host.retire_at));
        if hosts.len() >= self.hosts_max {
            let oldest = hosts.values().map(|host| host.retire_at).min();
            hosts.retain(|_, host| Some(host.retire_at) != oldest);
        }
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(self.limits.connection_lifetime)
            .pool_max_idle_per_host(self.limits.idle_connections_max)
            .http1_max_buf_size(HEAD_BYTES_MAX)
            .build(self.connector.clone());
        let response = client.request(request);
        hosts.insert(authority, HostPool { client, retire_at: env::deadline(self.limits.connection_lifetime) });
        response
    }

    /// Stops reusing the existing connections to the host of `url`.
    pub fn retire(&self, url: &Uri) {
        self.hosts.lock().remove(&url.authority().cloned());
    }
}
