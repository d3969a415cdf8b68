//! Startup probes that verify a server's transaction semantics, using two sessions and a scratch row.
//!
//! The probes use the same forms of statement as the store, because TiDB honours a lock in some forms only.
//!
//! | property | if it does not hold |
//! |---|---|
//! | a request stops at a failed row count check, and rollback discards writes | rejected: no atomic transactions |
//! | statements report matched rows, changed or not | rejected: a compare-and-swap could not detect success |
//! | row locks block other writers | rejected: a row could have two owners |
//! | locking reads see the latest commit | rejected: conflict retries would not converge |
//! | shared locks block writers | exclusive locks are used instead |
//! | `SKIP LOCKED` skips locked rows | locking reads wait instead |

use crate::connection::{CommitError, Connection};
use crate::dialect::{Engine, Lock};
use crate::error::{Class, SqlError};
use crate::query;

// `{batch}` is a table with one row of parameters for each query, and `{join}` is a join in the order written. The
// store reads and updates its rows in this form.
const SELECT: &str = "SELECT last FROM {batch} {join} sequence ON name = :name FOR UPDATE OF sequence";
const SET: &str = "UPDATE sequence SET last = :last FROM {batch} WHERE name = :name";
const DELETE: &str = "DELETE FROM sequence WHERE name = :name";

/// Two sessions that contend for a scratch row in the `sequence` table.
struct Probe<'c> {
    first: Connection<'c>,
    second: Connection<'c>,
    row: String,
}

/// Verifies the required semantics. Returns the connections' engine, less the optional features that do not work.
///
/// # Errors
///
/// [`Class::Unusable`] if the server could lose data.
pub(crate) async fn probe<'c>(mut first: Connection<'c>, second: Connection<'c>) -> Result<Engine, SqlError> {
    // Other hosts may be probing concurrently.
    let unique = first.engine().unless_mysql(query!("SELECT txid_current()"), query!("SELECT CONNECTION_ID()"));
    let row = format!("probe-{}", first.query_one::<String, _>(unique).await?);
    first.buffer(query!(DELETE, name = row.as_str()));
    first.modify(query!("INSERT INTO sequence (name, last) VALUES (:name, 0)", name = row.as_str())).await?;
    let mut probe = Probe { first, second, row };
    let engine = probe.run().await;
    let cleanup = probe.cleanup().await;
    engine.and_then(|engine| cleanup.map(|()| engine))
}

impl Probe<'_> {
    async fn run(&mut self) -> Result<Engine, SqlError> {
        require(self.counts_matched_rows().await?, "statements do not report the number of matched rows")?;
        require(self.probe_atomicity().await?, "a failed transaction keeps its writes; use InnoDB tables")?;
        require(self.blocks_writers(Lock::Update).await?, "row locks do not block other writers")?;
        require(self.locks_latest_version().await?, "locking reads return stale data")?;
        Ok(match self.first.engine() {
            // Only the MySQL family has servers that lack these features, or accept them without honouring them.
            Engine::MySql { shared_locks, skip_locked, caches_time } => Engine::MySql {
                shared_locks: shared_locks && optional(self.blocks_writers(Lock::Share).await)?,
                skip_locked: skip_locked && optional(self.skips_locked_rows().await)?,
                caches_time,
            },
            engine @ (Engine::Sqlite | Engine::Postgres) => engine,
        })
    }

    async fn cleanup(&mut self) -> Result<(), SqlError> {
        self.second.rollback().await?;
        self.first.rollback().await?;
        self.first.modify(query!(DELETE, name = self.row.as_str())).await.map(drop)
    }

    /// Writes the value that the row already has, and returns `true` if that counts as one row.
    async fn counts_matched_rows(&mut self) -> Result<bool, SqlError> {
        set(&mut self.first, &self.row, 0);
        Ok(!conflicted(self.first.flush().await)?)
    }

    /// Makes a transaction fail after its first write, and returns `true` if it stops and that write is undone.
    async fn probe_atomicity(&mut self) -> Result<bool, SqlError> {
        self.first.begin();
        set(&mut self.first, &self.row, 7);
        // No row has this name, so the check of the row count fails.
        set(&mut self.first, "", 7);
        let stopped = match self.first.commit().await {
            Err(CommitError::BeforeCommit(error)) if error.is_conflict() => true,
            result => result.map(|()| false)?,
        };
        self.first.rollback().await?;
        Ok(stopped && get(&mut self.first, Lock::None, &self.row).await? == [0])
    }

    async fn blocks_writers(&mut self, lock: Lock) -> Result<bool, SqlError> {
        self.first.begin();
        get(&mut self.first, lock, &self.row).await?;
        self.second.begin();
        let contend =
            query!("SELECT last FROM sequence WHERE name = :name FOR UPDATE NOWAIT", name = self.row.as_str());
        let result = self.second.query(contend).await;
        self.second.rollback().await?;
        conflicted(result)
    }

    async fn locks_latest_version(&mut self) -> Result<bool, SqlError> {
        self.first.begin();
        // This read fixes the transaction's snapshot, if the server uses one. The locking read below must see past it.
        get(&mut self.first, Lock::None, &self.row).await?;
        set(&mut self.second, &self.row, 2);
        self.second.flush().await?;
        match get(&mut self.first, Lock::Update, &self.row).await {
            Ok(current) => Ok(current == [2]),
            // MariaDB 11.6 and later report a conflict, which is safe because the transaction is retried.
            error => conflicted(error),
        }
    }

    async fn skips_locked_rows(&mut self) -> Result<bool, SqlError> {
        self.first.begin();
        get(&mut self.first, Lock::SkipLocked, &self.row).await?;
        self.second.begin();
        Ok(get(&mut self.second, Lock::SkipLocked, &self.row).await?.is_empty())
    }
}

/// Buffers an update that fails with a conflict unless it matches one row.
fn set(connection: &mut Connection<'_>, name: &str, last: i64) {
    connection.buffer_exact(query!(SET, name, last));
}

/// Reads the row through a list of two keys, which the server cannot reduce to a point lookup.
async fn get(connection: &mut Connection<'_>, lock: Lock, name: &str) -> Result<Vec<i64>, SqlError> {
    let mut found = connection.query_all(vec![query!(SELECT, name).with_lock(lock); 2]).await?;
    found.dedup();
    Ok(found)
}

fn conflicted<T>(result: Result<T, SqlError>) -> Result<bool, SqlError> {
    match result {
        Err(error) if error.is_conflict() => Ok(true),
        result => result.map(|_| false),
    }
}

/// Treats a feature as missing if the server rejects its syntax or waits where it should not.
fn optional(result: Result<bool, SqlError>) -> Result<bool, SqlError> {
    match result {
        Err(error) if matches!(error.class(), Class::Other | Class::Conflict) => Ok(false),
        result => result,
    }
}

fn require(is_satisfied: bool, otherwise: &str) -> Result<(), SqlError> {
    if is_satisfied { Ok(()) } else { Err(SqlError::unusable(format!("unsupported database server: {otherwise}"))) }
}
