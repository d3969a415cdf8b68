//! Several statements that travel to the database in one round trip. Every engine stops at the first one that fails.

use std::borrow::Cow;

use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use sqlx::Either;
use sqlx::sqlite::SqliteArguments;

use super::dialect::Engine;
use super::errors::{self, Class};
use super::postgres::types::Parameters;
use super::row::{Row, Rows};
use super::sql::Query;
use super::values::Value;

/// Value bytes at which a request is split, to bound memory use and stay within the server's packet limit.
pub(super) const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;

/// One statement of a request.
pub(super) enum Command<'a> {
    /// Begins a transaction on SQLite. A server's session does this by itself.
    Begin,
    Commit,
    /// A statement with which a session sets itself up.
    Setup(&'a str),
    /// A statement that fails if the server is not the primary.
    Guard(Query),
    Query {
        query: Query,
        /// Number of rows that the statement must match.
        expected_rows: Option<usize>,
    },
}

impl Command<'_> {
    /// Returns the commands for `queries`, merged into batches of bounded size.
    pub(super) fn from_queries(queries: impl IntoIterator<Item = Query>) -> Vec<Self> {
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
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Begin => "BEGIN IMMEDIATE",
            Self::Commit => "COMMIT",
            Self::Setup(text) => text,
            Self::Guard(query) | Self::Query { query, .. } => query.text(),
        }
    }

    /// Returns the approximate size in bytes.
    pub(super) fn encoded_size(&self) -> usize {
        self.text().len() + if let Self::Query { query, .. } = self { query.encoded_size() } else { 0 }
    }

    pub(super) fn is_batched(&self) -> bool {
        matches!(self, Self::Query { query, .. } if query.is_batched())
    }

    pub(super) fn expected_rows(&self) -> Option<usize> {
        match self {
            Self::Query { expected_rows, .. } => *expected_rows,
            Self::Begin | Self::Commit | Self::Setup(_) | Self::Guard(_) => None,
        }
    }

    /// Returns `true` if a second statement checks the row count.
    fn has_separate_check(&self, engine: Engine) -> bool {
        self.expected_rows().is_some() && engine != Engine::Postgres
    }

    /// Appends the SQL for the MySQL family.
    ///
    /// No engine has an assertion in plain SQL, so a wrong row count provokes an unrelated error, which
    /// [`Command::explain`] recognizes.
    pub(super) fn render(&self, sql: &mut String, engine: Engine) {
        match self {
            Self::Guard(query) | Self::Query { query, .. } => query.render(sql, engine),
            Self::Begin | Self::Commit | Self::Setup(_) => sql.push_str(self.text()),
        }
        sql.push(';');
        if let Some(rows) = self.expected_rows() {
            sql.push_str(&format!("SELECT 9223372036854775807 + (ROW_COUNT() <> {rows});"));
        }
    }

    /// Like [`Command::render`], for PostgreSQL. Returns the values for the placeholders.
    pub(super) fn bind(&self, sql: &mut String) -> Parameters<'_> {
        let mut parameters = Parameters::default();
        if self.expected_rows().is_some() {
            sql.push_str("WITH matched_rows AS (");
        }
        match self {
            Self::Guard(query) | Self::Query { query, .. } => query.bind(sql, &mut parameters),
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

    /// Like [`Command::render`], for SQLite. Moves the values to `arguments`.
    pub(super) fn prepare(&mut self, sql: &mut String, arguments: &mut SqliteArguments) {
        match self {
            Self::Guard(query) | Self::Query { query, .. } => query.prepare(sql, arguments),
            Self::Begin | Self::Commit | Self::Setup(_) => sql.push_str(self.text()),
        }
        sql.push(';');
        if let Some(rows) = self.expected_rows() {
            sql.push_str("SELECT abs(-9223372036854775807 - (changes() <> ?));");
            Value::from(rows).bind(arguments);
        }
    }

    /// Converts an error that occurred after `completed` of this command's statements.
    fn explain(&self, engine: Engine, completed: usize, error: sqlx::Error) -> sqlx::Error {
        if matches!(self, Self::Guard(_)) && matches!(errors::code(&error).as_deref(), Some("1690" | "22012")) {
            return errors::detected(Class::NotPrimary, "the server is read-only or no longer the primary".to_owned());
        }
        let in_check = completed == usize::from(self.has_separate_check(engine));
        let provoked = in_check && errors::code(&error).as_deref() == Some(engine.select("1", "1690", "22P02"));
        match self.expected_rows().filter(|_| provoked) {
            Some(rows) if engine == Engine::Sqlite => self.row_count_error(rows),
            Some(rows) => errors::detected(Class::Conflict, self.describe_mismatch(rows)),
            None if engine == Engine::Sqlite => error,
            None => errors::redact(error, self.text()),
        }
    }

    /// Returns SQLite's error for a statement that did not match `rows` rows. It has no other writer, so this is not a
    /// conflict: a retry would fail again.
    pub(super) fn row_count_error(&self, rows: usize) -> sqlx::Error {
        sqlx::Error::AnyDriverError(self.describe_mismatch(rows).into())
    }

    fn describe_mismatch(&self, rows: usize) -> String {
        format!("concurrent modification: expected {rows} rows in `{:.120}`", self.text())
    }
}

/// The result of one statement.
#[derive(Default)]
pub(super) struct Output {
    pub(super) rows: Vec<Row>,
    pub(super) affected: u64,
}

impl Output {
    /// Returns the rows of all `outputs`.
    pub(super) fn rows(outputs: Vec<Self>) -> Rows {
        Rows(outputs.into_iter().flat_map(|output| output.rows).collect())
    }
}

/// Error of a request that may have contained a commit.
#[derive(Debug)]
pub(crate) enum CommitError {
    /// A statement failed before the commit. Nothing was committed.
    BeforeCommit(sqlx::Error),
    /// The commit failed, or the connection did after the commit was sent. The outcome is unknown.
    DuringCommit(sqlx::Error),
}

impl From<CommitError> for sqlx::Error {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::BeforeCommit(error) | CommitError::DuringCommit(error) => error,
        }
    }
}

/// The outputs of the statements that completed, and the error that stopped the others.
pub(super) struct Response {
    pub(super) outputs: Vec<Output>,
    pub(super) error: Option<sqlx::Error>,
}

impl Response {
    /// Returns the response to a request that was given up after it had been sent.
    pub(super) fn failed(error: sqlx::Error) -> Self {
        Self { outputs: Vec::new(), error: Some(error) }
    }

    /// Reads a driver's stream, in which the rows of each statement are followed by its summary.
    pub(super) async fn read<S, R>(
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
                end => return Self { outputs, error: end.err() },
            }
        }
    }

    /// Returns all rows, or the error as the server worded it.
    pub(super) fn into_rows(self) -> Result<Rows, sqlx::Error> {
        self.error.map_or_else(|| Ok(Output::rows(self.outputs)), Err)
    }

    /// Returns exactly one output for each of the `commands` that were sent.
    pub(super) fn into_outputs(self, engine: Engine, commands: &[Command<'_>]) -> Result<Vec<Output>, CommitError> {
        let mut outputs = self.outputs.into_iter();
        let mut matched = Vec::with_capacity(commands.len());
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
            (None, _) => sqlx::Error::Protocol("the results do not match the statements".to_owned()),
            (Some(error), Some(command)) => command.explain(engine, outputs.len(), error),
            (Some(error), None) => errors::redact(error, Command::Commit.text()),
        };
        let commit = commands.iter().position(|command| matches!(command, Command::Commit));
        if commit.is_none_or(|commit| matched.len() < commit && errors::class(&error) != Class::Disconnected) {
            return Err(CommitError::BeforeCommit(error));
        }
        // When TiKV or PD times out during the commit itself, a retry could apply the transaction twice.
        let timed_out = errors::code(&error).is_some_and(|code| matches!(code.parse::<u16>(), Ok(9001..=9005)));
        Err(CommitError::DuringCommit(if timed_out {
            errors::detected(Class::Unavailable, error.to_string())
        } else {
            error
        }))
    }
}
