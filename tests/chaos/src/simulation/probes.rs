//! The lines of the host's log that a simulation looks for, which are called *probes*.
//!
//! Some show that the simulated seeds have reached a rare branch, and others must never appear. A probe is an ordinary
//! `tracing` event, of any level. `tests/tidy/probes.rs` checks that the host still has each of them.

/// The rare branches that a search must reach, by the start of their messages.
pub(super) const RARE: [&str; 26] = [
    "a resident run is out of date",
    "a run did not commit its response in time",
    "a run is ahead of its journal",
    "a run is evicted to check its replay",
    "a streak has executed a follower",
    "an aborted request was dropped in flight",
    "an answered run cannot go on without a claim",
    "an attempt has no recorded outcome",
    "an unconfirmed commit had admitted the message",
    "an unconfirmed commit had recorded the outcome",
    "an unconfirmed commit may have admitted steps",
    "clock jump detected",
    "clock jump undone",
    "failed to renew leases",
    "gave up recording outcome",
    "generation drained",
    "generation unloaded",
    "local shard index is missing or unusable",
    "recovering direct attempts without an outcome",
    "resource exhausted",
    "retention pass completed",
    "shard restored from checkpoint",
    "the database has gone back in time",
    "the lease was lost before the outcome was recorded",
    "the slot is handed to the latest run of its source",
    "WAL sync failed",
];

/// What the host logs when it repairs damage that none of the faults can do. Its clients would notice nothing.
pub(super) const FORBIDDEN: [&str; 10] = [
    "background task exited unexpectedly",
    "claim scheduler exited unexpectedly",
    "claim settled twice",
    "clock jump accepted",
    "corrupt shard index quarantined",
    "repaired stuck lanes",
    "resumed a run that was waiting for steps that had finished",
    "settlement channel is full",
    "shard disagrees with the database",
    "shard index failed",
];
