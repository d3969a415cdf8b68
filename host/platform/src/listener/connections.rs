//! The connection limit, enforced by evicting old connections instead of rejecting new ones (ADM-8).
//!
//! Connections are ranked by age, which a client cannot improve by trickling bytes. Addresses play no part, because
//! behind a proxy all clients share one. Connections that have carried an authenticated request are queued separately,
//! by the age of their latest one, and the longer queue loses its oldest entry. Neither anonymous clients nor one
//! tenant's idle connections can therefore push the other kind below half of the limit.
//!
//! A handler can instead [transfer](Connection::transfer) a connection to a quota, where it is never evicted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::model::names::TenantName;
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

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

/// Eviction tokens by position, oldest first.
#[derive(Default)]
struct Queues {
    anonymous: BTreeMap<u64, CancellationToken>,
    authenticated: BTreeMap<u64, CancellationToken>,
    last_position: u64,
}

impl Queues {
    fn next_position(&mut self) -> u64 {
        self.last_position += 1;
        self.last_position
    }

    fn remove(&mut self, position: u64) -> Option<CancellationToken> {
        self.authenticated.remove(&position).or_else(|| self.anonymous.remove(&position))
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
        if anonymous.len() + authenticated.len() >= self.connections_max {
            let longer = if authenticated.len() > anonymous.len() { authenticated } else { anonymous };
            if let Some((_, oldest)) = longer.pop_first() {
                self.evicted.increment(1);
                oldest.cancel();
            }
        }
        let position = queues.next_position();
        let eviction = CancellationToken::new();
        queues.anonymous.insert(position, eviction.clone());
        self.open.increment(1.0);
        let account = Account::Listener { _descriptor: descriptor };
        let state = Mutex::new(State { position, account, is_handling: false, unauthenticated_requests: 0 });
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
    position: u64,
    account: Account,
    is_handling: bool,
    unauthenticated_requests: u32,
}

/// The limit that a connection counts against.
enum Account {
    Listener { _descriptor: OwnedSemaphorePermit },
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

    /// Records that the current request is authenticated, which moves the connection to the back of that queue.
    pub fn authenticate(&self) {
        let mut state = self.state.lock();
        state.unauthenticated_requests = 0;
        let mut queues = self.connections.queues.lock();
        if let Some(eviction) = queues.remove(state.position) {
            state.position = queues.next_position();
            queues.authenticated.insert(state.position, eviction);
        }
    }

    /// Records that the current request is authenticated, and moves the connection from the listener's limit to
    /// `quota`. A connection that has already moved keeps its first permit.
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

    /// Records that a request head has arrived.
    pub(super) fn begin_request(&self) {
        let mut state = self.state.lock();
        state.is_handling = true;
        state.unauthenticated_requests += 1;
    }

    /// Records that the response is ready. Returns whether the connection may be kept alive.
    pub(super) fn end_request(&self) -> bool {
        let mut state = self.state.lock();
        state.is_handling = false;
        // Nothing evicts a transferred connection, so it must not idle while others need its permit.
        let keeps_others_out = matches!(&state.account, Account::Quota(permit) if permit.is_scarce());
        !keeps_others_out && state.unauthenticated_requests < UNAUTHENTICATED_REQUESTS_MAX
    }

    /// Returns whether a request is waiting for its response.
    pub(super) fn is_handling(&self) -> bool {
        self.state.lock().is_handling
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

    // ADM-8
    #[test]
    fn authenticated_flood_does_not_evict_new_clients() {
        let connections = Connections::new(8, Gauge::noop(), Counter::noop());
        let newcomer = connect(&connections);
        let flood: Vec<_> = (0..100).map(|_| connect(&connections)).inspect(|client| client.authenticate()).collect();
        assert!(!newcomer.eviction.is_cancelled());
        assert_eq!(flood.iter().position(|client| !client.eviction.is_cancelled()), Some(93));
    }

    // ACC-7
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
