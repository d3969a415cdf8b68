//! Finds the messages that wait for a retry because a destination rejected their credential, and makes them due.
//!
//! Such a message stores the fingerprint of the rejected credential. The host that owns its shard compares that with
//! the credential's current fingerprint. If the credential has been replaced, it retries the message at once instead of
//! waiting for the backoff.
//!
//! Many messages can share a fingerprint. They are therefore read in the order of their fingerprints, which lets the
//! caller skip all those whose credential is still the same.

use forebay_core::model::message::MessageEntry;
use forebay_core::model::time::Timestamp;
use forebay_sql::{from_row, query};

use crate::handles::Messages;
use crate::{ShardId, StoreError};

const PAGE: &str = "
    SELECT {message_entry}, shard, rejected_with FROM message {indexed_by:message_rejected}
    WHERE shard = :shard AND rejected_with IS NOT NULL AND rejected_with >= :first
    ORDER BY rejected_with LIMIT :limit {union_all}";

/// A message that waits for a retry, and that another credential might get accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedMessage {
    /// The message.
    pub entry: MessageEntry,
    /// Its shard.
    pub shard: ShardId,
    /// The fingerprint of the rejected credential, from
    /// [`OutcomeRecord::rejected_with`](crate::OutcomeRecord::rejected_with).
    pub rejected_with: u64,
}

from_row!(|row| RejectedMessage { shard, rejected_with, entry: row.read()? });

impl Messages<'_> {
    /// For each shard and fingerprint in `cursors`, returns the `rows_max` rejected messages that have the lowest
    /// fingerprints from there on. The result is in no order.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn rejected(self, cursors: &[(ShardId, u64)], rows_max: u32) -> Result<Vec<RejectedMessage>, StoreError> {
        let pages = Vec::from_iter(cursors.iter().map(|&(shard, first)| query!(PAGE, shard, first, limit = rows_max)));
        self.store.read_with_timeout("rejected", async move |connection| Ok(connection.query_all(pages).await?)).await
    }

    /// Makes messages due, unless they have changed since they were read, and returns their number. They keep their
    /// places in ordered lanes and their counts of attempts.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn retry_now(self, entries: Vec<MessageEntry>, now: Timestamp) -> Result<u64, StoreError> {
        let ids = entries.iter().map(|entry| entry.id).collect();
        self.store
            .command("retry_now", ids, move |messages| {
                entries.iter().map(|entry| u64::from(messages.retry_now(entry, now))).sum::<u64>()
            })
            .await
    }
}
