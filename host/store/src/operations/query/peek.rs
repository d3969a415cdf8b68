//! Shows an operator the next WorkItems of a pack in the order in which they would be claimed, without claiming or
//! locking them.
//!
//! The claim index has a separate range for each work type (an event's run or a timer's), generation, state and queue
//! class. [`Queries::peek`] reads the start of each range, and merges them in memory.
//!
//! Only the head of an ordering lane is in the index. The others are *blocked*, and are merely counted. An item's
//! `lane_ordinal` is its position there, which also approximates the order of arrival across lanes.

use forebay_api::{Queue, QueuedRun, RunStatus};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_sql::{Row, SqlError, Sum, columns, query};

use crate::handles::Queries;
use crate::queue::claim::lease_expired;
use crate::queue::postponements::is_postponed;
use crate::{StoreError, StoreTime};

/// Maximum number of rows returned by a peek.
pub const PEEK_ROWS_MAX: u32 = 1_000;

/// Parameters of [`Queries::peek`].
#[derive(Debug, Clone)]
pub struct PeekRequest {
    /// Pack whose queue is read.
    pub pack: PackName,
    /// Work types to include. Others do not count towards `rows_max`.
    pub work_types: Vec<WorkType>,
    /// Generations that this host can execute. Only affects the explanations.
    pub loaded: Vec<GenerationNumber>,
    /// Maximum number of rows, capped at [`PEEK_ROWS_MAX`].
    pub rows_max: u32,
    /// Current time.
    pub now: Timestamp,
}

/// Selects the work types and generations that have ready, delayed or processing rows.
const SCOPES: &str = "
    SELECT work_type, generation FROM work_item_counter
    WHERE pack = :pack AND state IN ({claimable}) AND work_type IN ({any_work_type})
    GROUP BY work_type, generation HAVING sum(count) > 0 ORDER BY work_type, generation";

/// Reads one short range of the claim index. `state IN ({claimable})` repeats the predicate of that partial index,
/// without which SQLite would not use it.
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

impl Queries<'_> {
    /// Returns the next WorkItems in claim order. Reads at most `rows_max` rows per generation, state and class,
    /// regardless of the backlog.
    ///
    /// The order ignores that each executor prefers certain queue classes, and claimable items come before delayed and
    /// leased ones. Ready items are grouped by tenant, because each host decides for itself which tenant is next. On a
    /// shared database, times are on the database's clock.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn peek(self, request: &PeekRequest) -> Result<Queue, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let time = self.store.time(&mut connection, request.now).await?;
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
                items.extend(connection.query(ranges).await?.all(|row| decode(row, &request.loaded, time))?);
            }
        }
        let counts = request.work_types.iter().map(|&work_type| query!(BLOCKED, pack, work_type));
        let blocked = connection.query_all(counts).await?.into_iter().map(|Sum(count)| count).sum();
        items.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        let items = items.into_iter().map(|(_, item)| item).take(limit as usize);
        Ok(Queue { items: items.collect(), blocked })
    }
}

/// The groups of a queue, in the order in which they are claimed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    /// Its lease has expired.
    Stale,
    /// It is ready, or its retry delay has elapsed.
    Due,
    /// It waits for a retry.
    Delayed,
    /// A host is executing it.
    Leased,
    /// The host makes it wait, for example because its tenant is disabled. It is delayed to a time that never comes,
    /// until the cause is gone.
    Held,
}

/// An item's place in the queue. Places are compared in the order of these fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    tier: Tier,
    /// Set only in [`Tier::Due`], whose items are grouped by tenant.
    tenant: Option<TenantName>,
    /// The position in the ordering lane for [`Tier::Due`], and otherwise the end of the delay or lease.
    key: i64,
}

/// Sorts items into claim order. The fields after `place` break ties.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ClaimOrder {
    place: Place,
    run_after: Timestamp,
    created_at: Timestamp,
    id: WorkItemId,
}

/// Explains what a claimable item is waiting for. `reason` says why it is claimable.
fn explain_claimable(reason: &str, generation: GenerationNumber, loaded: &[GenerationNumber]) -> String {
    if loaded.contains(&generation) {
        format!("{reason}; waiting for a free executor")
    } else {
        format!("{reason}, but this host has not loaded generation {generation}: another host must claim it")
    }
}

/// Decodes an item, and the key that sorts it into claim order.
fn decode(row: &Row, loaded: &[GenerationNumber], time: StoreTime) -> Result<(ClaimOrder, QueuedRun), SqlError> {
    let generation: GenerationNumber = row.get("generation")?;
    let claimable = |reason: &str| explain_claimable(reason, generation, loaded);
    // Only delayed and processing rows have a timestamp in `sort_key`.
    let at: Timestamp = row.get("sort_key")?;
    let by_time = |tier: Tier| Place { tier, tenant: None, key: at.as_millis() };
    // A due row sorts by lane ordinal, as if it had never been delayed.
    let by_lane =
        Place { tier: Tier::Due, tenant: Some(row.get::<TenantName>("tenant")?), key: row.get("lane_ordinal")? };
    let (status, place, at, explanation) = match row.get("state")? {
        WorkState::Processing if lease_expired(at.as_millis(), time.lease.as_millis()) => {
            (RunStatus::Running, by_time(Tier::Stale), Some(at), claimable("lease expired"))
        }
        WorkState::Processing => {
            (RunStatus::Running, by_time(Tier::Leased), Some(at), "claimed and leased by a host".to_owned())
        }
        WorkState::Delayed if is_postponed(at.as_millis()) => {
            let reason = "all work is on hold, or the tenant is disabled or far over its quota";
            (RunStatus::Queued, by_time(Tier::Held), None, reason.to_owned())
        }
        WorkState::Delayed if at <= time.now => {
            (RunStatus::Retrying, by_lane, Some(at), claimable("retry delay elapsed"))
        }
        WorkState::Delayed => {
            (RunStatus::Retrying, by_time(Tier::Delayed), Some(at), "last attempt failed; waiting to retry".to_owned())
        }
        WorkState::Ready | WorkState::Blocked | WorkState::Waiting | WorkState::Done | WorkState::Dead => {
            (RunStatus::Queued, by_lane, None, claimable("next in its lanes"))
        }
    };
    let item = QueuedRun {
        id: row.get("id")?,
        event_id: row.get("event_id")?,
        tenant: row.get("tenant")?,
        generation,
        work_type: row.get("work_type")?,
        queue_class: row.get("queue_class")?,
        attempt: row.get("attempt")?,
        failures: row.get("failures")?,
        status,
        is_claimable: place.tier <= Tier::Due,
        at,
        explanation,
    };
    let order = ClaimOrder { place, run_after: row.get("run_after")?, created_at: row.get("created_at")?, id: item.id };
    Ok((order, item))
}
