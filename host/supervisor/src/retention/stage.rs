//! The stages of a retention pass, each of which deletes one kind of row in pages.
//!
//! `RetentionTask` takes the list of stages from [`Stage::all`] when it begins a pass, and calls `purge` with the first
//! until that stage reports no further page. On a shared database, the hosts divide the largest tables between them,
//! and each deletes its own [`HostShare`] first.

use std::collections::VecDeque;
use std::time::Duration;

use forebay_core::model::ids::BlobId;
use forebay_core::model::retention::RetentionPeriods;
use forebay_store::{HostShare, PURGE_PAGE_MIN, PurgePage, PurgeScan, RetentionCategory, RetentionCursor, StoreError};

use super::RetentionTask;

/// Limit of a page of records or parked events. They can be large, and their sizes are not known in advance.
const LARGE_ROWS_MAX: u32 = 1_024;

/// A kind of row, with the position that its scan has reached.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stage {
    /// Empty ordering lanes.
    Lanes {
        after: i64,
    },
    /// Expired entries of the key-value data that packs keep.
    Records,
    AuditEntries,
    /// Webhooks that were stored for a provider's account which no tenant has connected.
    ParkedEvents,
    /// The unused token buckets of rate limits.
    RateBuckets,
    /// The digests of webhook signatures, which keep a signed request from being reused for another account.
    Signatures,
    /// The problems that are counted for reports to the operator.
    Incidents,
    /// Finished messages, events with their runs, or journals.
    Rows {
        category: RetentionCategory,
        share: HostShare,
        from: Option<RetentionCursor>,
    },
    /// The rest of the journals that were too long to be deleted in the same transaction as their runs.
    LongJournals,
    /// The hashes of events that an operator has erased, by which a duplicate of one is still recognized.
    ErasedEvents,
    /// Response bodies in the object store that nothing can use any more.
    Blobs {
        after: Option<BlobId>,
    },
    /// The counter rows of inactive generations, which would slow down claims.
    Counters,
    /// Generations that nothing refers to.
    Generations,
    /// WebAssembly components that no generation has.
    Components,
    /// Packs that an operator has removed and that have no generation left, with their records.
    Packs,
}

/// The result of one page.
#[derive(Debug, Default)]
pub(super) struct StagePage {
    /// Where the stage goes on, or `None` if it is complete.
    pub(super) next: Option<Stage>,
    pub(super) has_deleted: bool,
    /// What [`Stage::Rows`] has done.
    pub(super) rows: PurgePage,
}

impl Stage {
    /// Returns the stages of a pass, in an order in which each frees what the later ones delete.
    pub(super) fn all(policy: &RetentionPeriods, share: HostShare) -> VecDeque<Self> {
        let mut stages = VecDeque::from([
            Self::Lanes { after: 0 },
            Self::Records,
            Self::AuditEntries,
            Self::ParkedEvents,
            Self::RateBuckets,
            Self::Signatures,
            Self::Incidents,
        ]);
        for category in RetentionCategory::ALL {
            // *Dead* means failed. Without a period for them, such rows are kept forever.
            if policy.failed.is_none()
                && matches!(category, RetentionCategory::DeadEvents | RetentionCategory::DeadMessages)
            {
                continue;
            }
            stages.push_back(Self::Rows { category, share, from: None });
            if share != HostShare::ALL {
                // After its own share, a host deletes what the others have left, so that no row depends on a host that
                // is slow or distrusts its clock.
                stages.push_back(Self::Rows { category, share: HostShare::ALL, from: None });
            }
        }
        stages.extend([
            Self::LongJournals,
            Self::ErasedEvents,
            Self::Blobs { after: None },
            Self::Counters,
            Self::Generations,
            Self::Components,
            Self::Packs,
        ]);
        stages
    }

    /// Returns the result of a page that has deleted `rows` of at most `limit`, and counts them under `kind`.
    fn counted(self, kind: &'static str, rows: usize, limit: u32) -> StagePage {
        super::count_removed(kind, rows as u64);
        StagePage { has_deleted: rows > 0, ..self.repeated(rows == limit as usize) }
    }

    /// Returns the result of a page for a stage that has no cursor, and is repeated until it finds nothing more to
    /// delete.
    fn repeated(self, has_more: bool) -> StagePage {
        StagePage { next: has_more.then_some(self), has_deleted: has_more, rows: PurgePage::default() }
    }
}

impl RetentionTask {
    /// Deletes a page of about `limit` rows.
    pub(super) async fn purge(&self, stage: Stage, limit: u32) -> Result<StagePage, StoreError> {
        let store = &self.store;
        let now = self.env.now();
        let period = self.policy().events;
        let large_limit = limit.min(LARGE_ROWS_MAX);
        Ok(match stage {
            Stage::Lanes { after } => {
                let (rows, next) = store.retention().purge_lanes(after, limit, now).await?;
                StagePage { next: next.map(|after| Stage::Lanes { after }), ..stage.counted("lanes", rows, limit) }
            }
            Stage::Records => {
                stage.counted("states", store.records().purge_states(large_limit, now).await?, large_limit)
            }
            Stage::AuditEntries => {
                stage.counted("audit_entries", store.audit().purge(self.options.audit, limit, now).await?, limit)
            }
            Stage::ParkedEvents => {
                stage.counted("parked_events", store.parked().purge(period, large_limit, now).await?, large_limit)
            }
            Stage::RateBuckets => stage.counted("rate_buckets", store.rate_limits().purge(limit, now).await?, limit),
            Stage::Signatures => stage.counted("signatures", store.signatures().purge(limit, now).await?, limit),
            Stage::Incidents => {
                store.incidents().purge(period, now).await?;
                StagePage::default()
            }
            Stage::Rows { category, share, from } => {
                let rows =
                    store.retention().purge(category, self.policy(), PurgeScan { from, limit, share }, now).await?;
                let next = rows.next.map(|cursor| Stage::Rows { category, share, from: Some(cursor) });
                StagePage { next, has_deleted: rows.deleted != Default::default(), rows }
            }
            // This limit counts journals, each of which loses a whole page of steps.
            Stage::LongJournals => stage.repeated(store.journals().purge(limit / PURGE_PAGE_MIN).await?),
            Stage::ErasedEvents => {
                stage.counted("erased_events", store.retention().purge_erased(period, limit, now).await?, limit)
            }
            Stage::Blobs { after } => {
                let next = store.blobs().discard_unused(after, limit).await?;
                StagePage { next: next.map(|id| Stage::Blobs { after: Some(id) }), ..StagePage::default() }
            }
            Stage::Counters => {
                store.health().count_replaced_once().await?;
                stage.repeated(store.health().fold_old_counters().await?)
            }
            Stage::Generations => stage.repeated(self.purge_generations(period).await?),
            Stage::Components => stage.repeated(store.packs().purge_component(now).await?),
            Stage::Packs => stage.repeated(store.packs().purge_removed(period, large_limit, now).await?),
        })
    }

    /// Returns `true` if it has closed, reopened or deleted a generation.
    ///
    /// An unused generation is first *closed* to new work, and deleted only after a grace period, because a transaction
    /// may still be adding work to it. If one has, it is reopened. `closed` remembers when each wait began.
    async fn purge_generations(&self, period: Duration) -> Result<bool, StoreError> {
        let mut closed = self.state.lock().closed.clone();
        let deleted =
            self.store.packs().purge_generations(period, self.options.grace, &mut closed, self.env.now()).await?;
        self.state.lock().closed = closed;
        super::count_removed("generations", deleted.unwrap_or(0) as u64);
        Ok(deleted.is_some())
    }
}
