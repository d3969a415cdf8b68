//! Batched statements.
//!
//! Each statement costs a round trip to the driver thread or the server, so requests are combined into a few large
//! statements. Drivers cache prepared statements by their SQL, so batches come in a small set of fixed sizes.

use std::collections::HashSet;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::OnceLock;

use super::connection::Connection;
use super::dialect::{Conflict, Engine, Lock, Shape};
use super::row::{Columns, Row};
use super::values::Values;

/// Batch sizes in rows. A batch is padded with NULL rows up to the next size, so every statement must treat such a row
/// as a no-op.
pub(crate) const SIZES: [usize; 8] = [1, 2, 4, 8, 16, 32, 64, 128];

const SIZE_MAX: usize = SIZES[SIZES.len() - 1];

/// Parameter bytes at which a batch is split, to stay within the server's packet limit.
const STATEMENT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A statement that takes a batch of parameter rows.
pub(crate) struct Statement {
    shape: Shape,
    columns: usize,
    rendered: [[OnceLock<&'static str>; SIZES.len()]; Engine::COUNT],
}

impl Statement {
    const fn new(shape: Shape) -> Self {
        Self {
            shape,
            columns: shape.columns(),
            rendered: [const { [const { OnceLock::new() }; SIZES.len()] }; Engine::COUNT],
        }
    }

    /// Creates a batched query. `select` sees the batch as the table `requested`, whose columns are listed in
    /// `key_columns`, for example `(id, epoch)`.
    pub(crate) const fn select(key_columns: &'static str, select: &'static str) -> Self {
        Self::new(Shape::Select { key_columns, select, lock: Lock::None })
    }

    /// Like [`Statement::select`], but reads the latest row versions and locks them until the transaction ends.
    pub(crate) const fn lock(key_columns: &'static str, select: &'static str, lock: Lock) -> Self {
        Self::new(Shape::Select { key_columns, select, lock })
    }

    /// Creates a query that runs `select` once per row of the batch. `select` must end with `LIMIT ?`.
    pub(crate) const fn union(select: &'static str) -> Self {
        Self::new(Shape::Union { select })
    }

    /// Creates a batched insert. `into` is the table and its columns, for example `lane (id, head)`.
    pub(crate) const fn insert(into: &'static str, conflict: Conflict) -> Self {
        Self::new(Shape::Insert { into, conflict })
    }

    /// Creates a batched update. `rows` is the batch's alias and columns, for example `moved (id, head)`.
    ///
    /// Expressions must qualify any column of `table` that has the same name as a batch column.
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
        let mut affected = 0;
        for (sql, values) in self.chunks(connection.engine(), rows, bind) {
            affected += connection.execute(sql, values).await?;
        }
        Ok(affected)
    }

    /// Executes the statement without returning a row count, which allows the write to be buffered.
    pub(crate) async fn write<T>(
        &'static self,
        connection: &mut Connection<'_>,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
    ) -> Result<(), sqlx::Error> {
        for (sql, values) in self.chunks(connection.engine(), rows, bind) {
            connection.write(sql, values).await?;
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

    /// Returns the SQL for a batch of `size` rows. Panics if `size` is not one of [`SIZES`].
    pub(crate) fn sql(&'static self, engine: Engine, size: usize) -> &'static str {
        let index = SIZES.iter().position(|candidate| *candidate == size).expect("batch size must be one of SIZES");
        // The leak is bounded: it happens once per static statement, engine and size.
        self.rendered[engine.index()][index].get_or_init(|| self.shape.render(engine, size).leak())
    }

    fn chunks<T>(
        &'static self,
        engine: Engine,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
    ) -> impl Iterator<Item = (&'static str, Values)> {
        let exact = self.shape.requires_exact_size(engine);
        let bound_rows = rows.into_iter().map(|row| {
            let mut values = Values::default();
            bind(&mut values, row);
            values
        });
        let mut bound_rows: VecDeque<Values> = bound_rows.collect();
        std::iter::from_fn(move || {
            let fit_count = count_fitting(&bound_rows);
            let row_count = if exact { largest_within(fit_count) } else { fit_count };
            let size = SIZES.into_iter().find(|size| row_count > 0 && row_count <= *size)?;
            let mut values = Values::default();
            bound_rows.drain(..row_count).for_each(|row| values.append(row));
            if matches!(self.shape, Shape::Union { .. }) {
                // A limit cannot be NULL.
                for row in row_count + 1..=size {
                    values.pad(row * self.columns - 1);
                    values.push(0_i64);
                }
            }
            values.pad(size * self.columns);
            Some((self.sql(engine, size), values))
        })
    }
}

/// Returns how many leading rows fit in one statement. The first row always fits.
fn count_fitting(rows: &VecDeque<Values>) -> usize {
    let mut bytes = 0;
    let fits = |row: &&Values| {
        let first = bytes == 0;
        bytes += row.encoded_size();
        first || bytes <= STATEMENT_BYTES_MAX
    };
    rows.iter().take(SIZE_MAX).take_while(fits).count()
}

/// Returns the largest of [`SIZES`] that does not exceed `rows`, or 0.
fn largest_within(rows: usize) -> usize {
    SIZES.into_iter().rev().find(|size| *size <= rows).unwrap_or(0)
}

/// A set of independent queries. SQLite executes them in a single round trip.
pub(crate) struct ReadBatch {
    engine: Engine,
    statements: Vec<(&'static str, Values)>,
}

/// Identifies one query of a [`ReadBatch`].
pub(crate) struct ReadHandle(Range<usize>);

/// Rows returned by a [`ReadBatch`].
pub(crate) struct ReadResults(Vec<Vec<Row>>);

impl ReadBatch {
    pub(crate) fn new(engine: Engine) -> Self {
        Self { engine, statements: Vec::new() }
    }

    /// Adds a query and returns the handle for its results.
    pub(crate) fn push<T>(
        &mut self,
        statement: &'static Statement,
        rows: Vec<T>,
        bind: impl Fn(&mut Values, T),
    ) -> ReadHandle {
        let first = self.statements.len();
        self.statements.extend(statement.chunks(self.engine, rows, bind));
        ReadHandle(first..self.statements.len())
    }

    pub(crate) async fn fetch(self, connection: &mut Connection<'_>) -> Result<ReadResults, sqlx::Error> {
        if self.statements.is_empty() {
            return Ok(ReadResults(Vec::new()));
        }
        connection.fetch_each(self.statements).await.map(ReadResults)
    }
}

impl ReadResults {
    /// Decodes the results of one query. Their order is unspecified.
    pub(crate) fn decode<U>(
        &self,
        handle: ReadHandle,
        decode: impl Fn(&mut Columns<'_>) -> Result<U, sqlx::Error>,
    ) -> Result<Vec<U>, sqlx::Error> {
        self.0[handle.0].iter().flatten().map(|row| row.decode(&decode)).collect()
    }
}

/// Sorts keys, so that transactions lock rows in a consistent order and do not deadlock.
pub(crate) fn sorted<T: Ord>(set: HashSet<T>) -> Vec<T> {
    let mut sorted: Vec<T> = set.into_iter().collect();
    sorted.sort_unstable();
    sorted
}
