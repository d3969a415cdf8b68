//! Keeps the retry of a step ahead of the steps of younger runs.
//!
//! A lane's queue is sorted by rank, which gives the steps of older runs a head start. Older runs thus finish first,
//! instead of all runs of a burst advancing together. A lane sends only its first message, so a retry must give up its
//! head start during its backoff, or it would block the lane. [`RetryRanks`] remembers the former rank, and
//! [`Claims::restore_ranks`] gives it back once the retry is due.
//!
//! The remembered rank is only a hint in memory. Without it, the retry is sent in the order of its due time. Restoring
//! needs no timer, because the shard's event loop does it before it claims anything.

use std::collections::BTreeMap;

use forebay_core::model::names::TenantName;
use forebay_core::model::time::Timestamp;
use forebay_core::share::Ledger;

use super::Claims;
use crate::database::IndexError;
use crate::index::IndexBatch;
use crate::keys::ClaimKey;
use crate::values::{Entry, EntryState};

/// Number of ranks that the tenants of a shard share.
const RANKS_MAX: u64 = 8_192;
/// Number of ranks that one batch restores.
const RESTORED_MAX: usize = 256;

/// The ranks of the retries that are in backoff.
pub(super) struct RetryRanks {
    by_due_time: BTreeMap<(Timestamp, ClaimKey), SavedRank>,
    /// Limits each tenant to its share of [`RANKS_MAX`].
    shares: Ledger<TenantName>,
}

struct SavedRank {
    tenant: TenantName,
    rank: Timestamp,
}

impl RetryRanks {
    pub(super) fn new() -> Self {
        Self { by_due_time: BTreeMap::new(), shares: Ledger::new(RANKS_MAX) }
    }

    /// Remembers the rank of a queued entry, if it is a retry that may keep one.
    pub(super) fn remember(&mut self, batch: &IndexBatch<'_>, entry: &Entry, rank: Timestamp) {
        // A step keeps its rank only for its first few attempts, so that steps that always fail cannot fill the lane.
        // `ranked_attempts` counts those that are left, and is zero for other messages.
        if !entry.retried || entry.ranked_attempts == 0 {
            return;
        }
        let key = (entry.eligible_at, entry.claim_key());
        let tenant = &batch.lane(entry.lane).name.tenant;
        // A tenant that has used up its share of the hints goes without, which affects only the order of its retries.
        if !self.shares.try_take(tenant, 1, 1) {
            return;
        }
        if let Some(replaced) = self.by_due_time.insert(key, SavedRank { tenant: tenant.clone(), rank }) {
            self.shares.release(&replaced.tenant, 1);
        }
    }
}

impl Claims {
    /// Returns `true` if [`Self::restore_ranks`] has something to do.
    pub(crate) fn has_ranks_to_restore(&self, now: Timestamp) -> bool {
        self.retry_ranks.by_due_time.first_key_value().is_some_and(|((due_at, _), _)| *due_at <= now)
    }

    /// Gives the retries that have become due their former ranks back. The batch must contain nothing else, because its
    /// lookups do not see uncommitted changes.
    pub(crate) fn restore_ranks(&mut self, batch: &mut IndexBatch<'_>, now: Timestamp) -> Result<(), IndexError> {
        for _ in 0..RESTORED_MAX {
            let Some(first) = self.retry_ranks.by_due_time.first_entry().filter(|first| first.key().0 <= now) else {
                break;
            };
            let ((due_at, key), SavedRank { tenant, rank }) = first.remove_entry();
            self.retry_ranks.shares.release(&tenant, 1);
            // The message may have been changed, claimed or removed since.
            if let Some(entry) = batch.entry(key.id)?
                && (entry.claim_key(), entry.eligible_at, entry.state) == (key, due_at, EntryState::Queued)
                && !self.contains(&key)
            {
                let head_start_ms = u32::try_from(due_at.since(rank).as_millis()).unwrap_or(u32::MAX);
                batch.remove(&entry)?;
                batch.schedule(&Entry { head_start_ms, ..entry });
            }
        }
        Ok(())
    }
}
