//! Counts an Event by its legacy status until its WorkItem takes over (STA-2).
//!
//! Legacy workers keep no counters, so this reads every Event whose ownership is still open. Outside a cutover there
//! are none.

use forebay_core::compat::{LegacyExecution, LegacyStatus};
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::WorkState;

use super::guard::{DUE, SchemaStage};
use crate::ExactStats;
use crate::engine::codes::sql;
use crate::engine::connection::Connection;
use crate::engine::errors::is_missing_object;
use crate::engine::row::Columns;
use crate::engine::values::{Values, values};
use crate::query::live::Precision;

const MIRROR_COLUMNS: &str = sql!(
    "work_item.state, CASE WHEN work_item.state = {ready} OR work_item.state = {delayed} AND work_item.sort_key <= ? \
     THEN 1 ELSE 0 END AS item_due, CASE WHEN work_item.projection_active_key IS NULL THEN 0 ELSE 1 END AS is_active"
);

const OPEN_EVENTS: &str = sql!(
    "legacy_event AS event LEFT JOIN work_item ON work_item.ordinal = {original_item} \
     WHERE event.mirror IN ('none', 'open') AND event.execution_owner = 'event' AND event.pack = coalesce(?, event.pack)"
);

/// Runs the WorkItem statistics query `counts`, and corrects its result in the same snapshot.
pub(crate) async fn read(
    connection: &mut Connection<'_>,
    (counts, mut values): (&str, Values),
    pack: Option<&PackName>,
    precision: Precision,
    now: Timestamp,
) -> Result<ExactStats, sqlx::Error> {
    let claimable = claimable(precision, SchemaStage::Complete);
    // The corrections sort last, after the counts that they reduce.
    let sql = format!(
        "SELECT '' AS status, 0, counts.* FROM ({counts}) AS counts UNION ALL \
         SELECT status, event_due, is_active, state, item_due, count(*) \
         FROM (SELECT event.status, {claimable}, {MIRROR_COLUMNS} FROM {OPEN_EVENTS}) AS contested \
         GROUP BY status, event_due, is_active, state, item_due ORDER BY 1"
    );
    values.push(now).push(now).push(now).push(pack);
    let rows = match connection.fetch_all(&sql, values).await {
        Err(error) if is_missing_object(&error) => {
            return event_only(connection, pack, precision, now).await?.ok_or(error);
        }
        rows => rows?,
    };
    let mut stats = ExactStats::zero();
    for row in rows {
        row.decode(|columns| {
            let (status, is_claimable): (String, bool) = columns.next()?;
            match status.parse() {
                Ok(status) => correct(&mut stats, status, is_claimable, columns),
                Err(_) => stats.add(columns),
            }
        })?;
    }
    Ok(stats)
}

/// Returns the column `event_due`, which takes the current time twice.
fn claimable(precision: Precision, stage: SchemaStage) -> String {
    let order = match precision {
        Precision::Exact => format!("AND {}", stage.is_head()),
        Precision::Cheap => String::new(),
    };
    format!("CASE WHEN {DUE} {order} THEN 1 ELSE 0 END AS event_due")
}

/// Moves a group of Events from their mirrors' state to their own.
fn correct(
    stats: &mut ExactStats,
    status: LegacyStatus,
    is_claimable: bool,
    columns: &mut Columns<'_>,
) -> Result<(), sqlx::Error> {
    let (is_active, mirror, is_mirror_claimable, count): (bool, Option<WorkState>, bool, i64) = columns.next()?;
    if let Some(state) = (LegacyExecution { status, ..LegacyExecution::default() }).counted_state(is_active) {
        adjust(stats, state, is_claimable, count);
        if let Some(mirror) = mirror {
            adjust(stats, mirror, is_mirror_claimable, -count);
        }
    }
    Ok(())
}

fn adjust(stats: &mut ExactStats, state: WorkState, is_claimable: bool, delta: i64) {
    let totals = [&mut stats.rows, &mut stats.counters].map(|stats| stats.work_items.entry(state).or_default());
    for count in totals.into_iter().chain(stats.claimable.get_mut(state).filter(|_| is_claimable)) {
        *count = count.saturating_add_signed(delta);
    }
}

/// Counts by legacy status alone. Returns `None` unless there are legacy Events and the WorkItem schema is incomplete.
async fn event_only(
    connection: &mut Connection<'_>,
    pack: Option<&PackName>,
    precision: Precision,
    now: Timestamp,
) -> Result<Option<ExactStats>, sqlx::Error> {
    let owner = connection.fetch_all("SELECT execution_owner FROM legacy_event WHERE 1 = 0", values![]).await;
    let lacks_owner = owner.is_err_and(|error| is_missing_object(&error));
    if !lacks_owner && SchemaStage::detect(connection).await? == SchemaStage::Complete {
        return Ok(None);
    }
    let claimable = claimable(precision, SchemaStage::NoWorkItems);
    let sql = format!(
        "SELECT status, event_due, count(*) FROM (SELECT event.status, {claimable} FROM legacy_event AS event \
         WHERE event.pack = coalesce(?, event.pack)) AS classified GROUP BY status, event_due"
    );
    let groups: Vec<(LegacyStatus, bool, i64)> = connection.read_all(&sql, values![now, now, pack]).await?;
    let mut stats = None;
    for (status, is_claimable, count) in groups {
        adjust(stats.get_or_insert_with(ExactStats::zero), status.work_state(), is_claimable, count);
    }
    Ok(stats)
}
