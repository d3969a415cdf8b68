//! Counter stripes. A counter's value is the sum of its rows, one per stripe.
//!
//! Every write connection has a stripe of its own, so no transaction waits for another's counter row. Stripes are not
//! reused after a restart. To bound their number, a host that starts folds all of them into stripe 0.

use forebay_platform::env::Env;

use super::{COUNT_MESSAGES, COUNT_WORK_ITEMS, Transaction};
use crate::engine::values::values;

/// Maximum number of rows of each table that one start folds. A run leaves far fewer.
const FOLDED_ROWS_MAX: u32 = 1_024;

const WORK_ITEMS: &str = "SELECT pack, work_type, generation, state, stripe, count FROM work_item_counter \
     WHERE stripe <> 0 ORDER BY pack, work_type, generation, state, stripe {limit}";
const MESSAGES: &str =
    "SELECT state, stripe, count FROM message_counter WHERE stripe <> 0 ORDER BY state, stripe {limit}";

const DELETE_WORK_ITEMS: &str = "DELETE FROM work_item_counter \
     WHERE pack = ? AND work_type = ? AND generation = ? AND state = ? AND stripe = ? AND count = 0";
const DELETE_MESSAGES: &str = "DELETE FROM message_counter WHERE state = ? AND stripe = ? AND count = 0";

/// The pack, work type, generation and state, as stored. Newer hosts may use codes that this one does not know.
type WorkItemKey = (String, i64, i64, i64);

/// Returns the start of a range of stripes that no other host is likely to use. A collision would only cause waiting.
pub(crate) fn random(env: &Env) -> i64 {
    env.id_entropy().into_iter().take(7).fold(0, |stripe, byte| stripe << 8 | i64::from(byte))
}

/// Moves all counts to stripe 0. It only adds and subtracts, so it is correct while the stripes are in use.
pub(crate) async fn fold(tx: &mut Transaction<'_>) -> Result<(), sqlx::Error> {
    let connection = &mut tx.connection;
    let work_items: Vec<(WorkItemKey, i64, i64)> = connection.read_all(WORK_ITEMS, values![FOLDED_ROWS_MAX]).await?;
    let messages: Vec<(i64, i64, i64)> = connection.read_all(MESSAGES, values![FOLDED_ROWS_MAX]).await?;
    for ((pack, work_type, generation, state), stripe, count) in work_items {
        COUNT_WORK_ITEMS
            .write(connection, vec![(0, count), (stripe, -count)], |values, (stripe, delta)| {
                values.push(pack.as_str()).push(work_type).push(generation).push(state).push(stripe).push(delta);
            })
            .await?;
        connection.write(DELETE_WORK_ITEMS, values![pack, work_type, generation, state, stripe]).await?;
    }
    for (state, stripe, count) in messages {
        COUNT_MESSAGES
            .write(connection, vec![(0, count), (stripe, -count)], |values, (stripe, delta)| {
                values.push(state).push(stripe).push(delta);
            })
            .await?;
        connection.write(DELETE_MESSAGES, values![state, stripe]).await?;
    }
    Ok(())
}
