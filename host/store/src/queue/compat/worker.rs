//! The operations that the admin API offers to a legacy worker, which lists, claims and completes Events instead of
//! WorkItems.
//!
//! Listing and claiming apply the predicates in [`guard`], which exclude Events that have a WorkItem. A worker keeps an
//! Event that it has already claimed even if a backfill then gives it a WorkItem. Operations on a claimed Event therefore
//! check only that legacy workers still own it and that this worker holds the lease.
//!
//! A *handoff* completes an Event and claims the next in one call. It applies to a coalescing route, and skips the
//! Events in between.

use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use forebay_api::{ClaimedEvent, LegacyAction, LegacyClaim, LegacyContent, LegacyEvent, LegacyUpdate};
use forebay_core::compat::LegacyStatus;
use forebay_core::model::header::Header;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_core::model::restored::RestoredWork;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Query, SqlError, columns, from_row, query};

use super::guard::{self, SchemaStage};
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Cutovers;

/// Maximum number of Events that a claim tries, in case other workers are taking the first ones.
const CANDIDATES_MAX: u32 = 8;

/// Maximum number of Events that one handoff coalesces.
const COALESCED_MAX: u32 = 64;

/// Selects a pack's unfinished Events. Followed by further conditions.
const UNFINISHED: &str = "
    SELECT id, tenant, route, dedup_key, source_key, event_type, received_at, status, attempts
    FROM legacy_event AS event WHERE event.pack = :pack AND event.status IN ('pending', 'processing', 'failed')";

const ORDINAL: &str = "SELECT ordinal FROM event WHERE id = :id";

const TRY_LOCK: &str = "SELECT attempts FROM legacy_event WHERE ordinal = :ordinal FOR UPDATE SKIP LOCKED";

/// Followed by a condition.
const MATCHES: &str = "SELECT 1 FROM legacy_event AS event WHERE event.ordinal = :ordinal AND event.pack = :pack AND";

const LEASE: &str = "
    UPDATE legacy_event SET status = 'processing', attempts = attempts + 1, claimed_by = :worker, claimed_at = :now
    WHERE ordinal = :ordinal AND attempts = :attempts AND execution_owner = 'event'";

const CLAIMED: &str = "
    SELECT legacy.id, legacy.tenant, legacy.route, legacy.dedup_key, legacy.source_key, legacy.event_type,
        legacy.received_at, legacy.status, legacy.attempts, legacy.content_type, receipt.headers, legacy.body
    FROM legacy_event AS legacy
    JOIN event ON event.ordinal = legacy.ordinal
    JOIN receipt ON receipt.ordinal = event.receipt
    WHERE legacy.ordinal = :ordinal";

/// Every claim increments `attempts`, so that condition rejects an update from an earlier claim of the same worker.
const UPDATE: &str = "
    UPDATE legacy_event SET status = :status, claimed_at = :now, retry_at = :retry_at, error = coalesce(:error, error)
    WHERE ordinal = :ordinal AND execution_owner = 'event' AND status = 'processing' AND claimed_by = :worker
        AND attempts = :attempts";

/// Selects the unfinished Events that must run in order with a completed one, if its route coalesces: those of its
/// source, and those of its route if the whole route is ordered. `coalesces` marks the ones that a handoff may take.
const FOLLOWERS: &str = "
    SELECT event.pack, event.ordinal,
        CASE WHEN event.coalesces = head.coalesces AND event.source_key = head.source_key THEN 1 ELSE 0 END AS coalesces
    FROM legacy_event AS head
    JOIN legacy_event AS event ON event.pack = head.pack AND event.status IN ('pending', 'processing', 'failed')
        AND event.tenant = head.tenant AND event.ordering_scope = head.ordering_scope
        AND (event.source_key = head.source_key OR head.in_route_lane = 1 AND event.route = head.route)
    WHERE head.ordinal = :completed AND head.coalesces IS NOT NULL
    ORDER BY event.received_at, event.ordinal LIMIT :limit";

const SUPERSEDE: &str = "
    UPDATE legacy_event SET status = 'skipped'
    WHERE ordinal = :ordinal AND attempts = :attempts AND execution_owner = 'event'";

/// Which Events [`Cutovers::legacy_events`](crate::handles::Cutovers::legacy_events) returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LegacyScan {
    /// All unfinished Events that pass the guard.
    List,
    /// Only those that can be claimed now.
    Peek,
}

/// A worker, and what its request needs to evaluate the guard.
#[derive(Clone)]
struct Claimer {
    worker: String,
    /// Which tables and columns exist. The guard must also work on a database that is only partly migrated.
    stage: SchemaStage,
    now: Timestamp,
}

/// Selects the oldest Events of `pack` that pass the guard.
pub(crate) fn unfinished(
    stage: SchemaStage,
    pack: &PackName,
    scan: LegacyScan,
    restored: Option<RestoredWork>,
    limit: u32,
    now: Timestamp,
) -> Query {
    let mut select = query!(UNFINISHED, pack).then(stage.guard());
    if stage != SchemaStage::NoWorkItems {
        // `mirror = 'none'` means that the Event has no WorkItem, which the guard already implies. Stating it lets
        // the planner use an index that is in arrival order.
        select = select.then(query!("AND event.mirror = 'none'"));
    }
    if scan == LegacyScan::Peek {
        select = select.then(query!("AND")).then(guard::is_due(now)).then(stage.is_head());
        select = unless_restored(select, restored);
    }
    select.then(query!("ORDER BY event.received_at, event.ordinal LIMIT :limit", limit))
}

/// Adds the condition that the Event is not held as restored work.
fn unless_restored(select: Query, restored: Option<RestoredWork>) -> Query {
    match restored {
        Some(restored) => select.then(query!("AND event.received_at > :noticed_at", noticed_at = restored.noticed_at)),
        None => select,
    }
}

/// Selects a row if the Event is due and passes `guards`.
pub(crate) fn is_claimable(pack: &PackName, ordinal: i64, guards: Query, now: Timestamp) -> Query {
    query!(MATCHES, ordinal, pack).then(guard::is_due(now)).then(guards)
}

impl Cutovers<'_> {
    /// Returns the oldest Events of `pack` that pass the guard.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn legacy_events(
        self,
        pack: &PackName,
        scan: LegacyScan,
        limit: u32,
        now: Timestamp,
    ) -> Result<Vec<LegacyEvent>, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let stage = SchemaStage::detect(&mut connection).await?;
        let now = self.store.time(&mut connection, now).await?.lease;
        let restored = self.store.tenants().directory().restored_work();
        Ok(connection.query_all(unfinished(stage, pack, scan, restored, limit, now)).await?)
    }

    /// Claims the oldest claimable Event of `pack` for a legacy worker, or `only` that Event.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn legacy_claim(
        self,
        pack: &PackName,
        worker: &str,
        only: Option<EventId>,
        now: Timestamp,
    ) -> Result<Option<ClaimedEvent>, StoreError> {
        let candidates = match only {
            // A hold, such as the one after a restore of the database, stops all work until an operator releases it.
            // That includes the work of legacy workers.
            _ if self.store.tenants().directory().is_on_hold() => return Ok(None),
            Some(id) => vec![id],
            None => {
                let next = self.legacy_events(pack, LegacyScan::Peek, CANDIDATES_MAX, now).await?;
                next.iter().filter_map(|event| event.id.parse().ok()).collect()
            }
        };
        if candidates.is_empty() {
            return Ok(None);
        }
        let claimer = self.claimer(worker, now).await?;
        let pack = pack.clone();
        self.store.write("legacy_claim", move |tx| Box::pin(claimer.claim(tx, pack, candidates))).await
    }

    /// Applies `update` to an Event, and returns the successor that a handoff has claimed, if any.
    ///
    /// Returns `None` without making changes if the worker does not hold the Event.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn legacy_update(
        self,
        id: EventId,
        update: LegacyUpdate,
        now: Timestamp,
    ) -> Result<Option<LegacyClaim>, StoreError> {
        let claimer = self.claimer(&update.worker, now).await?;
        self.store.write("legacy_update", move |tx| Box::pin(claimer.update(tx, id, update))).await
    }

    async fn claimer(self, worker: &str, now: Timestamp) -> Result<Claimer, StoreError> {
        let stage = SchemaStage::detect(&mut self.store.read_connection().await?.connection()).await?;
        Ok(Claimer { worker: worker.to_owned(), stage, now })
    }
}

impl Claimer {
    async fn claim(
        self,
        tx: &mut Transaction<'_>,
        pack: PackName,
        candidates: Vec<EventId>,
    ) -> Result<Option<ClaimedEvent>, SqlError> {
        for id in candidates {
            if let Some(ordinal) = tx.connection.query_optional(query!(ORDINAL, id)).await?
                && let Some(attempts) =
                    self.lock_if(tx, &pack, ordinal, self.stage.guard().then(self.stage.is_head())).await?
            {
                return self.lease(tx, ordinal, attempts).await.map(Some);
            }
        }
        Ok(None)
    }

    /// Locks the Event, unless another transaction has. Returns its number of attempts if it is due and passes `guards`.
    ///
    /// A backfill takes the same lock, so it cannot create a WorkItem between this check and the commit.
    async fn lock_if(
        &self,
        tx: &mut Transaction<'_>,
        pack: &PackName,
        ordinal: i64,
        guards: Query,
    ) -> Result<Option<u32>, SqlError> {
        let Some(attempts) = tx.connection.query_optional(query!(TRY_LOCK, ordinal)).await? else { return Ok(None) };
        let check = is_claimable(pack, ordinal, guards, tx.time(self.now).lease);
        let check = unless_restored(check, tx.tenants.restored_work());
        Ok(tx.connection.query_optional::<bool, _>(check).await?.map(|_| attempts))
    }

    async fn lease(&self, tx: &mut Transaction<'_>, ordinal: i64, attempts: u32) -> Result<ClaimedEvent, SqlError> {
        let now = tx.time(self.now).lease;
        tx.connection.buffer_exact(query!(LEASE, ordinal, attempts, worker = self.worker.as_str(), now));
        tx.connection.query_one(query!(CLAIMED, ordinal)).await
    }

    async fn update(
        self,
        tx: &mut Transaction<'_>,
        id: EventId,
        LegacyUpdate { worker, attempts, action, error, delay_ms }: LegacyUpdate,
    ) -> Result<Option<LegacyClaim>, SqlError> {
        let ordinal: Option<i64> = tx.connection.query_optional(query!(ORDINAL, id)).await?;
        let Some(ordinal) = ordinal else { return Ok(None) };
        let now = tx.time(self.now).lease;
        let (status, error, retry_at) = match action {
            LegacyAction::Heartbeat => (LegacyStatus::Processing, None, now),
            LegacyAction::Release => (LegacyStatus::Pending, None, now),
            LegacyAction::Retry => (LegacyStatus::Failed, error, now + Duration::from_millis(delay_ms.into())),
            LegacyAction::Fail => (LegacyStatus::Dead, error, now),
            LegacyAction::Skip => (LegacyStatus::Skipped, None, now),
            LegacyAction::Complete | LegacyAction::Handoff => (LegacyStatus::Processed, None, now),
        };
        let update = query!(UPDATE, ordinal, worker, attempts, status = status.to_string(), now, retry_at, error);
        if tx.connection.modify(update).await? == 0 {
            return Ok(None);
        }
        let claimed = if action == LegacyAction::Handoff { self.hand_off(tx, ordinal).await? } else { None };
        Ok(Some(LegacyClaim { claimed }))
    }

    /// Coalesces the Events of the same route and source that directly follow `completed`: claims the last of them, and
    /// skips the others. Stops at the first Event that differs or cannot be claimed.
    async fn hand_off(&self, tx: &mut Transaction<'_>, completed: i64) -> Result<Option<ClaimedEvent>, SqlError> {
        let followers = tx.connection.query(query!(FOLLOWERS, completed, limit = COALESCED_MAX)).await?;
        let followers: Vec<(PackName, i64, bool)> = followers.all(columns!(pack, ordinal, coalesces))?;
        let mut latest = None;
        for (pack, ordinal, coalesces) in followers {
            // The check that the Event is first in order is left out, because this loop skips the ones before it.
            let attempts = if coalesces { self.lock_if(tx, &pack, ordinal, self.stage.guard()).await? } else { None };
            let Some(attempts) = attempts else { break };
            if let Some((ordinal, attempts)) = latest.replace((ordinal, attempts)) {
                tx.connection.buffer_exact(query!(SUPERSEDE, ordinal, attempts));
            }
        }
        let Some((ordinal, attempts)) = latest else { return Ok(None) };
        self.lease(tx, ordinal, attempts).await.map(Some)
    }
}

from_row!(LegacyEvent { id, tenant, route, dedup_key, source_key, event_type, received_at, status, attempts });
from_row!(ClaimedEvent { event, content });
from_row!(|row| LegacyContent {
    content_type,
    headers: row.get::<Vec<Header>>("headers")?.into_iter().map(Into::into).collect(),
    body_base64: BASE64.encode(&row.get::<Bytes>("body")?),
});
