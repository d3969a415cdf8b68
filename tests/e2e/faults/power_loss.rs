//! Cuts the power under a host that uses SQLite. Unlike SIGKILL, this also discards the writes that were not synced.
//!
//! After each cut, the host restarts on what is left of its data directory. The trace also yields the database that a
//! cut at any earlier moment would have left, so many more of those are checked without a restart.
//!
//! `make campaign NAME=power-loss` runs more rounds.
//!
//! A preloaded library records the host's writes, syncs, `202` responses and outgoing requests in one sequence. A cut
//! keeps the synced writes, and none or a random subset of the other sectors. Creating, renaming and deleting a file
//! count as durable at once, so a missing sync of a directory goes unnoticed.

mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_testkit::disk::{Disk, Operation, Trace};
use forebay_testkit::process::HostProcess;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions, Connection};

use crate::support::audit;
use crate::support::harness::{Harness, seed};
use crate::support::provider::Providers;

const DATABASE: &str = "forebay.sqlite";
const WAL: &str = "forebay.sqlite-wal";
/// Probabilities that an unsynced sector reaches the disk. Each cut uses one of them.
const SURVIVAL_RATES: [f64; 4] = [0.0, 0.5, 0.95, 0.999];
/// Earlier cuts that are checked per trace and [`Moment`].
const SAMPLES: usize = 5;
/// Number of operations, from the rewrite of its header, that count as part of a WAL reset.
const RESET_OPERATIONS: u32 = 40;
/// Fewer operations than the first start of a host performs.
const STARTUP_OPERATIONS: u32 = 150;
const CLIENTS: usize = 3;
const CUT_TIMEOUT: Duration = Duration::from_secs(120);

/// The host's activity when the power fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    Acknowledgement,
    Checkpoint,
    WalReset,
    Other,
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_events_survive_power_loss() -> anyhow::Result<()> {
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut checked = BTreeMap::new();
    run_round(&mut rng, &mut checked).await?;
    println!("databases checked: {checked:?}");
    assert_eq!(checked.len(), 4, "every kind of moment must be covered: {checked:?}");
    Ok(())
}

async fn run_round(rng: &mut StdRng, checked: &mut BTreeMap<Moment, usize>) -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&["github", "hostile"], "[checkpoints]\ninterval_seconds = 1\n").await?;
    let data = harness.deployment.host.data.clone();
    let disk = Disk::new(&data)?;
    harness.deployment.host.env.extend(disk.env());

    // The first cut interrupts the creation of the database.
    disk.record()?;
    disk.schedule_cut(rng.random_range(0..STARTUP_OPERATIONS), None)?;
    let trace = wait_for_cut(&harness, harness.deployment.host.spawn()?, &disk).await?;
    disk.discard_unsynced(&trace, random_survival(rng))?;
    harness.restart().await?;
    harness.kill().await?;

    let providers = Providers::start(CLIENTS, &[harness.deployment.host.intake], rng.random());
    let mut acknowledged = BTreeSet::new();
    // A WAL reset begins by overwriting the header of the WAL, and a checkpoint that of the database.
    for (trigger, operations) in [(Some(WAL), RESET_OPERATIONS), (Some(DATABASE), 50), (None, 2_000)] {
        disk.record()?;
        harness.restart().await?;
        disk.schedule_cut(rng.random_range(0..operations), trigger)?;
        let host = harness.take_host()?;
        let mut trace = wait_for_cut(&harness, host, &disk).await?;
        for (moment, cuts) in cuts_by_moment(&trace, &data)? {
            for cut in cuts.into_iter().sample(rng, SAMPLES) {
                let context = format!("cut after operation {cut} ({moment:?})");
                let stored = stored_ids(&trace, &data, cut, random_survival(rng)).await.context(context.clone())?;
                let lost = &(&acknowledged | &acknowledged_events(&trace, cut)?) - &stored;
                assert!(lost.is_empty(), "{context} loses {lost:?}");
                *checked.entry(moment).or_default() += 1;
            }
        }
        acknowledged.append(&mut acknowledged_events(&trace, trace.operations.len())?);
        disk.discard_unsynced(&trace, random_survival(rng))?;

        // Negative control: a disk that ignores syncs must lose events.
        if trigger == Some(WAL) {
            trace.operations.retain(|(_, operation)| !matches!(operation, Operation::Sync(_)));
            let lost = &acknowledged - &stored_ids(&trace, &data, trace.operations.len(), || false).await?;
            assert!(!lost.is_empty(), "no event is lost even without syncs");
        }
    }

    harness.restart().await?;
    let deliveries = providers.stop().await?;
    harness.settle_all().await?;
    println!("{} deliveries", deliveries.len());
    audit::assert_invariants(&harness, &deliveries, &BTreeMap::new()).await
}

async fn wait_for_cut(harness: &Harness, host: HostProcess, disk: &Disk) -> anyhow::Result<Trace> {
    let status = tokio::time::timeout(CUT_TIMEOUT, host.wait()).await.context("the cut was not triggered")??;
    ensure!(status.signal() == Some(Signal::KILL.as_raw()), "{status}:\n{}", harness.deployment.host.log_tail());
    disk.take_trace()
}

fn random_survival(rng: &mut StdRng) -> impl FnMut() -> bool {
    let rate = *SURVIVAL_RATES.choose(rng).unwrap();
    move || rng.random_bool(rate)
}

/// Classifies every possible cut, which is given as the number of operations before it.
fn cuts_by_moment(trace: &Trace, data: &Path) -> anyhow::Result<BTreeMap<Moment, Vec<usize>>> {
    let (database, wal) = (data.join(DATABASE).metadata()?.ino(), data.join(WAL).metadata()?.ino());
    let mut cuts: BTreeMap<Moment, Vec<usize>> = BTreeMap::new();
    let mut reset_end = 0;
    for (index, (inode, operation)) in trace.operations.iter().enumerate() {
        if *inode == wal && matches!(operation, Operation::Write(0, _)) {
            reset_end = index + RESET_OPERATIONS as usize;
        }
        let moment = match operation {
            Operation::Response(_) => Moment::Acknowledgement,
            _ if *inode == database => Moment::Checkpoint,
            _ if index < reset_end => Moment::WalReset,
            _ => Moment::Other,
        };
        cuts.entry(moment).or_default().push(index + 1);
    }
    Ok(cuts)
}

/// Returns the IDs of the events that were acknowledged before `cut`.
fn acknowledged_events(trace: &Trace, cut: usize) -> anyhow::Result<BTreeSet<String>> {
    let mut events = BTreeSet::new();
    for (_, operation) in &trace.operations[..cut] {
        if let Operation::Response(response) = operation {
            let (_, body) = str::from_utf8(response)?.split_once("\r\n\r\n").context("response without a body")?;
            let receipt: Value = serde_json::from_str(body)?;
            events.insert(receipt["events"][0].as_str().context("receipt without an event")?.to_owned());
        }
    }
    Ok(events)
}

/// Recovers the database that `cut` leaves, checks its integrity and returns the IDs of its events and messages.
async fn stored_ids(
    trace: &Trace,
    data: &Path,
    cut: usize,
    mut survives: impl FnMut() -> bool,
) -> anyhow::Result<BTreeSet<String>> {
    let copy = tempfile::tempdir()?;
    for name in [DATABASE, WAL] {
        let path = data.join(name);
        let contents = trace.contents(path.metadata()?.ino(), cut, &mut survives);
        std::fs::write(copy.path().join(name), contents.map_or_else(|| std::fs::read(path), Ok)?)?;
    }
    let mut connection = SqliteConnectOptions::new().filename(copy.path().join(DATABASE)).connect().await?;
    let integrity: String = sqlx::query_scalar("PRAGMA integrity_check").fetch_one(&mut connection).await?;
    ensure!(integrity == "ok", "the database is corrupt: {integrity}");
    let sql =
        "SELECT 'evt_' || lower(hex(id)) FROM event UNION ALL SELECT 'msg_' || lower(hex(idempotency_key)) FROM step";
    let ids: Vec<String> = sqlx::query_scalar(sql).fetch_all(&mut connection).await?;
    connection.close().await?;
    Ok(ids.into_iter().collect())
}
