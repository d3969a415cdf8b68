//! Kills a host on a database server repeatedly under load, then audits the result. On SQLite, the simulation does that.
//!
//! The seed is printed. Set `FOREBAY_SEED` to repeat a kill schedule.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env;
use forebay_testkit::database::Backend;
use forebay_testkit::{apply, servers_but_oceanbase};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::audit;
use crate::support::harness::{Harness, seed};
use crate::support::provider::Providers;

/// Number of times the host is killed. The cluster test adds further kills.
const KILLS: usize = 4;
/// Time between start and kill, in milliseconds.
const UPTIME_MS: std::ops::Range<u64> = 50..1_200;
/// Concurrent providers.
const CLIENTS: usize = 4;

#[apply(servers_but_oceanbase)]
#[tokio::test(flavor = "multi_thread")]
async fn repeated_crashes_on_shared_database_preserve_delivery_guarantees() -> anyhow::Result<()> {
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let url = Backend::current().create_database();
    let mut harness = Harness::start_with(&["github", "hostile"], &format!("[database]\nurl = \"{url}\"\n")).await?;
    let providers = Providers::start(CLIENTS, &[harness.deployment.host.intake], seed);
    kill_repeatedly(&mut harness, StdRng::seed_from_u64(seed)).await?;
    let acknowledged = providers.stop().await?;
    harness.settle_all().await?;
    println!("{} deliveries over {KILLS} kills", acknowledged.len());
    audit::assert_invariants(&harness, &acknowledged, &BTreeMap::new()).await?;
    assert!(harness.stop().await?.success());
    Ok(())
}

async fn kill_repeatedly(harness: &mut Harness, mut rng: StdRng) -> anyhow::Result<()> {
    for kill in 1..=KILLS {
        // Sleep instead of polling, so that the kill lands at an arbitrary point.
        env::sleep(Duration::from_millis(rng.random_range(UPTIME_MS))).await;
        harness.kill().await?;
        if kill == KILLS {
            std::fs::remove_dir_all(harness.deployment.host.data.join("timeline")).context("deleting the timeline")?;
        }
        harness.restart().await?;
    }
    Ok(())
}
