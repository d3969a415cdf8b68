//! Passes shard leases between the shards that own them and the host's heartbeat, which renews them all at once.
//!
//! A shard has its own thread on the host that holds its lease. That thread keeps *offering* the lease for renewal
//! (`lease::keep`). The heartbeat (`placement`) renews the offers that have not lapsed, and sends each result back as a
//! [`LeaseState`]. A shard whose thread hangs stops offering, and so loses its lease.
//!
//! Invariant: the local deadline of a lease is earlier than its expiry in the store. It is measured on the monotonic
//! clock from before the request was sent. An owner that fails to renew therefore stops before the next owner can
//! start.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_platform::env;
use forebay_store::{ShardId, ShardLease};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// Fraction of the lease duration for which the lease is treated as valid locally.
const VALID_FRACTION: f64 = 0.75;

/// Ownership state of a shard.
#[derive(Debug, Clone, Copy)]
pub(super) enum LeaseState {
    /// This host owns the shard.
    Held(HeldLease),
    /// Another host may own the shard.
    Lost,
}

/// A lease held by this host.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeldLease {
    pub lease: ShardLease,
    /// Monotonic time after which the lease must not be used. It is zero until the first renewal.
    pub deadline: Duration,
}

/// Returns the local deadline of a lease or heartbeat of `duration` that was requested at the monotonic time `requested_at`.
pub(super) fn valid_until(requested_at: Duration, duration: Duration) -> Duration {
    requested_at + duration.mul_f64(VALID_FRACTION)
}

/// A shard's request to have its lease renewed.
struct Offer {
    /// Has the lease, and receives the result of each renewal.
    state: watch::Sender<LeaseState>,
    lapses_at: Instant,
}

/// The leases that the shards want renewed.
#[derive(Default)]
pub(super) struct Renewals {
    offers: Mutex<BTreeMap<ShardId, Offer>>,
    /// Makes the heartbeat run at once. That is needed when a lease has missed a heartbeat, and when this host has
    /// given up a shard, because the heartbeat also recomputes which shards are assigned to it.
    pub heartbeat_now: Notify,
}

impl Renewals {
    /// Asks for the lease in `state` to be renewed during the next `period`. Returns `true` if it was not wanted before.
    pub(super) fn offer(&self, shard: ShardId, state: &watch::Sender<LeaseState>, period: Duration) -> bool {
        let offer = Offer { state: state.clone(), lapses_at: env::deadline(period) };
        let previous = self.offers.lock().insert(shard, offer);
        // A closed channel belongs to an earlier lease on the shard, which has ended.
        previous.is_none_or(|previous| previous.state.is_closed())
    }

    /// Returns the leases to renew, each with the channel for the result.
    pub(super) fn wanted(&self) -> (Vec<ShardLease>, Vec<watch::Sender<LeaseState>>) {
        let mut offers = self.offers.lock();
        offers.retain(|_, offer| !offer.state.is_closed() && !env::has_passed(offer.lapses_at));
        let mut leases = Vec::new();
        let mut holders = Vec::new();
        for offer in offers.values() {
            if let LeaseState::Held(held) = *offer.state.borrow() {
                leases.push(held.lease);
                holders.push(offer.state.clone());
            }
        }
        (leases, holders)
    }
}
