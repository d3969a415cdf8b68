//! Injects the faults of a replicated database into a chaos test: switchovers, failovers and the loss of a node.
//!
//! An asynchronous failover loses commits on purpose. The test records which ones, so that its checker does not blame
//! the hosts for them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::database::Product;
use forebay_testkit::database::cluster::{Cluster, Replication, Topology};
use parking_lot::Mutex;

use crate::driver::Row;
use crate::faults::{Evidence, counted};
use crate::history::{Entry, FaultKind};
use crate::run::Run;
use crate::within;

/// Time that a fault waits for the commits which it is meant to hit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(15);
/// After this long without traffic, nothing that a dead primary admitted is still on its way to the receiver.
const SILENCE: Duration = Duration::from_secs(3);
/// The value of `message.state`.
const CANCELLED: &str = "5";
/// The origin of a run that the API has started.
const FROM_API: u32 = 2;

pub(crate) struct Replicas {
    cluster: Arc<Mutex<Cluster>>,
    /// The node that the latest fault has left dead or stale.
    detached: Mutex<Option<usize>>,
}

impl Replicas {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self { cluster: Arc::new(Mutex::new(cluster)), detached: Mutex::default() }
    }

    /// Brings back the node that the previous fault has left out, so that the next one finds a complete cluster.
    ///
    /// This is not part of the previous fault, because restarting an old primary would rescue a host that still uses it.
    pub(crate) async fn prepare(&self, kind: FaultKind) -> anyhow::Result<()> {
        let detached = self.detached.lock().take();
        self.with(move |cluster| {
            detached.map_or(Ok(()), |node| cluster.rejoin(node))?;
            match kind {
                FaultKind::SynchronousFailover => cluster.set_replication(Replication::Synchronous),
                FaultKind::AsynchronousFailover => cluster.set_replication(Replication::Asynchronous),
                _ => Ok(()),
            }
        })
        .await
    }

    pub(crate) async fn switch_over(&self) -> anyhow::Result<Evidence> {
        let (old, topology, is_read_only) = self
            .with(|cluster| {
                let old = cluster.primary();
                cluster.switch_over()?;
                let sql = choose(cluster, "SELECT pg_is_in_recovery()::int", "SELECT @@read_only");
                Ok((old, cluster.topology(), count(cluster, old, sql)? == 1))
            })
            .await?;
        // Patroni has already made it the standby.
        *self.detached.lock() = (!matches!(topology, Topology::Patroni(_))).then_some(old);
        Ok(is_read_only.then(|| format!("node {old} is running and read-only")))
    }

    /// Fails over while commits are waiting for a standby that will never receive them.
    pub(crate) async fn fail_over_synchronously(&self, duration: Duration) -> anyhow::Result<Evidence> {
        self.with(|cluster| cluster.cut_replication()).await?;
        env::sleep(duration).await;
        let count_waiting = |cluster: &mut Cluster| {
            let sql = choose(
                cluster,
                "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
                "SELECT count(*) FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync%'",
            );
            count(cluster, cluster.primary(), sql)
        };
        let waiting = self.with(count_waiting).await?;
        self.kill(Cluster::primary).await?;
        self.promote().await?;
        Ok(counted(waiting, "commits were waiting for the standby"))
    }

    /// Fails over to a standby that lacks acknowledged commits, records what it lacks, and releases the work that
    /// hosts then hold.
    pub(crate) async fn fail_over_asynchronously(&self, run: &Run, duration: Duration) -> anyhow::Result<Evidence> {
        let history = &run.driver.history;
        let start = history.position();
        history.record(Entry::CuttingReplication {});
        self.with(|cluster| cluster.cut_replication()).await?;
        let acknowledged = history.wait_for(history.position(), |entry| matches!(entry, Entry::Acknowledged(_)));
        let _ = tokio::join!(env::sleep(duration), within(COMMIT_TIMEOUT, acknowledged));

        // A paused or partitioned host could act on a lost commit at any later time, which would excuse anything. Those
        // faults therefore wait until the history is complete, and can begin again before the promotion.
        let keep_undisturbed = async || {
            let mut locks = Vec::new();
            for host in &run.cluster.hosts {
                locks.push((host.process.lock().await, host.proxies.lock().await));
            }
            locks
        };
        let undisturbed = keep_undisturbed().await;
        self.kill(Cluster::primary).await?;
        while within(SILENCE, history.wait_for(history.position(), Entry::is_traffic)).await.is_ok() {}
        let standby = self.with(read_standby).await?;
        let lost = run.driver.roll_back(start, &standby);
        drop(undisturbed);
        self.promote().await?;
        run.driver.wait_for_hold().await?;
        // A host that has lost no commit may have started an attempt before another noticed the rewind.
        let undisturbed = keep_undisturbed().await;
        env::sleep(SILENCE).await;
        history.record(Entry::Holding {});
        drop(undisturbed);
        run.driver.release_hold().await?;
        Ok(counted(lost as u64, "acknowledged operations are not on the new primary"))
    }

    /// Kills the node that hosts write to, or another one.
    pub(crate) async fn lose_node(&self, kind: FaultKind) -> anyhow::Result<Evidence> {
        let node = self.kill(if kind == FaultKind::WriterLoss { Cluster::primary } else { Cluster::standby }).await?;
        if kind == FaultKind::WriterLoss {
            self.promote().await?;
        }
        let count_members = |cluster: &mut Cluster| {
            let sql = match cluster.topology() {
                Topology::Galera => "SELECT count(*) FROM mysql.wsrep_cluster_members",
                _ => "SELECT count(*) FROM performance_schema.replication_group_members",
            };
            count(cluster, cluster.primary(), sql)
        };
        while !matches!(self.with(count_members).await, Ok(2)) {
            env::sleep(5 * crate::POLL_INTERVAL).await;
        }
        Ok(Some(format!("the cluster has expelled node {node}")))
    }

    async fn kill(&self, select: fn(&Cluster) -> usize) -> anyhow::Result<usize> {
        let kill = move |cluster: &mut Cluster| {
            let node = select(cluster);
            cluster.kill(node);
            Ok(node)
        };
        let node = self.with(kill).await?;
        *self.detached.lock() = Some(node);
        Ok(node)
    }

    async fn promote(&self) -> anyhow::Result<()> {
        self.with(|cluster| cluster.promote(cluster.standby())).await
    }

    async fn with<T: Send + 'static>(
        &self,
        action: impl FnOnce(&mut Cluster) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let cluster = Arc::clone(&self.cluster);
        env::spawn_blocking(move || action(&mut cluster.lock())).await?
    }
}

/// Returns the standby's events, messages and requests, by the IDs and keys that clients and receivers know.
fn read_standby(cluster: &mut Cluster) -> anyhow::Result<HashMap<String, Row>> {
    let (standby, id) = (cluster.standby(), choose(cluster, "encode(id, 'hex')", "lower(hex(id))"));
    let events = cluster.query(standby, &format!("SELECT concat('evt_', {id}) FROM event"))?;
    let mut rows: HashMap<_, _> = events.into_iter().map(|id| (id, Row::default())).collect();
    let started = format!("SELECT concat('run_', {id}) FROM work_item WHERE origin = {FROM_API}");
    rows.extend(cluster.query(standby, &started)?.into_iter().map(|id| (id, Row::default())));
    let cancelled = format!("{started} AND cancellation <> 0");
    rows.extend(cluster.query(standby, &cancelled)?.into_iter().map(|id| (id, Row { is_cancelled: true, due: 0 })));
    let step_key = choose(cluster, "encode(idempotency_key, 'hex')", "lower(hex(idempotency_key))");
    let steps = format!("SELECT concat('msg_', {step_key}) FROM step");
    for keys in ["SELECT idempotency_key FROM message_payload", &steps] {
        rows.extend(cluster.query(standby, keys)?.into_iter().map(|key| (key, Row::default())));
    }
    for line in cluster.query(standby, &format!("SELECT concat('msg_', {id}, ' ', state, ' ', due_at) FROM message"))? {
        let [id, state, due] = line.split(' ').collect::<Vec<_>>().try_into().ok().context("malformed row")?;
        rows.insert(id.to_owned(), Row { is_cancelled: state == CANCELLED, due: due.parse()? });
    }
    Ok(rows)
}

fn choose<'a>(cluster: &Cluster, postgres: &'a str, mysql: &'a str) -> &'a str {
    if cluster.topology().product() == Product::Postgres { postgres } else { mysql }
}

fn count(cluster: &Cluster, node: usize, sql: &str) -> anyhow::Result<u64> {
    let rows = cluster.query(node, sql)?;
    ensure!(rows.len() == 1, "`{sql}` returned {rows:?}");
    Ok(rows[0].parse()?)
}
