//! Heartbeats: the one periodic write of a host.
//!
//! A heartbeat renews the host's shard leases, keeps it in the list of live hosts and returns that list. On a server it
//! is also the store's beat (see `rewind` and `activity`). It tells the other hosts what only this one knows: whether it
//! trusts the database's clock, and why its lanes wait.
//!
//! Membership is not a lease. At worst, a host with an outdated view tries to acquire an owned shard and is rejected.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::clock::{ClockName, Reading, WallTime, step_before_start};
use forebay_core::lanes::BlockReason;
use forebay_core::model::ids::HostId;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_sql::witness::LiveWitness;
use forebay_sql::{Connection, LeaseClock, SqlError, database_now, query, row_struct};
use serde::{Deserialize, Serialize};

use super::{ShardLease, ShardRequest, ShardSet, layout, withdrawals};
use crate::commit::rewind::{self, Beat};
use crate::commit::transaction::{Results, Transaction, TxClock};
use crate::handles::Shards;
use crate::{ShardId, StoreError, StoreTime};

/// Maximum number of hosts in a [`Membership`].
pub const HOSTS_MAX: u32 = 1_024;

/// The hosts that participate in the timeline, and what the caller still owns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    /// Live hosts, ordered by id.
    pub live: Vec<HostId>,
    /// Time until the first of the other hosts' heartbeats expires.
    pub next_expiry: Option<Duration>,
    /// Whether a step of the database's clock is pending.
    pub has_clock_step: bool,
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
    /// The lanes of the host that have waited longest, at most [`BlockedLane::REPORTED_MAX`].
    pub blocked: Vec<BlockedLane>,
    /// The caller's time.
    pub now: Timestamp,
}

/// Why the due messages of one tenant and destination wait in a shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedLane {
    /// The shard.
    pub shard: ShardId,
    /// The tenant.
    pub tenant: TenantName,
    /// The destination.
    pub destination: DestinationName,
    /// The reason.
    pub reason: BlockReason,
}

impl BlockedLane {
    /// Maximum number of them in a heartbeat.
    pub const REPORTED_MAX: usize = 32;
}

row_struct! {
    struct HostRow {
        id: HostId,
        live_until: Timestamp,
        clock_step_ms: i64,
    }
}

const UPSERT: &str = "
    INSERT INTO host (id, live_until, clock_step_ms, blocked_lanes) VALUES {batch}
    ON CONFLICT (id) DO UPDATE
    SET live_until = excluded.live_until, clock_step_ms = excluded.clock_step_ms, blocked_lanes = excluded.blocked_lanes";

const SELECT_ALL: &str = "SELECT id, live_until, clock_step_ms FROM host ORDER BY id LIMIT :limit";

const BLOCKED_LANES: &str = "SELECT blocked_lanes FROM host WHERE id = :id AND blocked_lanes IS NOT NULL";

const DELETE: &str = "DELETE FROM host WHERE id = :id";

/// Number of heartbeat durations after which a dead host's row is deleted.
const PRUNE_AFTER_PERIODS: u32 = 10;

impl Shards<'_> {
    /// Returns the blocked lanes that a host has named in its latest heartbeat.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn blocked_lanes(self, id: HostId) -> Result<Vec<BlockedLane>, StoreError> {
        let json: Option<String> = self.store.query_optional(query!(BLOCKED_LANES, id)).await?;
        // A newer release may give reasons that this one does not know.
        Ok(json.and_then(|json| serde_json::from_str(&json).ok()).unwrap_or_default())
    }
}

/// Makes a starting host doubt the database's clock if the latest heartbeats show that it has just stepped (TL-14).
pub(crate) async fn inherit_clock_step(
    connection: &mut Connection<'_>,
    lease_clock: LeaseClock,
    env: &Env,
) -> Result<(), SqlError> {
    let before = env.clock.monotonic();
    let Some(shown) = database_now(connection, lease_clock).await? else { return Ok(()) };
    let reading = Reading { shown, before, after: env.clock.monotonic() };
    let own = env.now();
    let hosts: Vec<HostRow> = connection.query_all(query!(SELECT_ALL, limit = HOSTS_MAX)).await?;
    let heartbeats = Vec::from_iter(hosts.iter().map(|host| (host.live_until, host.clock_step_ms)));
    let step_ms = step_before_start(own, shown, &heartbeats);
    env.guard.update(|steps| steps.inherit(ClockName::Database, reading, step_ms));
    Ok(())
}

/// Records heartbeats and returns the membership for each.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    heartbeats: Vec<(Heartbeat, Arc<LiveWitness>)>,
) -> Result<Results<(Membership, Option<Beat>)>, SqlError> {
    let mut results = Vec::with_capacity(heartbeats.len());
    for (Heartbeat { host, leases, lease_duration, blocked, now }, witness) in heartbeats {
        if !leases.is_empty() {
            shards.load_with(tx, |_| ()).await?;
            layout::verify(tx).await?;
        }
        let beat = if tx.connection.engine().is_server() { Some(rewind::beat(tx, witness).await?) } else { None };
        let mut membership = match host {
            Some((id, duration)) => list(tx, id, duration, &blocked, now).await?,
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
    blocked: &[BlockedLane],
    now: Timestamp,
) -> Result<Membership, SqlError> {
    let hosts: Vec<HostRow> = tx.connection.query_all(query!(SELECT_ALL, limit = HOSTS_MAX)).await?;
    let StoreTime { now: trusted, lease: now, .. } = tx.time(now);
    let clock_step_ms = WallTime { trusted, shown: now }.step_ms();
    let mut membership = Membership { withdrawn: withdrawals::current(tx, now).await?, ..Membership::default() };
    let live_until = now + duration;
    let is_live = live_until > now;
    let was_live = hosts.iter().any(|host| host.id == id && host.live_until > now);
    let blocked_lanes = (!blocked.is_empty()).then(|| serde_json::to_string(blocked).expect("names are serializable"));
    let upsert = query!(UPSERT, id, live_until, clock_step_ms, blocked_lanes);
    tx.connection.buffer(if is_live == was_live { upsert.upkeep() } else { upsert });
    membership.live.extend(is_live.then_some(id));
    membership.has_clock_step = clock_step_ms != 0;
    if let TxClock::Database { env, .. } = &tx.context.clock
        && membership.has_clock_step
    {
        let peers = hosts.iter().filter(|host| host.id != id && host.clock_step_ms == 0 && host.live_until > now);
        let heartbeats = peers.map(|host| (host.id, host.live_until)).collect();
        env.guard.update(|steps| steps.compare_with_peers(heartbeats, live_until, env.clock.monotonic()));
    }
    for HostRow { id: host, live_until: until, .. } in hosts.into_iter().filter(|host| host.id != id) {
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
