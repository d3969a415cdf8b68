//! Heartbeats: the one periodic write of a host.
//!
//! A heartbeat renews the host's shard leases, keeps it in the list of live hosts and returns that list. On a server it
//! is also the store's beat (see `rewind` and `activity`).
//!
//! Membership is not a lease. At worst, a host with an outdated view tries to acquire an owned shard and is rejected.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::ids::HostId;
use forebay_core::model::time::Timestamp;
use forebay_sql::witness::LiveWitness;
use forebay_sql::{SqlError, columns, query};

use super::{ShardLease, ShardRequest, ShardSet, layout, withdrawals};
use crate::ShardId;
use crate::rewind::{self, Beat};
use crate::transaction::{Results, Transaction};

/// Maximum number of hosts in a [`Membership`].
pub const HOSTS_MAX: u32 = 1_024;

/// The hosts that participate in the timeline, and what the caller still owns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// Live hosts, ordered by id.
    pub live: Vec<HostId>,
    /// Time until the first of the other hosts' heartbeats expires.
    pub next_expiry: Option<Duration>,
    /// Shards that a host has withdrawn from.
    pub withdrawn: Vec<(ShardId, HostId)>,
    /// For each of [`Heartbeat::leases`], the extended lease, or `None` if it has been lost.
    pub renewed: Vec<Option<ShardLease>>,
}

/// A host's liveness report.
#[derive(Debug, Clone)]
pub struct Heartbeat {
    /// The host and how long it counts as live, which is zero if it is leaving. `None` if it has no peers to tell.
    pub host: Option<(HostId, Duration)>,
    /// The leases to extend.
    pub leases: Vec<ShardLease>,
    /// Their new duration.
    pub lease_duration: Duration,
    /// The caller's time.
    pub now: Timestamp,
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
    shards: &mut ShardSet,
    heartbeats: Vec<(Heartbeat, Arc<LiveWitness>)>,
) -> Result<Results<(Membership, Option<Beat>)>, SqlError> {
    let mut results = Vec::with_capacity(heartbeats.len());
    for (Heartbeat { host, leases, lease_duration, now }, witness) in heartbeats {
        if !leases.is_empty() {
            shards.load_with(tx, |_| ()).await?;
            layout::verify(tx).await?;
        }
        let beat = if tx.connection.engine().is_server() { Some(rewind::beat(tx, witness).await?) } else { None };
        let mut membership = match host {
            Some((id, duration)) => list(tx, id, duration, now).await?,
            None => Membership::default(),
        };
        let renew = |lease| shards.apply(tx, ShardRequest::Renew { lease, lease_duration, now }).ok().flatten();
        membership.renewed = leases.into_iter().map(renew).collect();
        results.push(Ok((membership, beat)));
    }
    Ok(results)
}

/// Lists the host `id` as live for `duration`.
async fn list(
    tx: &mut Transaction<'_>,
    id: HostId,
    duration: Duration,
    now: Timestamp,
) -> Result<Membership, SqlError> {
    let hosts = tx.connection.query(query!(SELECT_ALL, limit = HOSTS_MAX)).await?;
    let hosts: Vec<(HostId, Timestamp)> = hosts.all(columns!(id, live_until))?;
    let now = tx.time(now);
    let mut membership = Membership { withdrawn: withdrawals::current(tx, now).await?, ..Membership::default() };
    let live_until = now + duration;
    let is_live = live_until > now;
    let was_live = hosts.iter().any(|(host, until)| *host == id && *until > now);
    let upsert = query!(UPSERT, id, live_until);
    tx.connection.buffer(if is_live == was_live { upsert.upkeep() } else { upsert });
    membership.live.extend(is_live.then_some(id));
    for (host, until) in hosts.into_iter().filter(|(host, _)| *host != id) {
        if until > now {
            membership.live.push(host);
            membership.next_expiry = membership.next_expiry.into_iter().chain([until.since(now)]).min();
        } else if until + duration * PRUNE_AFTER_PERIODS < now {
            tx.connection.buffer(query!(DELETE, id = host).upkeep());
        }
    }
    membership.live.sort_unstable();
    Ok(membership)
}
