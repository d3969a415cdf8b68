//! Withdrawals: a host that cannot open a shard temporarily leaves it to other hosts.
//!
//! A shard's owner keeps an index of its messages on its disk. All hosts compute the same *placement* of shards on the
//! live hosts. Without a withdrawal, a host with a full disk, for example, would keep being given a shard that it
//! cannot serve.
//!
//! A withdrawal neither grants nor revokes a lease. It is visible to all hosts and only affects shard placement.

use std::time::Duration;

use forebay_api::Withdrawal;
use forebay_core::model::failure;
use forebay_core::model::ids::HostId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, from_row, query};

use super::ShardId;
use crate::StoreError;
use crate::commit::transaction::Transaction;
use crate::handles::Shards;

/// Row limit when reading withdrawals. Exceeds the number of shards times the plausible number of faulty hosts.
const WITHDRAWALS_MAX: u32 = 4_096;

impl Shards<'_> {
    /// Returns all withdrawals, including expired ones that have not been deleted yet.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn withdrawals(self) -> Result<Vec<Withdrawal>, StoreError> {
        self.store.query_all(query!(SELECT_ALL, limit = WITHDRAWALS_MAX)).await
    }

    /// Excludes `host` from the placement of `shard` for `duration`.
    ///
    /// # Errors
    ///
    /// A [write error](StoreError#writes). After [`StoreError::Unknown`], the change may have been committed.
    pub async fn withdraw(
        self,
        shard: ShardId,
        host: HostId,
        duration: Duration,
        reason: String,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let reason = failure::truncate_message(reason);
        self.store
            .write("withdraw", move |tx| {
                // This is the clock of leases and heartbeats, on which all hosts agree.
                let until_time = tx.time(now).lease + duration;
                tx.connection.buffer(query!(UPSERT, shard, host, until_time, reason));
                Box::pin(async { Ok(()) })
            })
            .await
    }
}

const UPSERT: &str = "
    INSERT INTO shard_withdrawal (shard, host, until_time, reason) VALUES {batch}
    ON CONFLICT (shard, host) DO UPDATE SET until_time = excluded.until_time, reason = excluded.reason";

const SELECT_ALL: &str = "
    SELECT shard, host, until_time, reason FROM shard_withdrawal ORDER BY shard, host LIMIT :limit";

/// Spares a withdrawal that has been renewed since it was read.
const DELETE: &str = "DELETE FROM shard_withdrawal WHERE shard = :shard AND host = :host AND until_time <= :now";

from_row!(|row| Withdrawal { shard, host, until: row.get("until_time")?, reason });

/// Returns the withdrawals in effect at `now` and deletes the expired ones. Each heartbeat calls this.
pub(crate) async fn current(tx: &mut Transaction<'_>, now: Timestamp) -> Result<Vec<(ShardId, HostId)>, SqlError> {
    let rows = tx.connection.query_all(query!(SELECT_ALL, limit = WITHDRAWALS_MAX)).await?;
    let mut current = Vec::with_capacity(rows.len());
    for Withdrawal { shard, host, until, .. } in rows {
        if until > now {
            current.push((shard, host));
        } else {
            tx.connection.buffer(query!(DELETE, shard, host, now));
        }
    }
    Ok(current)
}
