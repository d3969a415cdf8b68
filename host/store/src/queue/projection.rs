//! Source projections, for routes on which only the latest event of a source matters. For each route and source, one
//! WorkItem at a time is active. An item that arrives in the meantime is queued as its successor, and *supersedes* any
//! previously queued one, which is marked as done without being executed. The specification calls these items the
//! projection's *generations*, which have nothing to do with those of a pack.
//!
//! ```text
//!   enqueue ──> none is active ──> active: ready, processing, delayed
//!      │                               │ the active item is done, or is dead and leaves its lane
//!      └──> one is active ──> queued ──┴──> active, in the same transaction
//!                               └── a later item arrives ──> superseded (done, ignored)
//! ```
//!
//! Each projection has a dedicated ordering lane. As with other lanes, its row serializes enqueue and finish, and a
//! periodic check (`sweep`) repairs a successor that was not activated. A queued item never blocks other projections.
//! This module handles supersession, and `promotion` activates the successor.
//!
//! Invariants:
//! - `projection_key` marks a row as a generation and never changes. `projection_active_key` is set when the row
//!   becomes claimable and cleared when it releases the lane. The claim statement checks it.
//! - Only a queued generation is superseded, and only in the transaction that inserts a later one into the same lane.
//!   Replays share the lane but are not generations and are never superseded, because an operator requested them.

use std::collections::BTreeMap;

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::RouteName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, query, row_struct};

use super::mirrors;
use super::supersede::{self, SupersededItem};
use crate::commit::transaction::{Scope, Transaction};

/// Returns the `key` of a projection's lane. Route names cannot contain a colon, so keys are unambiguous.
pub(crate) fn lane_key(route: &RouteName, source: &str) -> String {
    format!("{route}:{source}")
}

/// Selects the queued items of locked lanes. Uses a locking read, because the snapshot may miss some. `waiting_source`
/// has the lane's id only while an item is blocked, and the test of `projection_key` leaves out replays.
pub(crate) const QUEUED: &str = "
    SELECT waiting_source AS lane_id, lane_ordinal, ordinal, id, pack, work_type, generation, mirror AS is_mirror
    FROM {batch} {join} work_item {index:work_item_waiting_source}
        ON waiting_source = :lane_id AND projection_key IS NOT NULL
    FOR UPDATE OF work_item";

row_struct! {
    struct QueuedItem {
        lane_id: i64,
        lane_ordinal: i64,
        ordinal: i64,
        id: WorkItemId,
        scope: Scope,
        is_mirror: bool,
    }
}

/// Supersedes all but the last queued item in each lane. `lanes` maps the id of each locked lane to the creation time
/// of its last item.
pub(crate) async fn supersede(tx: &mut Transaction<'_>, lanes: BTreeMap<i64, Timestamp>) -> Result<(), SqlError> {
    let Some(&now) = lanes.values().max() else { return Ok(()) };
    let mut queued: Vec<QueuedItem> =
        tx.connection.query_all(lanes.keys().map(|&lane_id| query!(QUEUED, lane_id))).await?;
    queued.sort_unstable_by_key(|queued| (queued.lane_id, queued.lane_ordinal));
    let last: BTreeMap<i64, WorkItemId> = queued.iter().map(|queued| (queued.lane_id, queued.id)).collect();
    queued.retain(|queued| last[&queued.lane_id] != queued.id);
    // While a pack takes over from an external legacy worker, both can claim the same Event, whose WorkItem is then a
    // *mirror*. The pack must take such an Event before superseding it, or the worker would still run it. If the worker
    // has it already, the item stays in the lane. The 0 is the item's number of claims: a queued one has had none.
    let mirrors = queued.iter().filter(|queued| queued.is_mirror).map(|queued| (queued.ordinal, 0)).collect();
    let verdicts = mirrors::take(tx, mirrors, now).await?;
    queued.retain(|queued| verdicts.grants(queued.ordinal));
    let superseded = queued.into_iter().map(|queued| SupersededItem {
        ordinal: queued.ordinal,
        id: queued.id,
        scope: queued.scope,
        superseded_by: last[&queued.lane_id],
        at: lanes[&queued.lane_id],
    });
    supersede::apply(tx, superseded.collect());
    Ok(())
}

#[cfg(test)]
mod tests {
    use forebay_core::testing::assert_parts_matter;

    use super::*;

    #[test]
    fn each_route_and_source_has_its_own_lane() {
        assert_parts_matter(|[route, source]| lane_key(&route.parse().unwrap(), source));
    }
}
