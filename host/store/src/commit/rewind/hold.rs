//! Holds the work that a rewind has brought back, and lets it continue after the operator's release.
//!
//! The record of a rewind has the bounds of that work, a [`RestoredWork`], which each host keeps in its
//! [`TenantDirectory`]. A claim postpones a restored run (`queue::postponements`), and Publish Admission or an expiry
//! makes a restored message *await the release* (`delivery::messages::transitions`). Such a message stays pending, so
//! it can be cancelled and keeps its place in an ordered lane, but its shard sees it as never due and never expiring.
//!
//! Invariant: once a rewind is recorded, no transaction that begins afterwards commits without knowing the bounds. The
//! recording host applies them at once, a starting host loads them before it runs anything, and any other host finds
//! an announcement among the rows of its witness, which each of its transactions reads anyway.

use forebay_api::HeldWork;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageState;
use forebay_core::model::restored::RestoredWork;
use forebay_core::model::tenant::{RestoredHold, TenantDirectory};
use forebay_core::model::time::{CLOCK_TOLERANCE, Timestamp};
use forebay_sql::witness::{ANNOUNCE, ANNOUNCEMENT_SLOT};
use forebay_sql::{Class, Connection, SqlError, columns, query, row_struct};

use super::record;
use crate::StoreError;
use crate::handles::RewindLog;
use crate::operations::watchdog;

/// Number of messages that one call reads, and that its transaction changes.
const PAGE_ROWS: usize = 256;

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

const WRITERS: &str = "SELECT id FROM writer ORDER BY id";

const PENDING: &str = "
    SELECT id, ordinal, created_at, eligible_at, {awaits_release} AS awaits_release
    FROM message {indexed_by:message_by_state}
    WHERE state = :state AND created_at >= :created_at AND created_at <= :until
        AND (created_at > :created_at OR ordinal > :ordinal)
    ORDER BY created_at, ordinal LIMIT :limit";

const AWAITING_RELEASE: &str = "
    SELECT id FROM message {indexed_by:message_failing}
    WHERE failing_since IS NOT NULL AND failing_since = {awaiting_release} LIMIT :limit";

row_struct! {
    struct PendingMessage {
        id: MessageId,
        ordinal: i64,
        created_at: Timestamp,
        eligible_at: Timestamp,
        awaits_release: bool,
    }
}

/// How far [`RewindLog::review_hold`] has gone through the restored messages.
#[derive(Debug, Default)]
pub struct HoldCursor {
    restored: Option<RestoredWork>,
    /// The states that remain, each with the last message that was read in it.
    remaining: Vec<(MessageState, Timestamp, i64)>,
}

impl RewindLog<'_> {
    /// Takes a page of the restored messages out of their queues during the hold, and resumes a page of the restored
    /// runs and messages after it. Returns `true` if more may remain. It makes no query if there has been no rewind.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes). Repeating the call is harmless.
    pub async fn review_hold(self, cursor: &mut HoldCursor, now: Timestamp) -> Result<bool, StoreError> {
        match self.store.tenants().directory().restored_hold() {
            RestoredHold::Never => Ok(false),
            RestoredHold::Active(restored) => self.hold_due_messages(restored, cursor, now).await,
            // A host that has yet to learn of the release may go on holding rows, so this does not end.
            RestoredHold::Released => {
                let has_more_runs = self.store.work().resume_restored().await?;
                Ok(self.resume_messages().await? || has_more_runs)
            }
        }
    }

    /// Publish Admission would refuse these messages one by one, but each would first use up its lane's rate limit, and
    /// so delay the new messages behind it.
    async fn hold_due_messages(
        self,
        restored: RestoredWork,
        cursor: &mut HoldCursor,
        now: Timestamp,
    ) -> Result<bool, StoreError> {
        if cursor.restored.replace(restored) != Some(restored) {
            let states = [MessageState::RetryWait, MessageState::Scheduled];
            cursor.remaining = states.map(|state| (state, Timestamp::default(), -1)).into();
        }
        let Some(&(state, created_at, ordinal)) = cursor.remaining.last() else { return Ok(false) };
        let select = query!(PENDING, state, created_at, ordinal, until = restored.created_until, limit = PAGE_ROWS);
        let page: Vec<PendingMessage> = self.store.query_all(select).await?;
        let is_due = |row: &&PendingMessage| {
            row.eligible_at <= now && !row.awaits_release && restored.has_message(row.ordinal, row.created_at)
        };
        let ids = Vec::from_iter(page.iter().filter(is_due).map(|row| row.id));
        if !ids.is_empty() {
            let holding = self.store.command("hold_restored", ids.clone(), move |messages| {
                for &id in &ids {
                    messages.hold_if_restored(id);
                }
            });
            holding.await?;
        }
        cursor.remaining.pop();
        cursor.remaining.extend(page.get(PAGE_ROWS - 1).map(|last| (state, last.created_at, last.ordinal)));
        Ok(true)
    }

    async fn resume_messages(self) -> Result<bool, StoreError> {
        let ids: Vec<MessageId> = self.store.query_all(query!(AWAITING_RELEASE, limit = PAGE_ROWS)).await?;
        if ids.is_empty() {
            return Ok(false);
        }
        let is_full = ids.len() == PAGE_ROWS;
        let resuming = self.store.command("resume_restored", ids.clone(), move |messages| {
            for &id in &ids {
                messages.release(id);
            }
        });
        resuming.await?;
        Ok(is_full)
    }
}

/// Returns the bounds and the amount of the database's unfinished work, unless it has none.
pub(super) async fn survey(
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

/// Tells all hosts on a server that the rewind `number` has been recorded. One that has lost no commit keeps running,
/// and would otherwise go on with the restored work until its next poll.
pub(super) async fn announce(connection: &mut Connection<'_>, number: u64) -> Result<(), SqlError> {
    if connection.engine().is_server() {
        let writers: Vec<i64> = connection.query_all(query!(WRITERS)).await?;
        connection.buffer(
            writers.into_iter().map(|writer| query!(ANNOUNCE, writer, slot = ANNOUNCEMENT_SLOT, latest = number)),
        );
    }
    Ok(())
}

/// Applies the hold of the rewind `announced`, of which the open transaction has not known. Returns the error with
/// which that must be rolled back, so that it is repeated.
pub(crate) async fn catch_up(connection: &mut Connection<'_>, tenants: &TenantDirectory, announced: u64) -> SqlError {
    match record::load_record(connection).await {
        Ok(record) => {
            // A poll may have applied a later state of the record meanwhile.
            if tenants.known_rewinds() < announced {
                tenants.set_restored_hold(announced, record.restored_hold());
            }
            SqlError::new(Class::Conflict, "another host has recorded a rewind")
        }
        Err(error) => error,
    }
}
