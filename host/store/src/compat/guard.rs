//! The predicates that keep a guarded legacy worker off Events that it must not run (OWN-6, OWN-7).
//!
//! They apply to a row of `legacy_event` aliased as `event`, and are always evaluated by the database.

use crate::engine::codes::sql;
use crate::engine::connection::Connection;
use crate::engine::errors::is_missing_object;
use crate::engine::values::values;

/// The Event is waiting and due, or its lease has expired. Takes the current time twice.
pub(super) const DUE: &str = "(event.status IN ('pending', 'failed') AND event.retry_at <= ? \
    OR event.status = 'processing' AND event.claimed_at + (SELECT lease_ms FROM cutover WHERE pack = event.pack) < ?)";

/// Legacy workers have not finished the Event.
pub(super) const UNFINISHED: &str = "event.status IN ('pending', 'processing', 'failed')";

const NO_WORK_ITEM: &str = sql!("NOT EXISTS (SELECT 1 FROM work_item WHERE work_item.ordinal = {original_item})");

const LANE: &str = "SELECT 1 FROM lane WHERE lane.tenant = event.tenant AND lane.pack = event.pack";
const PROJECTION_LANE: &str = sql!("lane.kind = {projection_lane} AND lane.`key` = event.projection_lane");
const SOURCE_LANE: &str = sql!("lane.kind = {source_lane} AND lane.`key` = event.source_key");
const ROUTE_LANE: &str = sql!("lane.kind = {route_lane} AND lane.`key` = event.route");

const EARLIER: &str = "SELECT 1 FROM legacy_event AS earlier WHERE earlier.pack = event.pack \
    AND earlier.tenant = event.tenant AND earlier.status IN ('pending', 'processing', 'failed') \
    AND earlier.received_at <= event.received_at \
    AND (earlier.received_at < event.received_at OR earlier.ordinal < event.ordinal)";

/// How much of the WorkItem schema exists.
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
    /// The result must not be cached, and the connection must not be in a transaction.
    pub(super) async fn detect(connection: &mut Connection<'_>) -> Result<Self, sqlx::Error> {
        for (stage, probe) in [
            (Self::Complete, "SELECT projection_key, projection_active_key FROM work_item WHERE 1 = 0"),
            (Self::NoGenerations, "SELECT 1 FROM work_item WHERE 1 = 0"),
        ] {
            match connection.fetch_all(probe, values![]).await {
                Err(error) if is_missing_object(&error) => {}
                result => return result.map(|_| stage),
            }
        }
        Ok(Self::NoWorkItems)
    }

    /// Returns the durable guard: no WorkItem stands for the Event or for its source projection.
    pub(super) fn guard(self) -> String {
        let owner = "event.execution_owner = 'event'";
        let generations = match self {
            // A projection's lane outlives its generations.
            Self::Complete => "",
            Self::NoGenerations => " AND lane.head IS NOT NULL",
            Self::NoWorkItems => return owner.to_owned(),
        };
        format!("{owner} AND {NO_WORK_ITEM} AND NOT EXISTS ({LANE} AND {PROJECTION_LANE}{generations})")
    }

    /// Returns the ordering guard: the Event is first in its lanes. A transferred predecessor looks finished to legacy
    /// workers, so its WorkItem decides (COA-2).
    pub(super) fn is_head(self) -> String {
        let mut sql = format!(
            "NOT EXISTS ({EARLIER} AND earlier.source_key = event.source_key) \
             AND (event.in_route_lane = 0 OR NOT EXISTS ({EARLIER} AND earlier.route = event.route))"
        );
        if self != Self::NoWorkItems {
            for lane in [SOURCE_LANE, ROUTE_LANE, PROJECTION_LANE] {
                sql += &format!(" AND NOT EXISTS ({LANE} AND {lane} AND lane.head <> {})", sql!("{original_item}"));
            }
        }
        sql
    }
}
