//! Keep-alive connections, pooled per host, port and client certificate.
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
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_core::model::names::TenantName;
use http::uri::Authority;
use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::TokioTimer;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::Instant;

use super::channel::{ChannelExecutor, Channels, limit_interim_responses};
use super::connect::{Connector, Dialer, REQUESTER};
use super::tls::ClientIdentity;
use crate::env;
use crate::eviction::{EvictionQueue, Ticket};

/// Maximum size of a response head, in bytes. A larger one is a protocol error.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// Minimum time between searches for hosts that are due to be retired.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Number of requests that wait on one HTTP/2 connection before another is opened. Servers commonly allow 100 streams,
/// and hyper would queue the others behind them, whichever tenant they belong to.
const STREAMS_MAX: usize = 64;
/// What a server may send ahead on one stream, which is about what a socket buffers for HTTP/1.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// Too large to fill, so that a response that waits for memory never stops the other streams.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// The requests that may share connections.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PoolKey {
    authority: Option<Authority>,
    identity: Option<ClientIdentity>,
}

impl PoolKey {
    /// Returns the key of `request`.
    pub fn of<B>(request: &Request<B>) -> Self {
        Self { authority: request.uri().authority().cloned(), identity: request.extensions().get().cloned() }
    }
}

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
    pools: HashMap<PoolKey, HostPool<B>>,
    /// Each host counts against the tenant that called it last, with the connections that it can then keep.
    queue: EvictionQueue<Option<TenantName>, PoolKey>,
    sweep_at: Instant,
}

struct HostPool<B> {
    clients: HostClients<B>,
    ticket: Ticket,
    retire_at: Instant,
}

struct HostClients<B> {
    /// Each with its requests that await a response. A client has many HTTP/1 connections, or one of HTTP/2.
    clients: Vec<(Client<Connector, B>, Channels)>,
    /// Whether the host's last connection has negotiated HTTP/2.
    is_multiplexed: Arc<AtomicBool>,
    channels: Channels,
}

impl<B> Hosts<B> {
    fn remove(&mut self, key: &PoolKey) -> Option<HostPool<B>> {
        self.pools.remove(key).inspect(|host| _ = self.queue.remove(host.ticket))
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
    ///
    /// # Errors
    ///
    /// Fails if no connection can be established, or if no valid response head arrives on it. In the latter case the
    /// server may have processed the request.
    pub fn request(
        &self,
        tenant: Option<&TenantName>,
        mut request: Request<B>,
    ) -> impl Future<Output = Result<Response<Incoming>, Error>> + Send + use<B> {
        limit_interim_responses(&mut request);
        let key = PoolKey::of(&request);
        let mut hosts = self.hosts.lock();
        let (mut clients, retire_at) = match hosts.remove(&key) {
            Some(host) if !env::has_passed(host.retire_at) => (host.clients, host.retire_at),
            old => {
                hosts.sweep();
                let is_multiplexed = old.map(|host| host.clients.is_multiplexed).unwrap_or_default();
                let clients = HostClients { clients: Vec::new(), is_multiplexed, channels: Channels::default() };
                (clients, env::deadline(self.limits.connection_lifetime))
            }
        };
        let (client, streams) = self.choose_client(&mut clients, &key);
        let stream = streams.count();
        let response = client.request(request);
        // This request may open one more.
        let connections = (clients.channels.open() + 1).min(self.limits.idle_connections_max).max(1);
        let ticket = hosts.queue.insert(tenant.cloned(), connections as u64, key.clone());
        hosts.pools.insert(key, HostPool { clients, ticket, retire_at });
        while hosts.queue.total() > self.connections_max
            && let Some(evicted) = hosts.queue.evict()
        {
            hosts.pools.remove(&evicted);
        }
        REQUESTER.scope(tenant.cloned(), async move {
            let _stream = stream;
            response.await
        })
    }

    /// Stops reusing the existing connections of `key`.
    pub fn retire(&self, key: &PoolKey) {
        self.hosts.lock().remove(key);
    }

    /// Returns the first client that has room for a request, which may be a new one.
    fn choose_client<'a>(&self, host: &'a mut HostClients<B>, key: &PoolKey) -> &'a (Client<Connector, B>, Channels) {
        let streams_max = if host.is_multiplexed.load(Ordering::Relaxed) { STREAMS_MAX } else { usize::MAX };
        let index = host.clients.iter().take_while(|(_, streams)| streams.open() >= streams_max).count();
        if index == host.clients.len() {
            host.clients.push((self.client(host, key), Channels::default()));
        }
        &host.clients[index]
    }

    fn client(&self, host: &HostClients<B>, key: &PoolKey) -> Client<Connector, B> {
        let mut tls = self.tls.clone();
        if let Some(identity) = &key.identity {
            identity.apply(&mut tls);
        }
        Client::builder(ChannelExecutor)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(self.limits.connection_lifetime)
            .pool_max_idle_per_host(self.limits.idle_connections_max)
            .http1_max_buf_size(HEAD_BYTES_MAX)
            .http2_max_header_list_size(HEAD_BYTES_MAX as u32)
            .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .build(Connector::new(self.dialer.clone(), tls, host.channels.clone(), Arc::clone(&host.is_multiplexed)))
    }
}

#[cfg(test)]
mod tests;
