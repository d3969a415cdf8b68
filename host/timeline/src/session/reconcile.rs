//! Reconciles a restored index with attempt outcomes recorded by previous owners.
//!
//! A shard's index follows the feed, which carries new messages and operators' commands. A Publish Admission, an
//! outcome and an expiry do not appear in the feed, so they reach only the index of the owner that recorded them. They
//! can be missing from a checkpoint, from a local index that predates another owner, or after a power failure. An index
//! closed cleanly by the immediately preceding owner has all of them.
//!
//! Only due messages are attempted, so only a prefix of each queue can be stale. In an unordered lane, that is the
//! messages that are already eligible. In an ordered lane, it ends at the first entry that matches its row. The prefix
//! is reconciled in pages when the lane is about to be served (see `reconcile_progress`), and the rest is never read.
//! An overflow lane is shared by many ordering keys and has a prefix for each, so all of its eligible members are
//! reconciled before it is served.
//!
//! A stale entry for a terminal message is harmless, because its admission is rejected. The entries that matter are
//! those of messages waiting for a retry or for an operator.
//!
//! In-flight messages are handled by `recovery`. Expiring entries need no reconciliation, because the store validates
//! each expiry.

use std::collections::HashMap;
use std::time::Duration;

use forebay_core::model::destination::Destinations;
use forebay_core::model::destination_lane::OrderingDomain;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::{MessageEntry, MessageState};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_store::{ShardId, Store, StoreError};

use super::queues::Queues;
use super::time::{RETRY_DELAY, with_timeout};
use crate::clock::TrustedClock;
use crate::database::IndexError;
use crate::index::Index;
use crate::keys::{LaneNumber, Position};
use crate::reconcile_progress::ReconcileProgress;
use crate::values::Entry;

/// Maximum number of entries reconciled per turn.
pub(super) const RECONCILE_BATCH_MAX: usize = 256;
/// Page size for ordered lanes, where the first entry usually matches its row.
const ORDERED_ROWS_MAX: usize = 4;
/// Margin added to the reconciliation horizon, in case a previous owner's clock was ahead.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(60);

/// Consecutive queue entries to reconcile.
struct QueuePage {
    number: LaneNumber,
    ordered: bool,
    entries: Vec<Entry>,
    /// In an overflow lane, the position of the last member that was scanned.
    last_member: Option<Position>,
    /// Whether this page reaches the end of the possibly stale prefix.
    is_last: bool,
}

/// Corrections to apply to the index.
#[derive(Default)]
struct IndexDiff {
    changed: Vec<MessageEntry>,
    deleted: Vec<Entry>,
}

/// Reconciles the lanes that the schedule requests.
pub(super) struct Reconciler<'s> {
    store: &'s Store,
    shard: ShardId,
    /// Earliest monotonic time for the next store request.
    retry_at: Duration,
    /// Number of store rows read so far.
    pub(super) rows_read: u64,
}

impl<'s> Reconciler<'s> {
    pub(super) fn new(store: &'s Store, shard: ShardId) -> Self {
        Self { store, shard, retry_at: Duration::ZERO, rows_read: 0 }
    }

    /// Marks the queues that may be stale as needing reconciliation.
    ///
    /// The *horizon* is the latest time that a previous owner can have seen. A message that becomes eligible after it
    /// cannot have been attempted. Both clocks are read, so that a local clock that is behind cannot hide stale
    /// entries.
    pub(super) async fn start(&self, queues: &mut Queues, env: &Env) -> Result<(), StoreError> {
        let horizon = env.now().max(self.database_now(env).await?) + CLOCK_SKEW_MARGIN;
        let stale_flags = queues.index.lanes().iter().map(|lane| {
            let is_eligible = lane.eligible_from().is_some_and(|from| from <= horizon);
            lane.pending() > 0 && (lane.name.ordering.is_ordered() || is_eligible)
        });
        queues.schedule.reconciliation = ReconcileProgress::new(stale_flags, horizon);
        Ok(())
    }

    /// Returns `true` if a lane is waiting for reconciliation and no retry delay is in effect.
    pub(super) fn is_due(&self, queues: &Queues, monotonic: Duration) -> bool {
        queues.schedule.reconciliation.has_requests() && monotonic >= self.retry_at
    }

    /// Reconciles one batch of entries from the requested lanes and returns the budget used.
    pub(super) async fn turn(
        &mut self,
        queues: &mut Queues,
        destinations: &Destinations,
        clock: &mut TrustedClock,
    ) -> Result<usize, IndexError> {
        let mut pages = Vec::new();
        let mut budget = RECONCILE_BATCH_MAX;
        while budget > 0
            && let Some((number, after)) = queues.schedule.reconciliation.pop_request()
        {
            let page = read_queue_page(queues, number, after, budget)?;
            if page.last_member.is_some() && !page.is_last {
                // The scan of an overflow lane has used the whole budget, however few of its members were kept.
                budget = 0;
            } else {
                // Charge at least one unit per lane, so that empty pages are bounded too.
                budget -= page.entries.len().clamp(1, budget);
            }
            pages.push(page);
        }
        let ids: Vec<MessageId> = pages.iter().flat_map(|page| &page.entries).map(|entry| entry.id).collect();
        // A *witnessed* read lets the host notice if the database later loses the commits that it has seen, as in a
        // failover. The index may therefore be changed to match the rows.
        let rows = match with_timeout(self.store.messages().witnessed_entries(self.shard, &ids)).await {
            Ok(rows) => rows,
            Err(error) => {
                tracing::warn!(%error, "failed to reconcile shard index with the store");
                pages.iter().for_each(|page| queues.schedule.reconciliation.request(page.number));
                self.retry_at = clock.monotonic() + RETRY_DELAY;
                return Ok(RECONCILE_BATCH_MAX - budget);
            }
        };
        self.rows_read += rows.len() as u64;
        let mut rows: HashMap<MessageId, MessageEntry> = rows.into_iter().map(|row| (row.id, row)).collect();
        let mut diff = IndexDiff::default();
        for page in &pages {
            diff_page(queues, page, &mut rows, &mut diff);
        }
        let now = clock.estimate();
        if !diff.changed.is_empty() {
            tracing::debug!(messages = diff.changed.len(), "correcting stale index entries");
            queues.apply(&diff.changed, None, destinations, now)?;
        }
        queues.update(now, |batch, _, _| {
            for entry in &diff.deleted {
                batch.remove(entry)?;
            }
            // Even a lane without corrections must be scheduled again, because it has been waiting for this page.
            pages.iter().for_each(|page| batch.mark_dirty(page.number));
            Ok(RECONCILE_BATCH_MAX - budget)
        })
    }

    /// Returns an upper bound on the database's time, by which hosts that share it decide what is due.
    async fn database_now(&self, env: &Env) -> Result<Timestamp, StoreError> {
        if !self.store.uses_database_clock() {
            return Ok(env.now());
        }
        let time = self.store.database_time().await?;
        Ok(time.now.latest() + (time.received_at - time.sent_at))
    }
}

/// Reads the next entries of a queue that may have been attempted.
fn read_queue_page(
    queues: &Queues,
    number: LaneNumber,
    after: Option<Position>,
    budget: usize,
) -> Result<QueuePage, IndexError> {
    let ordering = &queues.index.lane(number).name.ordering;
    let horizon = queues.schedule.reconciliation.horizon;
    if *ordering == OrderingDomain::Overflow {
        let mut entries = queues.index.members_after(number, after, budget)?;
        let last_member = entries.last().map(Entry::member_position);
        let is_last = entries.len() < budget;
        // An *unresolved* entry blocks its key after an attempt with an unknown outcome. It has been attempted,
        // although its time is set beyond any horizon, so it is compared too.
        entries.retain(|entry| entry.eligible_at <= horizon || *entry == entry.as_unresolved());
        return Ok(QueuePage { number, ordered: true, entries, last_member, is_last });
    }
    let ordered = ordering.is_ordered();
    let rows_max = if ordered { budget.min(ORDERED_ROWS_MAX) } else { budget };
    let mut entries = queues.index.entries_after(number, after, rows_max)?;
    if !ordered {
        let eligible = entries.iter().take_while(|entry| entry.position().at <= horizon).count();
        entries.truncate(eligible);
    }
    Ok(QueuePage { number, ordered, is_last: entries.len() < rows_max, entries, last_member: None })
}

/// Compares a page with its rows, adds the corrections to `diff` and advances the lane's progress.
fn diff_page(queues: &mut Queues, page: &QueuePage, rows: &mut HashMap<MessageId, MessageEntry>, diff: &mut IndexDiff) {
    let mut all_differ = true;
    for entry in &page.entries {
        match rows.remove(&entry.id) {
            None => diff.deleted.push(*entry),
            // The feed will deliver this change.
            Some(row) if row.seq > queues.index.applied() => {}
            // An attempt is open, so the entry rightly keeps its place. If the message is claimed, its admission will
            // be rejected, and the session then looks up the attempt's outcome in the store.
            Some(row) if row.state == MessageState::Publishing => all_differ = false,
            Some(row) if matches_row(&queues.index, entry, &row) => all_differ = false,
            Some(row) => diff.changed.push(row),
        }
    }
    let progress = &mut queues.schedule.reconciliation;
    if !page.is_last
        && let Some(position) = page.last_member
    {
        progress.resume_after(page.number, position);
        return;
    }
    // An ordered lane needs its next page first if every entry was stale, because its real head may lie further on. An
    // unordered lane can be served up to the end of this page, and asks for the next one when it gets there.
    match page.entries.last().map(Entry::position) {
        Some(position) if page.ordered && all_differ && !page.is_last => progress.resume_after(page.number, position),
        Some(position) if !page.ordered && !page.is_last => progress.mark_through(page.number, position),
        Some(_) | None => progress.mark_complete(page.number),
    }
}

fn matches_row(index: &Index, entry: &Entry, row: &MessageEntry) -> bool {
    let name = &index.lane(entry.lane).name;
    Entry::from_row(row, entry.lane, name).as_ref() == Some(entry)
}
