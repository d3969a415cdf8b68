//! Previews the next WorkItems in claim order, without claiming or locking them.

use strum::IntoStaticStr;

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};

use crate::engine::{Row, Sum, columns, database_now, query};
use crate::work::claim::lease_expired;
use crate::{Store, StoreError};

/// Maximum number of rows returned by a peek.
pub const PEEK_ROWS_MAX: u32 = 1_000;

/// Parameters of [`Store::peek`].
#[derive(Debug, Clone)]
pub struct PeekRequest {
    /// Pack whose queue is read.
    pub pack: PackName,
    /// Work types to include. Others do not count towards `rows_max`.
    pub work_types: Vec<WorkType>,
    /// Maximum number of rows, capped at [`PEEK_ROWS_MAX`].
    pub rows_max: u32,
    /// Current time.
    pub now: Timestamp,
}

/// Result of [`Store::peek`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuePreview {
    /// Heads in claim order, ignoring class preference. Claimable items come before delayed and leased ones.
    /// Ready items are grouped by tenant, because each host decides for itself which tenant is next.
    pub next: Vec<PeekedItem>,
    /// Number of items blocked behind a lane head, including dead heads.
    pub blocked: u64,
}

/// A WorkItem that is not blocked in any lane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeekedItem {
    /// WorkItem id.
    pub id: WorkItemId,
    /// Id of the Event being processed.
    pub event_id: EventId,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Generation that runs the item.
    pub generation: GenerationNumber,
    /// Type of work.
    pub work_type: WorkType,
    /// The queue class.
    pub queue_class: QueueClass,
    /// Number of times the item has been claimed.
    pub attempt: u32,
    /// Number of failed executions.
    pub failures: u32,
    /// Whether and when the item can be claimed.
    pub status: ClaimStatus,
}

/// Whether and when a WorkItem can be claimed. On a shared database, times are on the database's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ClaimStatus {
    /// Processing with an expired lease. Claimed before any other item.
    Stale {
        /// Time at which the lease expired.
        since: Timestamp,
    },
    /// Claimable now.
    Ready,
    /// Claimable now that its delay has elapsed.
    Due {
        /// Time at which the delay elapsed.
        since: Timestamp,
    },
    /// Claimable once its delay elapses.
    Delayed {
        /// Time at which the delay elapses.
        until: Timestamp,
    },
    /// Processing under a valid lease.
    Leased {
        /// Lease expiry, unless renewed.
        until: Timestamp,
    },
}

/// Selects the work types and generations that have ready, delayed or processing rows.
const SCOPES: &str = "
    SELECT work_type, generation FROM work_item_counter
    WHERE pack = :pack AND state IN ({claimable}) AND work_type IN ({any_work_type})
    GROUP BY work_type, generation HAVING sum(count) > 0 ORDER BY work_type, generation";

/// Reads one short range of the claim index.
const RANGE: &str = "
    SELECT id, event_id, tenant, generation, work_type, queue_class, attempt, failures, state, sort_key, lane_ordinal,
        run_after, created_at
    FROM work_item
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND state IN ({claimable})
        AND state = :state AND queue_class = :queue_class
    ORDER BY ready_tenant, sort_key, run_after, created_at, id LIMIT :limit";

/// Counts the blocked rows of one work type.
const BLOCKED: &str = "
    SELECT coalesce(sum(count), 0) FROM work_item_counter
    WHERE pack = :pack AND work_type = :work_type AND state = {blocked}";

impl Store {
    /// Returns the next WorkItems in claim order. Reads at most `rows_max` rows per generation, state and class,
    /// regardless of the backlog.
    pub async fn peek(&self, request: &PeekRequest) -> Result<QueuePreview, StoreError> {
        let mut pooled = self.read_connection().await?;
        let mut connection = pooled.connection();
        let now = database_now(&mut connection, self.lease_clock).await?.unwrap_or(request.now);
        let limit = request.rows_max.min(PEEK_ROWS_MAX);
        let pack = &request.pack;
        let scopes = connection.query(query!(SCOPES, pack)).await?;
        let mut scopes: Vec<(WorkType, GenerationNumber)> = scopes.all(columns!(work_type, generation))?;
        scopes.retain(|(work_type, _)| request.work_types.contains(work_type));
        let mut items = Vec::new();
        for (work_type, generation) in scopes {
            for state in [WorkState::Ready, WorkState::Delayed, WorkState::Processing] {
                let ranges = QueueClass::ALL
                    .map(|queue_class| query!(RANGE, pack, work_type, generation, state, queue_class, limit));
                items.extend(connection.query(ranges).await?.all(|row| decode(row, now))?);
            }
        }
        let counts = request.work_types.iter().map(|&work_type| query!(BLOCKED, pack, work_type));
        let blocked = connection.query_all(counts).await?.into_iter().map(|Sum(count)| count).sum();
        items.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        let next = items.into_iter().map(|(_, item)| item).take(limit as usize);
        Ok(QueuePreview { next: next.collect(), blocked })
    }
}

/// Decodes an item, and a key that sorts it into claim order.
fn decode(row: &Row, now: Timestamp) -> Result<(impl Ord + use<>, PeekedItem), sqlx::Error> {
    let item = PeekedItem {
        id: row.get("id")?,
        event_id: row.get("event_id")?,
        tenant: row.get("tenant")?,
        generation: row.get("generation")?,
        work_type: row.get("work_type")?,
        queue_class: row.get("queue_class")?,
        attempt: row.get("attempt")?,
        failures: row.get("failures")?,
        status: claim_status(row.get("state")?, row.get("sort_key")?, now),
    };
    let position = item.status.position(&item.tenant, row.get("lane_ordinal")?);
    let times: [Timestamp; 2] = [row.get("run_after")?, row.get("created_at")?];
    Ok(((position, times, item.id), item))
}

/// `sort_key` is only used for delayed and processing rows, where it holds a timestamp.
fn claim_status(state: WorkState, sort_key: Timestamp, now: Timestamp) -> ClaimStatus {
    match state {
        WorkState::Processing if lease_expired(sort_key.as_millis(), now.as_millis()) => {
            ClaimStatus::Stale { since: sort_key }
        }
        WorkState::Processing => ClaimStatus::Leased { until: sort_key },
        WorkState::Delayed if sort_key <= now => ClaimStatus::Due { since: sort_key },
        WorkState::Delayed => ClaimStatus::Delayed { until: sort_key },
        WorkState::Ready | WorkState::Blocked | WorkState::Waiting | WorkState::Done | WorkState::Dead => {
            ClaimStatus::Ready
        }
    }
}

#[cfg(test)]
impl PeekedItem {
    /// Returns `true` if the item can be claimed now.
    pub const fn is_claimable(&self) -> bool {
        matches!(self.status, ClaimStatus::Stale { .. } | ClaimStatus::Ready | ClaimStatus::Due { .. })
    }
}

impl ClaimStatus {
    /// Returns the tier and the position within it. A due row sorts by lane ordinal, as if it had never been delayed.
    fn position(self, tenant: &TenantName, lane_ordinal: i64) -> (u8, Option<TenantName>, i64) {
        match self {
            ClaimStatus::Stale { since } => (0, None, since.as_millis()),
            ClaimStatus::Ready | ClaimStatus::Due { .. } => (1, Some(tenant.clone()), lane_ordinal),
            ClaimStatus::Delayed { until } => (2, None, until.as_millis()),
            ClaimStatus::Leased { until } => (3, None, until.as_millis()),
        }
    }

    /// Returns the name used in the API.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the time at which the delay or lease expires, if there is one.
    pub const fn timestamp(self) -> Option<Timestamp> {
        match self {
            ClaimStatus::Ready => None,
            ClaimStatus::Stale { since } | ClaimStatus::Due { since } => Some(since),
            ClaimStatus::Delayed { until } | ClaimStatus::Leased { until } => Some(until),
        }
    }
}
