//! Connection limits for the admin listener.
//!
//! Authenticated and anonymous connections have separate limits, so neither can starve the other. Health probes are
//! anonymous.
//!
//! ```text
//!  accepted ─> Waiting ─request─> Handling ─access granted─> Authenticated (keep-alive allowed)
//!                 │                   └─otherwise─> closed after one response
//!                 └─timeout or eviction─> closed
//! ```
//!
//! Invariants:
//! - An idle anonymous connection never blocks a new one. When all slots are taken, the oldest idle connection is
//!   evicted.
//! - An anonymous connection that has sent a request gets its response, provided that it reads it.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::model::names::TenantName;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::quota::{Permit, Quota};

/// Kind of a connection's first request. Each kind has its own limit, so that senders cannot lock out operators.
#[derive(Clone, Copy)]
pub(super) enum Traffic {
    Admin,
    Send,
}

/// Tracks and limits the listener's connections.
pub(super) struct ConnectionLimiter {
    anonymous: Mutex<AnonymousSlots>,
    anonymous_max: usize,
    /// Indexed by [`Traffic`].
    authenticated: [Arc<Quota>; 2],
    /// Notified when an anonymous slot is released.
    slot_released: Notify,
}

#[derive(Default)]
struct AnonymousSlots {
    /// Eviction tokens of connections that have not sent a request, keyed by ID. The first entry is the oldest.
    waiting: BTreeMap<u64, CancellationToken>,
    handling: usize,
    next_id: u64,
}

impl ConnectionLimiter {
    /// Allows `connections_max` connections of each kind.
    pub(super) fn new(connections_max: usize) -> Arc<Self> {
        Arc::new(Self {
            anonymous: Mutex::default(),
            anonymous_max: connections_max,
            authenticated: [connections_max; 2].map(Quota::new),
            slot_released: Notify::new(),
        })
    }

    /// Acquires a slot for a new connection. Waits only if every anonymous slot is handling a request.
    pub(super) async fn acquire(self: &Arc<Self>) -> Arc<ConnectionSlot> {
        loop {
            let slot_released = self.slot_released.notified();
            if let Some(slot) = self.try_acquire() {
                return slot;
            }
            slot_released.await;
        }
    }

    fn try_acquire(self: &Arc<Self>) -> Option<Arc<ConnectionSlot>> {
        let mut anonymous = self.anonymous();
        if anonymous.waiting.len() + anonymous.handling >= self.anonymous_max {
            let (_, oldest) = anonymous.waiting.pop_first()?;
            oldest.cancel();
        }
        let id = anonymous.next_id;
        anonymous.next_id += 1;
        let eviction = CancellationToken::new();
        anonymous.waiting.insert(id, eviction.clone());
        Some(Arc::new(ConnectionSlot { limiter: self.clone(), id, eviction, state: Mutex::new(SlotState::Waiting) }))
    }

    fn anonymous(&self) -> MutexGuard<'_, AnonymousSlots> {
        self.anonymous.lock()
    }
}

/// A connection's slot in the [`ConnectionLimiter`]. Released on drop.
pub(super) struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
    eviction: CancellationToken,
    state: Mutex<SlotState>,
}

enum SlotState {
    /// No request has been received.
    Waiting,
    /// A request has been received, but the client is not authenticated.
    Handling,
    /// The client is authenticated.
    Authenticated { traffic: Traffic, _permit: Permit },
}

impl ConnectionSlot {
    /// Records that request headers have been received.
    pub(super) fn begin_request(&self) {
        let mut state = self.state();
        if matches!(*state, SlotState::Waiting) {
            let mut anonymous = self.limiter.anonymous();
            anonymous.waiting.remove(&self.id);
            // The connection may just have been evicted. In that case the limit is exceeded until its response is sent.
            anonymous.handling += 1;
            *state = SlotState::Handling;
        }
    }

    /// Promotes the connection to authenticated. Returns `false` if that limit has been reached.
    pub(super) fn try_promote(&self, traffic: Traffic, tenant: Option<&TenantName>) -> bool {
        let mut state = self.state();
        match *state {
            SlotState::Authenticated { .. } => true,
            SlotState::Waiting | SlotState::Handling => {
                match self.limiter.authenticated[traffic as usize].try_acquire(tenant) {
                    Some(permit) => {
                        self.release_anonymous(&state);
                        *state = SlotState::Authenticated { traffic, _permit: permit };
                        true
                    }
                    None => false,
                }
            }
        }
    }

    /// Returns `true` if the connection has been promoted.
    pub(super) fn is_authenticated(&self) -> bool {
        matches!(*self.state(), SlotState::Authenticated { .. })
    }

    /// Returns `true` if the connection may idle after a response, without keeping other clients out.
    pub(super) fn may_keep_alive(&self) -> bool {
        let SlotState::Authenticated { traffic, .. } = *self.state() else { return false };
        !self.limiter.authenticated[traffic as usize].is_scarce()
    }

    /// Returns `true` if no request has been received.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(*self.state(), SlotState::Waiting)
    }

    /// Resolves when the connection is evicted in favour of a newer one.
    pub(super) async fn evicted(&self) {
        self.eviction.cancelled().await;
    }

    /// Releases the anonymous slot, if the connection holds one.
    fn release_anonymous(&self, state: &SlotState) {
        let mut anonymous = self.limiter.anonymous();
        match state {
            SlotState::Waiting => drop(anonymous.waiting.remove(&self.id)),
            SlotState::Handling => anonymous.handling -= 1,
            SlotState::Authenticated { .. } => {}
        }
        drop(anonymous);
        self.limiter.slot_released.notify_one();
    }

    fn state(&self) -> MutexGuard<'_, SlotState> {
        self.state.lock()
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.release_anonymous(&self.state());
    }
}
