//! Withdrawals: a host that cannot open a shard temporarily leaves it to other hosts.
//!
//! A withdrawal neither grants nor revokes a lease. It is visible to all hosts and only affects shard placement.

use std::time::Duration;

use forebay_core::model::failure;
use forebay_core::model::ids::HostId;
use forebay_core::model::time::Timestamp;

use super::ShardId;
use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::values;
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Row limit when reading withdrawals. Exceeds the number of shards times the plausible number of faulty hosts.
const WITHDRAWALS_MAX: u32 = 4_096;

/// A host's temporary withdrawal from a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Withdrawal {
    /// Shard that could not be opened.
    pub shard: ShardId,
    /// Host that withdrew.
    pub host: HostId,
    /// Expiry of the withdrawal.
    pub until: Timestamp,
    /// Description of the failure.
    pub reason: String,
}

impl Store {
    /// Returns all withdrawals, including expired ones that have not been deleted yet.
    pub async fn withdrawals(&self) -> Result<Vec<Withdrawal>, StoreError> {
        let mut reader = self.reader().await?;
        Ok(reader.connection().read_all(SELECT_ALL, values![WITHDRAWALS_MAX]).await?)
    }

    /// Excludes `host` from the placement of `shard` for `duration`.
    pub async fn withdraw(
        &self,
        shard: ShardId,
        host: HostId,
        duration: Duration,
        reason: String,
        now: Timestamp,
    ) -> Result<(), StoreError> {
        let reason = failure::truncate_message(reason);
        self.write("withdraw", move |tx| {
            let until = tx.time(now) + duration;
            Box::pin(replace(tx, Withdrawal { shard, host, until, reason }))
        })
        .await
    }
}

static INSERT: Statement = Statement::insert("shard_withdrawal (shard, host, until_time, reason)", Conflict::Fail);

const SELECT_ALL: &str = "SELECT shard, host, until_time, reason FROM shard_withdrawal ORDER BY shard, host {limit}";

const DELETE: &str = "DELETE FROM shard_withdrawal WHERE shard = ? AND host = ?";

async fn replace(tx: &mut Transaction<'_>, withdrawal: Withdrawal) -> Result<(), sqlx::Error> {
    delete(tx, withdrawal.shard, withdrawal.host).await?;
    INSERT
        .write(&mut tx.connection, vec![withdrawal], |values, withdrawal| {
            values.push(withdrawal.shard).push(withdrawal.host).push(withdrawal.until).push(withdrawal.reason);
        })
        .await
}

/// Returns the withdrawals in effect at `now` and deletes the expired ones.
pub(crate) async fn current(tx: &mut Transaction<'_>, now: Timestamp) -> Result<Vec<(ShardId, HostId)>, sqlx::Error> {
    let rows = tx.connection.read_all(SELECT_ALL, values![WITHDRAWALS_MAX]).await?;
    let mut current = Vec::with_capacity(rows.len());
    for Withdrawal { shard, host, until, .. } in rows {
        if until > now {
            current.push((shard, host));
        } else {
            delete(tx, shard, host).await?;
        }
    }
    Ok(current)
}

async fn delete(tx: &mut Transaction<'_>, shard: ShardId, host: HostId) -> Result<(), sqlx::Error> {
    tx.connection.write(DELETE, values![shard, host]).await
}

impl FromColumns for Withdrawal {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self { shard: columns.next()?, host: columns.next()?, until: columns.next()?, reason: columns.next()? })
    }
}
