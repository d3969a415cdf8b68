//! Previews the next WorkItems in claim order, without claiming or locking them.

use strum::IntoStaticStr;

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};

use crate::engine::codes::sql;
use crate::engine::connection::database_now;
use crate::engine::row::Sum;
use crate::engine::values::values;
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
const SCOPES: &str = sql!(
    "SELECT work_type, generation FROM work_item_counter WHERE pack = ? AND state IN ({claimable}) \
    AND work_type IN ({any_work_type}) GROUP BY work_type, generation HAVING sum(count) > 0 ORDER BY work_type, generation"
);

/// Reads one short range of the claim index.
const RANGE: &str = sql!(
    "SELECT id, event_id, tenant, sort_key, lane_ordinal, run_after, created_at, attempt, failures FROM work_item \
    WHERE pack = ? AND work_type = ? AND generation = ? AND state IN ({claimable}) AND state = ? AND queue_class = ? \
    ORDER BY ready_tenant, sort_key, run_after, created_at, id {limit}"
);

/// Counts the blocked rows of one work type.
const BLOCKED: &str = sql!(
    "SELECT coalesce(sum(count), 0) FROM work_item_counter WHERE pack = ? AND work_type = ? AND state = {blocked}"
);

impl Store {
    /// Returns the next WorkItems in claim order. Reads at most `rows_max` rows per generation, state and class,
    /// regardless of the backlog.
    pub async fn peek(&self, request: &PeekRequest) -> Result<QueuePreview, StoreError> {
        let mut reader = self.reader().await?;
        let mut connection = reader.connection();
        let now = database_now(&mut connection, self.lease_clock).await?.unwrap_or(request.now);
        let limit = request.rows_max.min(PEEK_ROWS_MAX);
        let pack = &request.pack;
        let mut items = Vec::new();
        let scopes: Vec<(WorkType, GenerationNumber)> = connection.read_all(SCOPES, values![pack]).await?;
        for (work_type, generation) in scopes {
            if !request.work_types.contains(&work_type) {
                continue;
            }
            for state in [WorkState::Ready, WorkState::Delayed, WorkState::Processing] {
                for queue_class in QueueClass::ALL {
                    let values = values![pack, work_type, generation, state, queue_class, limit];
                    for row in connection.fetch_all(RANGE, values).await? {
                        items.push(row.decode(|columns| {
                            let (id, event_id, tenant): (_, _, TenantName) = columns.next()?;
                            let status = claim_status(state, columns.next()?, now);
                            let sort_key =
                                (status.sort_key(&tenant, columns.next()?), columns.next::<(Timestamp, Timestamp)>()?);
                            let (attempt, failures) = columns.next()?;
                            let item = PeekedItem {
                                id,
                                event_id,
                                tenant,
                                generation,
                                work_type,
                                queue_class,
                                attempt,
                                failures,
                                status,
                            };
                            Ok((sort_key, item))
                        })?);
                    }
                }
            }
        }
        let mut blocked = 0;
        for work_type in &request.work_types {
            blocked += connection.read_one::<Sum>(BLOCKED, values![pack, *work_type]).await?.0;
        }
        items.sort_unstable_by_key(|(sort_key, item)| (sort_key.clone(), item.id));
        let next = items.into_iter().map(|(_, item)| item).take(usize::try_from(limit).unwrap_or(usize::MAX));
        Ok(QueuePreview { next: next.collect(), blocked })
    }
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
    fn sort_key(self, tenant: &TenantName, lane_ordinal: i64) -> (u8, Option<TenantName>, i64) {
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
