//! Reads that share a round trip.

use std::collections::HashSet;
use std::ops::Range;

use super::connection::Connection;
use super::request::{Command, CommitError, Output};
use super::row::{FromRow, Row};
use super::sql::Query;

/// Statements that are executed in order, in a single round trip.
#[derive(Default)]
pub(crate) struct ReadBatch {
    commands: Vec<Command<'static>>,
}

/// Identifies some of the queries in a [`ReadBatch`].
pub(crate) struct ReadHandle(Range<usize>);

/// Results of a [`ReadBatch`].
pub(crate) struct ReadResults(Vec<Output>);

impl ReadBatch {
    /// Adds `queries` and returns the handle for their results.
    pub(crate) fn add(&mut self, queries: impl IntoIterator<Item = Query>) -> ReadHandle {
        let first = self.commands.len();
        self.commands.extend(Command::from_queries(queries));
        ReadHandle(first..self.commands.len())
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

    /// Returns the number of rows that a write matched.
    #[cfg(test)]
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
