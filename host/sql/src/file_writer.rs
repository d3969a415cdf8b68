//! The connection of SQLite's only writer, which executes statements on the calling thread.
//!
//! sqlx gives each connection a thread, and sends it every statement and every row through a channel. The writer has a
//! thread of its own already, and those hand-offs would cost it more than its statements do. So sqlx only opens and
//! closes this connection, and rusqlite executes on it.

use std::sync::Arc;

use forebay_platform::env;
use parking_lot::Mutex;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Statement, ToSql};

use crate::connection::Connection;
use crate::error::{Class, SqlError};
use crate::query::Query;
use crate::request::{Command, CommitError, Output};
use crate::row::Row;
use crate::schema::{FileConnection, STATEMENTS_MAX, Switch};
use crate::values::Value;

/// The writer's connection. Its requests block the calling thread.
pub struct FileWriter {
    /// Declared first, so that its statements are finalized before `owner` closes the handle. The mutex is never locked,
    /// and only makes the type `Sync`.
    borrowed: Mutex<rusqlite::Connection>,
    owner: FileConnection,
}

impl FileWriter {
    /// Gives `owner` the settings of the store's writer.
    ///
    /// Its commits then neither sync nor checkpoint. The store's `durability` and `wal_checkpoint` do that in the
    /// background, so that the only connection that writes does not have to wait for the disk.
    ///
    /// A cache of 8 MiB holds the upper levels and the rightmost pages of every index. A larger one is slower, because
    /// in a database below 1 GiB, SQLite walks the whole cache after each commit that has reordered pages.
    ///
    /// # Errors
    ///
    /// Fails if SQLite rejects a setting or cannot open the WAL.
    pub async fn new(mut owner: FileConnection) -> Result<Self, SqlError> {
        env::threaded(owner.enable(Switch::StableQueryPlans)).await?;
        // The last statement opens the WAL.
        let settings = "PRAGMA synchronous = NORMAL; PRAGMA wal_autocheckpoint = 0;
            PRAGMA cache_size = -8192; PRAGMA schema_version";
        owner.connection().execute_raw(settings).await?;
        let borrowed = {
            let mut handle = env::threaded(owner.0.lock_handle()).await?;
            // SAFETY: the handle stays open until `owner` is closed, which is after `borrowed` is dropped. sqlx's thread
            // uses it only for requests to `owner`, and that is private to this type, which makes none.
            #[expect(unsafe_code, reason = "sqlx cannot execute a statement on the calling thread")]
            unsafe { rusqlite::Connection::from_handle(handle.as_raw_handle().as_ptr()) }?
        };
        borrowed.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
        Ok(Self { borrowed: Mutex::new(borrowed), owner })
    }

    /// Borrows the connection to send statements.
    pub fn connection(&mut self) -> Connection<'_> {
        Connection::writer(self)
    }

    /// Closes the connection.
    ///
    /// # Errors
    ///
    /// Fails as [`FileConnection::close`] does.
    pub async fn close(self) -> Result<(), SqlError> {
        drop(self.borrowed);
        self.owner.close().await
    }

    pub(crate) fn execute_raw(&mut self, sql: &str) -> Result<(), SqlError> {
        Ok(self.borrowed.get_mut().execute_batch(sql)?)
    }

    /// Executes `commands` in order, until one fails.
    pub(crate) fn run(&mut self, commands: &[Command<'_>]) -> Result<Vec<Output>, CommitError> {
        let outputs = commands.iter().map(|command| {
            self.execute(command).map_err(match command {
                Command::Commit => CommitError::DuringCommit,
                _ => CommitError::BeforeCommit,
            })
        });
        outputs.collect()
    }

    fn execute(&mut self, command: &Command<'_>) -> Result<Output, SqlError> {
        let connection = self.borrowed.get_mut();
        let Some(query) = command.query() else {
            connection.prepare_cached(command.text())?.raw_execute()?;
            return Ok(Output::default());
        };
        let (sql, values) = query.for_sqlite();
        let mut statement = connection.prepare_cached(sql)?;
        for (position, value) in (1..).zip(values) {
            // The rows that pad a batch stay unbound, and so are NULL.
            if let Some(value) = value {
                statement.raw_bind_parameter(position, value)?;
            }
        }
        let rows = read_rows(query, &mut statement)?;
        let affected = if statement.readonly() { 0 } else { connection.changes() };
        match command.expected_rows() {
            Some(expected) if expected as u64 != affected => Err(command.row_count_error(expected)),
            _ => Ok(Output { rows, affected }),
        }
    }
}

fn read_rows(query: &Query, statement: &mut Statement<'_>) -> rusqlite::Result<Vec<Row>> {
    let mut rows = Vec::new();
    let mut cursor = statement.raw_query();
    while let Some(row) = cursor.next()? {
        let names = query.sqlite_columns(|| row.as_ref().column_names().map(Box::from).collect());
        let mut values = Vec::with_capacity(names.len());
        for index in 0..names.len() {
            values.push(match row.get_ref(index)? {
                ValueRef::Null => Value::NULL,
                ValueRef::Integer(number) => Value::Integer(number),
                ValueRef::Real(number) => Value::Text(number.to_string()),
                // Text is checked when it is decoded, where an error fails only the request that needs it.
                ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
            });
        }
        rows.push(Row::Writer(WriterRow { names: Arc::clone(names), values }));
    }
    Ok(rows)
}

/// A row of a statement's result.
pub struct WriterRow {
    pub(crate) names: Arc<[Box<str>]>,
    pub(crate) values: Vec<Value>,
}

impl ToSql for Value {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(match self {
            Self::Null(_) => ValueRef::Null,
            Self::Integer(number) => ValueRef::Integer(*number),
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::Blob(bytes) => ValueRef::Blob(bytes),
        }))
    }
}

impl From<rusqlite::Error> for SqlError {
    fn from(error: rusqlite::Error) -> Self {
        match error {
            rusqlite::Error::SqliteFailure(error, Some(message)) => Self::from_sqlite(error.extended_code, &message),
            rusqlite::Error::SqliteFailure(error, None) => Self::from_sqlite(error.extended_code, &error.to_string()),
            other => Self::new(Class::Other, other.to_string()),
        }
    }
}
