//! What leaves the host: messages, which are queued outgoing requests, from their creation to their outcomes.
//!
//! `sharding` assigns each of the `messages` to one of the `shards`, each of which one host owns under a lease. Only
//! the owner may start an attempt or record its outcome. Both writes check the lease's epoch, so a former owner can
//! make neither. `rate_limits` has the buckets that all hosts draw from.

pub(crate) mod messages;
pub(crate) mod rate_limits;
pub(crate) mod sharding;
pub(crate) mod shards;
