//! Corrects the queue's statistics for Events that legacy workers may still run.
//!
//! During a cutover, external legacy workers claim rows of `legacy_event`. The mirror of such an Event may be missing
//! or may not show what they have done. Until the WorkItem takes over, the Event is therefore counted by its legacy
//! status instead.
//!
//! Legacy workers keep no counters, so this reads every Event whose ownership is still open. Outside a cutover there
//! are none.
//!
//! The column `mirror` is `none` while the Event has no WorkItem, and `open` while either side may still run it.

use forebay_core::compat::{LegacyExecution, LegacyStatus};
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{Conclusion, WorkState};
use forebay_sql::{Connection, Query, Row, SqlError, columns, query};

use super::guard::{self, SchemaStage};
use crate::operations::query::stats::{ExactStats, Precision};

/// Runs the WorkItem statistics query `counts`, and corrects its result in the same snapshot.
pub(crate) async fn read(
    connection: &mut Connection<'_>,
    counts: Query,
    pack: Option<&PackName>,
    precision: Precision,
    now: Timestamp,
) -> Result<ExactStats, SqlError> {
    let rows = match connection.query(with_corrections(counts, pack, precision, now)).await {
        // Statistics must also work on a database that is only partly migrated, and lacks the WorkItem schema.
        Err(error) if error.is_missing_object() => {
            return event_only(connection, pack, precision, now).await?.ok_or(error);
        }
        rows => rows?,
    };
    let mut stats = ExactStats::default();
    rows.all(|row| match row.get::<String>("status")?.parse() {
        Ok(status) => correct(&mut stats, status, row),
        Err(_) => stats.add(row),
    })?;
    Ok(stats)
}

/// Extends the query `counts` with the rows that correct it.
pub(crate) fn with_corrections(counts: Query, pack: Option<&PackName>, precision: Precision, now: Timestamp) -> Query {
    // The statement is `counts`, followed by one *correction* row for each group of open Events. A correction fills the
    // columns of `counts` (kind, state, conclusion, claimable and total) for the group's mirrors, and adds the Events'
    // legacy status. The counts have an empty status, and so sort before the corrections that reduce them.
    //
    // `is_active` says that the mirror is the active item of a projection. Such a mirror has taken over even before it
    // is claimed, while the Event is waiting for a worker.
    let corrections = query!(
        ") AS counts
        UNION ALL
        SELECT 'correction', state, 0, item_due, count(*), status, event_due, is_active FROM (
            SELECT event.status, work_item.state,
                CASE WHEN work_item.state = {ready} OR work_item.state = {delayed} AND work_item.sort_key <= :now
                    THEN 1 ELSE 0 END AS item_due,
                CASE WHEN work_item.projection_active_key IS NULL THEN 0 ELSE 1 END AS is_active,",
        now
    );
    let open_events = query!(
        "   FROM legacy_event AS event LEFT JOIN work_item ON work_item.ordinal = {original_item}
            WHERE event.mirror IN ('none', 'open') AND event.execution_owner = 'event'
                AND event.pack = coalesce(:pack, event.pack)
        ) AS contested
        GROUP BY status, event_due, is_active, state, item_due
        ORDER BY status",
        pack
    );
    query!("SELECT counts.*, '' AS status, 0 AS event_due, 0 AS is_active FROM (")
        .then(counts)
        .then(corrections)
        .then(event_due(precision, SchemaStage::Complete, now))
        .then(open_events)
}

/// Returns the column `event_due`, which says whether a legacy worker could claim the Event.
///
/// Exact statistics also require that no earlier event of its source or route must run first. Cheap ones save that
/// check.
fn event_due(precision: Precision, stage: SchemaStage, now: Timestamp) -> Query {
    let condition = match precision {
        Precision::Exact => guard::is_due(now).then(stage.is_head()),
        Precision::Cheap => guard::is_due(now),
    };
    query!("CASE WHEN").then(condition).then(query!("THEN 1 ELSE 0 END AS event_due"))
}

/// Moves a group of Events from their mirrors' state to their own, unless the mirrors have taken over.
fn correct(stats: &mut ExactStats, status: LegacyStatus, row: &Row) -> Result<(), SqlError> {
    let execution = LegacyExecution { status, ..LegacyExecution::default() };
    let Some(state) = execution.counted_state(row.get("is_active")?) else { return Ok(()) };
    let count: i64 = row.get("total")?;
    // A conclusion says why a row is done, for example that it was skipped. All other rows have `Returned`.
    let conclusion = if state == WorkState::Done { status.conclusion() } else { Conclusion::Returned };
    adjust(stats, state, conclusion, row.get("event_due")?, count);
    if let Some(mirror_state) = row.get("state")? {
        adjust(stats, mirror_state, Conclusion::Returned, row.get("claimable")?, -count);
    }
    Ok(())
}

/// Adds `delta` both to the counted rows and to the values of the stored counters, so that a correction does not look
/// like a difference between the two.
fn adjust(stats: &mut ExactStats, state: WorkState, conclusion: Conclusion, is_claimable: bool, delta: i64) {
    stats.rows.add_work_items(state, conclusion, delta);
    stats.counters.add_work_items(state, conclusion, delta);
    if is_claimable && let Some(count) = stats.claimable.get_mut(state) {
        *count = count.saturating_add_signed(delta);
    }
}

/// Counts by legacy status alone. Returns `None` unless there are legacy Events and the WorkItem schema is incomplete.
async fn event_only(
    connection: &mut Connection<'_>,
    pack: Option<&PackName>,
    precision: Precision,
    now: Timestamp,
) -> Result<Option<ExactStats>, SqlError> {
    let owner = connection.query(query!("SELECT execution_owner FROM legacy_event WHERE 1 = 0")).await;
    let lacks_owner = owner.is_err_and(|error| error.is_missing_object());
    if !lacks_owner && SchemaStage::detect(connection).await? == SchemaStage::Complete {
        return Ok(None);
    }
    let groups: Vec<(LegacyStatus, bool, i64)> =
        connection.query(by_status(pack, precision, now)).await?.all(columns!(status, event_due, total))?;
    let mut stats = None;
    for (status, is_claimable, count) in groups {
        adjust(
            stats.get_or_insert_with(ExactStats::default),
            status.work_state(),
            status.conclusion(),
            is_claimable,
            count,
        );
    }
    Ok(stats)
}

/// Returns the query that counts Events by their legacy status, without the tables of WorkItems.
pub(crate) fn by_status(pack: Option<&PackName>, precision: Precision, now: Timestamp) -> Query {
    query!("SELECT status, event_due, count(*) AS total FROM (SELECT event.status,")
        .then(event_due(precision, SchemaStage::NoWorkItems, now))
        .then(query!("FROM legacy_event AS event WHERE event.pack = coalesce(:pack, event.pack)", pack))
        .then(query!(") AS classified GROUP BY status, event_due"))
}
