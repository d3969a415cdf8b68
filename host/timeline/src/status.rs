//! The status of one shard, which its thread writes, and the `Timeline` handle and the watchdog read.
//!
//! A shard is *active* if this host is delivering its messages, and *remote* if another host owns it. The status also
//! carries requests the other way, to the session.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_api::ShardFault;
use forebay_core::lanes::{BlockReason, ResourcePressure};
use forebay_core::watchdog::Overdue;
use forebay_publisher::PermitChannel;
use forebay_store::{ShardId, Store};
use parking_lot::Mutex;
use strum::IntoStaticStr;
use tokio::sync::watch;
use tokio::time::Instant;

use forebay_platform::env;

use super::request::RequestSender;

/// Time that a shard may take to move between hosts or to recover before it counts as stalled.
const TRANSITION_TIME_MAX: Duration = Duration::from_secs(30);

/// The ways to repair a shard, from the mildest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Repair {
    /// Start a new session on the same index.
    Restart,
    /// Discard the index and its checkpoints, and rebuild it from SQL.
    Rebuild,
}

impl Repair {
    pub(super) fn as_str(self) -> &'static str {
        self.into()
    }
}

/// What the session last reported about its ability to *claim*, which is to take due messages for sending.
#[derive(Default)]
pub(super) struct BackpressureStatus {
    pub pressure: ResourcePressure,
    /// The reason why the session claims nothing, if any.
    pub blocked: Option<BlockReason>,
}

/// Shared status of one shard.
#[derive(Default)]
pub(super) struct ShardStatus {
    /// The shard, and the store to tell whether it is active. Absent only in tests.
    ///
    /// The store prefers active shards for the requests of this host's runs, so that the responses arrive on the host
    /// that has the run in memory.
    placement: Option<(ShardId, Store)>,
    active: AtomicBool,
    remote: AtomicBool,
    /// The time by which the shard must have an owner again. Set whenever it stops being active or remote.
    transition_deadline: Mutex<Option<Instant>>,
    request_sender: Mutex<RequestSender>,
    /// Where runs ask for permits to send their requests without queueing them. It is open while the shard is active.
    pub permit_channel: Arc<PermitChannel>,
    /// The latest panic of the shard's thread since startup.
    pub fault: Mutex<Option<ShardFault>>,
    pub backpressure: Mutex<BackpressureStatus>,
    /// The stall that the watchdog found in its latest round.
    pub stall: Mutex<Option<Overdue>>,
    /// The requested repair. It stays set until the session has ended, when the shard's thread takes it.
    repair: watch::Sender<Option<Repair>>,
}

impl ShardStatus {
    pub(super) fn new(shard: ShardId, store: Store) -> Self {
        Self { placement: Some((shard, store)), ..Self::default() }
    }

    /// Returns `true` if the shard's index has caught up with the message rows in SQL, and this host is sending them.
    pub(super) fn is_active(&self) -> bool {
        self.active.load(Ordering::Acquire)
    }

    pub(super) fn set_active(&self, is_active: bool) {
        if is_active != self.is_active()
            && let Some((shard, store)) = &self.placement
        {
            store.shards().set_local(*shard, is_active);
        }
        self.permit_channel.set_open(is_active);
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

    /// Ends the session gracefully, so that the shard can be repaired. Of several requests, the most thorough wins.
    pub(super) fn request_repair(&self, repair: Repair) {
        self.repair.send_modify(|requested| *requested = Some(repair).max(*requested));
    }

    pub(super) fn is_repairing(&self) -> bool {
        self.repair.borrow().is_some()
    }

    /// Waits until a repair is requested.
    pub(super) async fn repair_requested(&self) {
        // The sender is part of `self`, so the channel cannot close.
        _ = self.repair.subscribe().wait_for(Option::is_some).await;
    }

    pub(super) fn take_repair(&self) -> Option<Repair> {
        self.repair.send_replace(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
