//! Kills the host repeatedly under load, then audits the result.
//!
//! The seed is printed. Set `FOREBAY_SEED` to repeat a kill schedule.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env;
use forebay_testkit::database::Backend;
use forebay_testkit::{apply, server_engines};
use forebay_tests::audit;
use forebay_tests::harness::{Harness, seed};
use forebay_tests::provider::Providers;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Number of times the host is killed.
const KILLS: usize = 22;
/// The same on each database server, where the cluster test adds further kills.
const KILLS_ON_SERVER: usize = 4;
/// The timeline's RocksDB directory is deleted once per this many kills.
const KILLS_PER_LOST_TIMELINE: usize = 4;
/// Frequent checkpoints, so that most restarts without a timeline can restore one.
const CHECKPOINTS: &str = "[checkpoints]\ninterval_seconds = 1\n";
/// Time between start and kill, in milliseconds.
const UPTIME_MS: std::ops::Range<u64> = 50..1_200;
/// Concurrent providers.
const CLIENTS: usize = 4;

// ADM-3, ADM-5, CLM-3, CLM-5, TL-2, TL-3, TL-6
#[tokio::test(flavor = "multi_thread")]
async fn repeated_crashes_preserve_delivery_guarantees() -> anyhow::Result<()> {
    crash_and_audit(CHECKPOINTS, KILLS).await
}

// ADM-3, ADM-5, CLM-3, CLM-5, TL-2, TL-3, TL-6
#[apply(server_engines)]
#[tokio::test(flavor = "multi_thread")]
async fn repeated_crashes_on_shared_database_preserve_delivery_guarantees() -> anyhow::Result<()> {
    let url = Backend::current().create_database();
    crash_and_audit(&format!("[database]\nurl = \"{url}\"\n"), KILLS_ON_SERVER).await
}

async fn crash_and_audit(settings: &str, kills: usize) -> anyhow::Result<()> {
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let mut harness = Harness::start_with(&["github", "hostile"], settings).await?;
    let providers = Providers::start(CLIENTS, &[harness.deployment.host.intake], seed);
    kill_repeatedly(&mut harness, kills, StdRng::seed_from_u64(seed)).await?;
    let acknowledged = providers.stop().await?;
    harness.settle_all().await?;
    println!("{} deliveries over {kills} kills", acknowledged.len());
    audit::assert_invariants(&harness, &acknowledged, &BTreeMap::new()).await?;
    assert!(harness.stop().await?.success());
    Ok(())
}

async fn kill_repeatedly(harness: &mut Harness, kills: usize, mut rng: StdRng) -> anyhow::Result<()> {
    for kill in 1..=kills {
        // Sleep instead of polling, so that the kill lands at an arbitrary point.
        env::sleep(Duration::from_millis(rng.random_range(UPTIME_MS))).await;
        harness.kill().await?;
        if kill % KILLS_PER_LOST_TIMELINE == 0 {
            std::fs::remove_dir_all(harness.deployment.host.data.join("timeline")).context("deleting the timeline")?;
        }
        harness.restart().await?;
    }
    Ok(())
}
