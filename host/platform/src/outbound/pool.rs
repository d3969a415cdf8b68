//! The keep-alive connections of outbound HTTP, pooled per host, port, client certificate and protocol. In this module,
//! *host* means the remote server.
//!
//! A connection carries one request at a time, also with HTTP/2. Concurrent streams would share its failures,
//! its flow-control windows and the server's limit on their number, so one request could break or delay the others.
//! hyper's client always multiplexes, so each request that allows HTTP/2 borrows an *exclusive* client, which has one
//! connection. HTTP/1.1 requests use one *shared* client per host. An exclusive connection is also *paced*: its socket
//! is read only as fast as the request consumes the response, because hyper would otherwise buffer whatever the server
//! sends.
//!
//! A host's connections are *retired* together, by replacing its hyper clients. Requests in progress are unaffected.
//! This happens:
//!
//! - Periodically, because a busy connection never becomes idle and would hide a DNS change forever.
//! - After a request gets no response. A restart or an expired NAT entry breaks all idle connections at once, and each
//!   of them would otherwise fail another request.
//! - When the pool has too many connections. The tenant with the most loses its least recently used host.

use std::collections::HashMap;
use std::error::Error as StdError;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::model::names::TenantName;
use http::uri::Authority;
use http::{Extensions, Request, Response};
use hyper::body::Body;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use hyper_util::client::legacy::{Client, Error, ResponseFuture};
use hyper_util::rt::TokioTimer;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::Instant;

use super::channel::{ChannelExecutor, Channels};
use super::connect::{Connector, Dialer, HEAD_BYTES_MAX, HEADERS_MAX, REQUESTER};
use super::incoming::{IncomingBody, Reuse};
use super::meter::{InUse, Meter};
use super::outgoing::{Outgoing, Progress};
use super::tls::ClientIdentity;
use crate::env;
use crate::eviction::{EvictionQueue, Ticket};

/// Minimum time between searches for hosts that are due to be retired.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// What an HTTP/2 server may send ahead. It waits in the socket, because the [`Meter`] paces the connection.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// h2 closes a connection that has one tiny unread frame for each 512 bytes of this. Pacing stays below that number.
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

/// An extension that lets a request use HTTP/2, if its server chooses that during the TLS handshake.
#[derive(Debug, Clone, Copy)]
pub struct AllowHttp2;

/// The requests that may share connections.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct PoolKey {
    authority: Option<Authority>,
    identity: Option<ClientIdentity>,
    allows_http2: bool,
}

impl PoolKey {
    /// Returns the key of `request`.
    pub fn of<B>(request: &Request<B>) -> Self {
        Self {
            authority: request.uri().authority().cloned(),
            identity: request.extensions().get().cloned(),
            allows_http2: request.extensions().get::<AllowHttp2>().is_some(),
        }
    }
}

/// Limits on the reuse of connections.
#[derive(Debug, Clone, Copy)]
pub struct PoolLimits {
    /// Maximum number of idle connections per host. With 0, every request gets a new connection.
    pub idle_connections_max: usize,
    /// Time after which a connection is no longer reused.
    pub connection_lifetime: Duration,
    /// Time for which a connection may have been idle when it is reused.
    pub idle_time_max: Duration,
}

impl PoolLimits {
    /// The limits of a pool that keeps connections alive. The lifetime bounds how long a DNS change goes unnoticed.
    pub const DEFAULT: Self = Self {
        idle_connections_max: 64,
        connection_lifetime: Duration::from_secs(50),
        idle_time_max: Duration::from_secs(50),
    };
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
    /// Counts the host's connections.
    channels: Channels,
    /// The host's place in `Hosts::queue`.
    ticket: Ticket,
    retire_at: Instant,
}

enum HostClients<B> {
    /// One client for all requests, which gives each an HTTP/1.1 connection.
    Shared(Box<Client<Connector, Outgoing<B>>>),
    /// The clients that may use HTTP/2, and that no request has borrowed.
    Exclusive(Arc<IdleClients<B>>),
}

type IdleClients<B> = Mutex<Vec<Client<Connector, Outgoing<B>>>>;

impl<B> Hosts<B> {
    fn remove(&mut self, key: &PoolKey) -> Option<HostPool<B>> {
        let host = self.pools.remove(key)?;
        self.queue.remove(host.ticket);
        Some(host)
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
    /// [retire](Self::retire) the host's connections. Also returns a handle that tells whether it has got a connection.
    ///
    /// # Errors
    ///
    /// Fails if no connection can be established, or if no valid response head arrives on it. In the latter case the
    /// server may have processed the request.
    pub fn request(
        &self,
        tenant: Option<&TenantName>,
        request: Request<B>,
    ) -> (impl Future<Output = Result<Response<IncomingBody>, Error>> + Send + use<B>, CaptureConnection) {
        let mut request = request.map(Outgoing::new);
        let connection = capture_connection(&mut request);
        let key = PoolKey::of(&request);
        let mut hosts = self.hosts.lock();
        // The host's entry is removed here and inserted again below, which marks it as the most recently used.
        let (clients, channels, retire_at) = match hosts.remove(&key) {
            Some(host) if !env::has_passed(host.retire_at) => (host.clients, host.channels, host.retire_at),
            _ => {
                hosts.sweep();
                let channels = Channels::default();
                let clients = if key.allows_http2 {
                    HostClients::Exclusive(Arc::default())
                } else {
                    HostClients::Shared(Box::new(self.client(&key, &channels)))
                };
                (clients, channels, env::deadline(self.limits.connection_lifetime))
            }
        };
        let (response, reuse) = match &clients {
            HostClients::Shared(client) => (client.request(request), Reuse::Shared),
            HostClients::Exclusive(idle) => {
                let client = idle.lock().pop().unwrap_or_else(|| self.client(&key, &channels));
                let upload = request.body().progress();
                (client.request(request), self.release(client, Arc::downgrade(idle), upload))
            }
        };
        // The host counts with the connections that it can keep, including one that this request may open.
        let connections = (channels.open() + 1).min(self.limits.idle_connections_max).max(1);
        let ticket = hosts.queue.insert(tenant.cloned(), connections as u64, key.clone());
        hosts.pools.insert(key, HostPool { clients, channels, ticket, retire_at });
        while hosts.queue.total() > self.connections_max
            && let Some(evicted) = hosts.queue.evict()
        {
            hosts.pools.remove(&evicted);
        }
        (REQUESTER.scope(tenant.cloned(), receive(response, connection.clone(), reuse)), connection)
    }

    /// Stops reusing the existing connections of `key`.
    pub fn retire(&self, key: &PoolKey) {
        self.hosts.lock().remove(key);
    }

    /// Returns the function that makes `client` idle again, unless its host has been retired by then.
    fn release(&self, client: Client<Connector, Outgoing<B>>, idle: Weak<IdleClients<B>>, upload: Progress) -> Reuse {
        let idle_max = self.limits.idle_connections_max;
        Reuse::Release(Box::new(move || {
            // A server may respond before it has read the request, whose stream would then hold up the next one. Without
            // its client, the connection closes when that stream ends.
            if !upload.has_ended() {
                return;
            }
            let Some(idle) = idle.upgrade() else { return };
            let mut idle = idle.lock();
            if idle.len() < idle_max {
                idle.push(client);
            }
        }))
    }

    fn client(&self, key: &PoolKey, channels: &Channels) -> Client<Connector, Outgoing<B>> {
        let mut tls = self.tls.clone();
        // Offering HTTP/1.1 by name lets a server that lacks it say so.
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        if key.allows_http2 {
            tls.alpn_protocols.insert(0, b"h2".to_vec());
        }
        if let Some(identity) = &key.identity {
            identity.apply(&mut tls);
        }
        Client::builder(ChannelExecutor)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(self.limits.idle_time_max.min(self.limits.connection_lifetime))
            .pool_max_idle_per_host(self.limits.idle_connections_max)
            .http1_max_buf_size(HEAD_BYTES_MAX)
            .http1_max_headers(HEADERS_MAX)
            // Refusing an untidy head would hide the status of a request that has been carried out.
            .http1_allow_obsolete_multiline_headers_in_responses(true)
            .http1_allow_spaces_after_header_name_in_responses(true)
            .http1_ignore_invalid_headers_in_responses(true)
            .http2_max_header_list_size(HEAD_BYTES_MAX as u32)
            .http2_initial_stream_window_size(STREAM_WINDOW_BYTES)
            .http2_initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .build(Connector::new(self.dialer.clone(), tls, channels.clone()))
    }
}

/// Waits for the head of a response. Meanwhile it marks the request's connection as in use and, if that is exclusive,
/// lets its socket be read a little at a time (see `meter`).
async fn receive(
    response: ResponseFuture,
    connection: CaptureConnection,
    mut reuse: Reuse,
) -> Result<Response<IncomingBody>, Error> {
    let mut response = pin!(response);
    // Declared second, so that it is dropped before hyper can give the connection to another request.
    let mut unanswered = Unanswered { connection, in_use: None };
    let is_exclusive = reuse.is_exclusive();
    let result = poll_fn(|context| {
        let poll = response.as_mut().poll(context);
        if let Some(in_use) = unanswered.follow_connection()
            && is_exclusive
            && poll.is_pending()
        {
            in_use.request_more(context.waker());
        }
        poll
    })
    .await;
    // From here on, a shared client's connection may be another request's, so it must not be closed.
    let in_use = if result.is_ok() || !is_exclusive { unanswered.in_use.take() } else { None };
    let response = result?;
    // A server may refuse a request without reading it. Its stream then stays open, and could hold up the next one.
    if response.status().as_u16() >= 400 {
        reuse.forbid();
    }
    Ok(IncomingBody::wrap(response, in_use, reuse))
}

/// A request that awaits its response. If it is dropped, its connection is closed.
struct Unanswered {
    connection: CaptureConnection,
    in_use: Option<InUse>,
}

impl Unanswered {
    /// Returns the request's connection, if it has one. hyper replaces one that has closed before the request was sent.
    fn follow_connection(&mut self) -> Option<&InUse> {
        let mut extras = Extensions::new();
        self.connection.connection_metadata().as_ref()?.get_extras(&mut extras);
        let meter: Arc<Meter> = extras.remove()?;
        if !self.in_use.as_ref().is_some_and(|in_use| in_use.is_of(&meter)) {
            self.in_use = Some(InUse::new(meter));
        }
        self.in_use.as_ref()
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        let Some(in_use) = self.in_use.take() else { return };
        if let Some(connected) = self.connection.connection_metadata().as_ref() {
            // This keeps hyper from giving the connection to another request.
            connected.poison();
        }
        in_use.close();
    }
}

#[cfg(test)]
mod tests;
