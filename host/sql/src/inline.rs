//! The SQLite writer's connection, which executes statements on the calling thread.
//!
//! sqlx gives each SQLite connection a thread, and passes every statement and row through a channel. That suits reads,
//! which must not block the runtime. The writer has a thread of its own, and spent more time switching to sqlx's than in
//! SQLite. Without that cost there is also no reason to batch: a statement runs once for each row, which spares SQLite the
//! temporary tables of `UPDATE .. FROM`.

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::config::DbConfig;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{OpenFlags, Statement};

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
    /// Opens an existing database, and keeps up to `statements_max` prepared statements.
    pub(crate) fn open(path: &Path, statements_max: usize) -> Result<Self, SqlError> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = rusqlite::Connection::open_with_flags(path, flags)?;
        connection.set_prepared_statement_cache_capacity(statements_max);
        // Otherwise SQLite plans a statement again whenever a bound value might select a partial index.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        Ok(Self(Mutex::new(connection)))
    }

    /// Executes a script, and discards its rows.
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
        let mut statement = connection.prepare_cached(query.single_row_sql())?;
        let mut names = None;
        for values in query.row_values() {
            bind(&mut statement, values)?;
            let mut rows = statement.raw_query();
            while let Some(row) = rows.next()? {
                let names =
                    names.get_or_insert_with(|| row.as_ref().column_names().into_iter().map(Into::into).collect());
                output.rows.push(Row::Inline(read(row, names)?));
            }
            drop(rows);
            output.affected += if statement.readonly() { 0 } else { connection.changes() };
        }
        match command.expected_rows() {
            Some(rows) if rows as u64 != output.affected => Err(command.row_count_error(rows)),
            Some(_) | None => Ok(output),
        }
    }
}

fn bind(statement: &mut Statement<'_>, values: &[Value]) -> rusqlite::Result<()> {
    (1_usize..).zip(values).try_for_each(|(index, value)| {
        let value = match value {
            Value::Null(_) => ValueRef::Null,
            Value::Integer(number) => ValueRef::Integer(*number),
            Value::Text(text) => ValueRef::Text(text.as_bytes()),
            Value::Blob(bytes) => ValueRef::Blob(bytes),
        };
        statement.raw_bind_parameter(index, ToSqlOutput::Borrowed(value))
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
