//! Withdrawals: a node that cannot open a shard temporarily leaves it to other nodes.
//!
//! A withdrawal neither grants nor revokes a lease. It is visible to all nodes and only affects shard placement.

use std::time::Duration;

use forebay_core::model::ids::NodeId;
use forebay_core::model::time::Timestamp;

use super::ShardId;
use crate::engine::dialect::Conflict;
use crate::engine::row::{Columns, FromColumns};
use crate::engine::statement::Statement;
use crate::engine::values::values;
use crate::transaction::Transaction;
use crate::{Store, StoreError};

/// Row limit when reading withdrawals. Exceeds the number of shards times the plausible number of faulty nodes.
const WITHDRAWALS_MAX: u32 = 4_096;

/// A node's temporary withdrawal from a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Withdrawal {
    /// Shard that could not be opened.
    pub shard: ShardId,
    /// Node that withdrew.
    pub node: NodeId,
    /// Expiry of the withdrawal.
    pub until: Timestamp,
    /// Description of the failure.
    pub reason: String,
}

/// A request to withdraw from a shard.
#[derive(Debug, Clone)]
pub(crate) struct Withdraw {
    pub(crate) shard: ShardId,
    pub(crate) node: NodeId,
    pub(crate) duration: Duration,
    pub(crate) reason: String,
    pub(crate) now: Timestamp,
}

impl Store {
    /// Returns all withdrawals, including expired ones that have not been deleted yet.
    pub async fn withdrawals(&self) -> Result<Vec<Withdrawal>, StoreError> {
        let mut reader = self.reader().await?;
        Ok(reader.connection().read_all(SELECT_ALL, values![WITHDRAWALS_MAX]).await?)
    }
}

static INSERT: Statement = Statement::insert("shard_withdrawal (shard, node, until_time, reason)", Conflict::Fail);

const SELECT_ALL: &str = "SELECT shard, node, until_time, reason FROM shard_withdrawal ORDER BY shard, node {limit}";

const DELETE: &str = "DELETE FROM shard_withdrawal WHERE shard = ? AND node = ?";

/// Stores a withdrawal.
pub(crate) async fn apply(tx: &mut Transaction<'_>, request: Withdraw) -> Result<(), sqlx::Error> {
    let until = tx.time(request.now) + request.duration;
    delete(tx, request.shard, request.node).await?;
    INSERT
        .write(&mut tx.connection, vec![request], |values, request| {
            values.push(request.shard).push(request.node).push(until).push(request.reason);
        })
        .await
}

/// Returns the withdrawals in effect at `now` and deletes the expired ones.
pub(crate) async fn current(tx: &mut Transaction<'_>, now: Timestamp) -> Result<Vec<(ShardId, NodeId)>, sqlx::Error> {
    let rows = tx.connection.read_all(SELECT_ALL, values![WITHDRAWALS_MAX]).await?;
    let mut current = Vec::with_capacity(rows.len());
    for Withdrawal { shard, node, until, .. } in rows {
        if until > now {
            current.push((shard, node));
        } else {
            delete(tx, shard, node).await?;
        }
    }
    Ok(current)
}

async fn delete(tx: &mut Transaction<'_>, shard: ShardId, node: NodeId) -> Result<(), sqlx::Error> {
    tx.connection.write(DELETE, values![shard, node]).await
}

impl FromColumns for Withdrawal {
    fn read(columns: &mut Columns<'_>) -> Result<Self, sqlx::Error> {
        Ok(Self { shard: columns.next()?, node: columns.next()?, until: columns.next()?, reason: columns.next()? })
    }
}
