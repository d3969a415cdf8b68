//! Read-only queries for operators and metrics. No state transition depends on them.

pub(crate) mod events;
pub(crate) mod filter;
pub(crate) mod inspect;
pub(crate) mod live;
pub(crate) mod messages;
pub(crate) mod owners;
pub(crate) mod peek;
pub(crate) mod runs;
pub(crate) mod scan;
pub(crate) mod stats;
