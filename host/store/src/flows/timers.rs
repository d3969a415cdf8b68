//! Named timers. A row of `timer` points to the action that a name currently stands for.
//!
//! That row alone decides whether a timer runs. It is checked once the timer's WorkItem heads its source lane, when all
//! earlier flows of the source have committed. Cancelling the action's message only avoids an unnecessary WorkItem.

use std::collections::BTreeMap;

use forebay_core::model::flow::TimerKey;
use forebay_core::model::ids::MessageId;
use forebay_core::model::time::Timestamp;

use crate::engine::dialect::Conflict;
use crate::engine::row::FromColumns;
use crate::engine::statement::Statement;
use crate::engine::values::Values;
use crate::transaction::Transaction;

pub(super) static CURRENT: Statement = Statement::select(
    "(message_id)",
    "SELECT timer.message_id FROM requested {join} timer ON timer.message_id = requested.message_id",
);

static SELECT: Statement =
    Statement::select("(id)", "SELECT timer.message_id FROM requested {join} timer ON timer.id = requested.id");
static SET: Statement = Statement::insert("timer (id, message_id)", Conflict::Set("id", "message_id"));
static DELETE: Statement = Statement::delete("timer", "id");

/// A timer that has fired keeps its row, for replays, until retention deletes its action.
pub(crate) static DELETE_BY_MESSAGE: Statement = Statement::delete("timer", "message_id");

/// Sets and cancels timers, and cancels the actions that they stood for.
pub(super) async fn write(
    tx: &mut Transaction<'_>,
    timers: BTreeMap<TimerKey, Option<MessageId>>,
    now: Timestamp,
) -> Result<(), sqlx::Error> {
    let keys = timers.keys().map(|key| key.0).collect();
    let replaced = SELECT.fetch(&mut tx.connection, keys, Values::bind_one, MessageId::read).await?;
    super::cancel_messages(tx, replaced, now).await?;
    let (set, cancelled): (Vec<_>, Vec<_>) = timers.into_iter().partition(|(_, message)| message.is_some());
    SET.write(&mut tx.connection, set, |values, (key, message)| _ = values.push(key.0).push(message)).await?;
    DELETE.write(&mut tx.connection, cancelled, |values, (key, _)| values.bind_one(key.0)).await
}
