//! Host membership. Each host sends periodic heartbeats and gets the list of live hosts in return.
//!
//! A heartbeat is not a lease. At worst, a host with an outdated view tries to acquire an owned shard and is rejected.

use std::time::Duration;

use forebay_core::model::ids::HostId;
use forebay_core::model::time::Timestamp;
use forebay_sql::{SqlError, columns, query};

use super::withdrawals;
use crate::ShardId;
use crate::transaction::{Results, Transaction};

/// Maximum number of hosts in a [`Membership`].
pub const HOSTS_MAX: u32 = 1_024;

/// The hosts that participate in the timeline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// Live hosts, ordered by id.
    pub live: Vec<HostId>,
    /// Shards that a host has withdrawn from.
    pub withdrawn: Vec<(ShardId, HostId)>,
}

/// A host's liveness report.
#[derive(Debug, Clone)]
pub(crate) struct Heartbeat {
    pub(crate) host: HostId,
    /// How long the heartbeat is valid. Zero if the host is leaving.
    pub(crate) duration: Duration,
    pub(crate) now: Timestamp,
}

const UPSERT: &str = "
    INSERT INTO host (id, live_until) VALUES {batch} ON CONFLICT (id) DO UPDATE SET live_until = excluded.live_until";

const SELECT_ALL: &str = "SELECT id, live_until FROM host ORDER BY id LIMIT :limit";

const DELETE: &str = "DELETE FROM host WHERE id = :id";

/// Number of heartbeat durations after which a dead host's row is deleted.
const PRUNE_AFTER_PERIODS: u32 = 10;

/// Records heartbeats and returns the membership for each.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    heartbeats: Vec<Heartbeat>,
) -> Result<Results<Membership>, SqlError> {
    let mut results = Vec::with_capacity(heartbeats.len());
    for heartbeat in heartbeats {
        let hosts = tx.connection.query(query!(SELECT_ALL, limit = HOSTS_MAX)).await?;
        let hosts: Vec<(HostId, Timestamp)> = hosts.all(columns!(id, live_until))?;
        let now = tx.time(heartbeat.now);
        let withdrawn = withdrawals::current(tx, now).await?;
        let id = heartbeat.host;
        let live_until = now + heartbeat.duration;
        tx.connection.buffer(query!(UPSERT, id, live_until));
        let mut live = Vec::with_capacity(hosts.len() + 1);
        for (host, until) in hosts.into_iter().filter(|(host, _)| *host != id).chain([(id, live_until)]) {
            if until > now {
                live.push(host);
            } else if until + heartbeat.duration * PRUNE_AFTER_PERIODS < now {
                tx.connection.buffer(query!(DELETE, id = host));
            }
        }
        live.sort_unstable();
        results.push(Ok(Membership { live, withdrawn }));
    }
    Ok(results)
}
