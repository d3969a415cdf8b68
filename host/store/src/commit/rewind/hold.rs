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

use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageState;
use forebay_core::model::restored::RestoredWork;
use forebay_core::model::tenant::{RestoredHold, TenantDirectory};
use forebay_core::model::time::Timestamp;
use forebay_sql::{Class, Connection, SqlError, query, row_struct};

use super::record;
use crate::StoreError;
use crate::handles::RewindLog;

/// Number of messages that one call reads, and that its transaction changes.
const PAGE_ROWS: usize = 256;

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
