//! Tracks which attempts may still be in flight on some host, so that a shard's new owner does not recover them.
//!
//! A shard moves between hosts without waiting for its requests. The new owner *recovers* an attempt that has no
//! outcome by recording it as uncertain, after which the message may be sent again. That must not happen while the
//! former owner is still sending it.
//!
//! An *epoch* numbers one period of ownership of a shard. It is *live* while the host that had it may still send a
//! request or record an outcome under it, which may be long after the shard has moved. The shard's session and each of
//! its claims have a clone of the epoch's [`SendDeadline`], after which no request may start. The host's heartbeat
//! (`placement`) lists the epoch in the database, and extends the deadline, until the last clone is gone. The rules are
//! in `core::lanes::handover`.
//!
//! An attempt names its epoch instead of its host, because a host can forget an attempt, in a rewind or after an
//! unconfirmed commit. It then simply stops listing the epoch. The price is that such an attempt in a shard that has
//! moved is recovered only after the epoch's other attempts have ended.
//!
//! Invariants:
//! - No request starts before a heartbeat has listed its epoch, or after that heartbeat may have expired.
//! - A deadline that has passed is extended only together with the shard's lease. Without that, another owner may have
//!   recovered the attempts in the meantime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_core::lanes::ShardEpoch;
use forebay_core::model::step::TIMEOUT_MAX;
use forebay_platform::env::Clock;
use forebay_publisher::SendDeadline;
use forebay_store::Membership;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Longest life of an attempt: the highest timeout of a step, and time to record the outcome.
pub(super) const ATTEMPT_TIME_MAX: Duration = TIMEOUT_MAX.saturating_add(Duration::from_secs(60));

/// The live epochs, as far as this host knows.
#[derive(Default)]
pub(super) struct Epochs {
    own: Mutex<BTreeMap<ShardEpoch, OwnEpoch>>,
    /// Those of the other hosts, as of this host's latest heartbeat.
    others: Mutex<BTreeSet<ShardEpoch>>,
    /// Notified when one of this host's epochs has ended.
    pub ended: Arc<Notify>,
}

struct OwnEpoch {
    deadline: Weak<Deadline>,
    /// The monotonic time until which the latest heartbeat lists it.
    listed_until: Duration,
    /// For how long it has been listed since this host last renewed the shard's lease under it, not counting outages of
    /// the database. The epoch is given up once this exceeds the longest life of an attempt.
    overtime: Duration,
}

struct Deadline {
    /// In monotonic time.
    at: Mutex<Duration>,
    ended: Arc<Notify>,
}

impl Drop for Deadline {
    fn drop(&mut self) {
        self.ended.notify_one();
    }
}

impl Epochs {
    /// Makes `epoch` live for as long as the result or a clone of it exists. The deadline starts at zero, so no request
    /// can start until a heartbeat has listed the epoch.
    pub(super) fn begin(&self, epoch: ShardEpoch, clock: Arc<dyn Clock>) -> SendDeadline {
        let deadline = Arc::new(Deadline { at: Mutex::default(), ended: Arc::clone(&self.ended) });
        let own =
            OwnEpoch { deadline: Arc::downgrade(&deadline), listed_until: Duration::ZERO, overtime: Duration::ZERO };
        self.own.lock().insert(epoch, own);
        SendDeadline::new(move || *deadline.at.lock(), clock)
    }

    /// Returns the epochs for this host's next heartbeat.
    pub(super) fn own(&self) -> Vec<ShardEpoch> {
        let mut own = self.own.lock();
        // A claim that never settles must not block its lane for good.
        own.retain(|_, epoch| epoch.deadline.strong_count() > 0 && epoch.overtime < ATTEMPT_TIME_MAX);
        own.keys().copied().collect()
    }

    /// Keeps the remaining claims from starting their requests. If the host stops because the database has lost its
    /// latest commits, the records of those attempts may be gone.
    pub(super) fn end_all(&self) {
        for epoch in std::mem::take(&mut *self.own.lock()).into_values() {
            if let Some(deadline) = epoch.deadline.upgrade() {
                *deadline.at.lock() = Duration::ZERO;
            }
        }
    }

    /// Returns the live epochs of all hosts.
    pub(super) fn live(&self) -> BTreeSet<ShardEpoch> {
        let mut live = self.others.lock().clone();
        live.extend(self.own());
        live
    }

    /// Applies the result of a heartbeat that has `listed` this host's epochs.
    ///
    /// The heartbeat returned at `now`, and is valid `until` a later time. Both times are monotonic.
    pub(super) fn record_heartbeat(&self, listed: &[ShardEpoch], hosts: &Membership, until: Duration, now: Duration) {
        self.others.lock().clone_from(&hosts.epochs);
        let mut own = self.own.lock();
        for name in listed {
            let Some(epoch) = own.get_mut(name) else { continue };
            let Some(deadline) = epoch.deadline.upgrade() else { continue };
            let is_owner = hosts.renewed.iter().flatten().any(|lease| lease.shard_epoch() == *name);
            // The gap after an expired heartbeat is an outage, and does not count as overtime.
            let added = until.saturating_sub(epoch.listed_until.max(now));
            epoch.overtime = if is_owner { Duration::ZERO } else { epoch.overtime + added };
            epoch.listed_until = until;
            // Without the lease, only a deadline that has not passed is extended. The epoch has then been listed
            // without a gap, so no other host can have recovered its attempts.
            let mut at = deadline.at.lock();
            if epoch.overtime >= ATTEMPT_TIME_MAX {
                *at = Duration::ZERO;
            } else if is_owner || now < *at {
                *at = until;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::ManualClock;
    use forebay_store::testing::START;
    use forebay_store::{ShardId, ShardLease};
    use futures_util::FutureExt;

    use super::*;

    const LEASE: ShardLease = ShardLease { shard: ShardId(0), epoch: 3, until: START };

    fn begin() -> (Epochs, SendDeadline) {
        let epochs = Epochs::default();
        let deadline = epochs.begin(LEASE.shard_epoch(), Arc::new(ManualClock::at(START)));
        (epochs, deadline)
    }

    /// Applies a heartbeat of five seconds, and returns the send deadline in seconds.
    fn beat(epochs: &Epochs, second: u64, renewed: Option<ShardLease>) -> u64 {
        let hosts = Membership { renewed: vec![renewed], ..Membership::default() };
        epochs.record_heartbeat(&epochs.own(), &hosts, Duration::from_secs(second + 5), Duration::from_secs(second));
        epochs.own.lock()[&LEASE.shard_epoch()].deadline.upgrade().unwrap().at.lock().as_secs()
    }

    #[test]
    fn lapsed_deadline_returns_only_with_the_lease() {
        let (epochs, _claim) = begin();
        assert_eq!(beat(&epochs, 1, None), 0, "the shard was lost before the first heartbeat");
        assert_eq!(beat(&epochs, 2, Some(LEASE)), 7);
        assert_eq!(beat(&epochs, 20, Some(LEASE)), 25, "nobody else has had the shard");
        assert_eq!(beat(&epochs, 24, None), 29, "the shard has moved, but the epoch has been live throughout");
        assert_eq!([30, 31].map(|second| beat(&epochs, second, None)), [29; 2]);
        assert_eq!(epochs.own().len(), 1, "a response can still be recorded");
    }

    #[test]
    fn epoch_ends_with_its_last_claim_and_wakes_the_heartbeat() {
        let (epochs, session) = begin();
        let claim = session.clone();
        drop(session);
        assert_eq!((epochs.live().len(), epochs.ended.notified().now_or_never()), (1, None));
        drop(claim);
        assert_eq!((epochs.live().len(), epochs.ended.notified().now_or_never()), (0, Some(())));
    }

    #[test]
    fn claim_that_never_settles_is_given_up_but_not_because_of_an_outage() {
        let (epochs, _claim) = begin();
        beat(&epochs, 0, Some(LEASE));
        let mut second = 86_400;
        while !epochs.own().is_empty() {
            beat(&epochs, second, None);
            second += 5;
        }
        assert_eq!(second - 86_400, ATTEMPT_TIME_MAX.as_secs());
    }
}
