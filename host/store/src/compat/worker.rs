//! The guarded legacy protocol: what a worker that claims Events does, behind the durable guard (OWN-6).
//!
//! Scans and claims apply the full guard. A claimed Event stays with its worker when it gets a WorkItem, so later
//! operations check the owner and the lease.

use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use forebay_api::{ClaimedEvent, LegacyContent, LegacyEvent};
use forebay_core::compat::LegacyStatus;
use forebay_core::model::event::Header;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;

use super::guard::{DUE, SchemaStage, UNFINISHED};
use crate::engine::connection::database_now;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::values::values;
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Events that a claim tries, in case other workers are taking the first ones.
const CANDIDATES_MAX: u32 = 8;
/// Events that one handoff coalesces.
const RUN_MAX: u32 = 64;

const SUMMARY: &str = "event.id, event.tenant, event.route, event.dedup_key, event.source_key, \
    event.event_type, event.received_at, event.status, event.attempts";
const IN_ORDER: &str = "ORDER BY event.received_at, event.ordinal {limit}";

const ORDINAL: &str = "SELECT ordinal FROM event WHERE id = ?";
const TRY_LOCK: &str = "SELECT attempts FROM legacy_event WHERE ordinal = ? {skip_locked}";

const LEASE: &str = "UPDATE legacy_event SET status = 'processing', attempts = attempts + 1, claimed_by = ?, \
    claimed_at = ? WHERE ordinal = ? AND attempts = ? AND execution_owner = 'event'";

const SUPERSEDE: &str =
    "UPDATE legacy_event SET status = 'skipped' WHERE ordinal = ? AND attempts = ? AND execution_owner = 'event'";

const UPDATE: &str = "UPDATE legacy_event SET status = ?, claimed_at = ?, retry_at = ?, error = coalesce(?, error) \
    WHERE ordinal = ? AND execution_owner = 'event' AND status = 'processing' AND claimed_by = ? AND attempts = ?";

/// Which Events [`Store::legacy_events`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LegacyScan {
    /// All unfinished Events that pass the guard.
    List,
    /// Only those that can be claimed now.
    Peek,
}

/// An Event that a legacy worker has claimed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LegacyClaim {
    /// Its metadata.
    pub summary: LegacyEvent,
    /// The request's `content-type`.
    pub content_type: String,
    /// Retained request headers.
    pub headers: Vec<Header>,
    /// Raw payload.
    pub body: Bytes,
}

/// Proof that a legacy worker holds an Event.
#[derive(Debug, Clone)]
pub struct LegacyLease {
    /// The claimed Event.
    pub event: EventId,
    /// Name under which it was claimed.
    pub worker: String,
    /// [`LegacyEvent::attempts`] after the claim.
    pub attempts: u32,
}

/// A legacy worker's operation on an Event that it holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LegacyAction {
    /// Renews the lease.
    Heartbeat,
    /// Makes the Event pending again.
    Release,
    /// Records an error, and makes the Event claimable after a delay.
    Retry(Option<String>, Duration),
    /// Records an error, and marks the Event dead.
    Fail(Option<String>),
    /// Marks the Event skipped.
    Skip,
    /// Marks the Event processed.
    Complete,
    /// Completes the Event. If its route coalesces, also claims the source's latest Event and skips those in between.
    Handoff,
}

/// Result of [`Store::legacy_update`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LegacyOutcome {
    /// The action was committed. Contains the successor if a handoff claimed one.
    Applied(Option<Box<LegacyClaim>>),
    /// The worker does not hold the Event. Nothing changed.
    LeaseLost,
}

#[derive(Clone)]
struct Claimer {
    worker: String,
    stage: SchemaStage,
    now: Timestamp,
}

impl Store {
    /// Returns the oldest Events of `pack` that pass the guard.
    pub async fn legacy_events(
        &self,
        pack: &PackName,
        scan: LegacyScan,
        limit: u32,
        now: Timestamp,
    ) -> Result<Vec<LegacyEvent>, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let stage = SchemaStage::detect(&mut connection).await?;
        let now = database_now(&mut connection, self.lease_clock).await?.unwrap_or(now);
        let (filter, values) = match scan {
            LegacyScan::List => (stage.guard(), values![pack, limit]),
            LegacyScan::Peek => (claimable(stage), values![pack, now, now, limit]),
        };
        // The test of `mirror` adds nothing to the guard, but selects an index that is in arrival order.
        let uncovered = if stage == SchemaStage::NoWorkItems { "" } else { "event.mirror = 'none' AND" };
        let sql = format!(
            "SELECT {SUMMARY} FROM legacy_event AS event WHERE {uncovered} event.pack = ? AND {UNFINISHED} AND {filter} {IN_ORDER}"
        );
        Ok(connection.read_all(&sql, values).await?)
    }

    /// Claims the oldest claimable Event of `pack` for a legacy worker, or `only` that Event.
    pub async fn legacy_claim(
        &self,
        pack: &PackName,
        worker: &str,
        only: Option<EventId>,
        now: Timestamp,
    ) -> Result<Option<LegacyClaim>, StoreError> {
        let candidates = match only {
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
        self.write("legacy_claim", move |tx| Box::pin(claimer.claim(tx, pack, candidates))).await
    }

    /// Applies `action` if the worker still holds the Event.
    pub async fn legacy_update(
        &self,
        lease: LegacyLease,
        action: LegacyAction,
        now: Timestamp,
    ) -> Result<LegacyOutcome, StoreError> {
        let claimer = self.claimer(&lease.worker, now).await?;
        self.write("legacy_update", move |tx| Box::pin(claimer.update(tx, lease, action))).await
    }

    async fn claimer(&self, worker: &str, now: Timestamp) -> Result<Claimer, StoreError> {
        let stage = SchemaStage::detect(&mut self.reader().await?.connection()).await?;
        Ok(Claimer { worker: worker.to_owned(), stage, now })
    }
}

/// Returns the predicate for a claimable Event, which takes the current time twice.
fn claimable(stage: SchemaStage) -> String {
    format!("{DUE} AND {} AND {}", stage.guard(), stage.is_head())
}

impl Claimer {
    async fn claim(
        self,
        tx: &mut Transaction<'_>,
        pack: PackName,
        candidates: Vec<EventId>,
    ) -> Result<Option<LegacyClaim>, sqlx::Error> {
        for id in candidates {
            if let Some(ordinal) = tx.connection.read_optional(ORDINAL, values![id]).await?
                && let Some(attempts) = self.lock_if(tx, &pack, ordinal, &claimable(self.stage)).await?
            {
                return self.lease(tx, ordinal, attempts).await.map(Some);
            }
        }
        Ok(None)
    }

    /// Locks the Event and returns its attempts if it then satisfies `filter`. A backfill takes the same lock.
    async fn lock_if(
        &self,
        tx: &mut Transaction<'_>,
        pack: &PackName,
        ordinal: i64,
        filter: &str,
    ) -> Result<Option<u32>, sqlx::Error> {
        let Some(attempts) = tx.connection.read_optional(TRY_LOCK, values![ordinal]).await? else { return Ok(None) };
        let sql =
            format!("SELECT 1 FROM legacy_event AS event WHERE event.ordinal = ? AND event.pack = ? AND {filter}");
        let now = tx.time(self.now);
        Ok(tx.connection.fetch_optional(&sql, values![ordinal, pack, now, now]).await?.map(|_| attempts))
    }

    async fn lease(&self, tx: &mut Transaction<'_>, ordinal: i64, attempts: u32) -> Result<LegacyClaim, sqlx::Error> {
        let values = values![self.worker.as_str(), tx.time(self.now), ordinal, attempts];
        tx.connection.write_expecting(LEASE, values, 1).await?;
        let sql = format!(
            "SELECT {SUMMARY}, event.content_type, receipt.headers, event.body FROM legacy_event AS event \
             JOIN event AS fact ON fact.ordinal = event.ordinal JOIN receipt ON receipt.ordinal = fact.receipt \
             WHERE event.ordinal = ?"
        );
        let (summary, content_type, headers, body) = tx.connection.read_one(&sql, values![ordinal]).await?;
        Ok(LegacyClaim { summary, content_type, headers, body })
    }

    async fn update(
        self,
        tx: &mut Transaction<'_>,
        lease: LegacyLease,
        action: LegacyAction,
    ) -> Result<LegacyOutcome, sqlx::Error> {
        let ordinal: Option<i64> = tx.connection.read_optional(ORDINAL, values![lease.event]).await?;
        let Some(ordinal) = ordinal else { return Ok(LegacyOutcome::LeaseLost) };
        let now = tx.time(self.now);
        let (status, error, retry_at) = match action.clone() {
            LegacyAction::Heartbeat => (LegacyStatus::Processing, None, now),
            LegacyAction::Release => (LegacyStatus::Pending, None, now),
            LegacyAction::Retry(error, delay) => (LegacyStatus::Failed, error, now + delay),
            LegacyAction::Fail(error) => (LegacyStatus::Dead, error, now),
            LegacyAction::Skip => (LegacyStatus::Skipped, None, now),
            LegacyAction::Complete | LegacyAction::Handoff => (LegacyStatus::Processed, None, now),
        };
        let values = values![status.to_string(), now, retry_at, error, ordinal, lease.worker, lease.attempts];
        if tx.connection.execute(UPDATE, values).await? == 0 {
            return Ok(LegacyOutcome::LeaseLost);
        }
        let successor = if action == LegacyAction::Handoff { self.hand_off(tx, ordinal).await? } else { None };
        Ok(LegacyOutcome::Applied(successor.map(Box::new)))
    }

    /// Claims the last of the guarded Events of the same route and source that directly follow `completed`.
    async fn hand_off(&self, tx: &mut Transaction<'_>, completed: i64) -> Result<Option<LegacyClaim>, sqlx::Error> {
        let sql = format!(
            "SELECT event.pack, event.ordinal, \
             CASE WHEN event.coalesces = head.coalesces AND event.source_key = head.source_key THEN 1 ELSE 0 END \
             FROM legacy_event AS head JOIN legacy_event AS event ON event.pack = head.pack AND {UNFINISHED} \
             AND event.tenant = head.tenant \
             AND (event.source_key = head.source_key OR head.in_route_lane = 1 AND event.route = head.route) \
             WHERE head.ordinal = ? AND head.coalesces IS NOT NULL {IN_ORDER}"
        );
        let waiting: Vec<(PackName, i64, bool)> = tx.connection.read_all(&sql, values![completed, RUN_MAX]).await?;
        let filter = format!("{DUE} AND {}", self.stage.guard());
        let mut latest = None;
        for (pack, ordinal, coalesces) in waiting {
            let attempts = if coalesces { self.lock_if(tx, &pack, ordinal, &filter).await? } else { None };
            let Some(attempts) = attempts else { break };
            if let Some((ordinal, attempts)) = latest.replace((ordinal, attempts)) {
                tx.connection.write_expecting(SUPERSEDE, values![ordinal, attempts], 1).await?;
            }
        }
        let Some((ordinal, attempts)) = latest else { return Ok(None) };
        self.lease(tx, ordinal, attempts).await.map(Some)
    }
}

impl FromColumns for LegacyEvent {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (id, tenant, route) = columns.next()?;
        let (dedup_key, source_key, event_type) = columns.next()?;
        let (received_at, status, attempts) = columns.next()?;
        Ok(Self { id, tenant, route, dedup_key, source_key, event_type, received_at, status, attempts })
    }
}

impl From<LegacyClaim> for ClaimedEvent {
    fn from(LegacyClaim { summary, content_type, headers, body }: LegacyClaim) -> Self {
        let headers = headers.into_iter().map(Into::into).collect();
        Self { event: summary, content: LegacyContent { content_type, headers, body_base64: BASE64.encode(&body) } }
    }
}
