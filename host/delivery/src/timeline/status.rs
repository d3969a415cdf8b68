//! Shard status, written by the actor and read through the timeline handle.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_api::ShardFault;
use parking_lot::Mutex;
use tokio::time::Instant;

use forebay_platform::env;

use super::request::RequestSender;

/// Time that a shard may take to move between hosts or to recover before it counts as stalled.
const TRANSITION_TIME_MAX: Duration = Duration::from_secs(30);

/// Shared status of one shard.
#[derive(Default)]
pub(super) struct ShardStatus {
    active: AtomicBool,
    remote: AtomicBool,
    /// Set whenever the shard stops being active or remote.
    transition_deadline: Mutex<Option<Instant>>,
    request_sender: Mutex<RequestSender>,
    fault: Mutex<Option<ShardFault>>,
}

impl ShardStatus {
    /// Returns `true` if the shard has caught up with its feed and is publishing from this host.
    pub(super) fn is_active(&self) -> bool {
        self.active.load(Ordering::Acquire)
    }

    pub(super) fn set_active(&self, is_active: bool) {
        self.set(&self.active, is_active);
    }

    /// Returns `true` if another host owns the shard.
    pub(super) fn is_remote(&self) -> bool {
        self.remote.load(Ordering::Acquire)
    }

    pub(super) fn set_remote(&self, is_remote: bool) {
        self.set(&self.remote, is_remote);
    }

    fn set(&self, flag: &AtomicBool, value: bool) {
        if !value && flag.load(Ordering::Acquire) {
            *self.transition_deadline.lock() = Some(env::deadline(TRANSITION_TIME_MAX));
        }
        flag.store(value, Ordering::Release);
    }

    /// Returns `true` if the shard is active on this host or owned by another host.
    pub(super) fn is_owned(&self) -> bool {
        self.is_active() || self.is_remote()
    }

    /// Returns `true` if the shard has not been owned since startup, or for [`TRANSITION_TIME_MAX`].
    pub(super) fn is_stalled(&self) -> bool {
        !self.is_owned() && self.transition_deadline.lock().is_none_or(env::has_passed)
    }

    /// Returns the request channel of the current session, if any.
    pub(super) fn request_sender(&self) -> RequestSender {
        self.request_sender.lock().clone()
    }

    pub(super) fn set_request_sender(&self, request_sender: RequestSender) {
        *self.request_sender.lock() = request_sender;
    }

    /// Returns the actor's latest panic since startup, if any.
    pub(super) fn fault(&self) -> Option<ShardFault> {
        self.fault.lock().clone()
    }

    pub(super) fn set_fault(&self, fault: ShardFault) {
        *self.fault.lock() = Some(fault);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // RDY-7
    #[test]
    fn takeover_is_a_stall_only_if_it_lasts() {
        let status = ShardStatus::default();
        assert!(status.is_stalled());
        status.set_remote(true);
        status.set_remote(false);
        assert!(!status.is_stalled());
        *status.transition_deadline.lock() = Some(env::deadline(Duration::ZERO));
        status.set_active(false);
        assert!(status.is_stalled());
    }
}
