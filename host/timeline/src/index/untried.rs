//! Finds the messages of a lane that have never been attempted.
//!
//! A lane queues its messages in RocksDB, in the order in which they become due.
//!
//! After repeated failures, the scheduler doubts a destination's backlog, and also sends untried messages from behind
//! the head of the queue (`schedule::doubt`).
//!
//! Retries and first attempts share one queue. Two cursors move outwards from the time at which the doubt arose, and
//! no untried message lies between them. Each retry is therefore skipped only once, and a healthy lane pays nothing.

use forebay_core::model::time::Timestamp;

use super::batch::IndexBatch;
use super::queue::Cursors;
use crate::database::{IndexError, Scan};
use crate::keys::{self, ColumnFamily, LaneNumber, Position};
use crate::values::Entry;

/// Maximum number of entries that one search skips in each direction.
const SKIPS_MAX: usize = 256;

/// Result of a search for an untried message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    Found(Entry),
    /// The lane has no untried message that is due.
    Exhausted,
    /// The search hit its limit. The next one continues where it stopped.
    Unfinished,
}

impl IndexBatch<'_> {
    /// Returns the first untried message that became due between `since` and `now`, or else the last one before that.
    ///
    /// A message that became due after `since` is preferred, because it is not part of the doubted backlog. The batch
    /// must not have enqueued anything, since scans see only committed keys. A serial lane sends strictly in order, so
    /// only its head qualifies.
    pub(crate) fn untried(
        &mut self,
        number: LaneNumber,
        since: Timestamp,
        now: Timestamp,
    ) -> Result<Search, IndexError> {
        if self.lane(number).name.ordering.is_serial() {
            return Ok(match self.cursor(number).head(self)? {
                Some(head) if !head.retried && head.eligible_at <= now => Search::Found(head),
                Some(_) | None => Search::Exhausted,
            });
        }
        let queue = &self.lane(number).queue;
        if queue.is_empty() {
            return Ok(Search::Exhausted);
        }
        let Some(start) = queue.start else { return Ok(Search::Exhausted) };
        let mut cursors = match queue.cursors.as_deref() {
            Some(cursors) if cursors.since == since => *cursors,
            // Cursors from an earlier period of doubt do not apply.
            Some(_) | None => Cursors::new(since),
        };
        // Everything before this key has been dequeued, though perhaps not committed yet.
        let first = start.key(number);
        let mut search = Search::Exhausted;
        if let Some(from) = cursors.arrivals {
            let from = keys::due(number, from).max(first.clone());
            let scan = self.database.scan(ColumnFamily::Timeline, &from, keys::due_end(number));
            (search, cursors.arrivals) = self.skip_retries(number, scan, Scan::advance, now)?;
        }
        if search == Search::Exhausted
            && let Some(from) = cursors.backlog.map(|from| keys::due(number, from)).filter(|from| *from >= first)
        {
            let scan = self.database.scan_back(ColumnFamily::Timeline, &from, first);
            (search, cursors.backlog) = self.skip_retries(number, scan, Scan::retreat, now)?;
        }
        self.lanes.get_mut(number).queue.cursors = Some(Box::new(cursors));
        Ok(search)
    }

    /// Moves `scan` to the next untried entry. Also returns the position at which the scan stopped, unless it ran out.
    fn skip_retries<'a>(
        &self,
        number: LaneNumber,
        mut scan: Scan<'a>,
        move_on: fn(&mut Scan<'a>),
        now: Timestamp,
    ) -> Result<(Search, Option<Position>), IndexError> {
        let mut skips = 0;
        while let Some(entry) = scan.peek(|key, value| Entry::decode_due(number, keys::decode_due(key)?.id, value))? {
            // The scan still sees the messages that this batch has taken from behind the head. They are in
            // `dequeued_early`, and are skipped like retries.
            let search = if entry.eligible_at > now {
                Search::Exhausted
            } else if !entry.retried && !self.dequeued_early.contains(&entry.id) {
                Search::Found(entry)
            } else if skips == SKIPS_MAX {
                Search::Unfinished
            } else {
                skips += 1;
                move_on(&mut scan);
                continue;
            };
            return Ok((search, Some(entry.position())));
        }
        Ok((Search::Exhausted, None))
    }
}
