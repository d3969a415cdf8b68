//! The message state that all parts of a session work on.
//!
//! The [`Index`] queues messages by lane in RocksDB, the [`Schedule`] decides which lane is served next, and [`Claims`]
//! tracks the messages that the publisher has. Rows usually come from the feed.

use std::collections::HashSet;

use forebay_core::model::destination::Destinations;
use forebay_core::model::message::MessageEntry;
use forebay_core::model::time::Timestamp;
use forebay_store::UNSEQUENCED;

use crate::claims::Claims;
use crate::clock::Interval;
use crate::context::TimelineOptions;
use crate::database::IndexError;
use crate::index::{Index, IndexBatch};
use crate::keys::LaneNumber;
use crate::schedule::Schedule;
use forebay_publisher::ShardPermits;

/// A shard's queued and claimed messages, and the schedule derived from them.
///
/// Messages must change only through [`Self::update`], which keeps the three consistent.
pub(super) struct Queues {
    pub index: Index,
    pub schedule: Schedule,
    pub claims: Claims,
}

impl Queues {
    /// Loads the lanes of `index` and the claims that previous owners left in it.
    pub(super) fn load(
        index: Index,
        options: &TimelineOptions,
        destinations: &Destinations,
        now: Timestamp,
    ) -> Result<Self, IndexError> {
        let schedule = Schedule::new(options.tenants.clone());
        let numbers = index.lane_numbers();
        let mut queues = Self { index, schedule, claims: Claims::new(options.claimed_max) };
        for &number in &numbers {
            queues.schedule.register(number, &queues.index.lane(number).name, destinations);
        }
        queues.claims.inherit(&mut queues.index, &mut queues.schedule)?;
        queues.update(now, |batch, _, _| {
            // The schedule is not stored. Marking every lane as changed makes `update` compute when each is next due.
            numbers.into_iter().for_each(|number| batch.mark_dirty(number));
            Ok(())
        })?;
        Ok(queues)
    }

    /// Runs `change` in an index batch, reschedules the affected lanes and commits.
    pub(super) fn update<T>(
        &mut self,
        now: Timestamp,
        change: impl FnOnce(&mut IndexBatch<'_>, &mut Schedule, &mut Claims) -> Result<T, IndexError>,
    ) -> Result<T, IndexError> {
        let mut batch = self.index.begin();
        let value = change(&mut batch, &mut self.schedule, &mut self.claims)?;
        self.schedule.refresh(&mut batch, now)?;
        batch.commit()?;
        Ok(value)
    }

    /// Applies message rows in one batch. `through` is the new feed position, or `None` for rows read by id.
    pub(super) fn apply(
        &mut self,
        rows: &[MessageEntry],
        through: Option<u64>,
        destinations: &Destinations,
        now: Timestamp,
    ) -> Result<(), IndexError> {
        self.update(now, |batch, schedule, claims| {
            // On a database server, a changed row may get its sequence number only after its commit. A row that has
            // none yet can only have been read by id. It is skipped, because its entry would look newer than the one
            // that the feed is going to deliver.
            for row in rows.iter().filter(|row| row.seq != UNSEQUENCED) {
                let lane = schedule.assign_lane(batch, row, destinations);
                claims.apply(batch, schedule, row, lane)?;
                let Some(lane) = lane else { continue };
                // The destination may have asked another shard for a pause, as with `Retry-After`. That applies here
                // too, even to a lane that has only just been created.
                schedule.adopt_backoff(batch, lane, now);
                // A flow that has seen a rate limit can ask to pause the whole lane until its next step is due. The
                // flow may have run on another host, so the step's row carries that wish. A later generation means that
                // an operator has set the due time, which must not pause the lane.
                if row.generation == 1 && row.step.is_some_and(|step| step.throttles_lane) {
                    schedule.throttle(lane, row.due_at, now);
                }
            }
            if let Some(through) = through {
                batch.set_applied(through);
            }
            Ok(())
        })
    }

    /// Moves retries that are due to their runs' ranks. Returns `true` if that may have changed a lane.
    ///
    /// A retry gives up its rank during its backoff, because a lane sends nothing past a first message that is not due.
    pub(super) fn restore_ranks(&mut self, now: Interval) -> Result<bool, IndexError> {
        if !self.claims.has_ranks_to_restore(now.earliest) {
            return Ok(false);
        }
        self.update(now.earliest, |batch, _, claims| claims.restore_ranks(batch, now.earliest))?;
        Ok(true)
    }

    /// Releases the unused lanes among up to `lanes_max` starting at `from`, so that any new lane can reuse their
    /// numbers. See [`Schedule::release_if_unused`].
    pub(super) fn release(
        &mut self,
        from: LaneNumber,
        lanes_max: usize,
        destinations: &Destinations,
        permits: &ShardPermits,
        now: Interval,
    ) -> Result<(), IndexError> {
        // A message that is too close to its expiry to be sent has left its queue. Its entry still refers to its lane,
        // which must therefore be kept although it looks empty.
        let expiring = self.index.expiring(now.latest, lanes_max)?;
        if expiring.has_more {
            // Any lane may be in use by the entries that were not read.
            return Ok(());
        }
        let mut referenced = HashSet::new();
        for (_, id) in expiring.items {
            referenced.extend(self.index.entry(id)?.map(|entry| entry.lane));
        }
        let numbers = self.index.lane_numbers_from(from).take(lanes_max).filter(|number| !referenced.contains(number));
        self.update(now.earliest, |batch, schedule, _| {
            for number in numbers {
                schedule.release_if_unused(batch, number, destinations, permits, now.earliest);
            }
            Ok(())
        })
    }

    /// Vacates the idle lanes of single ordering keys, so that other keys of the same tenant and destination can reuse
    /// them. See [`Index::vacate`].
    pub(super) fn vacate(&mut self, from: LaneNumber, lanes_max: usize) -> Result<(usize, LaneNumber), IndexError> {
        self.index.vacate(from, lanes_max, |number| self.schedule.is_idle_lane(number))
    }

    /// Flushes the index and marks it clean if it is fully reconciled.
    ///
    /// An index that was restored from an older copy may lack the outcomes of attempts until it is reconciled. The
    /// clean mark lets the next owner skip that comparison.
    ///
    /// Outstanding claims stay in the index for the next owner to resolve.
    pub(super) fn close(&self) -> Result<(), IndexError> {
        self.index.database().flush()?;
        if self.schedule.reconciliation.is_complete() { self.index.mark_clean() } else { Ok(()) }
    }
}
