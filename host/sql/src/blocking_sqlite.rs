//! Executes requests with rusqlite, on the calling thread. [`FileWriter`](crate::file_writer::FileWriter) says why.

use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Statement, ToSql};

use crate::error::{Class, SqlError};
use crate::query::Query;
use crate::request::{Command, CommitError, Output};
use crate::row::{Row, WriterRow};
use crate::values::Value;

/// An SQLite connection whose requests block the calling thread. The mutex is never locked, and only makes it `Sync`.
pub(crate) struct BlockingSqlite(Mutex<rusqlite::Connection>);

impl BlockingSqlite {
    pub(crate) fn new(connection: rusqlite::Connection) -> Self {
        Self(Mutex::new(connection))
    }

    pub(crate) fn execute_raw(&mut self, sql: &str) -> Result<(), SqlError> {
        Ok(self.0.get_mut().execute_batch(sql)?)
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
        let connection = self.0.get_mut();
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
