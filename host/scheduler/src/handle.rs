//! Handle for signalling a running scheduler from other tasks.

use std::collections::VecDeque;
use std::sync::Arc;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::queue::QueueClass;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::manual::{ManualClaim, ManualClaimResult};
use super::pressure::{HostPressure, ProbeStatus};

/// Maximum number of pending manual claims. Further requests are rejected.
pub const MANUAL_CLAIMS_MAX: usize = 16;

/// Cloneable handle that wakes a scheduler, reports host pressure and submits manual claims.
#[derive(Clone, Default)]
pub struct SchedulerHandle {
    wakeup: Arc<Notify>,
    state: Arc<Mutex<HandleState>>,
}

#[derive(Default)]
struct HandleState {
    host: HostPressure,
    manual_claims: VecDeque<ManualClaim>,
}

impl SchedulerHandle {
    /// Wakes the scheduler for a reason other than an enqueue, for example because a version of its pack has been
    /// loaded, whose rows it could not claim before.
    pub fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Waits for the next wakeup. Called only by the scheduler.
    pub(super) async fn notified(&self) {
        self.wakeup.notified().await;
    }

    /// Updates the host pressure, which says whether the store is reachable and how scarce its connections, memory and
    /// disk space are. Pressure restricts claims, so this wakes the scheduler if any part of it has eased.
    pub fn set_host_pressure(&self, host: HostPressure) {
        let mut state = self.state.lock();
        let previous = std::mem::replace(&mut state.host, host);
        let eased = (previous.probe == ProbeStatus::Failed && host.probe == ProbeStatus::Succeeded)
            || previous.pool > host.pool
            || previous.memory > host.memory
            || previous.disk > host.disk;
        drop(state);
        if eased {
            self.wakeup.notify_one();
        }
    }

    /// Returns the most recently measured host pressure.
    pub fn host_pressure(&self) -> HostPressure {
        self.state.lock().host
    }

    /// Requests that one work item be claimed ahead of the queue.
    ///
    /// The receiver resolves once the scheduler has attempted the claim. Returns `None` if [`MANUAL_CLAIMS_MAX`]
    /// requests are already pending.
    pub fn request_claim(&self, id: WorkItemId, class: QueueClass) -> Option<oneshot::Receiver<ManualClaimResult>> {
        let (reply, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        // Discard requests whose receiver was dropped.
        state.manual_claims.retain(|claim| !claim.reply.is_closed());
        if state.manual_claims.len() >= MANUAL_CLAIMS_MAX {
            return None;
        }
        state.manual_claims.push_back(ManualClaim { id, class, reply });
        drop(state);
        self.wakeup.notify_one();
        Some(receiver)
    }

    /// Removes and returns the oldest manual claim whose queue class satisfies `serves`.
    ///
    /// Some executor slots serve only certain classes. A request whose class has no free slot must not hold up the
    /// others.
    pub(super) fn next_manual_claim(&self, serves: impl Fn(QueueClass) -> bool) -> Option<ManualClaim> {
        let mut state = self.state.lock();
        state.manual_claims.retain(|claim| !claim.reply.is_closed());
        let position = state.manual_claims.iter().position(|claim| serves(claim.class))?;
        state.manual_claims.remove(position)
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;
    use crate::pressure::PressureLevel;

    #[test]
    fn easing_of_any_pressure_wakes_the_scheduler() {
        let normal = HostPressure::default();
        for pressure in [
            HostPressure { probe: ProbeStatus::Failed, ..normal },
            HostPressure { pool: PressureLevel::Tight, ..normal },
            HostPressure { memory: PressureLevel::Tight, ..normal },
            HostPressure { disk: PressureLevel::Tight, ..normal },
        ] {
            let handle = SchedulerHandle::default();
            handle.set_host_pressure(pressure);
            let scheduler = Sleeper::new(handle.notified());
            handle.set_host_pressure(normal);
            assert!(scheduler.is_woken(), "{pressure:?}");
        }
    }

    #[test]
    fn manual_claim_wakes_the_scheduler() {
        let handle = SchedulerHandle::default();
        let scheduler = Sleeper::new(handle.notified());
        let _reply = handle.request_claim(WorkItemId::from_bytes([1; 16]), QueueClass::Default);
        scheduler.finish();
    }
}
