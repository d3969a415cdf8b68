//! Statistics for operators that also say how many WorkItems could be claimed right now, which the counters in `stats`
//! cannot.
//!
//! They follow the rules of a claim. A WorkItem must be due, must not have an unexpired lease, and must be the head of
//! its ordering lanes. Of the two WorkItems of a projection, only the active one counts. Exact statistics scan the
//! tables. Cheap ones read the counters and a bounded part of the claim index.
//!
//! A WorkItem is *held* if the host makes it wait, for example because its tenant is disabled. It is stored as delayed
//! to a time that never comes (from `held_from` on), and is counted separately so that it does not look like a retry.
//!
//! An Event without its original WorkItem is counted separately, as *uncovered*.
//!
//! The number of runs with a status equals the length of their list. The WorkItems that are no longer the latest of
//! their runs are therefore subtracted, as are the runs of timers, which are listed only if they retry or have failed.

use forebay_api::{self as api, RunStatus};
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_sql::{Connection, Query, SqlError, query};

use super::events::status_key;
use super::stats::{ExactStats, Precision};
use crate::handles::Queries;
use crate::queue::compat;
use crate::{StoreError, StoreTime};

/// A single statement, so that all counts come from one snapshot. A lease is valid through its last millisecond.
///
/// The `sort_key` column holds the due time of a delayed row and the lease expiry of a processing row.
///
/// While a pack takes over from a legacy worker, the Events with `mirror = 'none'` are left to that worker. They have
/// no WorkItem on purpose, and are not uncovered.
const EXACT: &str = "
    SELECT 'work_items' AS kind, state, conclusion AS variant, claimable, count(*) AS total FROM (
        SELECT state, conclusion, CASE
            WHEN state IN ({waiting}, {blocked}, {done}, {dead}) THEN 0
            WHEN state = {delayed} AND sort_key > :due_by THEN 0
            WHEN state = {processing} AND sort_key >= :lease THEN 0
            WHEN projection_key IS NOT NULL AND projection_active_key IS NULL THEN 0
            WHEN EXISTS (
                SELECT 1 FROM lane
                WHERE lane.id IN (work_item.source_lane_id, work_item.route_lane_id) AND lane.head <> work_item.ordinal
            ) THEN 0
            ELSE 1 END AS claimable
        FROM work_item WHERE work_type IN ({any_work_type}) AND pack = coalesce(:pack, pack)
    ) AS classified GROUP BY state, conclusion, claimable
    UNION ALL
    SELECT 'messages', state, {message_kind}, 0, count(*) FROM message GROUP BY 2, 3
    UNION ALL
    SELECT 'work_item_counters', state, conclusion, 0, sum(count) FROM work_item_counter
    WHERE work_type IN ({any_work_type}) AND pack = coalesce(:pack, pack)
    GROUP BY state, conclusion
    UNION ALL
    SELECT 'message_counters', state, message_counter.kind, 0, sum(count) FROM message_counter GROUP BY 2, 3
    UNION ALL
    SELECT 'held', {delayed}, 0, 0, count(*) FROM work_item
    WHERE work_type IN ({any_work_type}) AND pack = coalesce(:pack, pack) AND state = {delayed}
        AND sort_key >= {held_from}
    UNION ALL
    SELECT 'queued', {blocked}, 0, 0, count(*) FROM work_item
    WHERE work_type IN ({any_work_type}) AND pack = coalesce(:pack, pack) AND state = {blocked}
        AND projection_key IS NOT NULL AND projection_active_key IS NULL
    UNION ALL
    SELECT 'replaced', {done}, 0, 0, count(*) FROM work_item
    WHERE work_type = {connector_event} AND pack = coalesce(:pack, pack) AND is_continued = 1
    UNION ALL
    SELECT 'replaced', {dead}, 0, 0, count(*) FROM work_item
    WHERE work_type IN ({any_work_type}) AND pack = coalesce(:pack, pack) AND state = {dead} AND replayed_at IS NOT NULL
    UNION ALL
    SELECT 'timers', state, conclusion, 0, count(*) FROM work_item
    WHERE work_type = {workflow_action_apply} AND pack = coalesce(:pack, pack) AND state NOT IN ({delayed}, {dead})
    GROUP BY state, conclusion
    UNION ALL
    SELECT 'timers', {ready}, 0, 0, count(*) FROM work_item
    WHERE work_type = {workflow_action_apply} AND pack = coalesce(:pack, pack) AND state = {delayed}
        AND sort_key >= {held_from}
    UNION ALL
    SELECT 'uncovered', 0, 0, 0, count(*) FROM event LEFT JOIN work_item ON work_item.ordinal = {original_item}
    WHERE work_item.ordinal IS NULL
        AND NOT EXISTS (SELECT 1 FROM legacy_event WHERE legacy_event.ordinal = event.ordinal AND mirror = 'none')
        AND EXISTS (SELECT 1 FROM receipt WHERE receipt.ordinal = event.receipt AND pack = coalesce(:pack, pack))";

/// Has the same columns as [`EXACT`]. Only lane heads and active projection items are `ready`, so their counter is the
/// number of claimable ones.
const CHEAP: &str = "
    SELECT 'work_item_counters' AS kind, state, conclusion AS variant, 0 AS claimable, sum(count) AS total
    FROM work_item_counter WHERE work_type IN ({any_work_type}) AND pack = coalesce(:pack, pack)
    GROUP BY state, conclusion
    UNION ALL
    SELECT 'message_counters', state, message_counter.kind, 0, sum(count) FROM message_counter GROUP BY 2, 3
    UNION ALL
    SELECT 'claimable', state, 0, 0, sum(count) FROM work_item_counter
    WHERE work_type IN ({any_work_type}) AND pack = coalesce(:pack, pack) AND state = {ready} GROUP BY state
    UNION ALL
    SELECT 'timers', state, conclusion, 0, sum(count) FROM work_item_counter
    WHERE work_type = {workflow_action_apply} AND pack = coalesce(:pack, pack) AND state NOT IN ({delayed}, {dead})
    GROUP BY state, conclusion";

/// Continues either statement. No counter shows that a run is cancelling, or waits for a request that is being retried, so
/// up to `:limit` entries of an index are read for each. A held WorkItem is counted like a ready one.
const CORRECTIONS: &str = "
    UNION ALL
    SELECT 'replaced_counters', state, 0, 0, sum(count) FROM work_item_counter
    WHERE work_type = {replaced_items} AND pack = coalesce(:pack, pack) GROUP BY state
    UNION ALL
    SELECT 'cancelling', counted_state, {connector_event}, 0, count(*) FROM (
        SELECT pack, CASE WHEN state = {delayed} AND sort_key >= {held_from} THEN {ready} ELSE state END AS counted_state
        FROM work_item {indexed_by:work_item_status} WHERE status_key = :cancelling ORDER BY event_id LIMIT :limit
    ) AS cancelling WHERE pack = coalesce(:pack, pack) GROUP BY counted_state
    UNION ALL
    SELECT 'failing_requests', {waiting}, work_item.work_type, 0, count(*) FROM (
        SELECT DISTINCT work_item_id FROM (
            SELECT work_item_id, failing_since FROM message {indexed_by:message_failing_event}
            WHERE failing_event IS NOT NULL ORDER BY failing_event LIMIT :limit
        ) AS failing WHERE failing_since < {held_from}
    ) AS retried {join} work_item {index:work_item_id} ON work_item.id = retried.work_item_id
    WHERE work_item.state = {waiting} AND work_item.cancellation = {cancellation_none}
        AND work_item.pack = coalesce(:pack, work_item.pack)
    GROUP BY work_item.work_type";

/// Number of index entries at which a count of the cheap statistics stops.
const CHEAP_ROWS_MAX: u32 = 10_000;

/// Counts the rows in one state whose `sort_key` is in a range, with one range of the claim index per scope and class.
/// The caller appends the state and the range, and closes the subquery.
///
/// Two conditions look redundant, but are needed to use the index. `state IN ({claimable})` repeats the predicate of
/// the partial index, and `ready_tenant` precedes `sort_key` in it and is empty unless a row is ready.
const CHEAP_RANGE: &str = "
    0, 0, count(*) FROM (
        SELECT 1 AS one FROM (
            SELECT DISTINCT pack, work_type, generation, state, class.code
            FROM work_item_counter,
                (SELECT {interactive} AS code UNION ALL SELECT {default} UNION ALL SELECT {bulk}) AS class
            WHERE work_type IN ({any_work_type}) AND pack = coalesce(:pack, pack) AND state IN ({delayed}, {processing})
        ) AS scope
        {join} work_item {index:work_item_claim} ON work_item.pack = scope.pack
            AND work_item.work_type = scope.work_type AND work_item.generation = scope.generation
            AND work_item.state IN ({claimable}) AND work_item.state = scope.state
            AND work_item.queue_class = scope.code AND work_item.ready_tenant = ''";

impl Queries<'_> {
    /// Computes exact statistics as of `now`, or as of the database's time if leases use its clock.
    ///
    /// `pack` restricts all counts except those of messages, which do not belong to a pack.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn exact_stats(self, pack: Option<&PackName>, now: Timestamp) -> Result<ExactStats, StoreError> {
        self.live_stats(pack, Precision::Exact, now).await
    }

    /// Like [`Queries::exact_stats`], but from the counters. The counts of due, stale and held WorkItems stop at 10,000.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn cheap_stats(self, pack: Option<&PackName>, now: Timestamp) -> Result<api::Stats, StoreError> {
        let ExactStats { counters, claimable, held, corrections, .. } =
            self.live_stats(pack, Precision::Cheap, now).await?;
        Ok(counters.report(held, claimable, &corrections))
    }

    async fn live_stats(
        self,
        pack: Option<&PackName>,
        precision: Precision,
        now: Timestamp,
    ) -> Result<ExactStats, StoreError> {
        let mut pooled = self.store.read_connection().await?;
        let mut connection = pooled.connection();
        let time = self.store.time(&mut connection, now).await?;
        Ok(read(&mut connection, pack, precision, time).await?)
    }
}

pub(crate) async fn read(
    connection: &mut Connection<'_>,
    pack: Option<&PackName>,
    precision: Precision,
    StoreTime { now: due_by, lease, .. }: StoreTime,
) -> Result<ExactStats, SqlError> {
    // This runs the query. It also recounts the Events that a legacy worker may still run by that worker's status,
    // which their WorkItems do not show.
    compat::stats::read(connection, counts(pack, precision, due_by, lease), pack, precision, lease).await
}

/// Returns the query that counts WorkItems and messages.
pub(crate) fn counts(pack: Option<&PackName>, precision: Precision, due_by: Timestamp, lease: Timestamp) -> Query {
    // As in a claim, due times and leases are compared with separate times. These differ only just after the database's
    // clock has jumped: leases follow it at once, and due times only once the jump has been accepted.
    let corrections = |limit: u32| query!(CORRECTIONS, pack, cancelling = status_key(RunStatus::Cancelling), limit);
    match precision {
        Precision::Exact => query!(EXACT, pack, due_by, lease).then(corrections(u32::MAX)),
        Precision::Cheap => {
            let due = query!("AND scope.state = {delayed} AND work_item.sort_key <= :due_by", due_by);
            let stale = query!("AND scope.state = {processing} AND work_item.sort_key < :lease", lease);
            let held = query!("AND scope.state = {delayed} AND work_item.sort_key >= {held_from}");
            let held_timers = query!(
                "AND scope.work_type = {workflow_action_apply} AND scope.state = {delayed}
                AND work_item.sort_key >= {held_from}"
            );
            query!(CHEAP, pack)
                .then(capped_count(pack, query!("UNION ALL SELECT 'claimable', {delayed},"), due))
                .then(capped_count(pack, query!("UNION ALL SELECT 'claimable', {processing},"), stale))
                .then(capped_count(pack, query!("UNION ALL SELECT 'held', {delayed},"), held))
                .then(capped_count(pack, query!("UNION ALL SELECT 'timers', {ready},"), held_timers))
                .then(corrections(CHEAP_ROWS_MAX))
        }
    }
}

/// Appends to `label` the count of the rows that meet `condition`, which stops at [`CHEAP_ROWS_MAX`].
fn capped_count(pack: Option<&PackName>, label: Query, condition: Query) -> Query {
    label
        .then(query!(CHEAP_RANGE, pack))
        .then(condition)
        .then(query!("LIMIT :limit) AS capped", limit = CHEAP_ROWS_MAX))
}

impl From<ExactStats> for api::Stats {
    fn from(ExactStats { rows, counters, claimable, held, queued, uncovered, corrections }: ExactStats) -> Self {
        let exact = api::ExactCounts { queued, uncovered_events: uncovered, counters_agree: rows == counters };
        Self { exact: Some(exact), ..rows.report(held, claimable, &corrections) }
    }
}
