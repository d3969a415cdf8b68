//! The predicates that keep a guarded legacy worker off Events that it must not run.
//!
//! A legacy worker is *guarded* if it claims through `worker`, which applies these predicates: it then takes no Event
//! that has a WorkItem, and none that an earlier Event of the same ordering lane must precede.
//!
//! They apply to a row of `legacy_event` aliased as `event`, and are always evaluated by the database. They are appended
//! to a statement's condition, because they depend on which tables exist.
//!
//! The active and the queued WorkItem of a projection are its *generations*, unrelated to the versions of a pack.

use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Query, SqlError, query};

/// The Event is waiting and due, or its lease has expired.
/// The status `failed` means that it awaits a retry.
const IS_DUE: &str = "
    (event.status IN ('pending', 'failed') AND event.retry_at <= :now
        OR event.status = 'processing'
            AND event.claimed_at + (SELECT lease_ms FROM cutover WHERE pack = event.pack) < :now)";

/// The pack has not taken the Event. When it does, it sets `execution_owner` to `work_item`.
const IS_LEGACY_OWNED: &str = "AND event.execution_owner = 'event'";

/// Neither the Event nor its source's projection has a WorkItem. A projection belongs to the pack as a whole, even
/// after its WorkItems have finished.
///
/// With the complete schema, the mere existence of the projection's lane shows that it has had a WorkItem. Without the
/// columns for generations, only a head of that lane counts.
const HAS_NO_WORK_ITEM: &str = "
    AND NOT EXISTS (SELECT 1 FROM work_item WHERE work_item.ordinal = {original_item})
    AND NOT EXISTS (
        SELECT 1 FROM lane WHERE lane.tenant = event.tenant AND lane.pack = event.pack
            AND lane.lane_scope = event.ordering_scope
            AND lane.kind = {projection_lane} AND lane.`key` = event.projection_lane
            AND (:has_generations = 1 OR lane.head IS NOT NULL))";

/// No unfinished Event of the same source, or of the same route lane, arrived earlier.
const IS_FIRST_EVENT: &str = "
    AND NOT EXISTS (
        SELECT 1 FROM legacy_event AS earlier WHERE earlier.pack = event.pack AND earlier.tenant = event.tenant
            AND earlier.status IN ('pending', 'processing', 'failed') AND earlier.received_at <= event.received_at
            AND (earlier.received_at < event.received_at OR earlier.ordinal < event.ordinal)
            AND earlier.source_key = event.source_key AND earlier.ordering_scope = event.ordering_scope)
    AND (event.in_route_lane = 0 OR NOT EXISTS (
        SELECT 1 FROM legacy_event AS earlier WHERE earlier.pack = event.pack AND earlier.tenant = event.tenant
            AND earlier.status IN ('pending', 'processing', 'failed') AND earlier.received_at <= event.received_at
            AND (earlier.received_at < event.received_at OR earlier.ordinal < event.ordinal)
            AND earlier.route = event.route AND earlier.ordering_scope = event.ordering_scope))";

/// No other WorkItem is the head of one of the Event's lanes. An empty lane has a NULL head, and so passes.
const IS_LANE_HEAD: &str = "
    AND NOT EXISTS (
        SELECT 1 FROM lane WHERE lane.tenant = event.tenant AND lane.pack = event.pack
            AND lane.lane_scope = event.ordering_scope
            AND lane.kind = {source_lane} AND lane.`key` = event.source_key AND lane.head <> {original_item})
    AND NOT EXISTS (
        SELECT 1 FROM lane WHERE lane.tenant = event.tenant AND lane.pack = event.pack
            AND lane.lane_scope = event.ordering_scope
            AND lane.kind = {route_lane} AND lane.`key` = event.route AND lane.head <> {original_item})
    AND NOT EXISTS (
        SELECT 1 FROM lane WHERE lane.tenant = event.tenant AND lane.pack = event.pack
            AND lane.lane_scope = event.ordering_scope
            AND lane.kind = {projection_lane} AND lane.`key` = event.projection_lane AND lane.head <> {original_item})";

/// Returns the condition that the Event can be claimed at `now`, as far as its own status is concerned.
pub(super) fn is_due(now: Timestamp) -> Query {
    query!(IS_DUE, now)
}

/// How much of the WorkItem schema exists.
///
/// The specification requires the guard to work on a database that is only partly migrated. Forebay's first
/// migration already has all of it, so the stage is normally `Complete`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SchemaStage {
    Complete,
    /// WorkItems exist, but do not record projection generations.
    NoGenerations,
    NoWorkItems,
}

impl SchemaStage {
    /// Asks the database, starting with the strictest stage. Any error but a missing table or column is returned.
    ///
    /// The result must not be cached, because a migration can change it. The connection must not be in a transaction,
    /// which a failing probe could abort.
    pub(super) async fn detect(connection: &mut Connection<'_>) -> Result<Self, SqlError> {
        for (stage, probe) in [
            (Self::Complete, query!("SELECT projection_key, projection_active_key FROM work_item WHERE 1 = 0")),
            (Self::NoGenerations, query!("SELECT 1 FROM work_item WHERE 1 = 0")),
        ] {
            match connection.query(probe).await {
                Err(error) if error.is_missing_object() => {}
                result => return result.map(|_| stage),
            }
        }
        Ok(Self::NoWorkItems)
    }

    /// Returns the durable guard, which starts with `AND`: no WorkItem stands for the Event or its source projection.
    pub(crate) fn guard(self) -> Query {
        match self {
            Self::NoWorkItems => query!(IS_LEGACY_OWNED),
            _ => query!(IS_LEGACY_OWNED).then(query!(HAS_NO_WORK_ITEM, has_generations = self == Self::Complete)),
        }
    }

    /// Returns the ordering guard, which starts with `AND`: the Event is first in its lanes.
    ///
    /// A predecessor that was transferred to the pack has the legacy status `skipped` while it may still be running, so
    /// the lanes must be checked as well as the earlier Events.
    pub(crate) fn is_head(self) -> Query {
        match self {
            Self::NoWorkItems => query!(IS_FIRST_EVENT),
            _ => query!(IS_FIRST_EVENT).then(query!(IS_LANE_HEAD)),
        }
    }
}
