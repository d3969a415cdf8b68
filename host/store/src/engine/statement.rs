//! Batched statements.
//!
//! Requests are combined into a few large statements. SQLite caches prepared statements by their SQL, so its batches
//! come in a small set of fixed sizes.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::OnceLock;

use super::connection::{CommitError, Connection};
use super::dialect::{Conflict, Engine, Lock, Shape};
use super::request::{Command, Output};
use super::row::{Columns, FromRow, Row};
use super::session::REQUEST_BYTES_MAX;
use super::sql::Query;
use super::template;
use super::values::Values;

/// Maximum number of rows in one statement. On SQLite, a batch is padded with NULL rows up to a power of two, so every
/// statement must treat such a row as a no-op.
const ROWS_MAX: usize = 128;

/// Number of batch sizes on SQLite.
const SIZES: usize = ROWS_MAX.ilog2() as usize + 1;

/// A statement that takes a batch of parameter rows.
pub(crate) struct Statement {
    shape: Shape,
    /// The expanded SQL for each batch size and its number of parameters, or `None` if expansion failed.
    sqlite_sql: [OnceLock<Option<(String, usize)>>; SIZES],
}

impl Statement {
    const fn new(shape: Shape) -> Self {
        Self { shape, sqlite_sql: [const { OnceLock::new() }; SIZES] }
    }

    /// Creates a batched query. `select` sees the batch as the table `requested`, whose columns are listed in
    /// `key_columns`, for example `(id, epoch)`. It must not aggregate, sort or limit across keys, because PostgreSQL
    /// runs it once for each.
    pub(crate) const fn select(key_columns: &'static str, select: &'static str) -> Self {
        Self::new(Shape::Select { key_columns, select, lock: Lock::None })
    }

    /// Like [`Statement::select`], but locks the rows of the first `{join}` table, in batch order, and reads their
    /// latest versions.
    ///
    /// On PostgreSQL, all other rows are as they were before any wait for a lock. Read those in a later statement.
    pub(crate) const fn lock(key_columns: &'static str, select: &'static str, lock: Lock) -> Self {
        Self::new(Shape::Select { key_columns, select, lock })
    }

    /// Creates a query that runs `select` once per row of the batch. `select` must end with `{limit}`.
    pub(crate) const fn union(select: &'static str) -> Self {
        Self::new(Shape::Union { select })
    }

    /// Creates a batched insert. `into` is the table and its columns, for example `lane (id, head)`.
    pub(crate) const fn insert(into: &'static str, conflict: Conflict) -> Self {
        Self::new(Shape::Insert { into, conflict })
    }

    /// Creates a batched update. `rows` is the batch's alias and columns, for example `moved (id, head)`.
    ///
    /// Expressions must qualify any column of `table` that has the same name as a batch column. Start `on` with the
    /// table's key, so that PostgreSQL looks rows up by it.
    pub(crate) const fn update(table: &'static str, set: &'static str, rows: &'static str, on: &'static str) -> Self {
        Self::new(Shape::Update { table, set, rows, on })
    }

    /// Creates a batched delete by the primary key column `key`.
    pub(crate) const fn delete(table: &'static str, key: &'static str) -> Self {
        Self::new(Shape::Delete { table, key })
    }

    /// Executes the statement for `rows` and returns the number of matched table rows.
    pub(crate) async fn execute<T>(
        &'static self,
        connection: &mut Connection<'_>,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
    ) -> Result<u64, sqlx::Error> {
        let mut batch = ReadBatch::new(connection.engine());
        let handle = batch.push(self, rows, bind);
        Ok(batch.fetch(connection).await?.affected(handle))
    }

    /// Buffers the statement for `rows`.
    pub(crate) async fn write<T>(
        &'static self,
        connection: &mut Connection<'_>,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
    ) -> Result<(), sqlx::Error> {
        for (command, _) in self.commands(connection.engine(), rows, bind) {
            connection.buffer_old(command, None);
        }
        Ok(())
    }

    /// Buffers an update or delete as a compare-and-swap, in which each of `rows` must match one table row. See
    /// [`Connection::write_expecting`].
    pub(crate) async fn write_exact<T>(
        &'static self,
        connection: &mut Connection<'_>,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
    ) -> Result<(), sqlx::Error> {
        for (command, rows) in self.commands(connection.engine(), rows, bind) {
            connection.buffer_old(command, Some(rows));
        }
        Ok(())
    }

    /// Runs the query for `rows` and decodes the results. Their order is unspecified.
    pub(crate) async fn fetch<T, U>(
        &'static self,
        connection: &mut Connection<'_>,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
        decode: impl Fn(&mut Columns<'_>) -> Result<U, sqlx::Error>,
    ) -> Result<Vec<U>, sqlx::Error> {
        let mut reads = ReadBatch::new(connection.engine());
        let handle = reads.push(self, rows, bind);
        reads.fetch(connection).await?.decode(handle, decode)
    }

    /// Returns the template for a batch of `size` rows.
    #[cfg(test)]
    pub(crate) fn sql(&self, engine: Engine, size: usize) -> &'static str {
        self.shape.render(engine, size).leak()
    }

    /// Splits `rows` into statements of bounded size, and returns each with its number of rows.
    fn commands<T>(
        &'static self,
        engine: Engine,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
    ) -> Vec<(Command<'static>, usize)> {
        let mut commands = Vec::new();
        let (mut batch, mut count, mut bytes) = (Values::default(), 0, 0);
        let (mut values, rows_max) = (Values::default(), rows.len().min(ROWS_MAX).next_power_of_two());
        for row in rows {
            bind(&mut values, row);
            let size = values.encoded_size();
            if count == ROWS_MAX || (count > 0 && bytes + size > REQUEST_BYTES_MAX) {
                commands.push((self.command(engine, std::mem::take(&mut batch), count), count));
                (count, bytes) = (0, 0);
            }
            if count == 0 {
                batch.reserve(rows_max * values.as_slice().len());
            }
            batch.append_from(&mut values);
            (count, bytes) = (count + 1, bytes + size);
        }
        commands.extend((count > 0).then(|| (self.command(engine, batch, count), count)));
        commands
    }

    fn command(&'static self, engine: Engine, mut values: Values, rows: usize) -> Command<'static> {
        if engine.is_server() {
            return Command::new(self.shape.render(engine, rows), values);
        }
        let (size, columns) = (rows.next_power_of_two(), values.as_slice().len() / rows);
        if matches!(self.shape, Shape::Union { .. }) {
            // A limit cannot be NULL.
            for row in rows + 1..=size {
                values.pad(row * columns - 1);
                values.push(0_i64);
            }
        }
        values.pad(size * columns);
        let expanded = self.sqlite_sql[size.ilog2() as usize].get_or_init(|| {
            let mut sql = String::new();
            template::render(&mut sql, engine, &self.shape.render(engine, size), values.as_slice()).ok()?;
            Some((sql, values.as_slice().len()))
        });
        match expanded {
            Some((sql, parameters)) if *parameters == values.as_slice().len() => {
                Command::Old { template: sql.as_str().into(), values, expected_rows: None, is_sized: true }
            }
            // Executing this command reports that the placeholders do not match the values.
            _ => Command::new(self.shape.render(engine, size), values),
        }
    }
}

/// Statements that are executed in order, in a single round trip.
pub(crate) struct ReadBatch {
    engine: Engine,
    commands: Vec<Command<'static>>,
}

/// Identifies one statement of a [`ReadBatch`].
pub(crate) struct ReadHandle(Range<usize>);

/// Results of a [`ReadBatch`].
pub(crate) struct ReadResults(Vec<Output>);

impl ReadBatch {
    pub(crate) fn new(engine: Engine) -> Self {
        Self { engine, commands: Vec::new() }
    }

    /// Adds `queries` and returns the handle for their results.
    pub(crate) fn add(&mut self, queries: impl IntoIterator<Item = Query>) -> ReadHandle {
        let first = self.commands.len();
        self.commands.extend(Command::from_queries(queries));
        ReadHandle(first..self.commands.len())
    }

    /// Adds a batched statement and returns the handle for its results.
    pub(crate) fn push<T>(
        &mut self,
        statement: &'static Statement,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
    ) -> ReadHandle {
        let first = self.commands.len();
        self.commands.extend(statement.commands(self.engine, rows, bind).into_iter().map(|(command, _)| command));
        ReadHandle(first..self.commands.len())
    }

    /// Adds a plain statement and returns the handle for its results.
    pub(crate) fn push_sql(&mut self, sql: &'static str, values: Values) -> ReadHandle {
        self.commands.push(Command::new(sql, values));
        ReadHandle(self.commands.len() - 1..self.commands.len())
    }

    /// Sends the connection's buffer and the batch. An empty batch sends nothing.
    pub(crate) async fn fetch(self, connection: &mut Connection<'_>) -> Result<ReadResults, sqlx::Error> {
        if self.commands.is_empty() {
            return Ok(ReadResults(Vec::new()));
        }
        Ok(ReadResults(connection.run(self.commands).await?))
    }

    /// Like [`ReadBatch::fetch`], but also commits.
    pub(crate) async fn commit(mut self, connection: &mut Connection<'_>) -> Result<ReadResults, CommitError> {
        self.commands.push(Command::Commit);
        connection.run(self.commands).await.map(ReadResults)
    }
}

impl ReadResults {
    /// Decodes the rows of the queries behind `handle` as `T`.
    pub(crate) fn read<T: FromRow>(&self, handle: ReadHandle) -> Result<Vec<T>, sqlx::Error> {
        self.read_with(handle, T::from_row)
    }

    /// Like [`ReadResults::read`], with a function that decodes each row.
    pub(crate) fn read_with<T>(
        &self,
        handle: ReadHandle,
        decode: impl FnMut(&Row) -> Result<T, sqlx::Error>,
    ) -> Result<Vec<T>, sqlx::Error> {
        self.0[handle.0].iter().flat_map(|output| &output.rows).map(decode).collect()
    }

    /// Decodes the results of one query. Their order is unspecified.
    pub(crate) fn decode<U>(
        &self,
        handle: ReadHandle,
        decode: impl Fn(&mut Columns<'_>) -> Result<U, sqlx::Error>,
    ) -> Result<Vec<U>, sqlx::Error> {
        self.0[handle.0].iter().flat_map(|output| &output.rows).map(|row| row.decode(&decode)).collect()
    }

    /// Returns the number of rows that a write matched.
    pub(crate) fn affected(&self, handle: ReadHandle) -> u64 {
        self.0[handle.0].iter().map(|output| output.affected).sum()
    }
}

/// Sorts keys, so that transactions lock rows in a consistent order and do not deadlock.
pub(crate) fn sorted<T: Ord>(set: HashSet<T>) -> Vec<T> {
    let mut sorted: Vec<T> = set.into_iter().collect();
    sorted.sort_unstable();
    sorted
}
