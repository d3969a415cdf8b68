//! Writes the heartbeats that renew this host's leases, and determines which shards are assigned to it.
//!
//! Hosts that share a database write periodic heartbeats, and each computes the same assignment from the set of live
//! hosts. Ownership is enforced by leases, so a stale assignment only causes delay.
//!
//! A host releases a reassigned shard after a [`notice_period`], whatever is in flight. One that stops gives up all of its
//! shards in the same way if another host serves, and keeps its heartbeat until its last attempt has an outcome.
//!
//! A host that cannot open a shard records a *withdrawal*, which makes every host assign that shard elsewhere. A host
//! that has run out of disk space or file descriptors withdraws from all shards.
//!
//! A heartbeat also lists the host's live epochs, whose attempts may still be in flight here. A shard's next owner
//! waits for the outcomes of those attempts. It treats any other open attempt as lost, and may repeat it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::{self, PressureLevel, Resource, ResourcePressure};
use forebay_core::model::ids::HostId;
use forebay_platform::env::{self, Env};
use forebay_store::{Heartbeat, Membership, Presence, ShardId, Store};
use futures_util::future::try_join_all;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::epochs::Epochs;
use crate::renewals::{HeldLease, LeaseState, Renewals, valid_until};
use crate::reports::LaneReports;
use crate::watchers::spawn_watcher;

/// Heartbeat interval, as a fraction of the heartbeat TTL.
const HEARTBEAT_FRACTION: f64 = 1.0 / 6.0;
/// The same while the store is quiet. A late renewal then interrupts nothing, so it needs less of a margin.
const QUIET_FRACTION: f64 = 5.0 / 12.0;
/// Delay after a failed heartbeat, as a fraction of the heartbeat TTL.
const RETRY_FRACTION: f64 = 1.0 / 20.0;
/// A gap of this fraction of the TTL between a host's own heartbeats counts as an outage. The host then keeps its
/// assignment for the same length of time, in which the others can renew their heartbeats.
const OUTAGE_FRACTION: f64 = 1.0 / 2.0;

/// Interval at which a host that cannot deliver repeats its withdrawals. They last three times as long.
const WITHDRAWAL_INTERVAL: Duration = Duration::from_secs(3);

/// Returns for how long a host goes on serving a shard that it is giving away.
///
/// The next owner learns of the change with its own next heartbeat, and nobody would serve the shard until then.
pub(super) fn notice_period(lease: Duration) -> Duration {
    lease.mul_f64(HEARTBEAT_FRACTION)
}

/// A cloneable view of the shards assigned to this host.
#[derive(Clone)]
pub(super) struct Placement {
    shards: watch::Receiver<AssignedShards>,
}

/// `None` until the first assignment is computed.
type AssignedShards = Option<BTreeSet<ShardId>>;

/// Task that writes this host's heartbeats and recomputes the assignment.
#[derive(Clone)]
pub(super) struct HostHeartbeat {
    pub store: Store,
    pub env: Env,
    pub host_id: HostId,
    pub ttl: Duration,
    pub renewals: Arc<Renewals>,
    pub epochs: Arc<Epochs>,
    /// Cancelled when the host is about to stop, or has been told to.
    pub leaving: CancellationToken,
    pub reports: Arc<LaneReports>,
    /// Notified when the clock may have advanced.
    pub wake: watch::Receiver<u64>,
}

impl Placement {
    /// Creates a placement that `heartbeat` keeps up to date until `stop` is cancelled. If the store is not shared,
    /// every shard is assigned to this host for good.
    pub(super) fn start(heartbeat: HostHeartbeat, stop: &CancellationToken) -> Self {
        let is_shared = heartbeat.store.is_shared();
        let initial = (!is_shared).then(|| (0..heartbeat.store.shard_count()).map(ShardId).collect());
        let task = move |assignment_tx, stop| heartbeat.clone().run(assignment_tx, stop);
        Self { shards: spawn_watcher("shard placement", initial, stop, task) }
    }

    /// Returns `true` if the shard is assigned to this host.
    pub(super) fn is_local(&self, shard: ShardId) -> bool {
        self.shards.borrow().as_ref().is_some_and(|shards| shards.contains(&shard))
    }

    /// Returns `true` if all shards are assigned to other hosts.
    pub(super) fn is_empty(&self) -> bool {
        self.shards.borrow().as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Returns `true` once the first assignment has been computed.
    pub(super) fn is_known(&self) -> bool {
        self.shards.borrow().is_some()
    }

    /// Waits until the shard is no longer assigned to this host.
    pub(super) async fn reassigned(mut self, shard: ShardId) {
        let is_remote = |shards: &AssignedShards| shards.as_ref().is_none_or(|shards| !shards.contains(&shard));
        if self.shards.wait_for(is_remote).await.is_err() {
            // The heartbeat task has exited, so the assignment will never change.
            std::future::pending::<()>().await;
        }
    }

    /// Waits until the host has written its last heartbeat.
    pub(super) async fn ended(mut self) {
        while self.shards.changed().await.is_ok() {}
    }

    /// Waits until the assignment may have changed.
    pub(super) async fn changed(&mut self) {
        if self.shards.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Keeps a database outage from moving shards. All heartbeats expire during one, and the first host to return would
/// otherwise take the shards of the others. Heartbeats expire by the database's clock, so a jump of that clock can have
/// the same effect, both when it happens and when it is undone.
#[derive(Default)]
struct OutageGrace {
    last_heartbeat: Option<Duration>,
    had_clock_jump: bool,
    until: Option<Duration>,
}

impl OutageGrace {
    /// Begins the grace period if a clock jump has begun or ended since the previous heartbeat.
    fn observe_clock(&mut self, hosts: &Membership, now: Duration, period: Duration) {
        if self.had_clock_jump != hosts.has_clock_jump {
            self.had_clock_jump = hosts.has_clock_jump;
            self.until = Some(now + period);
        }
    }

    /// Records a heartbeat at the monotonic time `now`. Returns `false` while other hosts may still be returning.
    fn may_reassign(&mut self, now: Duration, period: Duration) -> bool {
        let had_outage = self.last_heartbeat.is_some_and(|last| now > last + period);
        self.last_heartbeat = Some(now);
        if had_outage && self.until.is_none() {
            self.until = Some(now + period);
        }
        if self.until.is_some_and(|until| now >= until) {
            self.until = None;
        }
        self.until.is_none()
    }
}

/// Tells each shard whether the heartbeat has renewed its lease, which it may then use until the monotonic `deadline`.
fn send_renewals(holders: &[watch::Sender<LeaseState>], hosts: &Membership, deadline: Duration) {
    for (holder, lease) in holders.iter().zip(&hosts.renewed) {
        let state = match *lease {
            Some(lease) => LeaseState::Held(HeldLease { lease, deadline }),
            None => LeaseState::Lost,
        };
        holder.send_replace(state);
    }
}

/// Returns an exhausted resource that belongs to this host alone, so that moving its shards would help.
fn exhausted_resource(pressure: &watch::Receiver<ResourcePressure>) -> Option<Resource> {
    let pressure = *pressure.borrow();
    let is_exhausted = |resource: &Resource| pressure.level(*resource) == PressureLevel::Exhausted;
    [Resource::Disk, Resource::Descriptors].into_iter().find(is_exhausted)
}

impl HostHeartbeat {
    /// Withdraws from all shards for as long as this host lacks a resource that other hosts may have.
    pub(super) async fn withdraw_while_exhausted(
        self,
        pressure: watch::Receiver<ResourcePressure>,
        stop: CancellationToken,
    ) {
        let mut was_exhausted = exhausted_resource(&pressure).is_some();
        while stop.run_until_cancelled(env::sleep(WITHDRAWAL_INTERVAL)).await.is_some() {
            let current = exhausted_resource(&pressure);
            // Two samples in a row are required, so that a brief shortage moves nothing.
            if was_exhausted && let Some(resource) = current {
                self.withdraw_from_all(resource).await;
            }
            was_exhausted = current.is_some();
        }
    }

    async fn withdraw_from_all(&self, resource: Resource) {
        let withdrawals = (0..self.store.shard_count()).map(|shard| {
            let reason = format!("resource `{resource}` is exhausted");
            self.store.shards().withdraw(ShardId(shard), self.host_id, 3 * WITHDRAWAL_INTERVAL, reason, self.env.now())
        });
        if let Err(error) = try_join_all(withdrawals).await {
            tracing::warn!(%error, "failed to record shard withdrawals");
        }
    }

    /// Runs until `stop` is cancelled and the host has no live epoch.
    async fn run(mut self, assignment_tx: watch::Sender<AssignedShards>, stop: CancellationToken) {
        let mut outage = OutageGrace::default();
        let mut is_failing = false;
        loop {
            let is_stopping = stop.is_cancelled();
            let is_leaving = self.leaving.is_cancelled();
            let requested_at = self.env.clock.monotonic();
            let (leases, holders) = self.renewals.wanted();
            let epochs = self.epochs.own();
            let presence = if is_stopping && epochs.is_empty() {
                Presence::Gone
            } else if is_leaving {
                Presence::Leaving
            } else {
                Presence::Serving
            };
            // A host that has the database to itself need not announce itself, and writes only to renew leases.
            let host = self.store.is_shared().then_some((self.host_id, presence));
            let result = if host.is_none() && leases.is_empty() {
                Ok(Membership::default())
            } else {
                // Only a shard's owner knows why its messages wait. The heartbeat carries the reasons, so that any host
                // can show them to an operator.
                let blocked = self.reports.blocked_lanes();
                let heartbeat = Heartbeat {
                    host,
                    epochs: epochs.clone(),
                    leases,
                    lease_duration: self.ttl,
                    blocked,
                    now: self.env.now(),
                };
                self.store.shards().heartbeat(heartbeat).await
            };
            // A closed store accepts no more writes, so the remaining attempts could never record their outcomes.
            if presence == Presence::Gone || (is_stopping && self.store.is_closed()) {
                self.epochs.end_all();
                return;
            }
            let was_failing = is_failing;
            is_failing = result.is_err();
            let now = self.env.clock.monotonic();
            let after = |fraction| requested_at + self.ttl.mul_f64(fraction);
            // The next heartbeat is due at `earliest`, or as late as `latest` while the store is quiet.
            let (earliest, latest) = match result {
                Ok(hosts) => {
                    let deadline = valid_until(requested_at, self.ttl);
                    // This comes first, because a shard uses its epoch's deadline as soon as it sees its lease renewed.
                    self.epochs.record_heartbeat(&epochs, &hosts, deadline, now);
                    send_renewals(&holders, &hosts, deadline);
                    self.reports.peers.update(&hosts);
                    let grace = self.ttl.mul_f64(OUTAGE_FRACTION);
                    outage.observe_clock(&hosts, now, grace);
                    if host.is_some() && !is_stopping && outage.may_reassign(now, grace) {
                        self.update_assignment(&hosts, &assignment_tx);
                    }
                    // The shards of a host that has died are taken over as soon as their leases end.
                    let expiry = hosts.next_expiry.map_or(Duration::MAX, |left| now + left + Duration::from_millis(1));
                    // The assignment is recomputed only in a heartbeat, so they stay frequent until the grace period is
                    // over.
                    let longest = if outage.until.is_some() { HEARTBEAT_FRACTION } else { QUIET_FRACTION };
                    (after(HEARTBEAT_FRACTION).min(expiry), after(longest).min(expiry))
                }
                Err(error) => {
                    if !was_failing {
                        tracing::warn!(%error, "failed to write the heartbeat that renews shard leases");
                    }
                    (after(RETRY_FRACTION), after(RETRY_FRACTION))
                }
            };
            loop {
                let now = self.env.clock.monotonic();
                tokio::select! {
                    biased;
                    () = stop.cancelled(), if !is_stopping => break,
                    () = self.leaving.cancelled(), if !is_leaving => break,
                    // Removing an epoch from the list lets the next owner deal with any attempts that it has left.
                    () = self.epochs.ended.notified() => break,
                    () = self.renewals.heartbeat_now.notified() => break,
                    () = self.reports.outage_began.notified(), if host.is_some() => break,
                    () = self.store.pause_between(earliest.saturating_sub(now), latest.saturating_sub(now)) => {}
                    Ok(()) = self.wake.changed() => {}
                }
                if self.env.clock.monotonic() >= earliest {
                    break;
                }
            }
        }
    }

    fn update_assignment(&self, hosts: &Membership, assignment_tx: &watch::Sender<AssignedShards>) {
        let Membership { live, withdrawn, .. } = hosts;
        let has_withdrawn = |shard, host_id: &HostId| withdrawn.contains(&(ShardId(shard), *host_id));
        let owners = lanes::assign_shards(self.store.shard_count(), live, has_withdrawn);
        let local = (0..).map(ShardId).zip(owners).filter(|(_, host_id)| *host_id == Some(self.host_id));
        // A leaving host is not among the live ones. It can take minutes to stop, so it serves every shard if no other
        // host is left.
        let local: BTreeSet<ShardId> = if live.is_empty() && self.leaving.is_cancelled() {
            (0..self.store.shard_count()).map(ShardId).collect()
        } else {
            local.map(|(shard, _)| shard).collect()
        };
        assignment_tx.send_if_modified(|current| {
            let changed = current.as_ref() != Some(&local);
            if changed {
                tracing::info!(host = %self.host_id, shards = local.len(), hosts = live.len(), "shard assignment changed");
                *current = Some(local);
            }
            changed
        });
    }
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::{Sleeper, without_timers};
    use forebay_store::testing::{Fixture, LEASE, START};

    use super::*;

    impl Placement {
        /// Creates a placement that follows the returned sender instead of a heartbeat.
        pub(crate) fn manual() -> (watch::Sender<AssignedShards>, Self) {
            let (sender, shards) = watch::channel(None);
            (sender, Self { shards })
        }
    }

    fn idle_heartbeat(fixture: &Fixture) -> HostHeartbeat {
        HostHeartbeat {
            store: fixture.store.clone(),
            env: fixture.env.clone(),
            host_id: fixture.host_id(),
            ttl: LEASE,
            renewals: Arc::default(),
            epochs: Arc::default(),
            leaving: CancellationToken::new(),
            reports: Arc::default(),
            wake: watch::channel(0).1,
        }
    }

    #[tokio::test]
    async fn each_cause_wakes_the_heartbeat_and_its_lease_holders() {
        let fixture = Fixture::new().await;
        let host_id = fixture.host_id();
        let lease = fixture.store.shards().acquire(ShardId(0), host_id, LEASE, START).await.unwrap().unwrap();
        let wake = watch::Sender::new(0);
        tokio::time::pause();
        for cause in ["request", "epoch", "leaving", "stop", "clock"] {
            let heartbeat = HostHeartbeat { host_id, wake: wake.subscribe(), ..idle_heartbeat(&fixture) };
            let claim = heartbeat.epochs.begin(lease.shard_epoch(), Arc::clone(&fixture.env.clock));
            let stop = CancellationToken::new();
            // Without a lease, the first heartbeat writes nothing.
            let mut task = Box::pin(heartbeat.clone().run(watch::Sender::new(None), stop.clone()));
            let sleeper = Sleeper::new(task.as_mut());
            let (holder, mut renewed) = watch::channel(LeaseState::Held(HeldLease { lease, deadline: Duration::ZERO }));
            heartbeat.renewals.offer(lease.shard, &holder, LEASE);
            match cause {
                "request" => heartbeat.renewals.heartbeat_now.notify_one(),
                "epoch" => drop(claim),
                "leaving" => heartbeat.leaving.cancel(),
                "stop" => stop.cancel(),
                _ => {
                    fixture.advance(LEASE / 2);
                    wake.send_replace(1);
                }
            }
            assert!(sleeper.is_woken(), "{cause}");
            drop(sleeper);
            tokio::select! {
                () = task => panic!("the heartbeat has ended"),
                result = without_timers(renewed.changed()) => result.unwrap(),
            }
        }
    }

    #[tokio::test]
    async fn new_membership_wakes_the_shards_and_the_last_heartbeat_the_drain() {
        let fixture = Fixture::new().await;
        let heartbeat = idle_heartbeat(&fixture);
        let (assignment, mut placement) = Placement::manual();
        let assign_to =
            |host| heartbeat.update_assignment(&Membership { live: vec![host], ..Membership::default() }, &assignment);
        tokio::time::pause();
        let candidate = Sleeper::new(placement.changed());
        assign_to(heartbeat.host_id);
        candidate.finish();

        let owner = Sleeper::new(placement.clone().reassigned(ShardId(0)));
        assign_to(fixture.host_id());
        owner.finish();

        let drain = Sleeper::new(placement.ended());
        drop(assignment);
        drain.finish();
    }

    /// A database outage moves no shard between hosts that return from it together.
    #[test]
    fn host_waits_for_the_others_after_its_own_outage() {
        let mut grace = OutageGrace::default();
        let mut may_reassign = |second| grace.may_reassign(Duration::from_secs(second), Duration::from_secs(3));
        assert_eq!([50, 51, 54].map(&mut may_reassign), [true; 3]);
        assert_eq!([70, 71, 72, 73].map(&mut may_reassign), [false, false, false, true]);
        assert_eq!([80, 90, 100, 110].map(may_reassign), [false, true, false, true], "slow heartbeats still reassign");
    }
}
