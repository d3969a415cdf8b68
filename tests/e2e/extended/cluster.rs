//! Chaos test with two hosts on one database server.
//!
//! While webhooks are delivered and messages cancelled, the test kills hosts, deletes their timeline directories,
//! pauses them past their leases and kills the database. It then audits the result.
//!
//! The seed is printed. Set `FOREBAY_SEED` to repeat a fault sequence.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_testkit::database::{Backend, DatabaseServer};
use forebay_testkit::{apply, local_servers};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::canceller::Canceller;
use crate::support::harness::{Harness, seed};
use crate::support::provider::Providers;
use crate::support::{audit, wait};

/// Number of faults on MariaDB, and on all servers if `FOREBAY_CLUSTER_LONG` is set. Otherwise each kind occurs once.
const FAULT_COUNT: usize = 14;
/// Delay between faults, in milliseconds.
const FAULT_INTERVAL_MS: std::ops::Range<u64> = 100..1_200;
/// Duration of a host pause. Exceeds both the shard and the work item lease.
const PAUSE: Duration = Duration::from_millis(7_500);
/// Concurrent providers. Each delivers to both hosts.
const CLIENTS: usize = 4;
const PACKS: [&str; 2] = ["github", "hostile"];

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillHost(usize),
    /// The host is killed and its timeline directory is deleted.
    WipeTimeline(usize),
    PauseHost(usize),
    KillDatabase,
}

/// Two hosts that share a database server and a sink.
struct Cluster {
    server: DatabaseServer,
    hosts: [Harness; 2],
    /// Shared checkpoint directory.
    _checkpoints: TempDir,
}

impl Cluster {
    async fn start() -> anyhow::Result<Self> {
        let server = DatabaseServer::start(Backend::current().product().context("no server")?)?;
        let checkpoints = TempDir::new()?;
        let settings = format!(
            "[database]\nurl = \"{}\"\n[store]\nshards = 8\n[checkpoints]\ninterval_seconds = 1\n\
             [objects]\nlocation = \"{}\"\n",
            server.create_database()?,
            checkpoints.path().display(),
        );
        let mut first = Harness::prepare(&PACKS, &settings).await?;
        let mut second = Harness::prepare_with_sink(Arc::clone(&first.sink), &PACKS, &settings)?;
        first.restart().await?;
        second.restart().await?;
        Ok(Self { server, hosts: [first, second], _checkpoints: checkpoints })
    }

    async fn inject(&mut self, fault: Fault) -> anyhow::Result<()> {
        match fault {
            Fault::KillHost(index) => {
                self.hosts[index].kill().await?;
                self.hosts[index].restart().await
            }
            Fault::WipeTimeline(index) => {
                self.hosts[index].kill().await?;
                std::fs::remove_dir_all(self.hosts[index].deployment.host.data.join("timeline"))?;
                self.hosts[index].restart().await
            }
            Fault::PauseHost(index) => {
                let host = self.hosts[index].host()?;
                host.signal(Signal::STOP)?;
                env::sleep(PAUSE).await;
                host.signal(Signal::CONT)
            }
            Fault::KillDatabase => tokio::task::block_in_place(|| self.server.kill_and_restart()),
        }
    }
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn cluster_loses_nothing_under_random_faults() -> anyhow::Result<()> {
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start().await?;
    let intakes = [0, 1].map(|index: usize| cluster.hosts[index].deployment.host.intake);
    let providers = Providers::start(CLIENTS, &intakes, seed);
    let canceller = Canceller::start(cluster.hosts.iter().map(Harness::admin).collect(), seed);
    let mut faults = vec![Fault::PauseHost(0), Fault::WipeTimeline(0), Fault::KillDatabase, Fault::KillHost(1)];
    let is_long = Backend::current() == Backend::MariaDb || std::env::var_os("FOREBAY_CLUSTER_LONG").is_some();
    if is_long {
        faults.insert(1, Fault::PauseHost(1));
    }
    let candidates =
        [Fault::KillHost(0), Fault::KillHost(1), Fault::WipeTimeline(0), Fault::WipeTimeline(1), Fault::KillDatabase];
    while is_long && faults.len() < FAULT_COUNT {
        faults.push(*candidates.choose(&mut rng).context("no faults to choose from")?);
    }
    for fault in faults {
        env::sleep(Duration::from_millis(rng.random_range(FAULT_INTERVAL_MS))).await;
        println!("{fault:?}");
        cluster.inject(fault).await?;
    }
    let acknowledged = providers.stop().await?;
    let cancelled = canceller.stop().await?;
    ensure!(!cancelled.is_empty(), "nothing was cancelled");
    let [first, second] = &mut cluster.hosts;
    first.settle_all().await?;
    println!("{} deliveries", acknowledged.len());
    audit::assert_invariants(first, &acknowledged, &cancelled).await?;
    assert_eq!(first.admin().stats().await?, second.admin().stats().await?, "the hosts disagree");
    assert!(first.stop().await?.success());
    assert!(second.stop().await?.success());
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn host_stays_ready_while_it_takes_over_shards() -> anyhow::Result<()> {
    let settings = format!("[database]\nurl = '{}'\n[store]\nshards = 4", Backend::current().create_database());
    let mut leaving = Harness::start_with(&[], &settings).await?;
    let survivor = Harness::start_with(&[], &settings).await?;
    let admin = survivor.admin();
    let has_all_shards = async || {
        let findings = admin.get("/readyz").await.expect("the host should stay ready")["findings"].take();
        Ok(findings[0].is_null() && admin.get("/api/v1/lanes").await?["remote_shards"][0].is_null())
    };
    tokio::try_join!(leaving.stop(), wait::until("the survivor has all shards", has_all_shards, |has_all| *has_all))?;
    Ok(())
}
