//! Node membership. Each node sends periodic heartbeats and gets the list of live nodes in return.
//!
//! A heartbeat is not a lease. At worst, a node with an outdated view tries to acquire an owned shard and is rejected.

use std::time::Duration;

use forebay_core::model::ids::NodeId;
use forebay_core::model::time::Timestamp;

use super::withdrawals;
use crate::ShardId;
use crate::engine::dialect::Conflict;
use crate::engine::statement::Statement;
use crate::engine::values::values;
use crate::transaction::{Results, Transaction};

/// Maximum number of nodes in a [`Membership`].
pub const NODES_MAX: u32 = 1_024;

/// The nodes that participate in the timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// Live nodes, ordered by id.
    pub live: Vec<NodeId>,
    /// Shards that a node has withdrawn from.
    pub withdrawn: Vec<(ShardId, NodeId)>,
}

/// A node's liveness report.
#[derive(Debug, Clone)]
pub(crate) struct Heartbeat {
    pub(crate) node: NodeId,
    /// How long the heartbeat is valid. Zero if the node is leaving.
    pub(crate) duration: Duration,
    pub(crate) now: Timestamp,
}

static UPSERT: Statement = Statement::insert("node (id, live_until)", Conflict::Set("id", "live_until"));

const SELECT_ALL: &str = "SELECT id, live_until FROM node ORDER BY id {limit}";

const DELETE: &str = "DELETE FROM node WHERE id = ?";

/// Number of heartbeat durations after which a dead node's row is deleted.
const PRUNE_AFTER_PERIODS: u32 = 10;

/// Records heartbeats and returns the membership for each.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    heartbeats: Vec<Heartbeat>,
) -> Result<Results<Membership>, sqlx::Error> {
    let mut results = Vec::with_capacity(heartbeats.len());
    for heartbeat in heartbeats {
        let nodes: Vec<(NodeId, Timestamp)> = tx.connection.read_all(SELECT_ALL, values![NODES_MAX]).await?;
        let now = tx.time(heartbeat.now);
        let withdrawn = withdrawals::current(tx, now).await?;
        let id = heartbeat.node;
        let live_until = now + heartbeat.duration;
        UPSERT
            .write(&mut tx.connection, vec![(id, live_until)], |values, (id, live_until)| {
                values.push(id).push(live_until);
            })
            .await?;
        let mut live = Vec::with_capacity(nodes.len() + 1);
        for (node, until) in nodes.into_iter().filter(|(node, _)| *node != id).chain([(id, live_until)]) {
            if until > now {
                live.push(node);
            } else if until + heartbeat.duration * PRUNE_AFTER_PERIODS < now {
                tx.connection.write(DELETE, values![node]).await?;
            }
        }
        live.sort_unstable();
        results.push(Ok(Membership { live, withdrawn }));
    }
    Ok(results)
}
