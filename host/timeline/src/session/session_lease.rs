//! A session's view of its shard lease.

use std::sync::Arc;

use forebay_platform::env::Clock;
use forebay_store::ShardLease;
use tokio::sync::watch;

use super::end::SessionEnd;
use crate::lease::deadline_fn;
use crate::renewals::{HeldLease, LeaseState};
use forebay_publisher::SendDeadline;

/// Handle to the shard lease, which is renewed until the handle is dropped.
pub(crate) struct SessionLease {
    /// Latest renewal result. Closed when the renewal task exits.
    state: watch::Receiver<LeaseState>,
    /// Receiver for attempts, which reference it weakly so that they cannot use the lease after the session ends.
    attempt_state: Arc<watch::Receiver<LeaseState>>,
    /// The lease as it was acquired.
    lease: ShardLease,
}

impl SessionLease {
    pub(crate) fn new(lease: ShardLease, state: watch::Receiver<LeaseState>) -> Self {
        Self { attempt_state: Arc::new(state.clone()), state, lease }
    }

    /// Returns the lease used for claims.
    pub(super) fn lease(&self) -> ShardLease {
        self.lease
    }

    /// Returns the most recently renewed lease, or [`SessionEnd::Fenced`] if it was lost.
    pub(super) fn current(&self) -> Result<HeldLease, SessionEnd> {
        match *self.state.borrow() {
            LeaseState::Held(held) => Ok(held),
            LeaseState::Lost => Err(SessionEnd::Fenced),
        }
    }

    /// Returns `true` while the renewal task is running.
    pub(super) fn is_renewing(&self) -> bool {
        self.state.has_changed().is_ok()
    }

    /// Returns `true` if the lease was renewed or lost since the last [`Self::mark_seen`].
    pub(super) fn has_changed(&self) -> bool {
        self.state.has_changed().unwrap_or(false)
    }

    pub(super) fn mark_seen(&mut self) {
        self.state.mark_unchanged();
    }

    /// Waits for the lease to be renewed or lost, without marking the change as seen.
    pub(super) async fn changed(&mut self) {
        match self.state.changed().await {
            Ok(()) => self.state.mark_changed(),
            Err(_closed) => std::future::pending().await,
        }
    }

    /// Returns a handle through which attempts check the current deadline of `lease`.
    pub(super) fn deadline(&self, lease: ShardLease, clock: &Arc<dyn Clock>) -> SendDeadline {
        SendDeadline::new(deadline_fn(&self.attempt_state, lease), Arc::clone(clock))
    }
}
