//! The rules that let a shard move while its attempts stay with the host that sends them.
//!
//! A shard's new owner may find attempts that have no outcome yet. It uses these rules to decide whether their sender
//! can still record the outcome, or whether it must *recover* them by recording that the outcome is unknown.
//!
//! An attempt is admitted by the commit which records that it is starting. That record names the [`ShardEpoch`], and
//! only one process ever holds that epoch. A host's heartbeat lists the epochs in which it has claims, or may still
//! make some. Such an epoch is *live*, whoever owns the shard by now. The owner waits for the attempts of live epochs,
//! and recovers the others.
//!
//! A host lists none of its former epochs after a restart or a rewind , so these cases need no rule of their own.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::ids::ShardId;
use crate::model::time::Timestamp;

/// One period of a shard's ownership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardEpoch {
    /// The shard.
    pub shard: ShardId,
    /// Increases with every acquisition of the shard.
    pub epoch: u64,
}

impl ShardEpoch {
    /// Returns `true` if the holder of this epoch may recover an attempt for which it has no claim.
    ///
    /// `live` must have been read after this epoch began. It then covers all earlier epochs, but says nothing about
    /// later ones, which a host can meet before it notices that it has lost the shard.
    pub fn may_recover(self, admitted_epoch: u64, live: &BTreeSet<Self>) -> bool {
        if admitted_epoch < self.epoch {
            return !live.contains(&Self { epoch: admitted_epoch, ..self });
        }
        // No other process admits under this epoch, so without a claim here, nobody will record the attempt's outcome.
        admitted_epoch == self.epoch
    }
}

/// The recent heartbeats of a host, by the database's clock.
///
/// Every heartbeat expires during an outage of the database, so an expired heartbeat alone does not show that a host
/// has died. It does so only if another host has been able to write its own heartbeats all along.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Liveness {
    /// The first of the heartbeats that have followed each other without a long gap.
    pub steady_since: Timestamp,
    /// The expiry of the latest heartbeat.
    pub live_until: Timestamp,
}

impl Liveness {
    /// Returns the state after a heartbeat at `now` that lasts for `lease`.
    pub fn after_heartbeat(previous: Option<Self>, now: Timestamp, lease: Duration) -> Self {
        let steady_since = match previous {
            // A gap of more than half a lease may have been an outage. Another host's last heartbeat can be half a
            // lease older than this host's, so it may have expired during that gap although the host is alive.
            Some(previous) if now + lease / 2 <= previous.live_until => previous.steady_since.min(now),
            Some(_) | None => now,
        };
        Self { steady_since, live_until: now + lease }
    }

    /// Returns the time of the latest heartbeat, if the host had been steady for a whole `lease` by then. Any host whose
    /// heartbeat had expired at that time is dead.
    pub fn vouches_until(self, lease: Duration) -> Option<Timestamp> {
        let latest = self.live_until - lease;
        (self.steady_since + lease <= latest).then_some(latest)
    }
}

#[cfg(test)]
mod model_check;
