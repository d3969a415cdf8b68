//! Gives the retry of a step its run's rank back once it is due (STP-16).
//!
//! A lane sends only its head, so a retry must wait for its backoff at the rank of its due time. The rank that it will
//! regain is only a hint in memory. Without one, the retry is sent in the order of that time.
//!
//! This needs no timer, because a rank matters only when something is about to be claimed.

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
    by_due_time: BTreeMap<(Timestamp, ClaimKey), (TenantName, Timestamp)>,
    shares: Ledger<TenantName>,
}

impl RetryRanks {
    pub(super) fn new() -> Self {
        Self { by_due_time: BTreeMap::new(), shares: Ledger::new(RANKS_MAX) }
    }

    /// Remembers the rank of a queued entry, if it is a retry that may keep one.
    pub(super) fn remember(&mut self, batch: &IndexBatch<'_>, entry: &Entry, rank: Timestamp) {
        if !entry.retried || entry.ranked_attempts == 0 {
            return;
        }
        let key = (entry.eligible_at, entry.claim_key());
        let tenant = &batch.lane(entry.lane).name.tenant;
        if self.shares.try_take(tenant, 1, 1)
            && let Some((replaced, _)) = self.by_due_time.insert(key, (tenant.clone(), rank))
        {
            self.shares.release(&replaced, 1);
        }
    }
}

impl Claims {
    /// Returns `true` if [`Self::restore_ranks`] has something to do.
    pub(crate) fn has_ranks_to_restore(&self, now: Timestamp) -> bool {
        self.retry_ranks.by_due_time.first_key_value().is_some_and(|((due_at, _), _)| *due_at <= now)
    }

    /// Moves retries that are due to their runs' ranks. The batch must contain nothing else.
    pub(crate) fn restore_ranks(&mut self, batch: &mut IndexBatch<'_>, now: Timestamp) -> Result<(), IndexError> {
        for _ in 0..RESTORED_MAX {
            let Some(first) = self.retry_ranks.by_due_time.first_entry().filter(|first| first.key().0 <= now) else {
                break;
            };
            let ((due_at, key), (tenant, rank)) = first.remove_entry();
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
