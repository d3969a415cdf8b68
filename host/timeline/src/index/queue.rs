//! In-memory state of a lane's queue: its length, its start position and a cache of its first entries.
//!
//! A lane's messages are DUE keys in RocksDB. They are sorted by *rank*: the time at which a message is eligible, less
//! a head start for the requests of older runs. In a *serial* lane, which sends strictly in order, all ranks are the
//! lowest possible time, and the order of emission decides.
//!
//! A RocksDB scan costs as much as several claims, mostly for the seek. Scans therefore read ahead, and the next few
//! claims are served from the cache.
//!
//! Invariant: the cache is a contiguous prefix of the queue.

use std::collections::VecDeque;

use forebay_core::model::time::Timestamp;

use crate::keys::{self, LaneNumber, Position};
use crate::values::{Backlog, Entry};

/// Maximum number of cached entries per queue.
pub(super) const CACHED_MAX: usize = 8;

/// In-memory state of a lane's queue.
#[derive(Debug, Default)]
pub(super) struct LaneQueue {
    pub(super) backlog: Backlog,
    /// `None` until the queue has had an entry. A scan then starts at the lane's first key.
    pub(super) start: Option<ScanStart>,
    cache: VecDeque<Entry>,
    /// Where the last search for untried messages stopped.
    pub(super) cursors: Option<Box<Cursors>>,
}

/// Lower bound for scans. All earlier entries are deleted, so seeking here skips their tombstones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ScanStart {
    position: Position,
    exclusive: bool,
    /// Lower bound on the eligibility of the head.
    eligible_at: Timestamp,
}

impl ScanStart {
    /// Returns the first DUE key that can belong to an entry of the queue.
    pub(super) fn key(&self, lane: LaneNumber) -> Vec<u8> {
        let key = keys::due(lane, self.position);
        if self.exclusive { keys::successor(key) } else { key }
    }

    fn inclusive(entry: &Entry) -> Self {
        Self { position: entry.position(), exclusive: false, eligible_at: entry.eligible_at }
    }

    fn exclusive(entry: &Entry) -> Self {
        // The next entry has at least this rank, and no entry is eligible before its rank. In a serial lane, the rank
        // is the lowest possible time, so the bound says nothing.
        let position = entry.position();
        Self { position, exclusive: true, eligible_at: position.at }
    }
}

impl LaneQueue {
    /// Creates a queue with `backlog` that starts with `head`.
    pub(super) fn new(backlog: Backlog, head: Option<Entry>) -> Self {
        let start = head.as_ref().map(ScanStart::inclusive);
        Self { backlog, start, cache: head.into_iter().collect(), cursors: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.backlog.messages == 0
    }

    /// Returns a lower bound on the next eligibility time, or `None` if the queue is empty.
    pub(super) fn eligible_from(&self) -> Option<Timestamp> {
        match (self.cache.front(), self.start) {
            (Some(head), _) => Some(head.eligible_at),
            (None, Some(start)) if !self.is_empty() => Some(start.eligible_at),
            (None, Some(_) | None) => None,
        }
    }

    /// Returns a lower bound on the rank of the head, or `None` if the queue is empty.
    pub(super) fn rank_from(&self) -> Option<Timestamp> {
        if self.is_empty() { None } else { self.start.map(|start| start.position.at) }
    }

    /// Returns the first entry if it is cached.
    pub(super) fn head(&self) -> Option<&Entry> {
        self.cache.front()
    }

    /// Fills the empty cache with up to [`CACHED_MAX`] entries scanned from the start of the queue.
    pub(super) fn fill_cache(&mut self, entries: impl IntoIterator<Item = Entry>) {
        debug_assert!(self.cache.is_empty(), "cache must be empty before it is refilled");
        self.cache.extend(entries);
        if let Some(head) = self.cache.front() {
            self.start = Some(ScanStart::inclusive(head));
        }
    }

    /// Records an insertion, caching the entry if the cache stays contiguous.
    pub(super) fn insert(&mut self, entry: &Entry) {
        let is_fully_cached = self.cache.len() as u64 == self.backlog.messages;
        let start = ScanStart::inclusive(entry);
        self.start = match self.start {
            Some(previous) if !self.is_empty() => Some(previous.min(start)),
            Some(_) | None => Some(start),
        };
        let index = self.cache.partition_point(|other| other.position() < entry.position());
        // An entry beyond the end of a partial cache is left out, because uncached entries may come before it.
        if is_fully_cached || index < self.cache.len() {
            self.cache.insert(index, *entry);
            self.cache.truncate(CACHED_MAX);
        }
        if !entry.retried
            && let Some(cursors) = &mut self.cursors
        {
            cursors.include(entry.position());
        }
        self.backlog.add(entry);
    }

    /// Records a removal. Returns `false` if the queue was already empty.
    #[must_use]
    pub(super) fn remove(&mut self, entry: &Entry) -> bool {
        let Some(backlog) = self.backlog.without(entry) else { return false };
        self.backlog = backlog;
        let position = entry.position();
        if let Ok(index) = self.cache.binary_search_by_key(&position, Entry::position) {
            self.cache.remove(index);
            if index == 0 {
                // The head was removed, so scans can start later.
                self.start = Some(self.cache.front().map_or_else(|| ScanStart::exclusive(entry), ScanStart::inclusive));
            }
        } else if self.start.is_some_and(|start| start.position == position) {
            self.start = Some(ScanStart::exclusive(entry));
        }
        true
    }

    /// Clears the cache, forcing the next read to go to RocksDB.
    #[cfg(test)]
    pub(super) fn clear_cache(&mut self) {
        self.cache.clear();
    }
}

/// The positions from which searches for untried messages continue, both inclusive.
///
/// When a destination keeps failing, its oldest messages may be poison. The scheduler then also sends messages that
/// have never been attempted, from behind the head. The cursors move outwards past the retries, so that each of those
/// is skipped only once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cursors {
    /// When the scheduler began to suspect poison messages in the backlog. Both cursors start here.
    pub(super) since: Timestamp,
    /// Moves forwards through what has become due since. `None` at the end of the queue.
    pub(super) arrivals: Option<Position>,
    /// Moves backwards through what was due before. `None` at the start of the queue.
    pub(super) backlog: Option<Position>,
}

impl Cursors {
    pub(super) fn new(since: Timestamp) -> Self {
        let pivot = Some(Position { at: since, ..Position::FIRST });
        Self { since, arrivals: pivot, backlog: pivot }
    }

    /// Moves a cursor back if it has passed the position of a new untried entry.
    fn include(&mut self, position: Position) {
        if position.at < self.since {
            self.backlog = self.backlog.max(Some(position));
        } else {
            self.arrivals = Some(self.arrivals.map_or(position, |arrivals| arrivals.min(position)));
        }
    }
}
