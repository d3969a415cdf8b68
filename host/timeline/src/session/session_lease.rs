//! The shard's lease, as seen by the session that serves the shard under it.
//!
//! The host's heartbeat renews the lease, and publishes each result here. The session checks it in every iteration, and
//! ends as *fenced* once another host may own the shard.

use forebay_store::ShardLease;
use tokio::sync::watch;

use super::end::SessionEnd;
use crate::renewals::{HeldLease, LeaseState};
use forebay_publisher::SendDeadline;

/// Handle to the shard lease, which is renewed until the handle is dropped.
pub(crate) struct SessionLease {
    /// Latest renewal result. Closed when the renewal task exits.
    state: watch::Receiver<LeaseState>,
    /// The time after which no request may start, because other hosts may then consider this one dead.
    ///
    /// Each message that is being sent has a clone. While any clone exists, the heartbeat tells the shard's next owner
    /// that this host will still record the outcomes, so an attempt can outlast the session without being repeated.
    pub(super) send_deadline: SendDeadline,
    /// The lease as it was acquired.
    lease: ShardLease,
}

impl SessionLease {
    pub(crate) fn new(lease: ShardLease, state: watch::Receiver<LeaseState>, send_deadline: SendDeadline) -> Self {
        Self { state, send_deadline, lease }
    }

    /// Returns the lease as it was acquired, which identifies this period of ownership in writes to the store. Use
    /// `current` to find out whether it is still valid.
    pub(crate) fn lease(&self) -> ShardLease {
        self.lease
    }

    /// Returns the most recently renewed lease, or [`SessionEnd::Fenced`] if it was lost.
    pub(super) fn current(&self) -> Result<HeldLease, SessionEnd> {
        match *self.state.borrow() {
            LeaseState::Held(held) => Ok(held),
            LeaseState::Lost => Err(SessionEnd::Fenced),
        }
    }

    /// Waits until a heartbeat has renewed the lease at least once.
    ///
    /// The deadline is zero until then. That heartbeat also reports which earlier owners are still sending, which the
    /// session must know before it gives up on their attempts.
    pub(super) async fn first_renewal(&mut self) -> Result<(), SessionEnd> {
        while self.current()?.deadline.is_zero() {
            self.state.changed().await.map_err(|_| SessionEnd::TaskExited)?;
        }
        Ok(())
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

    /// Waits for the lease to be renewed or lost. The change stays unseen, so that `has_changed` still reports it. If
    /// the renewal task has exited, this never completes, and the session finds out through `is_renewing`.
    pub(super) async fn changed(&mut self) {
        match self.state.changed().await {
            Ok(()) => self.state.mark_changed(),
            Err(_closed) => std::future::pending().await,
        }
    }
}
