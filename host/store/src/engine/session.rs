//! An owned connection to a database server, which speaks only the text protocol.
//!
//! Invariants:
//! - After an error in a transaction, only a rollback is sent. MySQL would otherwise commit later statements one by
//!   one, and PostgreSQL would report success for a `COMMIT` that rolls back.
//! - A connection whose request was cancelled is never used again.

use std::sync::Arc;
use std::time::Duration;

use sqlx::mysql::{MySqlConnection, MySqlQueryResult};
use sqlx::postgres::{PgConnection, PgQueryResult};
use sqlx::{AssertSqlSafe, ConnectOptions as _, Connection as _, Executor as _};
use tokio::time::timeout;

use super::connection::Connection;
use super::dialect::Engine;
use super::errors::{self, Class};
use super::request::{Command, CommitError, Output, REQUEST_BYTES_MAX, Response};
use super::row::Row;
use super::url::{DatabaseUrl, Options};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How a session is set up, and what it adds to the caller's statements.
pub(super) struct SessionOptions {
    pub(super) url: DatabaseUrl,
    pub(super) engine: Engine,
    /// Sent after connecting. Empty on PostgreSQL, where a pooler may change the backend between transactions.
    pub(super) on_connect: Vec<String>,
    /// Starts a transaction.
    pub(super) on_begin: Vec<String>,
    /// Precedes a commit or a rollback.
    pub(super) on_end: Vec<String>,
    /// Precedes every request outside a transaction.
    pub(super) on_autocommit: Vec<String>,
    /// Size of the largest request that the server accepts.
    pub(super) packet_bytes: u64,
    /// Whether requests have no effects, and can be repeated if the connection turns out to be closed.
    pub(super) repeatable: bool,
    /// Time after which a request is abandoned together with its connection.
    pub(super) request_timeout: Duration,
}

impl SessionOptions {
    /// Returns options that keep the server's default settings.
    pub(super) fn new(url: &DatabaseUrl) -> Self {
        let engine = url.engine();
        let begin = if engine == Engine::Postgres { "BEGIN ISOLATION LEVEL READ COMMITTED" } else { "BEGIN" };
        Self {
            url: url.clone(),
            engine,
            on_connect: Vec::new(),
            on_begin: vec![begin.to_owned()],
            on_end: Vec::new(),
            on_autocommit: Vec::new(),
            packet_bytes: u64::MAX,
            repeatable: false,
            request_timeout: Duration::MAX,
        }
    }
}

enum Driver {
    MySql(MySqlConnection),
    Postgres(PgConnection),
}

impl Driver {
    async fn connect(options: &SessionOptions) -> Result<Self, sqlx::Error> {
        let connect = async {
            let mut driver = match options.url.options() {
                Options::MySql(options) => Self::MySql(options.connect().await?),
                Options::Postgres(options) => Self::Postgres(options.connect().await?),
            };
            if options.on_connect.is_empty() {
                return Ok(driver);
            }
            driver.send(options.on_connect.join(";")).await.error.map_or(Ok(driver), Err)
        };
        let timed_out = |_| std::io::Error::new(std::io::ErrorKind::TimedOut, "connection timed out");
        timeout(CONNECT_TIMEOUT, Box::pin(connect)).await.map_err(timed_out)?
    }

    async fn send(&mut self, sql: String) -> Response {
        let sql = sqlx::raw_sql(AssertSqlSafe(sql));
        match self {
            Self::MySql(connection) => {
                Response::read(connection.fetch_many(sql), MySqlQueryResult::rows_affected, Row::MySql).await
            }
            Self::Postgres(connection) => {
                Response::read(connection.fetch_many(sql), PgQueryResult::rows_affected, Row::Postgres).await
            }
        }
    }
}

/// State of the transaction on the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Open,
    Failed,
}

/// A connection to a database server.
pub(crate) struct Session {
    /// `None` once a request was cancelled or the connection failed.
    driver: Option<Driver>,
    options: Arc<SessionOptions>,
    state: State,
    /// Whether the next request starts a transaction.
    begins: bool,
    /// Whether the server refused a statement, as a former primary does after a failover.
    refused: bool,
}

impl Session {
    pub(super) async fn connect(options: Arc<SessionOptions>) -> Result<Self, sqlx::Error> {
        let driver = Some(Driver::connect(&options).await?);
        Ok(Self { driver, options, state: State::Idle, begins: false, refused: false })
    }

    pub(crate) fn connection(&mut self) -> Connection<'_> {
        Connection::server(self)
    }

    pub(crate) fn engine(&self) -> Engine {
        self.options.engine
    }

    pub(crate) async fn close(self) {
        let result = match self.driver {
            Some(Driver::MySql(connection)) => connection.close().await,
            Some(Driver::Postgres(connection)) => connection.close().await,
            None => Ok(()),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to close database connection");
        }
    }

    /// Returns `true` if the session can go back to a pool.
    pub(super) fn is_reusable(&self) -> bool {
        self.driver.is_some() && self.state == State::Idle && !self.begins && !self.refused
    }

    /// Starts a transaction with the next request. An unfinished one is rolled back.
    pub(super) fn begin(&mut self) {
        self.begins = true;
    }

    pub(super) async fn rollback(&mut self) -> Result<(), sqlx::Error> {
        self.begins = false;
        if self.state != State::Idle {
            let statements: Vec<&str> = self.options.on_end.iter().map(String::as_str).chain(["ROLLBACK"]).collect();
            self.execute_raw(statements.join(";")).await?;
            self.state = State::Idle;
        }
        Ok(())
    }

    pub(super) async fn execute_raw(&mut self, sql: String) -> Result<(), sqlx::Error> {
        self.round_trip(sql).await?.error.map_or(Ok(()), Err)
    }

    /// Executes `commands`, of which the last may be a commit, and returns the output of each.
    pub(super) async fn run(&mut self, commands: Vec<Command<'_>>) -> Result<Vec<Output>, CommitError> {
        if self.begins {
            self.rollback().await.map_err(CommitError::BeforeCommit)?;
            self.begins = true;
        } else if commands.is_empty() {
            return Ok(Vec::new());
        }
        let options = Arc::clone(&self.options);
        let prelude = match self.state {
            State::Idle if std::mem::take(&mut self.begins) => {
                self.state = State::Open;
                options.on_begin.as_slice()
            }
            State::Idle => options.on_autocommit.as_slice(),
            State::Open => &[],
            State::Failed => {
                let message = "the transaction has failed and must be rolled back".to_owned();
                return Err(CommitError::BeforeCommit(errors::detected(Class::Other, message)));
            }
        };
        let count = commands.len();
        let mut all: Vec<_> = prelude.iter().map(|sql| Command::Setup(sql)).collect();
        all.extend(commands);
        let commit = all.pop_if(|command| matches!(command, Command::Commit));
        let commits = commit.is_some();
        if commits {
            all.extend(options.on_end.iter().map(|sql| Command::Setup(sql)).chain(commit));
        }
        let result = self.send_all(&all).await;
        self.state = match (&result, self.state) {
            (Err(_), State::Open) => State::Failed,
            (Ok(_), State::Open) if !commits => State::Open,
            _ => State::Idle,
        };
        Ok(result?.into_iter().skip(prelude.len()).take(count).collect())
    }

    /// Sends `commands` in as few requests as their size allows.
    async fn send_all(&mut self, mut commands: &[Command<'_>]) -> Result<Vec<Output>, CommitError> {
        let mut outputs = Vec::with_capacity(commands.len());
        while !commands.is_empty() {
            let mut bytes = 0;
            let excess = commands.iter().position(|command| {
                bytes += command.encoded_size();
                bytes > REQUEST_BYTES_MAX
            });
            let (request, rest) = commands.split_at(excess.unwrap_or(commands.len()).max(1));
            let response = self.send(request).await.map_err(CommitError::BeforeCommit)?;
            outputs.extend(response.into_outputs(self.engine(), request)?);
            commands = rest;
        }
        Ok(outputs)
    }

    /// Sends one request. An `Err` means that it had no effect.
    async fn send(&mut self, commands: &[Command<'_>]) -> Result<Response, sqlx::Error> {
        let response = self.round_trip(self.render(commands)?).await?;
        if self.driver.is_some() || !self.options.repeatable || self.state != State::Idle {
            return Ok(response);
        }
        self.driver = Some(Driver::connect(&self.options).await?);
        self.round_trip(self.render(commands)?).await
    }

    fn render(&self, commands: &[Command<'_>]) -> Result<String, sqlx::Error> {
        let mut sql = String::new();
        commands.iter().for_each(|command| command.render(&mut sql, self.engine()));
        // The server would drop the connection, which fails the other requests of the group as well.
        if sql.len() as u64 + 1 >= self.options.packet_bytes {
            let message = format!("a request of {} bytes exceeds max_allowed_packet", sql.len());
            return Err(errors::detected(Class::Unstorable, message));
        }
        Ok(sql)
    }

    async fn round_trip(&mut self, sql: String) -> Result<Response, sqlx::Error> {
        // This future owns the driver, so cancelling it closes the connection.
        let mut driver = self.driver.take().ok_or_else(|| std::io::Error::from(std::io::ErrorKind::NotConnected))?;
        self.options.url.count_round_trip();
        let response = timeout(self.options.request_timeout, driver.send(sql)).await.map_err(std::io::Error::from)?;
        let class = response.error.as_ref().map(errors::class);
        self.refused |= class == Some(Class::Forbidden);
        self.driver = (class != Some(Class::Disconnected)).then_some(driver);
        Ok(response)
    }
}
