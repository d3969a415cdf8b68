//! Transactions for repairs, retried when they conflict with running hosts.
//!
//! Invariant: a failed attempt is rolled back before the next one starts.

use std::time::Duration;

use forebay_core::model::retry::exponential_delay;
use forebay_platform::env;
use forebay_sql::sequences::Sequences;
use forebay_sql::{Connection, SqlError};

use crate::StoreError;
use crate::commit::transaction::{Transaction, TxClock, TxContext};

/// Maximum number of attempts for a repair transaction.
pub(crate) const ATTEMPTS_MAX: u32 = 10;

/// Delay after the first conflict. Doubles with each further one.
const CONFLICT_BACKOFF: Duration = Duration::from_millis(20);

/// Repairs emit no messages, so they need not know the number of shards over which messages are spread. A counter is
/// the sum of several rows (*stripes*), of which a repair can use any. `jump_ms: 0` says that no jump of the wall clock
/// has to be allowed for.
const CONTEXT: TxContext = TxContext { shard_count: 0, stripe: 0, clock: TxClock::Host { jump_ms: 0 } };

/// Runs `body` in a transaction, retrying on conflicts.
///
/// `sequences` allocates the integer keys of new rows. A caller whose `body` needs any must have reserved them.
pub(crate) async fn in_transaction<T>(
    connection: &mut Connection<'_>,
    sequences: &mut Sequences,
    mut body: impl AsyncFnMut(&mut Transaction<'_>) -> Result<T, SqlError>,
) -> Result<T, StoreError> {
    for attempt in 0..ATTEMPTS_MAX {
        let mut tx = Transaction::new(connection.reborrow(), sequences.clone(), CONTEXT, attempt);
        tx.connection.begin();
        let result = match body(&mut tx).await {
            Ok(value) => tx.connection.commit().await.map(|()| value).map_err(SqlError::from),
            Err(error) => Err(error),
        };
        match result {
            Ok(value) => {
                *sequences = tx.sequences;
                return Ok(value);
            }
            Err(error) => {
                let rollback = tx.connection.rollback().await;
                if rollback.is_err() || !error.is_conflict() {
                    return Err(error.into());
                }
            }
        }
        env::sleep(exponential_delay(CONFLICT_BACKOFF, Duration::MAX, attempt)).await;
    }
    Err(StoreError::Unavailable(format!("repair failed after {ATTEMPTS_MAX} transaction conflicts: try again")))
}
