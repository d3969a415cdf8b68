//! The mapping from messages to Delay Shards.

use std::collections::BTreeMap;
use std::sync::Arc;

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

/// The destinations whose messages are spread over several consecutive shards. They must not be ordered.
#[derive(Debug, Clone, Default)]
pub(crate) struct Partitions(Arc<BTreeMap<DestinationName, u16>>);

impl Partitions {
    pub(crate) fn new(partitions: impl Iterator<Item = (DestinationName, u16)>) -> Self {
        Self(Arc::new(partitions.filter(|(_, count)| *count > 1).collect()))
    }

    /// Returns the shard of a new message.
    pub(crate) fn shard_of(&self, tenant: &TenantName, message: &NewMessage, shards: u16) -> ShardId {
        let first = shard_of(tenant, &message.destination, shards);
        let Some(partitions) = self.0.get(&message.destination) else { return first };
        let offset = fnv1a(message.id.as_bytes().iter().copied()) % u64::from(shards.min(*partitions));
        ShardId((first.0 + u16::try_from(offset).expect("a remainder is smaller than its divisor")) % shards)
    }
}
