//! Named timers. A row of `timer` points to the action that a name currently stands for.
//!
//! That row alone decides whether a timer runs. It is checked once the timer's WorkItem heads its source lane, when all
//! earlier flows of the source have committed. Cancelling the action's message only avoids an unnecessary WorkItem.

use std::collections::BTreeMap;

use forebay_core::model::flow::TimerKey;
use forebay_core::model::ids::MessageId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, query};

use crate::commit::transaction::Transaction;

pub(super) const CURRENT: &str = "SELECT message_id FROM {batch} {join} timer ON message_id = :message_id";

const SELECT: &str = "SELECT message_id FROM {batch} {join} timer ON id = :id";

const SET: &str = "
    INSERT INTO timer (id, message_id) VALUES {batch} ON CONFLICT (id) DO UPDATE SET message_id = excluded.message_id";

const DELETE: &str = "DELETE FROM timer WHERE id IN {batch}";

/// A timer that has fired keeps its row, for replays, until retention deletes its action.
pub(crate) const DELETE_BY_MESSAGE: &str = "DELETE FROM timer WHERE message_id IN {batch}";

/// Sets and cancels timers, and cancels the actions that they stood for.
pub(super) async fn write(
    tx: &mut Transaction<'_>,
    timers: BTreeMap<TimerKey, Option<MessageId>>,
    now: Timestamp,
) -> Result<(), SqlError> {
    let replaced = tx.connection.query_all(timers.keys().map(|key| query!(SELECT, id = key.0))).await?;
    super::cancel_messages(tx, replaced, now).await?;
    let (set, cancelled): (Vec<_>, Vec<_>) = timers.into_iter().partition(|(_, message)| message.is_some());
    tx.connection.buffer(set.into_iter().map(|(key, message_id)| query!(SET, id = key.0, message_id)));
    tx.connection.buffer(cancelled.into_iter().map(|(key, _)| query!(DELETE, id = key.0)));
    Ok(())
}
