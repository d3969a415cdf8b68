//! Maps messages to Delay Shards.
//!
//! The messages of one tenant and destination form a Destination Lane, and have a *home* shard, which is a hash of the
//! two names. The destination's [`Spread`] can let them leave it in two ways: a message's ID may choose among several
//! consecutive shards, and a run's step may go to a shard of the host that executes the run.
//!
//! Ordering and in-flight limits are enforced only within a shard, which is why a lane stays in one by default. An
//! operator can partition a busy destination instead, which spreads its unordered messages. Sending it from the run's
//! own host lets the response reach the run while that is still in memory, so steps stay local unless the destination
//! has a configured limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use forebay_core::model::destination::Spread;
use forebay_core::model::hash::fnv1a;
pub use forebay_core::model::ids::ShardId;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::{DestinationName, TenantName};

use crate::error::StoreError;

pub(crate) fn shard_not_found(shard: ShardId) -> StoreError {
    StoreError::Rejected(format!("shard {} not found", shard.0))
}

/// Computes the 64-bit FNV-1a hash of the tenant, a zero byte and the destination name, modulo the shard count.
/// Stored messages depend on this mapping, so it must never change.
pub(crate) fn shard_of(tenant: &TenantName, destination: &DestinationName, shards: u16) -> ShardId {
    let name = tenant.as_str().bytes().chain([0]).chain(destination.as_str().bytes());
    ShardId(u16::try_from(fnv1a(name) % u64::from(shards)).expect("a remainder is smaller than its divisor"))
}

/// What this host needs to know to choose the shard of a new message.
#[derive(Debug, Clone, Default)]
pub(crate) struct Partitions {
    /// Only the destinations whose messages can leave their home shard.
    spreads: Arc<BTreeMap<DestinationName, Spread>>,
    /// The shards that this host owns, and whose messages it is sending at the moment.
    local: Arc<BTreeSet<ShardId>>,
}

impl Partitions {
    pub(crate) fn set_spreads(&mut self, spreads: impl Iterator<Item = (DestinationName, Spread)>) {
        self.spreads = Arc::new(spreads.filter(|(_, spread)| *spread != Spread::NONE).collect());
    }

    fn spread_of(&self, destination: &DestinationName) -> Spread {
        self.spreads.get(destination).copied().unwrap_or(Spread::NONE)
    }

    pub(crate) fn set_local(&mut self, shard: ShardId, is_local: bool) {
        let local = Arc::make_mut(&mut self.local);
        if is_local {
            local.insert(shard);
        } else {
            local.remove(&shard);
        }
    }

    /// Returns the home shard of a step that is stored in `shard`, if its destination no longer allows it to be there.
    /// That happens when an operator sets a limit while steps are queued.
    ///
    /// Every spread allows the home shard, so hosts with different settings cannot pass a step back and forth.
    pub(crate) fn home_if_misplaced(
        &self,
        tenant: &TenantName,
        destination: &DestinationName,
        shard: ShardId,
        shards: u16,
    ) -> Option<ShardId> {
        let spread = self.spread_of(destination);
        let home = shard_of(tenant, destination, shards);
        let offset = (shard.0 + shards - home.0) % shards;
        if spread.keeps_steps_local || offset < spread.partitions { None } else { Some(home) }
    }

    /// Returns the shard of a new message.
    pub(crate) fn shard_of(&self, tenant: &TenantName, message: &NewMessage, shards: u16) -> ShardId {
        let home = shard_of(tenant, &message.destination, shards);
        let spread = self.spread_of(&message.destination);
        if spread.is_ordered && message.ordering_key.is_some() {
            return home;
        }
        let offset = fnv1a(message.id.as_bytes().iter().copied()) % u64::from(shards.min(spread.partitions));
        let offset = u16::try_from(offset).expect("a remainder is smaller than its divisor");
        let shard = ShardId((home.0 + offset) % shards);
        if !spread.keeps_steps_local || message.step.is_none() || self.local.is_empty() || self.local.contains(&shard) {
            return shard;
        }
        // Another host owns `shard`, so the step goes to a local one. All steps of a lane get the same substitute, so
        // that they have one queue and one limit on each host.
        self.local.iter().copied().nth(usize::from(shard.0) % self.local.len()).unwrap_or(shard)
    }
}
