//! A connection to any engine, which buffers statements until a result is needed.
//!
//! `BEGIN` and writes are sent, in order, with the next query or the commit. A transaction that reads once and then
//! writes therefore takes two round trips. All SQL is a [template](super::template).

use forebay_core::model::time::Timestamp;
use futures_util::future::BoxFuture;
use sqlx::sqlite::{SqliteConnection, SqliteQueryResult};
use sqlx::{AssertSqlSafe, Executor as _};

use super::dialect::Engine;
pub(crate) use super::request::CommitError;
use super::request::{COMMIT, Command, Output, Response};
use super::row::{FromColumns, Row};
use super::session::Session;
use super::values::{Values, values};
use crate::LeaseClock;

const BEGIN_SQLITE: &str = "BEGIN IMMEDIATE";

/// Maximum number of statements that SQLite prepares and caches as one.
const SQLITE_SCRIPT_MAX: usize = 16;

const SELECT_NOW: &str = "SELECT {now}";

/// A borrowed connection. Dropping it discards buffered writes.
pub(crate) struct Connection<'c> {
    target: Target<'c>,
    buffered: Vec<Command<'static>>,
    time: Option<Timestamp>,
}

enum Target<'c> {
    Sqlite(&'c mut SqliteConnection),
    Server(&'c mut Session),
}

impl<'c> Connection<'c> {
    /// Wraps an SQLite connection.
    pub(crate) fn sqlite(connection: &'c mut SqliteConnection) -> Self {
        Self::new(Target::Sqlite(connection))
    }

    pub(super) fn server(session: &'c mut Session) -> Self {
        Self::new(Target::Server(session))
    }

    fn new(target: Target<'c>) -> Self {
        Self { target, buffered: Vec::new(), time: None }
    }
}

impl Connection<'_> {
    /// Returns the engine behind this connection.
    pub(crate) fn engine(&self) -> Engine {
        match &self.target {
            Target::Sqlite(_) => Engine::Sqlite,
            Target::Server(session) => session.engine(),
        }
    }

    /// Reborrows the connection for the duration of one transaction.
    ///
    /// # Panics
    ///
    /// Panics if writes are still buffered.
    pub(crate) fn reborrow(&mut self) -> Connection<'_> {
        assert!(self.buffered.is_empty(), "cannot reborrow a connection with buffered writes");
        match &mut self.target {
            Target::Sqlite(connection) => Connection::sqlite(connection),
            Target::Server(session) => Connection::server(session),
        }
    }

    /// Begins a transaction with the next request.
    pub(crate) async fn begin(&mut self) -> Result<(), sqlx::Error> {
        match &mut self.target {
            Target::Sqlite(_) => self.buffered.insert(0, Command::plain(BEGIN_SQLITE)),
            Target::Server(session) => session.begin(),
        }
        Ok(())
    }

    /// Sends the buffered writes and commits.
    pub(crate) async fn commit(&mut self) -> Result<(), CommitError> {
        self.run(vec![Command::plain(COMMIT)]).await.map(drop)
    }

    /// Discards buffered writes and rolls back.
    pub(crate) async fn rollback(&mut self) -> Result<(), sqlx::Error> {
        let unsent = std::mem::take(&mut self.buffered);
        match &mut self.target {
            Target::Sqlite(_) if unsent.first().is_some_and(|command| command.template == BEGIN_SQLITE) => Ok(()),
            Target::Sqlite(_) => self.execute_raw("ROLLBACK").await,
            Target::Server(session) => session.rollback().await,
        }
    }

    /// Reads the database's clock with the next request.
    pub(crate) fn request_time(&mut self) {
        self.buffer(Command::plain(SELECT_NOW));
    }

    /// Returns the result of [`Connection::request_time`], once a request has been sent.
    pub(crate) fn time(&self) -> Option<Timestamp> {
        self.time
    }

    /// Buffers a write whose result is not needed.
    pub(crate) async fn write(&mut self, sql: &'static str, values: Values) -> Result<(), sqlx::Error> {
        self.buffer(Command::new(sql, values));
        Ok(())
    }

    /// Buffers a compare-and-swap. Unless it matches exactly `rows` rows, its request stops there with a conflict.
    pub(crate) async fn write_expecting(
        &mut self,
        sql: &'static str,
        values: Values,
        rows: usize,
    ) -> Result<(), sqlx::Error> {
        self.buffer(Command { expected_rows: Some(rows), ..Command::new(sql, values) });
        Ok(())
    }

    pub(super) fn buffer(&mut self, command: Command<'static>) {
        self.buffered.push(command);
    }

    /// Sends the buffered statements, if there are any.
    pub(crate) async fn flush(&mut self) -> Result<(), sqlx::Error> {
        Ok(self.run(Vec::new()).await.map(drop)?)
    }

    /// Executes a script verbatim. It must not contain stored data, because its errors are not redacted.
    pub(crate) async fn execute_raw(&mut self, sql: &str) -> Result<(), sqlx::Error> {
        self.flush().await?;
        match &mut self.target {
            Target::Sqlite(connection) => connection.execute(sqlx::raw_sql(AssertSqlSafe(sql))).await.map(drop),
            Target::Server(session) => session.execute_raw(sql.to_owned()).await,
        }
    }

    /// Executes a statement and returns the number of matched rows, whether or not they changed.
    pub(crate) async fn execute(&mut self, sql: &str, values: Values) -> Result<u64, sqlx::Error> {
        Ok(self.run(vec![Command::new(sql, values)]).await?.pop().unwrap_or_default().affected)
    }

    /// Returns all rows of a query.
    pub(crate) async fn fetch_all(&mut self, sql: &str, values: Values) -> Result<Vec<Row>, sqlx::Error> {
        Ok(self.run(vec![Command::new(sql, values)]).await?.pop().unwrap_or_default().rows)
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

    /// Sends the buffer followed by `commands`, and returns the output of each of `commands`.
    ///
    /// The future is boxed to keep the state of three drivers out of every caller's future.
    pub(super) fn run<'a>(&'a mut self, commands: Vec<Command<'a>>) -> BoxFuture<'a, Result<Vec<Output>, CommitError>> {
        Box::pin(async move {
            let mut all: Vec<Command<'a>> = std::mem::take(&mut self.buffered);
            let (buffered, clock) = (all.len(), all.iter().rposition(|command| command.template == SELECT_NOW));
            all.extend(commands);
            let mut outputs = match &mut self.target {
                Target::Sqlite(connection) => run_sqlite(connection, all).await?,
                Target::Server(session) => session.run(all).await?,
            };
            if let Some(row) = clock.and_then(|index| outputs[index].rows.first()) {
                self.time = Some(row.read().map_err(CommitError::DuringCommit)?);
            }
            outputs.drain(..buffered);
            Ok(outputs)
        })
    }
}

/// Executes `commands` as a few scripts.
///
/// The driver caches a script by its whole text. Batched statements therefore go one per script: their combinations of
/// sizes would rarely repeat, and preparing one costs more than executing it.
async fn run_sqlite(
    connection: &mut SqliteConnection,
    mut commands: Vec<Command<'_>>,
) -> Result<Vec<Output>, CommitError> {
    let mut outputs = Vec::with_capacity(commands.len());
    let joins = |pair: &[Command<'_>]| {
        pair[0].template == BEGIN_SQLITE || pair[1].template == COMMIT || !(pair[0].is_sized || pair[1].is_sized)
    };
    while outputs.len() < commands.len() {
        let rest = &mut commands[outputs.len()..];
        let count = 1 + rest.windows(2).take(SQLITE_SCRIPT_MAX - 1).take_while(|pair| joins(pair)).count();
        outputs.extend(run_script(connection, &mut rest[..count]).await?);
    }
    Ok(outputs)
}

/// Sends `commands` to the driver thread as one list of prepared statements.
async fn run_script(
    connection: &mut SqliteConnection,
    commands: &mut [Command<'_>],
) -> Result<Vec<Output>, CommitError> {
    let (mut sql, mut values) = (String::new(), Values::default());
    for command in commands.iter_mut() {
        command.render(&mut sql, Engine::Sqlite).map_err(CommitError::BeforeCommit)?;
        values.append(std::mem::take(&mut command.values));
        if let Some(rows) = command.expected_rows {
            values.push(rows as u64);
        }
    }
    let stream = connection.fetch_many(sqlx::query_with(AssertSqlSafe(sql), values.into_sqlite()));
    Response::read(stream, SqliteQueryResult::rows_affected, Row::Sqlite).await.into_outputs(Engine::Sqlite, commands)
}

/// Returns the database's time, or `None` if leases use the host's clock (always the case on SQLite).
pub(crate) async fn database_now(
    connection: &mut Connection<'_>,
    lease_clock: LeaseClock,
) -> Result<Option<Timestamp>, sqlx::Error> {
    match (connection.engine(), lease_clock) {
        (Engine::Sqlite, _) | (_, LeaseClock::Host) => Ok(None),
        (_, LeaseClock::Database) => connection.read_one(SELECT_NOW, values![]).await.map(Some),
    }
}
