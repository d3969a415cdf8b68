//! Several different queries that share one round trip.
//!
//! A caller adds queries to a [`ReadBatch`] and keeps the [`ReadHandle`] of each. After sending the batch, it uses the
//! handles to decode each query's rows from the [`ReadResults`].

use std::collections::HashSet;
use std::ops::Range;

use crate::connection::Connection;
use crate::error::SqlError;
use crate::query::Query;
use crate::request::{Command, CommitError, Output};
use crate::row::{FromRow, Row};

/// Statements that are executed in order, in a single round trip.
#[derive(Default)]
pub struct ReadBatch {
    commands: Vec<Command<'static>>,
}

/// Identifies some of the queries in a [`ReadBatch`].
#[derive(Clone)]
pub struct ReadHandle(Range<usize>);

/// Results of a [`ReadBatch`].
pub struct ReadResults(Vec<Output>);

impl ReadBatch {
    /// Adds `queries` and returns the handle for their results.
    pub fn add(&mut self, queries: impl IntoIterator<Item = Query>) -> ReadHandle {
        let first = self.commands.len();
        self.commands.extend(Command::from_queries(queries));
        ReadHandle(first..self.commands.len())
    }

    /// Sends the writes that the connection has buffered to save round trips, and then the batch. An empty batch sends
    /// nothing.
    ///
    /// # Errors
    ///
    /// Fails if the connection, a buffered statement or a query does. Earlier statements may have been executed.
    pub async fn fetch(self, connection: &mut Connection<'_>) -> Result<ReadResults, SqlError> {
        if self.commands.is_empty() {
            return Ok(ReadResults(Vec::new()));
        }
        Ok(ReadResults(connection.run(self.commands).await?))
    }

    /// Like [`ReadBatch::fetch`], but also commits.
    ///
    /// # Errors
    ///
    /// [`CommitError::BeforeCommit`] if nothing was committed, and [`CommitError::DuringCommit`] if the outcome is
    /// unknown.
    pub async fn commit(mut self, connection: &mut Connection<'_>) -> Result<ReadResults, CommitError> {
        self.commands.push(Command::Commit);
        connection.run(self.commands).await.map(ReadResults)
    }
}

impl ReadResults {
    /// Decodes the rows of the queries behind `handle` as `T`.
    ///
    /// # Errors
    ///
    /// Returns the first error of [`FromRow::from_row`].
    pub fn read<T: FromRow<M>, M: 'static>(&self, handle: ReadHandle) -> Result<Vec<T>, SqlError> {
        self.read_with(handle, T::from_row)
    }

    /// Like [`ReadResults::read`], with a function that decodes each row.
    ///
    /// # Errors
    ///
    /// Returns the first error of `decode`.
    pub fn read_with<T>(
        &self,
        handle: ReadHandle,
        decode: impl FnMut(&Row) -> Result<T, SqlError>,
    ) -> Result<Vec<T>, SqlError> {
        self.0[handle.0].iter().flat_map(|output| &output.rows).map(decode).collect()
    }

    /// Returns the number of rows that a write matched.
    #[cfg(feature = "test-util")]
    pub fn affected(&self, handle: ReadHandle) -> u64 {
        self.0[handle.0].iter().map(|output| output.affected).sum()
    }
}

/// Sorts keys, so that transactions lock rows in a consistent order and do not deadlock.
pub fn sorted<T: Ord>(set: HashSet<T>) -> Vec<T> {
    let mut sorted: Vec<T> = set.into_iter().collect();
    sorted.sort_unstable();
    sorted
}
