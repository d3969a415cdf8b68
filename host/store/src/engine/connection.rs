//! A common connection type for SQLite and MySQL.

use forebay_core::model::time::Timestamp;
use futures_util::TryStreamExt as _;
use sqlx::mysql::MySqlConnection;
use sqlx::sqlite::SqliteConnection;
use sqlx::{AssertSqlSafe, Either, Executor as _};

use super::dialect::Engine;
use super::row::{FromColumns, Row};
use super::values::{Values, values};
use crate::LeaseClock;

const BEGIN_SQLITE: &str = "BEGIN IMMEDIATE";

/// A borrowed connection.
pub(crate) enum Connection<'c> {
    /// Connection to the embedded SQLite database.
    Sqlite {
        /// Driver connection.
        connection: &'c mut SqliteConnection,
        /// Buffered writes, sent along with the next statement.
        deferred: Deferred,
    },
    /// Connection to a MySQL-compatible server.
    MySql {
        /// Driver connection.
        connection: &'c mut MySqlConnection,
        /// Dialect detected for this server.
        engine: Engine,
    },
}

/// Buffered SQLite statements, sent to the driver thread in a single round trip.
#[derive(Default)]
pub(crate) struct Deferred {
    sql: String,
    values: Values,
    statements: usize,
}

impl Deferred {
    fn push(&mut self, sql: &str, values: Values) {
        self.sql.push_str(&super::dialect::select(Engine::Sqlite, sql));
        self.sql.push(';');
        self.values.append(values);
        self.statements += 1;
    }
}

impl From<CommitError> for sqlx::Error {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::BeforeCommit(error) | CommitError::DuringCommit(error) => error,
        }
    }
}

#[derive(Default)]
struct StatementResult {
    rows: Vec<Row>,
    affected: u64,
}

/// Error returned by [`Connection::commit`].
#[derive(Debug)]
pub(crate) enum CommitError {
    /// A buffered write failed before the commit. Nothing was committed.
    BeforeCommit(sqlx::Error),
    /// The commit itself failed. Its outcome is unknown.
    DuringCommit(sqlx::Error),
}

impl<'c> Connection<'c> {
    /// Wraps an SQLite connection.
    pub(crate) fn sqlite(connection: &'c mut SqliteConnection) -> Self {
        Connection::Sqlite { connection, deferred: Deferred::default() }
    }
}

impl Connection<'_> {
    /// Returns the engine behind this connection.
    pub(crate) fn engine(&self) -> Engine {
        match self {
            Connection::Sqlite { .. } => Engine::Sqlite,
            Connection::MySql { engine, .. } => *engine,
        }
    }

    /// Reborrows the connection for the duration of one transaction.
    ///
    /// # Panics
    ///
    /// Panics if writes are still buffered.
    pub(crate) fn reborrow(&mut self) -> Connection<'_> {
        match self {
            Connection::Sqlite { connection, deferred } => {
                assert!(deferred.sql.is_empty(), "cannot reborrow a connection with buffered writes");
                Connection::sqlite(connection)
            }
            Connection::MySql { connection, engine } => Connection::MySql { connection, engine: *engine },
        }
    }

    /// Begins a transaction. On SQLite, `BEGIN IMMEDIATE` is buffered and sent with the first statement.
    pub(crate) async fn begin(&mut self) -> Result<(), sqlx::Error> {
        match self {
            Connection::Sqlite { deferred, .. } => {
                deferred.push(BEGIN_SQLITE, Values::default());
                Ok(())
            }
            Connection::MySql { .. } => self.execute_raw("START TRANSACTION").await,
        }
    }

    /// Flushes buffered writes and commits.
    pub(crate) async fn commit(&mut self) -> Result<(), CommitError> {
        match self {
            Connection::Sqlite { connection, deferred } => {
                let mut batch = std::mem::take(deferred);
                let deferred_count = batch.statements;
                batch.push("COMMIT", Values::default());
                let mut results = Vec::new();
                execute_sqlite_batch(connection, batch, &mut results).await.map_err(|error| {
                    match results.len() < deferred_count {
                        true => CommitError::BeforeCommit(error),
                        false => CommitError::DuringCommit(error),
                    }
                })
            }
            Connection::MySql { .. } => self.execute_raw("COMMIT").await.map_err(CommitError::DuringCommit),
        }
    }

    /// Discards buffered writes and rolls back.
    pub(crate) async fn rollback(&mut self) -> Result<(), sqlx::Error> {
        if let Connection::Sqlite { deferred, .. } = self {
            let unsent = std::mem::take(deferred);
            if unsent.sql.starts_with(BEGIN_SQLITE) {
                return Ok(());
            }
        }
        self.execute_raw("ROLLBACK").await
    }

    /// Executes a write whose result is not needed. On SQLite it is buffered until the next query or the commit.
    pub(crate) async fn write(&mut self, sql: &'static str, values: Values) -> Result<(), sqlx::Error> {
        match self {
            Connection::Sqlite { deferred, .. } => {
                deferred.push(sql, values);
                Ok(())
            }
            Connection::MySql { .. } => self.execute(sql, values).await.map(|_| ()),
        }
    }

    /// Executes an unprepared statement without parameters.
    pub(crate) async fn execute_raw(&mut self, sql: &str) -> Result<(), sqlx::Error> {
        let sql = AssertSqlSafe(sql);
        match self {
            Connection::Sqlite { connection, .. } => sqlx::raw_sql(sql).execute(&mut **connection).await.map(|_| ()),
            Connection::MySql { connection, .. } => sqlx::raw_sql(sql).execute(&mut **connection).await.map(|_| ()),
        }
    }

    /// Executes a statement and returns the number of matched rows, whether or not they changed.
    pub(crate) async fn execute(&mut self, sql: &str, values: Values) -> Result<u64, sqlx::Error> {
        Ok(self.execute_batch(vec![(sql, values)]).await?.pop().unwrap_or_default().affected)
    }

    /// Returns all rows of a query.
    pub(crate) async fn fetch_all(&mut self, sql: &str, values: Values) -> Result<Vec<Row>, sqlx::Error> {
        Ok(self.execute_batch(vec![(sql, values)]).await?.pop().unwrap_or_default().rows)
    }

    /// Runs several queries and returns the rows of each.
    pub(crate) async fn fetch_each(&mut self, reads: Vec<(&str, Values)>) -> Result<Vec<Vec<Row>>, sqlx::Error> {
        Ok(self.execute_batch(reads).await?.into_iter().map(|result| result.rows).collect())
    }

    /// Returns the first row of a query, if any.
    pub(crate) async fn fetch_optional(&mut self, sql: &str, values: Values) -> Result<Option<Row>, sqlx::Error> {
        Ok(self.fetch_all(sql, values).await?.into_iter().next())
    }

    /// Decodes all rows of a query as `T`.
    pub(crate) async fn read_all<T: FromColumns>(&mut self, sql: &str, values: Values) -> Result<Vec<T>, sqlx::Error> {
        self.fetch_all(sql, values).await?.iter().map(Row::read).collect()
    }

    /// Decodes the first row of a query as `T`, if there is one.
    pub(crate) async fn read_optional<T: FromColumns>(
        &mut self,
        sql: &str,
        values: Values,
    ) -> Result<Option<T>, sqlx::Error> {
        self.fetch_optional(sql, values).await?.as_ref().map(Row::read).transpose()
    }

    /// Decodes the first row of a query as `T`. Fails with [`sqlx::Error::RowNotFound`] if there is none.
    pub(crate) async fn read_one<T: FromColumns>(&mut self, sql: &str, values: Values) -> Result<T, sqlx::Error> {
        self.read_optional(sql, values).await?.ok_or(sqlx::Error::RowNotFound)
    }

    /// Executes the statements and returns one result for each. On SQLite this takes a single round trip.
    async fn execute_batch(&mut self, statements: Vec<(&str, Values)>) -> Result<Vec<StatementResult>, sqlx::Error> {
        let mut results = Vec::with_capacity(statements.len());
        match self {
            Connection::Sqlite { connection, deferred } => {
                let mut batch = std::mem::take(deferred);
                let deferred_count = batch.statements;
                statements.into_iter().for_each(|(sql, values)| batch.push(sql, values));
                execute_sqlite_batch(connection, batch, &mut results).await?;
                results.drain(..deferred_count.min(results.len()));
            }
            Connection::MySql { connection, .. } => {
                for (sql, values) in statements {
                    let mut stream = connection.fetch_many(sqlx::query_with(AssertSqlSafe(sql), values.into_mysql()));
                    let mut result = StatementResult::default();
                    while let Some(step) = stream.try_next().await? {
                        match step {
                            Either::Left(summary) => result.affected = summary.rows_affected(),
                            Either::Right(row) => result.rows.push(Row::MySql(row)),
                        }
                    }
                    results.push(result);
                }
            }
        }
        Ok(results)
    }
}

/// Sends a batch to SQLite. Pushes a result for each statement that completed, even if a later one fails.
async fn execute_sqlite_batch(
    connection: &mut SqliteConnection,
    batch: Deferred,
    results: &mut Vec<StatementResult>,
) -> Result<(), sqlx::Error> {
    if batch.statements == 0 {
        return Ok(());
    }
    let mut stream = connection.fetch_many(sqlx::query_with(AssertSqlSafe(batch.sql), batch.values.into_sqlite()));
    let mut rows = Vec::new();
    while let Some(step) = stream.try_next().await? {
        match step {
            Either::Left(summary) => {
                results.push(StatementResult { rows: std::mem::take(&mut rows), affected: summary.rows_affected() });
            }
            Either::Right(row) => rows.push(Row::Sqlite(row)),
        }
    }
    Ok(())
}

/// Selects the server's clock in Unix milliseconds.
const DATABASE_NOW: &str = "SELECT CAST(UNIX_TIMESTAMP(NOW(3)) * 1000 AS SIGNED)";

/// Returns the database's time, or `None` if leases use the host's clock (always the case on SQLite).
pub(crate) async fn database_now(
    connection: &mut Connection<'_>,
    lease_clock: LeaseClock,
) -> Result<Option<Timestamp>, sqlx::Error> {
    match (connection.engine(), lease_clock) {
        (Engine::Sqlite, _) | (_, LeaseClock::Node) => Ok(None),
        (Engine::MySql { .. }, LeaseClock::Database) => connection.read_one(DATABASE_NOW, values![]).await.map(Some),
    }
}
