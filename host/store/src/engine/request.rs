//! Several statements that travel to the database in one round trip. Every engine stops at the first one that fails.

use std::borrow::Cow;

use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use sqlx::Either;

use super::dialect::Engine;
use super::errors::{self, Class};
use super::row::Row;
use super::template;
use super::values::Values;

pub(super) const COMMIT: &str = "COMMIT";

/// A template with its values.
pub(super) struct Command<'a> {
    pub(super) template: Cow<'a, str>,
    pub(super) values: Values,
    /// Number of rows that the statement must match.
    pub(super) expected_rows: Option<usize>,
    /// Whether the template is one of the sizes of a batched SQLite statement. These are already expanded.
    pub(super) is_sized: bool,
}

impl<'a> Command<'a> {
    pub(super) fn new(template: impl Into<Cow<'a, str>>, values: Values) -> Self {
        Self { template: template.into(), values, expected_rows: None, is_sized: false }
    }

    pub(super) fn plain(template: &'a str) -> Self {
        Self::new(template, Values::default())
    }

    /// Returns `true` if a second statement checks the row count.
    fn has_separate_check(&self, engine: Engine) -> bool {
        self.expected_rows.is_some() && engine != Engine::Postgres
    }

    /// Appends the SQL. No engine has an assertion in plain SQL, so a wrong row count provokes an unrelated error,
    /// which [`Command::explain`] recognizes.
    pub(super) fn render(&self, sql: &mut String, engine: Engine) -> Result<(), sqlx::Error> {
        let Some(rows) = self.expected_rows else {
            self.render_statement(sql, engine)?;
            sql.push(';');
            return Ok(());
        };
        sql.push_str(engine.select("", "", "WITH matched_rows AS ("));
        self.render_statement(sql, engine)?;
        let check = engine.select(
            ";SELECT abs(-9223372036854775807 - (changes() <> ?));",
            ";SELECT 9223372036854775807 + (ROW_COUNT() <> ?);",
            " RETURNING 1) SELECT ('concurrent change, matched ' || count(*))::int8 FROM matched_rows \
             HAVING count(*) <> ?;",
        );
        template::render(sql, engine, check, &[(rows as u64).into()])
    }

    fn render_statement(&self, sql: &mut String, engine: Engine) -> Result<(), sqlx::Error> {
        if self.is_sized {
            sql.push_str(&self.template);
            return Ok(());
        }
        template::render(sql, engine, &self.template, self.values.as_slice())
    }

    /// Converts an error that occurred after `completed` of this command's statements.
    fn explain(&self, engine: Engine, completed: usize, error: sqlx::Error) -> sqlx::Error {
        let in_check = completed == usize::from(self.has_separate_check(engine));
        let provoked = in_check && errors::code(&error).as_deref() == Some(engine.select("1", "1690", "22P02"));
        match self.expected_rows.filter(|_| provoked) {
            Some(rows) => {
                let message = format!("concurrent modification: expected {rows} rows in `{:.120}`", self.template);
                match engine {
                    // There is no other writer, so a retry would fail again.
                    Engine::Sqlite => sqlx::Error::AnyDriverError(message.into()),
                    Engine::MySql { .. } | Engine::Postgres => errors::detected(Class::Conflict, message),
                }
            }
            None if engine == Engine::Sqlite => error,
            None => errors::redact(error, &self.template),
        }
    }
}

/// The result of one statement.
#[derive(Default)]
pub(super) struct Output {
    pub(super) rows: Vec<Row>,
    pub(super) affected: u64,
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
    outputs: Vec<Output>,
    pub(super) error: Option<sqlx::Error>,
}

impl Response {
    /// Reads a driver's stream, in which the rows of each statement are followed by its summary.
    pub(super) async fn read<S, R>(
        mut stream: BoxStream<'_, Result<Either<S, R>, sqlx::Error>>,
        affected: fn(&S) -> u64,
        row: fn(R) -> Row,
    ) -> Self {
        let (mut outputs, mut rows) = (Vec::new(), Vec::new());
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
            (Some(error), None) => errors::redact(error, COMMIT),
        };
        let sent_commit = commands.last().is_some_and(|command| command.template == COMMIT);
        let stopped_early = matched.len() + 1 < commands.len() && errors::class(&error) != Class::Disconnected;
        if stopped_early || !sent_commit {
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
