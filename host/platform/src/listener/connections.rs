//! A listener's limit on open connections, which is enforced by evicting old connections instead of rejecting new ones.
//! The accept loop registers each connection here, and handlers tell its [`Connection`] when a request has
//! been authenticated.
//!
//! Connections are ranked by age, which a client cannot improve by trickling bytes. Addresses play no part, because
//! behind a proxy all clients share one. Connections that have carried an authenticated request are queued separately,
//! by the age of their latest one, and the longer queue loses an entry. Neither kind can therefore push the other below
//! half of the limit. Among authenticated connections, the tenant that has the most loses its oldest.
//!
//! A handler can also [transfer](Connection::transfer) a connection to a separate [`Quota`]. It then no longer counts
//! against the listener's limit, and is never evicted. The admin listener does this once a request has a valid token,
//! so that a flood of anonymous connections cannot close those of its clients.

use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::model::names::TenantName;
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use crate::eviction::{EvictionQueue, Ticket};
use crate::quota::{Permit, Quota, QuotaError};

/// Consecutive unauthenticated requests after which a connection is closed. Bounds the work and the socket memory
/// spent on a client that pipelines requests and never reads the responses.
pub const UNAUTHENTICATED_REQUESTS_MAX: u32 = 32;

/// The open connections, in eviction order.
pub(super) struct Connections {
    connections_max: usize,
    queues: Mutex<Queues>,
    open: Gauge,
    evicted: Counter,
}

/// The eviction tokens of the connections.
#[derive(Default)]
struct Queues {
    anonymous: EvictionQueue<(), CancellationToken>,
    authenticated: EvictionQueue<Option<TenantName>, CancellationToken>,
}

/// A connection's place in the [`Queues`].
#[derive(Clone, Copy)]
enum Position {
    Anonymous(Ticket),
    Authenticated(Ticket),
}

impl Queues {
    fn remove(&mut self, position: Position) -> Option<CancellationToken> {
        match position {
            Position::Anonymous(ticket) => self.anonymous.remove(ticket),
            Position::Authenticated(ticket) => self.authenticated.remove(ticket),
        }
    }
}

impl Connections {
    pub(super) fn new(connections_max: usize, open: Gauge, evicted: Counter) -> Arc<Self> {
        Arc::new(Self { connections_max, queues: Mutex::default(), open, evicted })
    }

    /// Registers a new connection, evicting another if the limit is reached.
    pub(super) fn insert(self: &Arc<Self>, peer: SocketAddr, descriptor: OwnedSemaphorePermit) -> Arc<Connection> {
        let mut queues = self.queues.lock();
        let Queues { anonymous, authenticated, .. } = &mut *queues;
        if anonymous.total() + authenticated.total() >= self.connections_max as u64 {
            let evicted =
                if authenticated.total() > anonymous.total() { authenticated.evict() } else { anonymous.evict() };
            if let Some(eviction) = evicted {
                self.evicted.increment(1);
                eviction.cancel();
            }
        }
        let eviction = CancellationToken::new();
        let position = Position::Anonymous(anonymous.insert((), 1, eviction.clone()));
        self.open.increment(1.0);
        let account = Account::Listener { _descriptor: descriptor };
        let state =
            Mutex::new(State { position, account, is_handling: false, streams: 0, unauthenticated_requests: 0 });
        Arc::new(Connection { connections: self.clone(), peer, eviction, state })
    }
}

/// An open connection, as its requests see it.
pub struct Connection {
    connections: Arc<Connections>,
    peer: SocketAddr,
    eviction: CancellationToken,
    state: Mutex<State>,
}

struct State {
    position: Position,
    account: Account,
    is_handling: bool,
    /// Number of [`Streaming`] guards.
    streams: u32,
    unauthenticated_requests: u32,
}

/// The limit that a connection counts against.
enum Account {
    /// The permit stands for a file descriptor, which an evicted connection still uses until it has closed.
    Listener {
        _descriptor: OwnedSemaphorePermit,
    },
    Quota(Permit),
}

impl Connection {
    /// Returns the client's address.
    pub fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Resolves when the connection must close to make room. A handler must then stop waiting for the client.
    pub async fn evicted(&self) {
        self.eviction.cancelled().await;
    }

    /// Records that the current request is authenticated, which makes the connection the newest of `tenant`.
    pub fn authenticate(&self, tenant: &TenantName) {
        self.renew(Some(tenant.clone()));
    }

    /// Like [`Self::authenticate`], for a request that belongs to no single tenant. Those count as one more tenant.
    pub fn authenticate_shared(&self) {
        self.renew(None);
    }

    /// Moves the connection to the end of the authenticated queue, unless it has been evicted or transferred.
    fn renew(&self, tenant: Option<TenantName>) {
        let mut state = self.state.lock();
        state.unauthenticated_requests = 0;
        let mut queues = self.connections.queues.lock();
        if let Some(eviction) = queues.remove(state.position) {
            state.position = Position::Authenticated(queues.authenticated.insert(tenant, 1, eviction));
        }
    }

    /// Records that the current request is authenticated, and moves the connection from the listener's limit to
    /// `quota`. A connection that has already moved keeps its first permit.
    ///
    /// # Errors
    ///
    /// Fails as [`Quota::acquire`] does. The connection then still counts against the listener's limit.
    pub fn transfer(&self, quota: &Arc<Quota>, tenant: Option<&TenantName>) -> Result<(), QuotaError> {
        let mut state = self.state.lock();
        if let Account::Listener { .. } = state.account {
            let permit = quota.acquire(tenant, 1)?;
            self.connections.queues.lock().remove(state.position);
            state.account = Account::Quota(permit);
        }
        state.unauthenticated_requests = 0;
        Ok(())
    }

    /// Keeps the connection open beyond its age limit and during a shutdown, for a response whose body is still being
    /// produced. The producer must limit its own time.
    pub fn begin_stream(self: &Arc<Self>) -> Streaming {
        self.state.lock().streams += 1;
        Streaming(Arc::clone(self))
    }

    /// Records that a request head has arrived.
    pub(super) fn begin_request(&self) {
        let mut state = self.state.lock();
        state.is_handling = true;
        // Every request counts as unauthenticated until its handler resets the count.
        state.unauthenticated_requests += 1;
    }

    /// Records that the response is ready. Returns whether the connection may be kept alive.
    pub(super) fn end_request(&self) -> bool {
        let mut state = self.state.lock();
        state.is_handling = false;
        // Nothing evicts a transferred connection, so it must not idle while others need its permit. A permit is in
        // excess if its tenant has more than its share, or if it has no tenant and the quota is nearly full.
        let keeps_others_out = matches!(&state.account, Account::Quota(permit) if permit.is_excess());
        !keeps_others_out && state.unauthenticated_requests < UNAUTHENTICATED_REQUESTS_MAX
    }

    /// Returns whether a request is waiting for its response, or for the rest of it.
    pub(super) fn is_handling(&self) -> bool {
        let state = self.state.lock();
        state.is_handling || state.streams > 0
    }
}

/// The guard of [`Connection::begin_stream`].
pub struct Streaming(Arc<Connection>);

impl Drop for Streaming {
    fn drop(&mut self) {
        self.0.state.lock().streams -= 1;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.connections.queues.lock().remove(self.state.get_mut().position);
        self.connections.open.decrement(1.0);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    fn connect(connections: &Arc<Connections>) -> Arc<Connection> {
        let descriptor = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        connections.insert(([127, 0, 0, 1], 1).into(), descriptor)
    }

    #[test]
    fn request_counts_as_handled_until_its_stream_ends() {
        let connection = connect(&Connections::new(1, Gauge::noop(), Counter::noop()));
        connection.begin_request();
        let stream = connection.begin_stream();
        connection.end_request();
        assert!(connection.is_handling());
        drop(stream);
        assert!(!connection.is_handling());
    }

    #[test]
    fn authenticated_flood_evicts_neither_new_clients_nor_other_tenants() {
        let connections = Connections::new(8, Gauge::noop(), Counter::noop());
        let newcomer = connect(&connections);
        let (quiet, noisy) = (connect(&connections), "noisy".parse().unwrap());
        quiet.authenticate(&"quiet".parse().unwrap());
        let flood: Vec<_> =
            (0..100).map(|_| connect(&connections)).inspect(|client| client.authenticate(&noisy)).collect();
        assert!(!newcomer.eviction.is_cancelled() && !quiet.eviction.is_cancelled());
        assert_eq!(flood.iter().position(|client| !client.eviction.is_cancelled()), Some(94));
    }

    #[test]
    fn only_a_tenant_above_its_share_loses_keep_alive() {
        let (connections, quota) = (Connections::new(2, Gauge::noop(), Counter::noop()), Quota::new(16, Gauge::noop()));
        let [noisy, quiet] = [("noisy", 12), ("quiet", 2)].map(|(tenant, count)| {
            let transfer = |client: &Arc<Connection>| client.transfer(&quota, tenant.parse().ok().as_ref()).unwrap();
            (0..count).map(|_| connect(&connections)).inspect(transfer).collect::<Vec<_>>()
        });
        assert_eq!((noisy[0].end_request(), quiet[0].end_request()), (false, true));
    }

    #[test]
    fn transferred_connections_are_bound_by_their_quota_and_never_evicted() {
        let connections = Connections::new(2, Gauge::noop(), Counter::noop());
        let quota = Quota::new(4, Gauge::noop());
        let transfer = || Some(connect(&connections)).filter(|client| client.transfer(&quota, None).is_ok());
        let mut clients: Vec<_> = std::iter::from_fn(transfer).collect();
        let _flood: Vec<_> = (0..100).map(|_| connect(&connections)).collect();
        assert_eq!(clients.iter().filter(|client| !client.eviction.is_cancelled()).count(), 4);
        assert!(!clients[0].end_request(), "keep-alive ends while the quota is scarce");
        clients.pop();
        assert!(clients[0].end_request());
    }
}
