//! Ordering lanes: FIFO queues of WorkItems in which only the head may run. In this module, *lane* always means an
//! ordering lane, and never a Destination Lane.
//!
//! This module holds the decisions and the store applies them. The tests explore every interleaving.
//!
//! An item belongs to at most two lanes, and has the same position in both: that of its source, and that of its route.
//! A route can instead coalesce a source's events into a *projection*, of which one item is active and at most one is
//! queued. Such an item belongs only to its projection lane.
//!
//! ```text
//!  enqueue ──> blockers = lanes with an earlier item
//!                 │ 0                      │ > 0
//!                 v                        v
//!               ready  <──── none left ── blocked ──┐
//!                                          ^        │ becomes the head of a lane:
//!                                          └────────┘ blockers -= 1
//! ```
//!
//! Eligibility is stored so that a claim reads only the rows that it takes. Checking each candidate for predecessors
//! would get slower as the backlog grows.
//!
//! Positions derive from the clock, but always increase within a lane. They thus approximate the order of arrival
//! across lanes without a shared counter, and do not restart at zero if a lane's row is lost.
//!
//! Invariants:
//! - A non-empty lane has a head: the item with the lowest position.
//! - An item is blocked until it heads all of its lanes; `blockers` counts the lanes it does not head.
//! - The head changes only when it leaves the lane, because it finished or because its route lets successors overtake
//!   it during retries.

use std::collections::BTreeMap;
use std::ops::AddAssign;

/// Kind of a lane. Transactions lock lanes in this order to avoid deadlocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LaneKind {
    /// All events of one route.
    Route,
    /// All events with one source key.
    Source,
    /// The projection of one source: its active item and the one queued behind it. Items in a projection lane belong to
    /// no other lane.
    Projection,
}

/// Ids of the lanes that a WorkItem belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LaneIds {
    /// The lane of the item's route.
    pub route: Option<i64>,
    /// The source lane or projection lane.
    pub source: Option<i64>,
}

impl LaneIds {
    /// Returns these lanes, with `id` as the lane of `kind`.
    pub fn with(self, kind: LaneKind, id: i64) -> Self {
        match kind {
            LaneKind::Route => Self { route: Some(id), ..self },
            LaneKind::Source | LaneKind::Projection => Self { source: Some(id), ..self },
        }
    }

    /// Returns the ids, starting with the route lane.
    pub fn ids(self) -> impl Iterator<Item = i64> {
        self.route.into_iter().chain(self.source)
    }

    /// Returns `true` if the item is not in any lane.
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }
}

/// Stored state of a lane. Items are identified by integers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Lane {
    /// The item that may run, or `None` if the lane is empty.
    pub head: Option<i64>,
    /// Highest position assigned so far.
    pub last: i64,
}

/// Number of an item's lanes in which it is not the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Blockers(pub u32);

/// The item that becomes the head after the previous head leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Successor {
    /// The successor's identifier.
    pub item: i64,
    /// Blocker count before promotion.
    pub blockers: Blockers,
}

impl Lane {
    /// Appends an item and returns the blockers that this lane adds: 0 if the item becomes the head, otherwise 1.
    ///
    /// # Panics
    ///
    /// Panics if `position` is not greater than all earlier positions.
    pub fn append(&mut self, item: i64, position: i64) -> Blockers {
        assert!(position > self.last, "lane positions must increase");
        self.last = position;
        let head = *self.head.get_or_insert(item);
        if head == item { Blockers::NONE } else { Blockers(1) }
    }
}

impl Blockers {
    /// The item heads all of its lanes.
    pub const NONE: Blockers = Blockers(0);
}

impl AddAssign for Blockers {
    fn add_assign(&mut self, other: Self) {
        self.0 += other.0;
    }
}

/// Error identifying an item that waits in more lanes than its blocker count says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockerUnderflow(pub i64);

/// Promotes successors to heads and returns their new blocker counts by item.
///
/// `successors` has one entry per non-empty lane whose head left, so an item may appear twice.
///
/// # Errors
///
/// [`BlockerUnderflow`] if an item is promoted in more lanes than it has blockers.
pub fn promote(successors: impl IntoIterator<Item = Successor>) -> Result<BTreeMap<i64, Blockers>, BlockerUnderflow> {
    let mut promoted = BTreeMap::new();
    for next in successors {
        let blockers = promoted.entry(next.item).or_insert(next.blockers);
        blockers.0 = blockers.0.checked_sub(1).ok_or(BlockerUnderflow(next.item))?;
    }
    Ok(promoted)
}

/// Observed state of a lane with blocked items, used for consistency checks.
///
/// Heads and blocker counts are stored rather than computed, so a wrong one would block a lane forever. A background
/// sweep in the store reads these snapshots to find and repair such lanes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaneSnapshot {
    /// The recorded head, if it is valid: still in the lane, not done, and not behind the first blocked item.
    pub head: Option<i64>,
    /// The first blocked item. This may be the head itself, blocked in its other lane.
    pub first: i64,
    /// Stored blocker count of `first`.
    pub blockers: Blockers,
    /// Head of the other lane of `first`. The outer `None` means that there is no other lane.
    pub other_head: Option<Option<i64>>,
}

impl LaneSnapshot {
    /// Returns the correct head and the correct blocker count of `first` if the lane is stuck, or `None` if it is
    /// consistent.
    pub fn required_repair(self) -> Option<(i64, Blockers)> {
        let head = self.head.unwrap_or(self.first);
        let blocked_here = head != self.first;
        let blocked_elsewhere = self.other_head.is_some_and(|head| head != Some(self.first));
        let blockers = Blockers(u32::from(blocked_here) + u32::from(blocked_elsewhere));
        // `first` is stored as blocked. If nothing blocks it, it needs a repair even if its stored count is right.
        let is_consistent = self.head.is_some() && self.blockers == blockers && blockers > Blockers::NONE;
        (!is_consistent).then_some((head, blockers))
    }
}

/// Returns how many of a lane's waiting items are *superseded*, which means that they finish without running.
///
/// A route can *coalesce* the events of a source, if only the latest one matters. `coalescible` says for each waiting
/// item, in order, whether it takes part in that. Of the leading items that do, only the last one runs.
pub fn count_superseded(coalescible: impl Iterator<Item = bool>) -> usize {
    coalescible.take_while(|coalescible| *coalescible).count().saturating_sub(1)
}

#[cfg(test)]
mod tests;
