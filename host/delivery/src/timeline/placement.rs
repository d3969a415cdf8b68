//! Determines which shards are assigned to this host.
//!
//! Hosts that share a database write periodic heartbeats, and each computes the same assignment from the set of live
//! hosts. A host releases a reassigned shard once its claims have settled. On shutdown it deregisters before draining.
//! Ownership is enforced by leases, so a stale assignment only causes delay.
//!
//! A host that cannot open a shard records a withdrawal, which every host takes into account.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes;
use forebay_core::model::ids::HostId;
use forebay_platform::env::{self, Env};
use forebay_store::{Membership, ShardId, Store};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::timeline::watchers::spawn_watcher;

/// Heartbeat interval, as a fraction of the heartbeat TTL.
const HEARTBEAT_FRACTION: f64 = 1.0 / 4.0;
/// Delay after a failed heartbeat, as a fraction of the heartbeat TTL.
const RETRY_FRACTION: f64 = 1.0 / 20.0;

/// A cloneable view of the shards assigned to this host.
#[derive(Clone)]
pub(super) struct Placement {
    shards: watch::Receiver<AssignedShards>,
    /// Triggers an immediate recomputation. `None` on a standalone host.
    refresh: Option<Arc<Notify>>,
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
    /// Notified when the clock may have advanced.
    pub wake: watch::Receiver<u64>,
}

impl Placement {
    /// Creates a placement that `heartbeat` keeps up to date until `stop` is cancelled. If the store is not shared,
    /// every shard is assigned to this host for good.
    pub(super) fn start(heartbeat: HostHeartbeat, stop: &CancellationToken) -> Self {
        if !heartbeat.store.is_shared() {
            let all = (0..heartbeat.store.shard_count()).map(ShardId).collect();
            return Self { shards: watch::channel(Some(all)).1, refresh: None };
        }
        let refresh = Arc::new(Notify::new());
        let task_refresh = Arc::clone(&refresh);
        let task = move |assignment_tx, stop| heartbeat.clone().run(assignment_tx, Arc::clone(&task_refresh), stop);
        Self { shards: spawn_watcher("shard placement", None, stop, task), refresh: Some(refresh) }
    }

    /// Returns `true` if other hosts can own shards.
    pub(super) fn is_shared(&self) -> bool {
        self.refresh.is_some()
    }

    /// Requests an immediate recomputation.
    pub(super) fn refresh(&self) {
        if let Some(refresh) = &self.refresh {
            refresh.notify_one();
        }
    }

    /// Returns `true` if the shard is assigned to this host.
    pub(super) fn is_local(&self, shard: ShardId) -> bool {
        self.shards.borrow().as_ref().is_some_and(|shards| shards.contains(&shard))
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

    /// Waits until the assignment may have changed.
    pub(super) async fn changed(&mut self) {
        if self.shards.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl HostHeartbeat {
    async fn run(
        mut self,
        assignment_tx: watch::Sender<AssignedShards>,
        refresh: Arc<Notify>,
        stop: CancellationToken,
    ) {
        let mut next_heartbeat = Duration::ZERO;
        while !stop.is_cancelled() {
            let now = self.env.clock.monotonic();
            if now >= next_heartbeat {
                let fraction = match self.store.heartbeat(self.host_id, self.ttl, self.env.now()).await {
                    Ok(hosts) => {
                        self.update_assignment(&hosts, &assignment_tx);
                        HEARTBEAT_FRACTION
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to write host heartbeat");
                        RETRY_FRACTION
                    }
                };
                next_heartbeat = now + self.ttl.mul_f64(fraction);
            }
            let delay = next_heartbeat.saturating_sub(self.env.clock.monotonic());
            tokio::select! {
                () = env::sleep(delay) => {}
                Ok(()) = self.wake.changed() => {}
                () = refresh.notified() => next_heartbeat = Duration::ZERO,
                () = stop.cancelled() => {}
            }
        }
        if let Err(error) = self.store.leave(self.host_id, self.env.now()).await {
            tracing::warn!(%error, "failed to deregister host; its heartbeat will expire");
        }
    }

    fn update_assignment(&self, hosts: &Membership, assignment_tx: &watch::Sender<AssignedShards>) {
        let Membership { live, withdrawn } = hosts;
        let has_withdrawn = |shard, host_id: &HostId| withdrawn.contains(&(ShardId(shard), *host_id));
        let owners = lanes::assign_shards(self.store.shard_count(), live, has_withdrawn);
        let local = (0..).map(ShardId).zip(owners).filter(|(_, host_id)| *host_id == Some(self.host_id));
        let local: BTreeSet<ShardId> = local.map(|(shard, _)| shard).collect();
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
