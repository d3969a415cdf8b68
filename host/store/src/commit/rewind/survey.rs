//! Measures the unfinished work that a rewind has brought back, which `hold` then keeps from running.

use forebay_api::HeldWork;
use forebay_core::model::restored::RestoredWork;
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_sql::{Connection, SqlError, columns, query};

use crate::operations::watchdog;

const BOUNDS: &str = "
    SELECT coalesce((SELECT min(ordinal) FROM work_item), 0) AS first_run,
        coalesce((SELECT max(ordinal) FROM work_item), 0) AS last_run,
        coalesce((SELECT max(ordinal) FROM message), 0) AS last_message";

const UNFINISHED_RUNS: &str = "SELECT count FROM work_item_counter WHERE state NOT IN ({done}, {dead})";
const UNFINISHED_MESSAGES: &str = "SELECT count FROM message_counter WHERE state < {message_published}";

/// Finds the work that has no row in those tables: the ticks of schedules, and the Events of legacy workers.
const HAS_OTHER_WORK: &str = "
    SELECT ((SELECT pack FROM schedule_cursor LIMIT 1) IS NOT NULL OR (SELECT pack FROM cutover LIMIT 1) IS NOT NULL)
        AS has_other_work";

/// A restore is recorded before the backup is migrated, and `schedule_cursor` is as old as this migration.
const HAS_CURSOR_TABLE: &str = "SELECT count(*) FROM schema_migration WHERE version = 2 AND finished = 1";

/// Returns the bounds and the amount of the database's unfinished work, unless it has none.
pub(super) async fn unfinished_work(
    connection: &mut Connection<'_>,
    noticed_at: Timestamp,
) -> Result<Option<(RestoredWork, HeldWork)>, SqlError> {
    let total = |counts: Vec<i64>| u64::try_from(counts.into_iter().sum::<i64>()).unwrap_or(0);
    let runs = total(connection.query_all(query!(UNFINISHED_RUNS)).await?);
    let messages = total(connection.query_all(query!(UNFINISHED_MESSAGES)).await?);
    let has_cursor_table: bool = connection.query_one(query!(HAS_CURSOR_TABLE)).await?;
    // An earlier schema is presumed to have some.
    let has_other_work = !has_cursor_table || connection.query_one::<bool, _>(query!(HAS_OTHER_WORK)).await?;
    if runs == 0 && messages == 0 && !has_other_work {
        return Ok(None);
    }
    let (first_run, last_run, last_message) =
        connection.query(query!(BOUNDS)).await?.one(columns!(first_run, last_run, last_message))?;
    // This host's clock may be behind the one that has dated the rows.
    let stored_at: Vec<Timestamp> = connection.query_all(watchdog::newest_rows()).await?;
    let created_until = stored_at.into_iter().fold(noticed_at, Ord::max) + CLOCK_TOLERANCE;
    let restored = RestoredWork { first_run, last_run, last_message, created_until, noticed_at };
    Ok(Some((restored, HeldWork { runs, messages })))
}
