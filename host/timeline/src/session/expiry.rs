//! Expires messages that were not sent in time, first in the store and then in the shard's index.
//!
//! The session calls [`Expirer::turn`] for one batch whenever the expirer's timer fires.
//!
//! The index follows the feed. Publish Admissions and outcomes do not appear in that feed.
//!
//! The store rejects an expiry if the message has changed or the shard's lease is lost. A rejection alone must not
//! remove the entry, because a later session may reuse this index. The row is reread and the index updated to match.

use std::collections::HashMap;
use std::time::Duration;

use forebay_core::model::destination::Destinations;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_store::{AdmissionRequest, ShardLease, Store, StoreError};

use super::queues::Queues;
use super::time::{RETRY_DELAY, WorkTimer, with_timeout};
use crate::clock::{Interval, TrustedClock};
use crate::database::IndexError;
use crate::keys::ColumnFamily;
use crate::metrics::ShardMetrics;
use crate::values::Entry;

pub(super) const EXPIRY_BATCH_MAX: usize = 256;

/// Schedules and runs expiry turns.
pub(super) struct Expirer<'s> {
    store: &'s Store,
    metrics: &'s ShardMetrics,
    pub(super) timer: WorkTimer,
}

impl<'s> Expirer<'s> {
    pub(super) fn new(store: &'s Store, metrics: &'s ShardMetrics) -> Self {
        Self { store, metrics, timer: WorkTimer::new() }
    }

    /// Expires one batch of messages and returns the number processed.
    pub(super) async fn turn(
        &mut self,
        queues: &mut Queues,
        destinations: &Destinations,
        clock: &TrustedClock,
        lease: ShardLease,
        now: Interval,
    ) -> Result<usize, IndexError> {
        if self.store.tenants().directory().is_on_hold() {
            // A hold stops all delivery, as after a restore of the database, until an operator releases it. Nothing
            // expires meanwhile.
            self.schedule_retry(clock.monotonic());
            return Ok(0);
        }
        // After a jump of the wall clock that the host has not accepted yet, either time may turn out to be right. An
        // expiry cannot be undone, so it waits until the earlier of the two has reached it.
        let page = queues.index.expiring(now.certainly_reached(), EXPIRY_BATCH_MAX)?;
        if page.has_more {
            self.timer.wake_now();
        } else {
            self.timer.wake_at(page.next_at.map(|at| now.when_reached(at)));
        }
        if page.items.is_empty() {
            return Ok(0);
        }
        let mut entries = Vec::with_capacity(page.items.len());
        for (_, id) in page.items {
            let entry = queues.index.entry(id)?;
            entries.push(entry.ok_or(IndexError::Corrupt { family: ColumnFamily::Id })?);
        }
        let request = self.expire_in_store(lease, &entries, now);
        let rejected = match with_timeout(request).await {
            Ok(rejected) => rejected,
            Err(error) => {
                tracing::warn!(%error, "failed to expire messages");
                self.schedule_retry(clock.monotonic());
                return Ok(0);
            }
        };
        queues.update(now.earliest, |batch, schedule, claims| {
            for entry in &entries {
                // A command such as a reschedule gives the row a new sequence number or generation.
                let is_unchanged = |row: &&MessageEntry| (row.seq, row.generation) == (entry.seq, entry.generation);
                match rejected.get(&entry.id).filter(is_unchanged) {
                    // The message is still pending, so the entry stays, and a later turn tries again.
                    Some(row) if matches!(row.state, MessageState::Scheduled | MessageState::RetryWait) => {
                        self.schedule_retry(clock.monotonic());
                    }
                    // The message was admitted, but the response to that commit was lost. It becomes a claim without an
                    // outcome, which makes the session look up what became of the attempt.
                    Some(row) if row.state == MessageState::Publishing => {
                        claims.adopt_admitted(batch, schedule, entry)?;
                    }
                    // An attempt may or may not have arrived, and an operator has to decide. In an ordered lane, the
                    // message must stay in the index meanwhile, to block those behind it.
                    Some(row) if row.state == MessageState::Uncertain => {
                        let lane = schedule.assign_lane(batch, row, destinations);
                        claims.apply(batch, schedule, row, lane)?;
                    }
                    // The message is terminal, or has changed and will arrive through the feed.
                    Some(_) | None => batch.remove(entry)?,
                }
            }
            Ok(entries.len())
        })
    }

    /// Expires `entries` in the store and returns the rows of those that it rejected.
    async fn expire_in_store(
        &self,
        lease: ShardLease,
        entries: &[Entry],
        now: Interval,
    ) -> Result<HashMap<MessageId, MessageEntry>, StoreError> {
        let request = |entry: &Entry| AdmissionRequest { id: entry.id, generation: entry.generation };
        let store = self.store;
        let expired = store.messages().expire(lease, entries.iter().map(request).collect(), now.earliest).await?;
        self.metrics.record_expired(expired.iter().filter(|expired| **expired).count() as u64);
        let rejected = entries.iter().zip(&expired).filter(|(_, expired)| !**expired);
        let rejected: Vec<MessageId> = rejected.map(|(entry, _)| entry.id).collect();
        let rows = if rejected.is_empty() {
            Vec::new()
        } else {
            // The index will be changed to match these rows. A *witnessed* read lets the host notice if the database
            // later loses the commits that it has seen, as in a failover.
            store.messages().witnessed_entries(lease.shard, &rejected).await?
        };
        Ok(rows.into_iter().map(|row| (row.id, row)).collect())
    }

    fn schedule_retry(&mut self, monotonic: Duration) {
        self.timer.wake_now();
        self.timer.defer(monotonic + RETRY_DELAY);
    }
}
