//! The set of requests that share one commit.

use forebay_sql::SqlError;

use super::requests::{Batches, Request, RetryMode};
use crate::error::StoreError;
use crate::transaction::Transaction;

/// Row count at which a group is full. The commit cost per row stops falling at about a thousand rows.
const ROWS_MAX: usize = 1_024;

/// Total body size at which a group is full.
const BYTES_MAX: usize = 8 * 1024 * 1024;

/// The requests of one transaction.
#[derive(Default)]
pub(crate) struct Group {
    batches: Batches,
    rows: usize,
    body_bytes: usize,
}

impl Group {
    pub(super) fn push(&mut self, request: Request) {
        self.rows += request.rows();
        self.body_bytes += request.body_bytes();
        self.batches.push(request);
    }

    pub(crate) fn rows(&self) -> usize {
        self.rows
    }

    pub(crate) fn body_bytes(&self) -> usize {
        self.body_bytes
    }

    pub(crate) fn is_full(&self) -> bool {
        self.rows >= ROWS_MAX || self.body_bytes >= BYTES_MAX
    }

    /// Returns the number of requests.
    pub(crate) fn len(&self) -> usize {
        self.batches.len()
    }

    /// Applies all requests within `tx`.
    pub(crate) async fn apply(&mut self, tx: &mut Transaction<'_>, retry: RetryMode) -> Result<(), SqlError> {
        self.batches.apply(tx, retry).await
    }

    /// Splits the requests, in order, into at most `parts` groups. Each inherits this group's size as an upper bound.
    pub(crate) fn split(mut self, parts: usize) -> Vec<Self> {
        let size = self.len().div_ceil(parts);
        let mut groups = Vec::with_capacity(parts);
        while self.len() > 0 {
            let rest = self.batches.split_off(size);
            groups.push(Self { batches: std::mem::replace(&mut self.batches, rest), ..self });
        }
        groups
    }

    /// Sends the claims their results, and removes them from the group. The transaction must have committed.
    pub(crate) fn reply_to_claims(&mut self) {
        self.batches.reply_to_claims();
    }

    /// Sends each caller its result, or the error if the transaction failed.
    pub(crate) fn reply(self, outcome: &Result<(), StoreError>) {
        self.batches.reply(outcome);
    }
}
