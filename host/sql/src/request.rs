//! A *request* is a list of [`Command`]s that travel to the database in one round trip. None takes effect after one has
//! failed. This module renders commands for each engine, and matches the results and errors back to them.
//!
//! A command can demand an exact row count, which is how a compare-and-swap stops its transaction without a further
//! round trip. SQL has no assertions, so the rendered check provokes an unrelated error: an integer overflow, or an
//! invalid cast on PostgreSQL. [`Command::explain`] recognizes that error and reports a conflict instead. The *guard*,
//! which checks that the server is still the primary, works in the same way.

use std::borrow::Cow;

use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use sqlx::Either;
use sqlx::sqlite::SqliteArguments;

use crate::dialect::Engine;
use crate::error::{Class, SqlError};
use crate::postgres_types::Parameters;
use crate::query::Query;
use crate::row::{Row, Rows};
use crate::values::Value;

/// Value bytes at which a request is split, to bound memory use and stay within the server's packet limit.
pub(crate) const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;

/// One statement of a request.
pub(crate) enum Command<'a> {
    /// Begins a transaction on SQLite. A server's session does this by itself.
    Begin,
    Commit,
    /// A statement with which a session sets itself up.
    Setup(&'a str),
    /// A statement that fails if the server is not the primary.
    Guard(Query),
    /// The first read of a transaction on PostgreSQL. The session can make its guard a condition of this query, which
    /// saves a statement.
    Opening {
        query: Query,
        guard: Option<Box<Query>>,
    },
    Query {
        query: Query,
        /// Number of rows that the statement must match.
        expected_rows: Option<usize>,
    },
}

impl Command<'_> {
    /// Returns the commands for `queries`, merged into batches of bounded size.
    pub(crate) fn from_queries(queries: impl IntoIterator<Item = Query>) -> Vec<Self> {
        let mut commands = Vec::new();
        let mut bytes = 0;
        for query in queries {
            let size = query.encoded_size();
            match commands.last_mut() {
                Some(Self::Query { query: batch, .. })
                    if batch.can_merge(&query) && bytes + size <= REQUEST_BYTES_MAX =>
                {
                    batch.merge(query);
                    bytes += size;
                }
                _ => {
                    commands.push(Self::Query { query, expected_rows: None });
                    bytes = size;
                }
            }
        }
        commands
    }

    /// Returns the statement as it was written. It contains no data.
    pub(crate) fn text(&self) -> &str {
        match self {
            Self::Begin => "BEGIN IMMEDIATE",
            Self::Commit => "COMMIT",
            Self::Setup(text) => text,
            Self::Guard(query) | Self::Opening { query, .. } | Self::Query { query, .. } => query.text(),
        }
    }

    /// Returns the query, unless the command is fixed text.
    pub(crate) fn query(&self) -> Option<&Query> {
        match self {
            Self::Guard(query) | Self::Opening { query, .. } | Self::Query { query, .. } => Some(query),
            Self::Begin | Self::Commit | Self::Setup(_) => None,
        }
    }

    /// Returns the approximate size in bytes.
    pub(crate) fn encoded_size(&self) -> usize {
        self.text().len() + if let Self::Query { query, .. } = self { query.encoded_size() } else { 0 }
    }

    /// Returns `true` for a write that may create work, unlike a heartbeat. Hosts poll less often while there are none.
    pub(crate) fn is_change(&self) -> bool {
        matches!(self, Self::Query { query, .. } if query.is_change())
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self, Self::Query { query, .. } if query.is_write())
    }

    /// Returns `true` for a query that was composed from optional filters, which PostgreSQL must plan for its values.
    pub(crate) fn is_search(&self) -> bool {
        matches!(self, Self::Query { query, .. } if query.is_search())
    }

    /// Returns `true` for a statement of the session that has neither a plan nor a result, such as `BEGIN`.
    pub(crate) fn is_utility(&self) -> bool {
        match self {
            Self::Begin | Self::Commit => true,
            Self::Setup(text) => !text.starts_with("SELECT"),
            Self::Guard(_) | Self::Opening { .. } | Self::Query { .. } => false,
        }
    }

    pub(crate) fn is_batched(&self) -> bool {
        matches!(self, Self::Query { query, .. } if query.is_batched())
    }

    pub(crate) fn expected_rows(&self) -> Option<usize> {
        match self {
            Self::Query { expected_rows, .. } => *expected_rows,
            Self::Begin | Self::Commit | Self::Setup(_) | Self::Guard(_) | Self::Opening { .. } => None,
        }
    }

    /// Returns `true` if a second statement checks the row count. On PostgreSQL, the check is part of the statement.
    fn has_separate_check(&self, engine: Engine) -> bool {
        self.expected_rows().is_some() && engine != Engine::Postgres
    }

    /// Appends the SQL for the MySQL family.
    ///
    /// No engine has an assertion in plain SQL, so a wrong row count provokes an unrelated error, which
    /// [`Command::explain`] recognizes.
    pub(crate) fn render(&self, sql: &mut String, engine: Engine) {
        match self.query() {
            Some(query) => query.render(sql, engine),
            None => sql.push_str(self.text()),
        }
        sql.push(';');
        if let Some(rows) = self.expected_rows() {
            sql.push_str(&format!("SELECT 9223372036854775807 + (ROW_COUNT() <> {rows});"));
        }
    }

    /// Like [`Command::render`], for PostgreSQL. Returns the values for the placeholders.
    pub(crate) fn bind(&self, sql: &mut String) -> Parameters<'_> {
        let mut parameters = Parameters::default();
        if self.expected_rows().is_some() {
            sql.push_str("WITH matched_rows AS (");
        }
        match self {
            Self::Opening { query, guard: Some(guard) } => {
                // The condition depends on no row, so it is evaluated once, before any is read.
                sql.push_str("SELECT * FROM (");
                query.bind(sql, &mut parameters);
                sql.push_str(") AS opening WHERE (");
                guard.bind(sql, &mut parameters);
                sql.push_str(") IS NOT NULL");
            }
            Self::Guard(query) | Self::Opening { query, .. } | Self::Query { query, .. } => {
                query.bind(sql, &mut parameters)
            }
            Self::Begin | Self::Commit | Self::Setup(_) => sql.push_str(self.text()),
        }
        if let Some(rows) = self.expected_rows() {
            sql.push_str(" RETURNING 1) SELECT ('concurrent change, matched ' || count(*))::int8 FROM matched_rows");
            sql.push_str(" HAVING count(*) <> ");
            parameters.push(sql, Cow::Owned(rows.into()));
        }
        sql.push(';');
        parameters
    }

    /// Like [`Command::render`], for SQLite. Adds the values to `arguments`.
    pub(crate) fn prepare(&self, sql: &mut String, arguments: &mut SqliteArguments) {
        if let Some(query) = self.query() {
            let (text, values) = query.for_sqlite();
            sql.push_str(text);
            values.for_each(|value| value.cloned().unwrap_or(Value::NULL).bind(arguments));
        } else {
            sql.push_str(self.text());
        }
        sql.push(';');
        if let Some(rows) = self.expected_rows() {
            sql.push_str("SELECT abs(-9223372036854775807 - (changes() <> ?));");
            Value::from(rows).bind(arguments);
        }
    }

    /// Converts the error of this command: recognizes the errors that guards and row count checks provoke, and redacts
    /// the others. `completed` is 1 if the command's own statement succeeded and its separate check failed, and
    /// otherwise 0.
    fn explain(&self, engine: Engine, completed: usize, error: SqlError) -> SqlError {
        // A guard fails with MySQL's integer overflow or PostgreSQL's division by zero.
        if matches!(self, Self::Guard(_) | Self::Opening { guard: Some(_), .. })
            && matches!(error.code(), Some("1690" | "22012"))
        {
            return SqlError::new(Class::NotPrimary, "the server is read-only or no longer the primary");
        }
        // OceanBase quotes a duplicate binary key as raw bytes, and the driver then cannot decode the error or its
        // code. Whatever the error was, it has stopped the request before its commit, so a retry is safe.
        if self.is_write() && error.is_unreadable() {
            return SqlError::new(
                Class::Conflict,
                format!("probably a duplicate key in `{:.120}`: {error}", self.text()),
            );
        }
        let in_check = completed == usize::from(self.has_separate_check(engine));
        // These are the codes of the overflow on SQLite and on MySQL, and of the invalid cast on PostgreSQL.
        let is_provoked = in_check && error.code() == Some(engine.select("1", "1690", "22P02"));
        let unmet_rows = if is_provoked { self.expected_rows() } else { None };
        match unmet_rows {
            Some(rows) if engine == Engine::Sqlite => self.row_count_error(rows),
            Some(rows) => SqlError::new(Class::Conflict, self.describe_mismatch(rows)),
            None if engine == Engine::Sqlite => error,
            // A server's message may quote stored data, so it is replaced unless the statement has none. The MySQL
            // family receives the whole request as one text, and so could quote a later statement even then.
            None if engine == Engine::Postgres && matches!(self, Self::Setup(_)) => error.in_statement(self.text()),
            None => error.redact(self.text()),
        }
    }

    /// Returns SQLite's error for a statement that did not match `rows` rows. SQLite has only one writer, so this is
    /// not a conflict: a retry would fail again.
    pub(crate) fn row_count_error(&self, rows: usize) -> SqlError {
        SqlError::new(Class::RowCount, self.describe_mismatch(rows))
    }

    fn describe_mismatch(&self, rows: usize) -> String {
        format!("concurrent modification: expected {rows} rows in `{:.120}`", self.text())
    }
}

/// The result of one statement.
#[derive(Default)]
pub(crate) struct Output {
    pub(crate) rows: Vec<Row>,
    pub(crate) affected: u64,
}

impl Output {
    /// Returns the rows of all `outputs`.
    pub(crate) fn rows(outputs: Vec<Self>) -> Rows {
        Rows(outputs.into_iter().flat_map(|output| output.rows).collect())
    }
}

/// Error of a request that may have contained a commit.
#[derive(Debug)]
pub enum CommitError {
    /// A statement failed before the commit. Nothing was committed.
    BeforeCommit(SqlError),
    /// The commit failed, or the connection did after the commit was sent. The outcome is unknown.
    DuringCommit(SqlError),
}

impl From<CommitError> for SqlError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::BeforeCommit(error) | CommitError::DuringCommit(error) => error,
        }
    }
}

/// The outputs of the statements that completed, and the error that stopped the others.
pub(crate) struct Response {
    pub(crate) outputs: Vec<Output>,
    pub(crate) error: Option<SqlError>,
}

impl Response {
    /// Returns the response to a request that was given up after it had been sent.
    pub(crate) fn failed(error: SqlError) -> Self {
        Self { outputs: Vec::new(), error: Some(error) }
    }

    /// Reads a driver's stream, in which the rows of each statement are followed by its summary.
    pub(crate) async fn read<S, R>(
        mut stream: BoxStream<'_, Result<Either<S, R>, sqlx::Error>>,
        affected: fn(&S) -> u64,
        row: fn(R) -> Row,
    ) -> Self {
        let mut outputs = Vec::new();
        let mut rows = Vec::new();
        loop {
            match stream.try_next().await {
                Ok(Some(Either::Left(summary))) => {
                    outputs.push(Output { rows: std::mem::take(&mut rows), affected: affected(&summary) });
                }
                Ok(Some(Either::Right(next))) => rows.push(row(next)),
                end => return Self { outputs, error: end.err().map(SqlError::from) },
            }
        }
    }

    /// Returns all rows, or the error as the server worded it.
    pub(crate) fn into_rows(self) -> Result<Rows, SqlError> {
        self.error.map_or_else(|| Ok(Output::rows(self.outputs)), Err)
    }

    /// Returns exactly one output for each of the `commands` that were sent.
    pub(crate) fn into_outputs(self, engine: Engine, commands: &[Command<'_>]) -> Result<Vec<Output>, CommitError> {
        let mut outputs = self.outputs.into_iter();
        let mut matched = Vec::with_capacity(commands.len());
        // A command with a separate check has two outputs, and has completed only if both are there.
        for command in commands {
            let has_check = command.has_separate_check(engine);
            if outputs.len() <= usize::from(has_check) {
                break;
            }
            matched.extend(outputs.next());
            if has_check {
                outputs.next();
            }
        }
        let failed = commands.get(matched.len());
        let error = match (self.error, failed) {
            (None, None) if outputs.len() == 0 => return Ok(matched),
            (None, _) => SqlError::new(Class::Disconnected, "the results do not match the statements"),
            (Some(error), Some(command)) => command.explain(engine, outputs.len(), error),
            (Some(error), None) => error.redact(Command::Commit.text()),
        };
        let commit = commands.iter().position(|command| matches!(command, Command::Commit));
        // Nothing was committed if the request had no commit, or if the server reported the failure of an earlier
        // statement. After a lost connection, the server may have gone on to commit.
        if commit.is_none_or(|commit| matched.len() < commit && error.class() != Class::Disconnected) {
            return Err(CommitError::BeforeCommit(error));
        }
        // These codes mean that TiKV or PD, the storage and the coordinator of TiDB, has timed out. During the commit
        // itself, a retry could apply the transaction twice, so the error must not look like a conflict.
        let timed_out = error.code().is_some_and(|code| matches!(code.parse::<u16>(), Ok(9001..=9005)));
        Err(CommitError::DuringCommit(if timed_out {
            SqlError::new(Class::Unavailable, error.to_string())
        } else {
            error
        }))
    }
}
