//! The sweep finds and repairs stuck ordering lanes. `supervisor::sweeper` calls it periodically.
//!
//! An ordering lane is stuck if its first blocked item would never become ready, because the lane's head is gone or the
//! item's count of blockers is wrong.
//!
//! An item can be in two lanes, that of its route and that of its source. It has a *blocker* for each of them that it
//! does not head, and becomes ready when it has none.
//!
//! A stuck lane can only result from a bug or a manual edit, so repairs are counted and the count should stay at 0.
//!
//! Each sweep checks a few lanes with index seeks, continuing from the previous one. Its cost is independent of the
//! number and length of lanes. A suspect lane is checked again under lock before it is changed.

use forebay_core::model::lane::{LaneKind, LaneSnapshot};
use forebay_sql::{Connection, Row, SqlError, query};

use super::contention::OnBusy;
use super::lane::LaneIds;
use super::promotion::{Departure, LockedLanes, Waiting};
use crate::StoreError;
use crate::commit::transaction::{Scope, Transaction};
use crate::handles::Work;

/// Maximum number of lanes of each kind checked per sweep.
pub(super) const SWEEP_LANES_MAX: usize = 32;

/// A projection lane, in which a source's later event replaces a queued one, uses the same columns as a source lane,
/// and is swept with those.
const KINDS: [LaneKind; 2] = [LaneKind::Route, LaneKind::Source];

/// The result of a sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sweep {
    /// Number of lanes checked.
    pub lanes: u64,
    /// Number of lanes repaired.
    pub repaired: u64,
    /// Cursor for the next sweep.
    pub next: SweepCursor,
}

/// Id of the last swept lane of each of the kinds that are swept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SweepCursor([i64; KINDS.len()]);

impl Work<'_> {
    /// Checks the next few lanes that have blocked items and repairs the stuck ones. The cursor wraps around at the
    /// end.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). After [`StoreError::Unknown`], the change may
    /// have been committed.
    pub async fn sweep_lanes(self, from: SweepCursor) -> Result<Sweep, StoreError> {
        let (mut sweep, suspects) = self.find_suspect_lanes(from).await?;
        if !suspects.is_empty() {
            sweep.repaired = self.store.write("sweep", move |tx| Box::pin(repair_all(tx, suspects))).await?;
        }
        Ok(sweep)
    }

    /// Scans a page of blocked lanes and returns those that appear to need repair.
    async fn find_suspect_lanes(self, from: SweepCursor) -> Result<(Sweep, Vec<Suspect>), StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut sweep = Sweep { next: from, ..Sweep::default() };
        let mut suspects = Vec::new();
        for (kind, cursor) in KINDS.into_iter().zip(&mut sweep.next.0) {
            let lanes = next_blocked_lanes(&mut pooled.connection(), kind, *cursor).await?;
            // A short page was the last one, so the next sweep starts from the beginning.
            *cursor = lanes.get(SWEEP_LANES_MAX - 1).copied().unwrap_or(0);
            sweep.lanes += lanes.len() as u64;
            let mut observed = observe(&mut pooled.connection(), kind, lanes).await?;
            observed.retain(|observed| observed.state.required_repair().is_some());
            suspects.extend(observed.into_iter().map(|observed| observed.suspect));
        }
        Ok((sweep, suspects))
    }
}

/// A lane that appears stuck, and its first blocked item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Suspect {
    kind: LaneKind,
    lane_id: i64,
    first: i64,
    /// All lanes of the first blocked item.
    lanes: LaneIds,
}

struct Observation {
    suspect: Suspect,
    state: LaneSnapshot,
    scope: Scope,
}

// `waiting_route` and `waiting_source` are generated columns, which have a lane's id only while the item is blocked.
const NEXT_ROUTE_LANE: &str = "SELECT (SELECT {min}(waiting_route) FROM work_item WHERE waiting_route > :after)";
const NEXT_SOURCE_LANE: &str = "SELECT (SELECT {min}(waiting_source) FROM work_item WHERE waiting_source > :after)";

/// Selects each lane's first blocked item, the head if it still blocks the lane, and the head of the item's other lane.
///
/// The stored head counts only if it is still in the lane, is not done, and does not come after the blocked item. The
/// exception to that order is a successor. It takes over the head of its predecessor's lanes, although it has a new,
/// later position.
const ROUTE_LANES: &str = "
    SELECT {merge:resolved} lane.id, first.ordinal, first.blockers, first.pack, first.work_type, first.generation,
        first.route_lane_id, first.source_lane_id, head.ordinal AS head, other.head AS other_head
    FROM (
        SELECT :id AS lane_id, (
            SELECT waiting.ordinal FROM work_item AS waiting
            WHERE waiting.waiting_route = :id AND waiting.work_type IN ({any_work_type})
            ORDER BY waiting.waiting_route, waiting.lane_ordinal LIMIT 1
        ) AS item
        FROM {batch}
    ) AS resolved
    {join} work_item AS first {index:PRIMARY} ON first.ordinal = resolved.item
    {join} lane ON lane.id = resolved.lane_id
    LEFT JOIN work_item AS head ON head.ordinal = lane.head AND head.route_lane_id = lane.id AND head.state <> {done}
        AND (head.lane_ordinal <= first.lane_ordinal OR head.origin = {origin_successor})
    LEFT JOIN lane AS other ON other.id = first.source_lane_id";

pub(crate) const SOURCE_LANES: &str = "
    SELECT {merge:resolved} lane.id, first.ordinal, first.blockers, first.pack, first.work_type, first.generation,
        first.route_lane_id, first.source_lane_id, head.ordinal AS head, other.head AS other_head
    FROM (
        SELECT :id AS lane_id, (
            SELECT waiting.ordinal FROM work_item AS waiting
            WHERE waiting.waiting_source = :id AND waiting.work_type IN ({any_work_type})
            ORDER BY waiting.waiting_source, waiting.lane_ordinal LIMIT 1
        ) AS item
        FROM {batch}
    ) AS resolved
    {join} work_item AS first {index:PRIMARY} ON first.ordinal = resolved.item
    {join} lane ON lane.id = resolved.lane_id
    LEFT JOIN work_item AS head ON head.ordinal = lane.head AND head.source_lane_id = lane.id AND head.state <> {done}
        AND (head.lane_ordinal <= first.lane_ordinal OR head.origin = {origin_successor})
    LEFT JOIN lane AS other ON other.id = first.route_lane_id";

/// Returns the ids of the next lanes of `kind` that have blocked items.
pub(super) async fn next_blocked_lanes(
    connection: &mut Connection<'_>,
    kind: LaneKind,
    after: i64,
) -> Result<Vec<i64>, SqlError> {
    let mut lanes: Vec<i64> = Vec::new();
    while lanes.len() < SWEEP_LANES_MAX {
        let after = lanes.last().copied().unwrap_or(after);
        let next = match kind {
            LaneKind::Route => query!(NEXT_ROUTE_LANE, after),
            LaneKind::Source | LaneKind::Projection => query!(NEXT_SOURCE_LANE, after),
        };
        let Some(lane_id) = connection.query_one(next).await? else { break };
        lanes.push(lane_id);
    }
    Ok(lanes)
}

async fn observe(
    connection: &mut Connection<'_>,
    kind: LaneKind,
    lanes: Vec<i64>,
) -> Result<Vec<Observation>, SqlError> {
    let queries = lanes.into_iter().map(|id| match kind {
        LaneKind::Route => query!(ROUTE_LANES, id),
        LaneKind::Source | LaneKind::Projection => query!(SOURCE_LANES, id),
    });
    connection.query(queries).await?.all(|row| decode_observation(kind, row))
}

fn decode_observation(kind: LaneKind, row: &Row) -> Result<Observation, SqlError> {
    let first: i64 = row.get("ordinal")?;
    let lanes: LaneIds = row.read()?;
    let other_head = (lanes.ids().count() == 2).then_some(row.get("other_head")?);
    Ok(Observation {
        suspect: Suspect { kind, lane_id: row.get("id")?, first, lanes },
        state: LaneSnapshot { head: row.get("head")?, first, blockers: row.get("blockers")?, other_head },
        scope: row.read()?,
    })
}

/// Repairs the suspects that are still stuck, and returns their number.
async fn repair_all(tx: &mut Transaction<'_>, suspects: Vec<Suspect>) -> Result<u64, SqlError> {
    let mut repaired = 0;
    // Repair sequentially, because one repair can change the correct state of another lane.
    for suspect in suspects {
        repaired += u64::from(repair(tx, suspect).await?);
    }
    Ok(repaired)
}

async fn repair(tx: &mut Transaction<'_>, suspect: Suspect) -> Result<bool, SqlError> {
    let locked = LockedLanes::lock(tx, &[Departure::of_head(suspect.lanes)], OnBusy::Wait).await?;
    let observed = observe(&mut tx.connection, suspect.kind, vec![suspect.lane_id]).await?.pop();
    // If the first item has changed, its other lane is not locked. Leave it to the next sweep.
    let Some(Observation { state, scope, .. }) = observed.filter(|observed| observed.suspect == suspect) else {
        return Ok(false);
    };
    let Some((head, blockers)) = state.required_repair() else { return Ok(false) };
    let first = Waiting { scope, stored: state.blockers, blockers };
    locked.repair(tx, suspect.lane_id, head, suspect.first, first);
    Ok(true)
}
