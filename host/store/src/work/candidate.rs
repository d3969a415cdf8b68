//! The rows that a claim reads before it leases them.

use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::lane::LaneIds;
use forebay_core::model::names::TenantName;
use forebay_core::model::queue::QueueClass;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use crate::engine::connection::Connection;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::ReadBatch;
use crate::engine::values::Values;
use crate::transaction::Scope;

/// The columns of a [`Candidate`]. Requires `sql!`. The subquery does not lock the lane.
macro_rules! candidate_columns {
    () => {
        "route_lane_id, source_lane_id, (SELECT lane.last_ordinal - work_item.lane_ordinal FROM lane \
         WHERE lane.id = coalesce(work_item.route_lane_id, work_item.source_lane_id) \
         AND lane.kind <> {projection_lane} AND work_item.coalesces IS NULL AND work_item.mirror = 0) AS distance_to_tail, mirror, \
         ordinal, id, event_id, tenant, pack, work_type, generation, queue_class, state, sort_key, run_after, created_at, \
         epoch, attempt, failures, journal_bytes"
    };
}
pub(super) use candidate_columns;

/// Restricts a query to one state of a [`Range`], whose four values are its parameters. The redundant
/// `state IN ({claimable})` lets the planner use the partial index `work_item_claim`.
macro_rules! from_range {
    ($state:literal) => {
        concat!(
            " FROM work_item {index:work_item_claim} WHERE pack = ? AND work_type = ? AND generation = ? AND queue_class = ? \
             AND state IN ({claimable}) AND state = ",
            $state
        )
    };
}
pub(super) use from_range;

/// Locks the first candidates of a [`Range`] that match a filter, skipping those that another claim has locked.
macro_rules! lock_candidates {
    // MariaDB sorts, and so locks, the whole range if the order names a text column that the filter fixes.
    ($state:literal $(, where $filter:literal)? $(, first by $order:literal)?) => {
        $crate::engine::codes::sql!(concat!(
            "SELECT ",
            $crate::work::candidate::candidate_columns!(),
            $crate::work::candidate::from_range!($state),
            $(" AND ", $filter,)?
            " AND (projection_key IS NULL OR projection_active_key IS NOT NULL) ORDER BY ",
            $($order, ", ",)?
            "sort_key, run_after, created_at, id {limit} {skip_locked}"
        ))
    };
}
pub(super) use lock_candidates;

/// A part of the claim index that is sorted in claim order for each state.
#[derive(Debug, Clone)]
pub(super) struct Range {
    pub(super) scope: Scope,
    pub(super) class: QueueClass,
}

impl Range {
    pub(super) fn values(&self) -> Values {
        let mut values = self.scope.values();
        values.push(self.class);
        values
    }
}

/// Runs `sql` once for each list of values, in one round trip, and returns all rows. A union could not lock them.
pub(super) async fn fetch_each<T: FromColumns>(
    connection: &mut Connection<'_>,
    sql: &'static str,
    seeks: Vec<Values>,
) -> Result<Vec<T>, sqlx::Error> {
    let mut reads = ReadBatch::new(connection.engine());
    let handles: Vec<_> = seeks.into_iter().map(|values| reads.push_sql(sql, values)).collect();
    let results = reads.fetch(connection).await?;
    let mut rows = Vec::new();
    for handle in handles {
        rows.extend(results.decode(handle, T::read)?);
    }
    Ok(rows)
}

/// A row that may be claimable.
#[derive(Clone)]
pub(crate) struct Candidate {
    /// The item's lanes, if it can be part of a run. Coalescing items, projections and mirrors cannot.
    pub(crate) run_lanes: Option<LaneIds>,
    /// Whether a later item was appended to its lane.
    pub(crate) is_followed: bool,
    /// Whether its Event was offered to legacy workers (see `compat`).
    pub(crate) is_mirror: bool,
    pub(crate) ordinal: i64,
    pub(crate) id: WorkItemId,
    pub(crate) event_id: EventId,
    pub(crate) tenant: TenantName,
    pub(crate) scope: Scope,
    pub(crate) class: QueueClass,
    pub(crate) state: WorkState,
    pub(crate) sort_key: i64,
    run_after: Timestamp,
    created_at: Timestamp,
    pub(crate) epoch: u32,
    pub(crate) attempt: u32,
    pub(crate) failures: u32,
    pub(crate) journal_bytes: u64,
}

impl Candidate {
    /// Returns the key of the claim order (CLM-3).
    pub(super) fn order(&self) -> (i64, Timestamp, Timestamp, WorkItemId) {
        (self.sort_key, self.run_after, self.created_at, self.id)
    }
}

impl FromColumns for Candidate {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        let (lanes, distance_to_tail): (LaneIds, Option<i64>) = columns.next()?;
        Ok(Self {
            run_lanes: distance_to_tail.map(|_| lanes),
            is_followed: distance_to_tail > Some(0),
            is_mirror: columns.next()?,
            ordinal: columns.next()?,
            id: columns.next()?,
            event_id: columns.next()?,
            tenant: columns.next()?,
            scope: columns.next()?,
            class: columns.next()?,
            state: columns.next()?,
            sort_key: columns.next()?,
            run_after: columns.next()?,
            created_at: columns.next()?,
            epoch: columns.next()?,
            attempt: columns.next()?,
            failures: columns.next()?,
            journal_bytes: columns.next()?,
        })
    }
}
