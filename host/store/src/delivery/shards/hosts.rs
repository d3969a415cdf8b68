//! Heartbeats: the one periodic write of a host, from which the hosts learn how to divide the shards.
//!
//! A heartbeat renews the host's shard leases, keeps it in the list of live hosts and returns that list as a
//! [`Membership`]. On a server it is also the store's beat (see `commit::rewind` and `commit::activity`).
//!
//! It also tells the other hosts what only this one knows: whether it has seen the database's [clock
//! jump](forebay_core::clock), why its lanes wait, and its *live epochs*. Those are the shard leases, past or present,
//! under which it may still have attempts in flight. A shard's new owner leaves such attempts to this host instead of
//! *recovering* them, which would record their outcomes as unknown.
//!
//! Membership is not a lease. At worst, a host with an outdated view tries to acquire an owned shard and is rejected.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::clock::{ClockName, Reading, WallTime, jump_before_start};
use forebay_core::lanes::{BlockReason, Liveness, ShardEpoch};
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::ids::HostId;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_sql::witness::LiveWitness;
use forebay_sql::{Connection, LeaseClock, SqlError, corrupt, database_now, query, row_struct};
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
    /// The live hosts that take shards, ordered by id.
    pub live: Vec<HostId>,
    /// The live epochs of the other hosts, including those that may only have been cut off together with this one.
    pub epochs: BTreeSet<ShardEpoch>,
    /// Those of them whose hosts have written a heartbeat since this one has started, or has returned from an outage.
    /// Only their attempts are known to be still in flight.
    pub confirmed_epochs: BTreeSet<ShardEpoch>,
    /// Time until the first of the other hosts' heartbeats expires.
    pub next_expiry: Option<Duration>,
    /// Whether a jump of the database's clock is pending.
    pub has_clock_jump: bool,
    /// Each shard that a host cannot open and leaves to the others for now, with that host.
    pub withdrawn: Vec<(ShardId, HostId)>,
    /// The endpoints whose circuits are open on other hosts.
    pub open_circuits: BTreeSet<EndpointName>,
    /// For each of [`Heartbeat::leases`], the extended lease, or `None` if it has been lost.
    pub renewed: Vec<Option<ShardLease>>,
}

/// What a host does for the timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// It takes its share of the shards.
    Serving,
    /// It takes no shards, but finishes its attempts.
    Leaving,
    /// This is its last heartbeat.
    Gone,
}

/// A host's liveness report.
#[derive(Debug, Clone)]
pub struct Heartbeat {
    /// The host, unless it has no peers to tell.
    pub host: Option<(HostId, Presence)>,
    /// The epochs in which it has attempts, or may still admit some.
    pub epochs: Vec<ShardEpoch>,
    /// The leases to extend.
    pub leases: Vec<ShardLease>,
    /// Their new duration, and that of the heartbeat.
    pub lease_duration: Duration,
    /// The lanes of the host that have waited longest, at most [`BlockedLane::REPORTED_MAX`].
    pub blocked: Vec<BlockedLane>,
    /// The caller's time.
    pub now: Timestamp,
}

/// Why the due messages of one endpoint wait in a shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedLane {
    /// The shard.
    pub shard: ShardId,
    /// The tenant.
    pub tenant: TenantName,
    /// The destination.
    pub destination: DestinationName,
    /// The connection.
    #[serde(default)]
    pub connection: ConnectionNumber,
    /// The reason.
    pub reason: BlockReason,
}

impl BlockedLane {
    /// Maximum number of them in a heartbeat.
    pub const REPORTED_MAX: usize = 32;

    /// Returns the endpoint that waits.
    pub fn endpoint(&self) -> EndpointName {
        EndpointName { tenant: self.tenant.clone(), destination: self.destination.clone(), connection: self.connection }
    }
}

row_struct! {
    struct HostRow {
        id: HostId,
        live_until: Timestamp,
        /// Since when it has been writing heartbeats without a long gap.
        steady_since: Timestamp,
        is_leaving: bool,
        live_epochs: Option<String>,
        /// The jump of the database's clock that it has pending, or 0.
        clock_jump_ms: i64,
        blocked_lanes: Option<String>,
    }
}

impl HostRow {
    fn liveness(&self) -> Liveness {
        Liveness { steady_since: self.steady_since, live_until: self.live_until }
    }

    fn is_serving(&self, now: Timestamp) -> bool {
        self.live_until > now && !self.is_leaving
    }

    fn epochs(&self) -> Result<Vec<ShardEpoch>, SqlError> {
        let Some(json) = &self.live_epochs else { return Ok(Vec::new()) };
        serde_json::from_str(json).map_err(|_| corrupt("live epochs of a host", "not a list of epochs"))
    }
}

const UPSERT: &str = "
    INSERT INTO host (id, live_until, steady_since, is_leaving, live_epochs, clock_jump_ms, blocked_lanes)
    VALUES {batch}
    ON CONFLICT (id) DO UPDATE
    SET live_until = excluded.live_until, steady_since = excluded.steady_since, is_leaving = excluded.is_leaving,
        live_epochs = excluded.live_epochs, clock_jump_ms = excluded.clock_jump_ms,
        blocked_lanes = excluded.blocked_lanes";

const SELECT_ALL: &str = "
    SELECT id, live_until, steady_since, is_leaving, live_epochs, clock_jump_ms, blocked_lanes
    FROM host ORDER BY id LIMIT :limit";

const BLOCKED_LANES: &str = "SELECT blocked_lanes FROM host WHERE id = :id AND blocked_lanes IS NOT NULL";

const LIVE_HOSTS: &str = "SELECT id FROM host WHERE live_until > {now} ORDER BY id";

/// Spares a host that has written a heartbeat since its row was read.
const DELETE: &str = "DELETE FROM host WHERE id = :id AND live_until = :live_until";

/// Number of heartbeat durations after which a dead host's row is deleted.
const PRUNE_AFTER_PERIODS: u32 = 10;

impl Shards<'_> {
    /// Returns the hosts of a database server whose heartbeats have not expired, including those that are leaving.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn live_hosts(self) -> Result<Vec<HostId>, StoreError> {
        self.store.query_all(query!(LIVE_HOSTS)).await
    }

    /// Returns the blocked lanes that a host has named in its latest heartbeat.
    ///
    /// # Errors
    ///
    /// A [read error](StoreError#reads).
    pub async fn blocked_lanes(self, id: HostId) -> Result<Vec<BlockedLane>, StoreError> {
        let json: Option<String> = self.store.query_optional(query!(BLOCKED_LANES, id)).await?;
        Ok(parse_blocked_lanes(json.as_deref()))
    }
}

fn parse_blocked_lanes(json: Option<&str>) -> Vec<BlockedLane> {
    // A newer release may give reasons that this one does not know.
    json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
}

/// Makes a starting host doubt the database's clock if the latest heartbeats show that it has just jumped. It
/// has no earlier reading of its own to compare with, and would otherwise trust a time that the running hosts do not.
pub(crate) async fn inherit_clock_jump(
    connection: &mut Connection<'_>,
    lease_clock: LeaseClock,
    env: &Env,
) -> Result<(), SqlError> {
    let before = env.clock.monotonic();
    let Some(shown) = database_now(connection, lease_clock).await? else { return Ok(()) };
    let reading = Reading { shown, before, after: env.clock.monotonic() };
    let own = env.now();
    let hosts: Vec<HostRow> = connection.query_all(query!(SELECT_ALL, limit = HOSTS_MAX)).await?;
    let heartbeats = Vec::from_iter(hosts.iter().map(|host| (host.live_until, host.clock_jump_ms)));
    let jump_ms = jump_before_start(own, shown, &heartbeats);
    env.guard.update(|jumps| jumps.inherit(ClockName::Database, reading, jump_ms));
    Ok(())
}

/// Records heartbeats and returns the membership for each.
pub(crate) async fn apply(
    tx: &mut Transaction<'_>,
    shards: &mut ShardSet,
    heartbeats: Vec<(Heartbeat, Arc<LiveWitness>)>,
) -> Result<Results<(Membership, Option<Beat>)>, SqlError> {
    let mut results = Vec::with_capacity(heartbeats.len());
    for (heartbeat, witness) in heartbeats {
        let Heartbeat { host, ref leases, lease_duration, now, .. } = heartbeat;
        if !leases.is_empty() {
            shards.load_with(tx, |_| ()).await?;
            // A host that was cut off while an operator changed the number of shards must not renew its leases.
            layout::verify(tx).await?;
        }
        // SQLite needs no beat. It has no other hosts, and can lose commits only while its file is closed.
        let beat = if tx.connection.engine().is_server() { Some(rewind::beat(tx, witness).await?) } else { None };
        let mut membership = match host {
            Some((id, presence)) => list(tx, id, presence, &heartbeat).await?,
            None => Membership::default(),
        };
        let renew = |lease| shards.apply(tx, ShardRequest::Renew { lease, lease_duration, now }).ok().flatten();
        membership.renewed = leases.iter().copied().map(renew).collect();
        results.push(Ok((membership, beat)));
    }
    Ok(results)
}

/// Writes the row of the host `id`, and reads those of the others.
async fn list(
    tx: &mut Transaction<'_>,
    id: HostId,
    presence: Presence,
    heartbeat: &Heartbeat,
) -> Result<Membership, SqlError> {
    let Heartbeat { ref epochs, lease_duration: lease, ref blocked, now, .. } = *heartbeat;
    let hosts: Vec<HostRow> = tx.connection.query_all(query!(SELECT_ALL, limit = HOSTS_MAX)).await?;
    // Heartbeats go by the time that the clock shows. Hosts accept a jump at different moments, and would otherwise
    // take each other for expired.
    let StoreTime { now: trusted, lease: now, .. } = tx.time(now);
    let clock_jump_ms = WallTime { trusted, shown: now }.jump_ms();
    let mut membership = Membership { withdrawn: withdrawals::current(tx, now).await?, ..Membership::default() };
    let previous = hosts.iter().find(|host| host.id == id);
    let own = Liveness::after_heartbeat(previous.map(HostRow::liveness), now, lease);
    let live_until = if presence == Presence::Gone { now } else { own.live_until };
    let is_serving = presence == Presence::Serving;
    let was_serving = previous.is_some_and(|host| host.is_serving(now));
    let live_epochs = (!epochs.is_empty()).then(|| serde_json::to_string(epochs).expect("numbers are serializable"));
    let blocked_lanes = (!blocked.is_empty()).then(|| serde_json::to_string(blocked).expect("names are serializable"));
    let upsert = query!(
        UPSERT,
        id,
        live_until,
        steady_since = own.steady_since,
        is_leaving = !is_serving,
        live_epochs,
        clock_jump_ms,
        blocked_lanes
    );
    // A heartbeat that changes no membership is only upkeep, which does not make other hosts resume their polls.
    tx.connection.buffer(if is_serving == was_serving { upsert.upkeep() } else { upsert });
    membership.live.extend(is_serving.then_some(id));
    membership.has_clock_jump = clock_jump_ms != 0;
    // Live hosts that have seen no jump are evidence of whether this host's view of the clock is right.
    if let TxClock::Database { env, .. } = &tx.context.clock
        && membership.has_clock_jump
    {
        let peers = hosts.iter().filter(|host| host.id != id && host.clock_jump_ms == 0 && host.live_until > now);
        let heartbeats = peers.map(|host| (host.id, host.live_until)).collect();
        env.guard.update(|jumps| jumps.compare_with_peers(heartbeats, live_until, env.clock.monotonic()));
    }
    // An expired heartbeat does not prove that its host is dead, because the database may have been down. It does if
    // some host was writing heartbeats steadily at a time when that one had expired. `vouched_until` is the latest such
    // time. One in the future comes from a wrong clock, and proves nothing.
    let all = hosts.iter().map(HostRow::liveness).chain([own]);
    let vouched_until = all.filter_map(|host| host.vouches_until(lease)).filter(|until| *until <= now).max();
    for host in hosts.iter().filter(|host| host.id != id) {
        if host.is_serving(now) {
            membership.live.push(host.id);
        }
        if host.live_until > now {
            membership.next_expiry = membership.next_expiry.into_iter().chain([host.live_until.since(now)]).min();
            let lanes = parse_blocked_lanes(host.blocked_lanes.as_deref()).into_iter();
            let open = lanes.filter(|lane| lane.reason == BlockReason::CircuitOpen);
            membership.open_circuits.extend(open.map(|lane| lane.endpoint()));
        }
        let is_dead = vouched_until.is_some_and(|until| host.live_until <= until);
        if !is_dead && host.live_epochs.is_some() {
            let listed = host.epochs()?;
            // A heartbeat lasts for one lease, so this one was written after this host became steady.
            if host.live_until > own.steady_since + lease {
                membership.confirmed_epochs.extend(&listed);
            }
            membership.epochs.extend(listed);
        } else if host.live_until + lease * PRUNE_AFTER_PERIODS < now {
            tx.connection.buffer(query!(DELETE, id = host.id, live_until = host.live_until).upkeep());
        }
    }
    membership.live.sort_unstable();
    Ok(membership)
}
