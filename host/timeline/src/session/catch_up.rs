//! Tracks how far a shard that this host has just acquired is behind SQL.
//!
//! The shard's index is restored from disk, from a checkpoint or from nothing, and then *catches up* by applying the
//! feed. Nothing is claimed until it has reached the end of the feed once.

use forebay_api::RestoredFrom;

use crate::feed::Page;

/// Feed catch-up progress.
#[derive(Debug)]
pub(super) struct CatchUp {
    pub(super) restored_from: RestoredFrom,
    /// Number of store rows read for catch-up.
    pub(super) rows_read: u64,
    /// Whether the session has reached the end of the feed at least once.
    pub(super) is_done: bool,
    /// Number of feed changes after the last applied page.
    pub(super) lag: u64,
}

impl CatchUp {
    pub(super) fn new(restored_from: RestoredFrom) -> Self {
        Self { restored_from, rows_read: 0, is_done: false, lag: 0 }
    }

    /// Records a page that is about to be applied.
    pub(super) fn record_page(&mut self, page: &Page) {
        // On a database server, a change is *unsequenced* until it gets its number in the feed. Such changes count
        // towards the reported lag, but are not in the feed yet, and so do not delay the end of the catch-up.
        self.lag = page.lag + page.unsequenced;
        if !self.is_done {
            self.rows_read += page.rows.len() as u64;
        }
        self.is_done |= page.lag == 0;
    }
}
