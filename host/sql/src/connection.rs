//! The [`Connection`] through which the store sends its statements to any engine. It buffers statements until a result
//! is needed.
//!
//! `BEGIN` and buffered writes are sent, in order, with the next query or the commit, as one *request*. A transaction
//! that reads once and then writes therefore takes two round trips. On PostgreSQL, a transaction that writes in its
//! first request takes one more (see [`Session`]).
//!
//! A transaction can also have an *opening query*, which rides along with its first request. The `witness` module uses
//! it to read the database's clock, and to check that the database has not lost this host's earlier commits.

use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use futures_util::future::BoxFuture;
use sqlx::sqlite::{SqliteArguments, SqliteConnection, SqliteQueryResult};
use sqlx::{AssertSqlSafe, Executor as _};

pub use super::request::CommitError;
use crate::blocking_sqlite::BlockingSqlite;
use crate::dialect::Engine;
use crate::error::SqlError;
use crate::query;
use crate::query::Query;
use crate::request::{Command, Output, Response};
use crate::row::{FromRow, Row, Rows};
use crate::session::Session;

/// Maximum number of statements that SQLite prepares and caches as one.
const SQLITE_SCRIPT_MAX: usize = 16;

const SELECT_NOW: &str = "SELECT {now}";

/// The future of a request. It does not hold the iterator of queries, which would keep callers from being `Send`.
type Pending<'a, T> = BoxFuture<'a, Result<T, SqlError>>;

/// A borrowed connection. Dropping it discards buffered writes.
pub struct Connection<'c> {
    target: Target<'c>,
    buffered: Vec<Command<'static>>,
    /// The opening query, until it is sent.
    opening: Option<Query>,
    /// The result of the opening query, until the caller takes it.
    opening_rows: Rows,
    /// The database's clock, as the opening query has read it.
    time: Option<Timestamp>,
    has_sent_change: bool,
    /// If a test sets this, it receives the text of every statement that is sent.
    #[cfg(feature = "test-util")]
    pub sent: Option<Vec<String>>,
}

enum Target<'c> {
    /// A pooled connection has a flag that is set during each request. If the request is cancelled, the driver's thread
    /// carries on with it, and the flag stays set to tell the pool so.
    Sqlite(&'c mut SqliteConnection, Option<&'c mut bool>),
    Writer(&'c mut BlockingSqlite),
    Server(&'c mut Session),
}

impl<'c> Connection<'c> {
    /// Wraps an SQLite connection.
    pub(crate) fn sqlite(connection: &'c mut SqliteConnection) -> Self {
        Self::new(Target::Sqlite(connection, None))
    }

    /// Wraps an SQLite connection of the read pool.
    pub(crate) fn pooled(connection: &'c mut SqliteConnection, is_busy: &'c mut bool) -> Self {
        Self::new(Target::Sqlite(connection, Some(is_busy)))
    }

    pub(crate) fn writer(writer: &'c mut BlockingSqlite) -> Self {
        Self::new(Target::Writer(writer))
    }

    fn new(target: Target<'c>) -> Self {
        Self {
            target,
            buffered: Vec::new(),
            opening: None,
            opening_rows: Rows::default(),
            time: None,
            has_sent_change: false,
            #[cfg(feature = "test-util")]
            sent: None,
        }
    }
}

impl Session {
    /// Returns a connection that sends its statements through this session.
    pub fn connection(&mut self) -> Connection<'_> {
        Connection::new(Target::Server(self))
    }
}

impl Connection<'_> {
    /// Returns the engine behind this connection.
    pub fn engine(&self) -> Engine {
        match &self.target {
            Target::Sqlite(..) | Target::Writer(_) => Engine::Sqlite,
            Target::Server(session) => session.engine(),
        }
    }

    /// Reborrows the connection for the duration of one transaction.
    ///
    /// # Panics
    ///
    /// Panics if writes are still buffered.
    pub fn reborrow(&mut self) -> Connection<'_> {
        assert!(self.buffered.is_empty(), "cannot reborrow a connection with buffered writes");
        match &mut self.target {
            Target::Sqlite(connection, is_busy) => Connection::new(Target::Sqlite(connection, is_busy.as_deref_mut())),
            Target::Writer(writer) => Connection::writer(writer),
            Target::Server(session) => session.connection(),
        }
    }

    /// Begins a transaction with the next request.
    pub fn begin(&mut self) {
        match &mut self.target {
            Target::Sqlite(..) | Target::Writer(_) => self.buffered.insert(0, Command::Begin),
            Target::Server(session) => session.begin(),
        }
    }

    /// Sends the buffered writes and commits.
    ///
    /// # Errors
    ///
    /// [`CommitError::BeforeCommit`] if nothing was committed, and [`CommitError::DuringCommit`] if the outcome is
    /// unknown.
    pub async fn commit(&mut self) -> Result<(), CommitError> {
        // An opening query that has not been sent yet is dropped, because nothing reads its rows after the commit.
        self.opening = None;
        self.run(vec![Command::Commit]).await.map(drop)
    }

    /// Discards buffered writes and rolls back.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost or the database rejects the rollback. The buffer is discarded either way.
    pub async fn rollback(&mut self) -> Result<(), SqlError> {
        let unsent = std::mem::take(&mut self.buffered);
        self.opening = None;
        match &mut self.target {
            Target::Server(session) => session.rollback().await,
            // `BEGIN` was never sent, so there is nothing to roll back.
            _ if matches!(unsent.first(), Some(Command::Begin)) => Ok(()),
            _ => self.execute_raw("ROLLBACK").await,
        }
    }

    /// Sends `query` with the first request of the transaction that has just begun. It must return at least one row, with
    /// the database's clock in the column `database_now`.
    pub(crate) fn open_with(&mut self, query: Query) {
        self.opening = Some(query);
    }

    /// Returns the database's time, once the transaction's opening query has been sent. Only a transaction that has a
    /// [witness](crate::witness) has such a query.
    pub fn time(&self) -> Option<Timestamp> {
        self.time
    }

    /// Returns the rows of [`Connection::open_with`]. If there has been no request, the query is sent by itself, so that
    /// buffered writes still travel with the commit.
    pub(crate) async fn opening_rows(&mut self) -> Result<Rows, SqlError> {
        if self.opening.is_some() {
            let unsent = std::mem::take(&mut self.buffered);
            self.flush().await?;
            self.buffered = unsent;
        }
        Ok(std::mem::take(&mut self.opening_rows))
    }

    /// Returns `true` if a write other than [upkeep](Query::upkeep), such as a heartbeat, has been sent or buffered.
    /// Hosts poll less often while there are no such writes.
    pub fn has_changes(&self) -> bool {
        self.has_sent_change || self.buffered.iter().any(Command::is_change)
    }

    /// Buffers writes whose results are not needed.
    pub fn buffer(&mut self, queries: impl IntoIterator<Item = Query>) {
        self.buffered.extend(Command::from_queries(queries));
    }

    /// Buffers compare-and-swaps. Unless each query matches one row, the request stops there with a conflict.
    pub fn buffer_exact(&mut self, queries: impl IntoIterator<Item = Query>) {
        for mut command in Command::from_queries(queries) {
            if let Command::Query { query, expected_rows } = &mut command {
                *expected_rows = Some(query.rows());
            }
            self.buffered.push(command);
        }
    }

    /// Like [`Connection::buffer_exact`], for one query that must match `rows` rows.
    pub fn buffer_expecting(&mut self, query: Query, rows: usize) {
        self.buffered.push(Command::Query { query, expected_rows: Some(rows) });
    }

    /// Executes writes and returns the number of matched rows, whether or not they changed.
    ///
    /// # Errors
    ///
    /// Fails as [`Connection::flush`] does, for the buffered statements followed by `queries`.
    pub fn modify(&mut self, queries: impl IntoIterator<Item = Query>) -> Pending<'_, u64> {
        self.send(Command::from_queries(queries), |outputs| Ok(outputs.iter().map(|output| output.affected).sum()))
    }

    /// Returns the rows of `queries`, for the caller to decode.
    ///
    /// # Errors
    ///
    /// Fails as [`Connection::flush`] does, for the buffered statements followed by `queries`.
    pub fn query(&mut self, queries: impl IntoIterator<Item = Query>) -> Pending<'_, Rows> {
        self.send(Command::from_queries(queries), |outputs| Ok(Output::rows(outputs)))
    }

    /// Decodes all rows of `queries` as `T`.
    ///
    /// # Errors
    ///
    /// Fails as [`Connection::query`] does, or if a row cannot be decoded.
    pub fn query_all<T: FromRow<M>, M: 'static>(
        &mut self,
        queries: impl IntoIterator<Item = Query>,
    ) -> Pending<'_, Vec<T>> {
        self.send(Command::from_queries(queries), |outputs| Output::rows(outputs).all(T::from_row))
    }

    /// Decodes the first row of `query` as `T`, if there is one.
    ///
    /// # Errors
    ///
    /// Fails if a buffered statement or `query` does, or if the row cannot be decoded.
    pub async fn query_optional<T: FromRow<M>, M: 'static>(&mut self, query: Query) -> Result<Option<T>, SqlError> {
        self.query(query).await?.optional(T::from_row)
    }

    /// Decodes the first row of `query` as `T`.
    ///
    /// # Errors
    ///
    /// Fails as [`Connection::query_optional`] does, and with [`SqlError::no_row`] if there is no row.
    pub async fn query_one<T: FromRow<M>, M: 'static>(&mut self, query: Query) -> Result<T, SqlError> {
        self.query(query).await?.one(T::from_row)
    }

    /// Like [`Connection::run`], but leaves the buffer alone if there are no `commands`.
    fn send<T: 'static>(
        &mut self,
        commands: Vec<Command<'static>>,
        convert: fn(Vec<Output>) -> Result<T, SqlError>,
    ) -> Pending<'_, T> {
        Box::pin(async move { convert(if commands.is_empty() { Vec::new() } else { self.run(commands).await? }) })
    }

    /// Sends the buffered statements, if there are any.
    ///
    /// # Errors
    ///
    /// Fails if the connection or a statement does, which includes matching an unexpected number of rows. Earlier
    /// statements may have been executed.
    pub async fn flush(&mut self) -> Result<(), SqlError> {
        Ok(self.run(Vec::new()).await.map(drop)?)
    }

    /// Executes a script, such as a migration, without translating it. Its errors are not redacted.
    ///
    /// On PostgreSQL, the next query would commit a transaction that the script has begun. Use [`Connection::begin`].
    ///
    /// # Errors
    ///
    /// Fails if a buffered statement or the script does. Earlier statements may have been executed.
    pub async fn execute_raw(&mut self, sql: &'static str) -> Result<(), SqlError> {
        self.flush().await?;
        match &mut self.target {
            Target::Sqlite(connection, is_busy) => {
                Ok(request(is_busy, connection.execute(sqlx::raw_sql(sql))).await.map(drop)?)
            }
            Target::Writer(writer) => env::threaded(async { writer.execute_raw(sql) }).await,
            Target::Server(session) => session.execute_raw(sql.to_owned()).await,
        }
    }

    /// Sends a statement that was built at run time to a server, untranslated and ahead of any buffered writes. Does
    /// nothing on SQLite.
    pub(crate) async fn execute_on_server(&mut self, sql: String) -> Result<(), SqlError> {
        match &mut self.target {
            Target::Sqlite(..) | Target::Writer(_) => Ok(()),
            Target::Server(session) => session.execute_raw(sql).await,
        }
    }

    /// On a multi-primary cluster, all hosts must write to one node, the *writer node*. This renews that node's lease,
    /// and fails if the connection leads to another. A normal commit does so by itself, so this is for callers that
    /// manage transactions with raw SQL, such as migrations.
    pub(crate) async fn claim_writer_node(&mut self) -> Result<(), SqlError> {
        match &mut self.target {
            Target::Sqlite(..) | Target::Writer(_) => Ok(()),
            Target::Server(session) => session.claim_writer_node().await,
        }
    }

    /// Opens another session on the same server, or returns `None` on SQLite.
    pub(crate) async fn open_another(&mut self) -> Result<Option<Session>, SqlError> {
        match &mut self.target {
            Target::Sqlite(..) | Target::Writer(_) => Ok(None),
            Target::Server(session) => session.open_another().await.map(Some),
        }
    }

    /// Sends the buffer followed by `commands`, and returns the output of each of `commands`.
    ///
    /// The future is boxed to keep the state of three drivers out of every caller's future.
    pub(crate) fn run(&mut self, commands: Vec<Command<'static>>) -> BoxFuture<'_, Result<Vec<Output>, CommitError>> {
        Box::pin(async move {
            let mut all = std::mem::take(&mut self.buffered);
            let buffered = all.len();
            all.extend(commands);
            self.has_sent_change = self.has_sent_change || all.iter().any(Command::is_change);
            let opening = self.opening.take().map(|query| insert_opening(&mut all, query, self.engine()));
            #[cfg(feature = "test-util")]
            if let Some(sent) = &mut self.sent {
                sent.extend(all.iter().map(|command| command.text().to_owned()));
            }
            let mut outputs = match &mut self.target {
                Target::Sqlite(connection, is_busy) => request(is_busy, Box::pin(run_sqlite(connection, &all))).await?,
                // In a simulation, `threaded` lets other tasks run before and after, as they do beside the writer's thread.
                Target::Writer(writer) => env::threaded(async { writer.run(&all) }).await?,
                Target::Server(session) => session.run(all).await?,
            };
            if let Some(position) = opening {
                let rows = outputs.remove(position).rows;
                let time = rows.first().map(|row| row.get("database_now")).transpose();
                self.time = time.map_err(CommitError::BeforeCommit)?;
                self.opening_rows = Rows(rows);
            }
            outputs.drain(..buffered);
            Ok(outputs)
        })
    }
}

/// Adds the query of [`Connection::open_with`] to a request, and returns its position.
fn insert_opening(commands: &mut Vec<Command<'_>>, query: Query, engine: Engine) -> usize {
    if engine == Engine::Postgres {
        // The session fills in `guard`, its check that the server is still the primary, so the two share a statement.
        commands.insert(0, Command::Opening { query, guard: None });
        return 0;
    }
    // On the MySQL family, the first read fixes the snapshot of a transaction. The query goes last, so that it does not
    // fix the snapshot earlier than the caller's own statements would.
    commands.push(Command::Query { query, expected_rows: None });
    commands.len() - 1
}

/// Awaits the `response` of an SQLite connection's thread, and sets `is_busy` meanwhile.
async fn request<T>(is_busy: &mut Option<&mut bool>, response: BoxFuture<'_, T>) -> T {
    if let Some(is_busy) = is_busy {
        **is_busy = true;
    }
    let response = env::threaded(response).await;
    if let Some(is_busy) = is_busy {
        **is_busy = false;
    }
    response
}

/// Executes `commands` as a few scripts.
///
/// The driver caches a script by its whole text. A *batched* statement, into which several queries have been merged,
/// has a different text for each size. Such statements therefore go one per script: their combinations of sizes would
/// rarely repeat, and preparing one costs more than executing it.
async fn run_sqlite(connection: &mut SqliteConnection, commands: &[Command<'_>]) -> Result<Vec<Output>, CommitError> {
    let mut outputs = Vec::with_capacity(commands.len());
    while outputs.len() < commands.len() {
        let rest = &commands[outputs.len()..];
        let count = 1 + rest.windows(2).take(SQLITE_SCRIPT_MAX - 1).take_while(|pair| can_share_script(pair)).count();
        outputs.extend(run_script(connection, &rest[..count]).await?);
    }
    Ok(outputs)
}

/// Returns `true` if two adjacent commands may be in one script. Only `BEGIN` and `COMMIT` accompany a batched
/// statement.
fn can_share_script(pair: &[Command<'_>]) -> bool {
    matches!(pair, [Command::Begin, _] | [_, Command::Commit]) || !pair.iter().any(Command::is_batched)
}

/// Sends `commands` to the driver thread as one list of prepared statements.
async fn run_script(connection: &mut SqliteConnection, commands: &[Command<'_>]) -> Result<Vec<Output>, CommitError> {
    let mut sql = String::new();
    let mut arguments = SqliteArguments::default();
    commands.iter().for_each(|command| command.prepare(&mut sql, &mut arguments));
    let stream = connection.fetch_many(sqlx::query_with(AssertSqlSafe(sql), arguments));
    Response::read(stream, SqliteQueryResult::rows_affected, Row::Sqlite).await.into_outputs(Engine::Sqlite, commands)
}

/// Clock used for leases on a shared database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseClock {
    /// The database's clock, so that a host with a skewed clock cannot steal a lease.
    Database,
    /// The host's local clock. Suitable for a single host, and for tests that control time.
    Host,
}

/// Returns the database's time, or `None` if leases use the host's clock (always the case on SQLite).
///
/// # Errors
///
/// Fails if the query does, or a statement that was buffered before it.
pub async fn database_now(
    connection: &mut Connection<'_>,
    lease_clock: LeaseClock,
) -> Result<Option<Timestamp>, SqlError> {
    match (connection.engine(), lease_clock) {
        (Engine::Sqlite, _) | (_, LeaseClock::Host) => Ok(None),
        (_, LeaseClock::Database) => connection.query_one(query!(SELECT_NOW)).await.map(Some),
    }
}
