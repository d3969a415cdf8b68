//! Counter stripes. A counter's value is the sum of its rows, one per stripe.
//!
//! Every write connection has a stripe of its own, so no transaction waits for another's counter row. Stripes are not
//! reused after a restart. To bound their number, a host that starts folds all of them into stripe 0.

use crate::engine::{columns, query};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::storage::Usage;
use forebay_platform::env::Env;

use super::{COUNT_MESSAGES, COUNT_WORK_ITEMS, Transaction, usage};

/// Maximum number of rows of each table that one start folds. A host leaves far fewer behind.
const FOLDED_ROWS_MAX: u32 = 1_024;

const WORK_ITEMS: &str = "
    SELECT pack, work_type, generation, state, stripe, count FROM work_item_counter WHERE stripe <> 0
    ORDER BY pack, work_type, generation, state, stripe LIMIT :limit";

const MESSAGES: &str = "
    SELECT state, stripe, count FROM message_counter WHERE stripe <> 0 ORDER BY state, stripe LIMIT :limit";

const USAGE: &str = "
    SELECT tenant, stripe, stored_rows, stored_bytes, backlog, blob_bytes
    FROM usage_counter WHERE stripe >= :shared_stripes
    ORDER BY tenant, stripe LIMIT :limit";

const DELETE_USAGE: &str = "
    DELETE FROM usage_counter
    WHERE tenant = :tenant AND stripe = :stripe AND stored_rows = 0 AND stored_bytes = 0 AND backlog = 0";

const DELETE_WORK_ITEMS: &str = "
    DELETE FROM work_item_counter
    WHERE pack = :pack AND work_type = :work_type AND generation = :generation AND state = :state AND stripe = :stripe
        AND count = 0";

const DELETE_MESSAGES: &str = "DELETE FROM message_counter WHERE state = :state AND stripe = :stripe AND count = 0";

/// Returns the start of a range of stripes that no other host is likely to use. A collision would only cause waiting.
pub(crate) fn random(env: &Env) -> i64 {
    env.id_entropy().into_iter().take(7).fold(0, |stripe, byte| stripe << 8 | i64::from(byte))
}

/// Moves all counts to stripe 0. It only adds and subtracts, so it is correct while the stripes are in use.
pub(crate) async fn fold(tx: &mut Transaction<'_>) -> Result<(), sqlx::Error> {
    let connection = &mut tx.connection;
    let work_items = connection.query(query!(WORK_ITEMS, limit = FOLDED_ROWS_MAX)).await?;
    let messages = connection.query(query!(MESSAGES, limit = FOLDED_ROWS_MAX)).await?;
    let stored = connection.query(query!(USAGE, shared_stripes = usage::STRIPES, limit = FOLDED_ROWS_MAX)).await?;
    // The codes stay integers, because newer hosts may use some that this one does not know.
    let work_items: Vec<(PackName, i64, i64, i64, i64, i64)> =
        work_items.all(columns!(pack, work_type, generation, state, stripe, count))?;
    for (ref pack, work_type, generation, state, stripe, count) in work_items {
        let add = |stripe: i64, count: i64| query!(COUNT_WORK_ITEMS, pack, work_type, generation, state, stripe, count);
        connection.buffer([add(0, count), add(stripe, -count)]);
        connection.buffer(query!(DELETE_WORK_ITEMS, pack, work_type, generation, state, stripe));
    }
    for (state, stripe, count) in messages.all::<(i64, i64, i64)>(columns!(state, stripe, count))? {
        let add = |stripe: i64, count: i64| query!(COUNT_MESSAGES, state, stripe, count);
        connection.buffer([add(0, count), add(stripe, -count)]);
        connection.buffer(query!(DELETE_MESSAGES, state, stripe));
    }
    for (ref tenant, stripe, amount) in stored.all::<(TenantName, i64, Usage)>(columns!(tenant, stripe, usage))? {
        connection.buffer([usage::add(tenant, 0, amount), usage::add(tenant, stripe, -amount)]);
        connection.buffer(query!(DELETE_USAGE, tenant, stripe));
    }
    Ok(())
}
