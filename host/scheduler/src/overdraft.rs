//! Decides when the scheduler claims beyond a pack's slots, for tenants that hold less than their share.
//!
//! A freed slot goes to the tenant that is next by its share, but slow flows may free none for a whole deadline. A pack
//! therefore has extra *overdraft* slots. Once no regular slot has been freed for [`OVERDRAFT_DELAY`], the scheduler
//! claims for these, and takes only the rows of tenants that are below their share. Keeping regular slots in reserve
//! would help the first tenant that arrives, but not the second.
//!
//! One claim searches only some of the tenants with a backlog. The scheduler therefore sleeps only after a *pass* over
//! all of them, during which no work has arrived.

use std::time::Duration;

/// Time after a claim that filled its slots before the first overdraft claim. Fast flows never cause one.
pub(super) const OVERDRAFT_DELAY: Duration = Duration::from_millis(10);

/// The progress of the overdraft claims of one pack.
#[derive(Debug, Default)]
pub(super) struct Overdraft {
    /// The monotonic time from which the next overdraft claim is allowed.
    allowed_at: Duration,
    /// Whether the last claim has left some tenants unsearched.
    is_mid_pass: bool,
    /// Whether work may have arrived for a tenant that the current pass has left behind.
    is_outdated: bool,
}

impl Overdraft {
    pub(super) fn is_allowed(&self, now: Duration) -> bool {
        now >= self.allowed_at
    }

    /// Makes no claim for [`OVERDRAFT_DELAY`]. This follows a regular claim that filled its slots, or an overdraft
    /// claim that found rows locked by other hosts. Either may have left rows behind, so the current pass is not the
    /// last.
    pub(super) fn postpone(&mut self, now: Duration) {
        self.allowed_at = now + OVERDRAFT_DELAY;
        self.is_outdated = true;
    }

    /// Records that new work has been signalled.
    pub(super) fn record_work(&mut self) {
        self.is_outdated = true;
    }

    /// Records a claim, and returns `true` if another is needed, to complete this pass or to begin a new one.
    pub(super) fn record_claim(&mut self, is_search_unfinished: bool) -> bool {
        // A claim that begins a new pass sees all work that has arrived so far.
        if !self.is_mid_pass {
            self.is_outdated = false;
        }
        self.is_mid_pass = is_search_unfinished;
        self.is_mid_pass || self.is_outdated
    }
}
