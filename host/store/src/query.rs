//! Read-only queries for operators and metrics. No state transition depends on them.

pub(super) mod events;
pub(super) mod filter;
pub(super) mod inspect;
pub(super) mod live;
pub(super) mod messages;
pub(super) mod owners;
pub(super) mod peek;
pub(super) mod scan;
pub(super) mod stats;
