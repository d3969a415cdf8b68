//! A connection that reads a stopped SQLite store without changing its files, for [moving it](crate::transfer).
//!
//! That needs an option which sqlx cannot set before it first uses a connection. This one executes statements on the
//! calling thread, through rusqlite.

use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::params_from_iter;
use rusqlite::types::{ToSqlOutput, ValueRef};

use crate::error::{SqlError, corrupt};
use crate::request::{Command, CommitError, Output};
use crate::row::{InlineRow, Row};
use crate::values::Value;

/// A connection that blocks its caller.
pub struct InlineConnection(
    // Never locked. It only makes the type `Sync`, like the other connections.
    pub(crate) Mutex<rusqlite::Connection>,
);

impl InlineConnection {
    /// Executes a script, and discards its rows.
    ///
    /// # Errors
    ///
    /// Returns the error of the first statement that fails. Those before it have been executed.
    pub fn execute_raw(&mut self, sql: &str) -> Result<(), SqlError> {
        Ok(self.0.get_mut().execute_batch(sql)?)
    }

    /// Executes `commands` up to the first that fails, and returns the output of each.
    pub(crate) fn run(&mut self, commands: &[Command<'_>]) -> Result<Vec<Output>, CommitError> {
        let execute = |command| {
            self.execute(command).map_err(|error| match command {
                Command::Commit => CommitError::DuringCommit(error),
                _ => CommitError::BeforeCommit(error),
            })
        };
        commands.iter().map(execute).collect()
    }

    fn execute(&mut self, command: &Command<'_>) -> Result<Output, SqlError> {
        let connection = self.0.get_mut();
        let mut output = Output::default();
        let (Command::Guard(query) | Command::Query { query, .. }) = command else {
            connection.prepare_cached(command.text())?.raw_execute()?;
            return Ok(output);
        };
        let (sql, values) = query.for_sqlite();
        let mut statement = connection.prepare_cached(sql)?;
        let names: Arc<[String]> = statement.column_names().into_iter().map(String::from).collect();
        let mut rows = statement.query(params_from_iter(values.map(parameter)))?;
        while let Some(row) = rows.next()? {
            output.rows.push(Row::Inline(read(row, &names)?));
        }
        Ok(output)
    }
}

fn parameter(value: Option<&Value>) -> ToSqlOutput<'_> {
    ToSqlOutput::Borrowed(match value {
        None | Some(Value::Null(_)) => ValueRef::Null,
        Some(Value::Integer(number)) => ValueRef::Integer(*number),
        Some(Value::Text(text)) => ValueRef::Text(text.as_bytes()),
        Some(Value::Blob(bytes)) => ValueRef::Blob(bytes),
    })
}

fn read(row: &rusqlite::Row<'_>, names: &Arc<[String]>) -> Result<InlineRow, SqlError> {
    let mut values = Vec::with_capacity(names.len());
    for index in 0..names.len() {
        values.push(match row.get_ref(index)? {
            ValueRef::Null => Value::NULL,
            ValueRef::Integer(number) => Value::Integer(number),
            // The column's type decides whether the bytes must be UTF-8.
            ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Value::Blob(bytes.to_vec()),
            ValueRef::Real(number) => return Err(corrupt("number", number)),
        });
    }
    Ok(InlineRow { names: Arc::clone(names), values })
}
