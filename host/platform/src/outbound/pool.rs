//! Keep-alive connections, pooled per host and port.
//!
//! A host's connections are retired together, by replacing its hyper client. Requests in progress are unaffected.
//! This happens:
//!
//! - Periodically, because a busy connection never becomes idle and would hide a DNS change forever.
//! - After a request gets no response. A restart or an expired NAT entry breaks all idle connections at once, and each
//!   of them would otherwise fail another request.
//! - When the pool has too many connections. The tenant with the most loses its least recently used host (SHR-5).

use std::collections::HashMap;
use std::error::Error as StdError;
use std::time::Duration;

use forebay_core::model::names::TenantName;
use http::uri::Authority;
use http::{Request, Response, Uri};
use hyper::body::{Body, Incoming};
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::TokioTimer;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::Instant;

use super::channel::{ChannelExecutor, Channels, limit_interim_responses};
use super::connect::{Connector, Dialer, REQUESTER};
use crate::env;
use crate::eviction::{EvictionQueue, Ticket};

/// Maximum size of a response head, in bytes. A larger one is a protocol error.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// Minimum time between searches for hosts that are due to be retired.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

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
    dialer: Dialer,
    tls: ClientConfig,
    limits: PoolLimits,
    connections_max: u64,
    hosts: Mutex<Hosts<B>>,
}

struct Hosts<B> {
    pools: HashMap<Option<Authority>, HostPool<B>>,
    /// Each host counts against the tenant that called it last, with the connections that it can then keep.
    queue: EvictionQueue<Option<TenantName>, Option<Authority>>,
    sweep_at: Instant,
}

struct HostPool<B> {
    client: Client<Connector, B>,
    channels: Channels,
    ticket: Ticket,
    retire_at: Instant,
}

impl<B> Hosts<B> {
    fn remove(&mut self, authority: &Option<Authority>) -> Option<HostPool<B>> {
        self.pools.remove(authority).inspect(|host| _ = self.queue.remove(host.ticket))
    }

    /// Bounds the table to the hosts that were called within one lifetime.
    fn sweep(&mut self) {
        if env::has_passed(self.sweep_at) {
            self.sweep_at = env::deadline(SWEEP_INTERVAL);
            for (_, host) in self.pools.extract_if(|_, host| env::has_passed(host.retire_at)) {
                self.queue.remove(host.ticket);
            }
        }
    }
}

impl<B> Pool<B>
where
    B: Body<Data: Send, Error: Into<Box<dyn StdError + Send + Sync>>> + Send + Unpin + 'static,
{
    /// Creates an empty pool.
    pub fn new(dialer: Dialer, tls: ClientConfig, limits: PoolLimits) -> Self {
        let sweep_at = env::deadline(SWEEP_INTERVAL);
        let hosts = Mutex::new(Hosts { pools: HashMap::new(), queue: EvictionQueue::default(), sweep_at });
        Self { dialer, tls, limits, connections_max: u64::MAX, hosts }
    }

    pub(super) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    /// Keeps about `connections_max` connections at most, by retiring hosts early.
    pub fn with_connections_max(self, connections_max: usize) -> Self {
        Self { connections_max: connections_max as u64, ..self }
    }

    /// Sends a request, whose lookup and connection count against `tenant`. If there is no response, the caller should
    /// [retire](Self::retire) the host's connections.
    pub fn request(
        &self,
        tenant: Option<&TenantName>,
        mut request: Request<B>,
    ) -> impl Future<Output = Result<Response<Incoming>, Error>> + Send + use<B> {
        limit_interim_responses(&mut request);
        let authority = request.uri().authority().cloned();
        let mut hosts = self.hosts.lock();
        let (client, channels, retire_at) = match hosts.remove(&authority) {
            Some(host) if !env::has_passed(host.retire_at) => (host.client, host.channels, host.retire_at),
            Some(_) | None => {
                hosts.sweep();
                let channels = Channels::default();
                (self.client(channels.clone()), channels, env::deadline(self.limits.connection_lifetime))
            }
        };
        let response = client.request(request);
        // This request may open one more.
        let connections = (channels.open() + 1).min(self.limits.idle_connections_max).max(1);
        let ticket = hosts.queue.insert(tenant.cloned(), connections as u64, authority.clone());
        hosts.pools.insert(authority, HostPool { client, channels, ticket, retire_at });
        while hosts.queue.total() > self.connections_max
            && let Some(evicted) = hosts.queue.evict()
        {
            hosts.pools.remove(&evicted);
        }
        REQUESTER.scope(tenant.cloned(), response)
    }

    /// Stops reusing the existing connections to the host of `url`.
    pub fn retire(&self, url: &Uri) {
        self.hosts.lock().remove(&url.authority().cloned());
    }

    fn client(&self, channels: Channels) -> Client<Connector, B> {
        Client::builder(ChannelExecutor)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(self.limits.connection_lifetime)
            .pool_max_idle_per_host(self.limits.idle_connections_max)
            .http1_max_buf_size(HEAD_BYTES_MAX)
            .build(Connector::new(self.dialer.clone(), self.tls.clone(), channels))
    }
}

#[cfg(test)]
mod tests;
