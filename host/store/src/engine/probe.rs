//! Startup probes that verify a server's transaction semantics, using two sessions and a scratch row.
//!
//! The probes use the same statement shapes as the store, because TiDB honours a lock in some shapes only.
//!
//! | property | if it does not hold |
//! |---|---|
//! | a request stops at a failed row count check, and rollback discards writes | rejected: no atomic transactions |
//! | statements report matched rows, changed or not | rejected: a compare-and-swap could not detect success |
//! | row locks block other writers | rejected: a row could have two owners |
//! | locking reads see the latest commit | rejected: conflict retries would not converge |
//! | shared locks block writers | exclusive locks are used instead |
//! | `SKIP LOCKED` skips locked rows | locking reads wait instead |

use super::connection::{CommitError, Connection};
use super::dialect::{Engine, Lock};
use super::errors::{self, Class, is_conflict};
use super::row::FromColumns;
use super::statement::Statement;
use super::values::{Values, values};
use crate::StoreError;

const SELECT: &str = "SELECT sequence.last FROM requested {join} sequence ON sequence.name = requested.name";

static READ: Statement = Statement::select("(name)", SELECT);
static LOCK: Statement = Statement::lock("(name)", SELECT, Lock::Update);
static SHARE: Statement = Statement::lock("(name)", SELECT, Lock::Share);
static SKIP: Statement = Statement::lock("(name)", SELECT, Lock::SkipLocked);

static SET: Statement =
    Statement::update("sequence", "last = probed.last", "probed (name, last)", "sequence.name = probed.name");

const DELETE: &str = "DELETE FROM sequence WHERE name = ?";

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
/// [`StoreError::InvalidState`] if the server could lose data.
pub(super) async fn probe<'c>(mut first: Connection<'c>, second: Connection<'c>) -> Result<Engine, StoreError> {
    // Other hosts may be probing concurrently.
    let unique = if first.engine() == Engine::Postgres { "SELECT txid_current()" } else { "SELECT CONNECTION_ID()" };
    let row = format!("probe-{}", first.read_one::<String>(unique, values![]).await?);
    first.write(DELETE, values![row.as_str()]).await?;
    first.execute("INSERT INTO sequence (name, last) VALUES (?, 0)", values![row.as_str()]).await?;
    let mut probe = Probe { first, second, row };
    let engine = probe.run().await;
    let cleanup = probe.cleanup().await;
    engine.and_then(|engine| Ok(cleanup.map(|()| engine)?))
}

impl Probe<'_> {
    async fn run(&mut self) -> Result<Engine, StoreError> {
        require(self.counts_matched_rows().await?, "statements do not report the number of matched rows")?;
        require(self.is_atomic().await?, "a failed transaction keeps its writes; use InnoDB tables")?;
        require(self.blocks_writers(&LOCK).await?, "row locks do not block other writers")?;
        require(self.locks_latest_version().await?, "locking reads return stale data")?;
        Ok(match self.first.engine() {
            Engine::MySql { shared_locks, skip_locked } => Engine::MySql {
                shared_locks: shared_locks && optional(self.blocks_writers(&SHARE).await)?,
                skip_locked: skip_locked && optional(self.skips_locked_rows().await)?,
            },
            engine @ (Engine::Sqlite | Engine::Postgres) => engine,
        })
    }

    async fn cleanup(&mut self) -> Result<(), sqlx::Error> {
        self.second.rollback().await?;
        self.first.rollback().await?;
        self.first.execute(DELETE, values![self.row.as_str()]).await.map(drop)
    }

    async fn counts_matched_rows(&mut self) -> Result<bool, sqlx::Error> {
        set(&mut self.first, &self.row, 0).await?;
        Ok(!conflicted(self.first.flush().await)?)
    }

    async fn is_atomic(&mut self) -> Result<bool, sqlx::Error> {
        self.first.begin();
        set(&mut self.first, &self.row, 7).await?;
        set(&mut self.first, "", 7).await?;
        let stopped = match self.first.commit().await {
            Err(CommitError::BeforeCommit(error)) if is_conflict(&error) => true,
            result => result.map(|()| false)?,
        };
        self.first.rollback().await?;
        Ok(stopped && get(&mut self.first, &READ, &self.row).await? == [0])
    }

    async fn blocks_writers(&mut self, lock: &'static Statement) -> Result<bool, sqlx::Error> {
        self.first.begin();
        get(&mut self.first, lock, &self.row).await?;
        self.second.begin();
        let contend = "SELECT last FROM sequence WHERE name = ? FOR UPDATE NOWAIT";
        let result = self.second.execute(contend, values![self.row.as_str()]).await;
        self.second.rollback().await?;
        conflicted(result)
    }

    async fn locks_latest_version(&mut self) -> Result<bool, sqlx::Error> {
        self.first.begin();
        get(&mut self.first, &READ, &self.row).await?;
        set(&mut self.second, &self.row, 2).await?;
        self.second.flush().await?;
        match get(&mut self.first, &LOCK, &self.row).await {
            Ok(current) => Ok(current == [2]),
            // MariaDB 11.6 and later report a conflict, which is safe because the transaction is retried.
            error => conflicted(error),
        }
    }

    async fn skips_locked_rows(&mut self) -> Result<bool, sqlx::Error> {
        self.first.begin();
        get(&mut self.first, &SKIP, &self.row).await?;
        self.second.begin();
        Ok(get(&mut self.second, &SKIP, &self.row).await?.is_empty())
    }
}

async fn set(connection: &mut Connection<'_>, row: &str, value: i64) -> Result<(), sqlx::Error> {
    SET.write_exact(connection, vec![value], |values, value| {
        values.push(row).push(value);
    })
    .await
}

/// Reads the row through a list of two keys, which the server cannot reduce to a point lookup.
async fn get(connection: &mut Connection<'_>, query: &'static Statement, row: &str) -> Result<Vec<i64>, sqlx::Error> {
    let mut found = query.fetch(connection, vec![row.to_owned(); 2], Values::bind_one, FromColumns::read).await?;
    found.dedup();
    Ok(found)
}

fn conflicted<T>(result: Result<T, sqlx::Error>) -> Result<bool, sqlx::Error> {
    match result {
        Err(error) if is_conflict(&error) => Ok(true),
        result => result.map(|_| false),
    }
}

/// Treats a feature as missing if the server rejects its syntax or waits where it should not.
fn optional(result: Result<bool, sqlx::Error>) -> Result<bool, sqlx::Error> {
    match result {
        Err(error) if matches!(errors::class(&error), Class::Other | Class::Conflict) => Ok(false),
        result => result,
    }
}

fn require(holds: bool, otherwise: &str) -> Result<(), StoreError> {
    holds.then_some(()).ok_or_else(|| StoreError::InvalidState(format!("unsupported database server: {otherwise}")))
}
