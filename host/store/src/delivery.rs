//! What leaves the host: messages, from the outbox to their outcomes, and the Delay Shards that hold them until then.
//!
//! `sharding` assigns each of the `messages` to one of the `shards`. Only that shard's owner admits an attempt and
//! records its outcome, and its lease fences both. `rate_limits` has the buckets that all hosts draw from.

pub(crate) mod messages;
pub(crate) mod rate_limits;
pub(crate) mod sharding;
pub(crate) mod shards;
