//! Injects faults into the simulated host, its machine and the receiver that it sends to.
//!
//! The seed's scenario has chosen the kinds of faults. This module chooses their timing, carries them out, and records
//! each in the history with evidence that it took effect, so that the checker knows what the fault may explain.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use forebay_core::model::headroom::Headroom;
use forebay_platform::env;
use forebay_store::testing::CommitFault;
use http::Method;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::database::Database;
use super::disk::DISK;
use super::host::{Aftermath, Host};
use super::machine::{AMPLE, SYNCER, WRITER};
use super::scenario::DESTINATIONS;
use super::script::Simulation;
use crate::client::{Client, api};
use crate::faults::{Evidence, TRAFFIC_TIMEOUT, counted, disturb_receiver, install_again, roll_out};
use crate::history::{Entry, Fault, FaultKind, Feature};
use crate::receiver::{Behaviour, Overload};
use crate::{POLL_INTERVAL, within};

pub(super) const KINDS: [FaultKind; 21] = {
    use FaultKind::*;
    [
        Kill,
        PowerLoss,
        IndexLoss,
        Restart,
        Pause,
        Stall,
        FailedSync,
        FailedCommit,
        UnconfirmedCommit,
        Rewind,
        ClockJump,
        Pressure,
        Rollout,
        Drain,
        PausedLanes,
        ReceiverOutage,
        SlowReceiver,
        SilentReceiver,
        RefusingReceiver,
        QueueingReceiver,
        BrokenConnections,
    ]
};

/// The names of the host's tasks that faults aim at. The host crashes or pauses right after a poll of one, or that task
/// is made slow.
pub(super) const TARGETS: [&str; 10] = [
    WRITER,
    WRITER,
    SYNCER,
    "shard-",
    "claim scheduler",
    "executor",
    "continuation",
    "publish attempt",
    "outbound connection",
    "intake enqueue",
];
/// Time that a fault waits for its target to run.
const TARGET_TIMEOUT: Duration = Duration::from_secs(1);
/// Duration of some pauses, and of some runs of failed commits. It exceeds every lease.
const LONG_FAULT_MS: u64 = 25_000;
/// The sizes of a clock's steps. The host follows the smallest, and must ignore the others.
const STEPS_MS: [Range<i64>; 3] = [1..1_900, 2_100..8_000, 8_000..400 * 86_400_000];
/// Time for which a silent receiver holds its responses back. It exceeds the deadline of messages.
const SILENT_FOR: Duration = Duration::from_secs(8);
/// After this long, nothing that a dead host has sent is still on its way.
const SILENCE: Duration = Duration::from_millis(100);
/// Time in which a host saves a commit in its witness, even if it stalls.
const WITNESS_DELAY: Duration = Duration::from_millis(2_500);

/// Returns a fault of this kind, which begins soon.
pub(super) fn choose(kind: FaultKind, rng: &mut StdRng) -> Fault {
    let is_long = matches!(kind, FaultKind::Pause | FaultKind::FailedCommit) && rng.random_ratio(1, 4);
    Fault {
        kind,
        host: 0,
        delay_ms: rng.random_range(0..500),
        duration_ms: if is_long { LONG_FAULT_MS } else { rng.random_range(50..1_500) },
        jump_ms: if kind == FaultKind::ClockJump { choose_jump_ms(rng) } else { 0 },
    }
}

fn choose_jump_ms(rng: &mut StdRng) -> i64 {
    let sizes = STEPS_MS.choose(rng).expect("there are sizes").clone();
    rng.random_range(sizes) * if rng.random() { 1 } else { -1 }
}

impl Simulation {
    /// Injects a fault, heals it and records both.
    pub(super) async fn inject(&self, fault: Fault, mut rng: StdRng) -> anyhow::Result<()> {
        env::sleep(Duration::from_millis(fault.delay_ms)).await;
        self.driver.history.record(Entry::FaultStarted(fault));
        let evidence = self.apply(fault, &mut rng).await?;
        self.driver.history.record(Entry::FaultEnded { fault, evidence });
        Ok(())
    }

    async fn apply(&self, fault: Fault, rng: &mut StdRng) -> anyhow::Result<Evidence> {
        let Self { driver, machine, .. } = self;
        let duration = Duration::from_millis(fault.duration_ms);
        let target = *TARGETS.choose(rng).expect("there are targets");
        let slow = |delay| disturb_receiver(driver, Behaviour { delay, ..Behaviour::NORMAL }, duration);
        let overloaded =
            |overload| disturb_receiver(driver, Behaviour { overload: Some(overload), ..Behaviour::NORMAL }, duration);
        match fault.kind {
            FaultKind::Kill | FaultKind::PowerLoss | FaultKind::IndexLoss => {
                let mut host = self.host.lock().await;
                host.process.pause_after(target, TARGET_TIMEOUT).await;
                let aftermath = match fault.kind {
                    FaultKind::PowerLoss => Aftermath::PowerLost(rng),
                    FaultKind::IndexLoss => Aftermath::IndexLost,
                    _ => Aftermath::Intact,
                };
                self.restart(&mut host, aftermath).await?;
            }
            FaultKind::Restart => {
                let mut host = self.host.lock().await;
                host.terminate().await;
                self.restart(&mut host, Aftermath::Intact).await?;
            }
            FaultKind::Pause => {
                let host = self.host.lock().await;
                host.process.pause_after(target, TARGET_TIMEOUT).await;
                env::sleep(duration).await;
                host.process.resume();
            }
            FaultKind::Stall => {
                *machine.stalled.lock() = Some(target);
                env::sleep(duration).await;
                *machine.stalled.lock() = None;
            }
            FaultKind::ClockJump => {
                // A host trusts the clock with which it starts, so it is not restarted during a large clock jump.
                let _host;
                if fault.is_large_step() {
                    _host = self.host.lock().await;
                    self.wait_until_started().await;
                }
                machine.clock_jump_ms.store(fault.jump_ms, Ordering::Relaxed);
                env::sleep(3 * duration).await;
                machine.clock_jump_ms.store(0, Ordering::Relaxed);
            }
            FaultKind::Pressure => {
                // Small values must be common, or a short search never exhausts the disk.
                let free = rng.random_range(0..256_u64 << 20) >> rng.random_range(0..5_u32);
                *machine.headroom.lock() = Headroom { free, ..AMPLE };
                env::sleep(duration).await;
                *machine.headroom.lock() = AMPLE;
            }
            FaultKind::PausedLanes => {
                let (destination, _) = *DESTINATIONS.choose(rng).expect("there are destinations");
                self.set_gate(destination, if rng.random() { "paused" } else { "closed" }).await?;
                env::sleep(duration).await;
                self.set_gate(destination, "open").await?;
            }
            FaultKind::BrokenConnections => machine.network.break_connections(),
            FaultKind::FailedSync => return self.fail_sync(duration, rng).await,
            FaultKind::FailedCommit => return Ok(self.fail_commits(CommitFault::BeforeCommit, duration, rng).await),
            FaultKind::UnconfirmedCommit => {
                return Ok(self.fail_commits(CommitFault::AfterCommit, duration, rng).await);
            }
            FaultKind::Rewind => return self.rewind(duration).await,
            FaultKind::Rollout => return roll_out(driver, TRAFFIC_TIMEOUT).await,
            FaultKind::Drain => return self.drain().await,
            FaultKind::ReceiverOutage => return Ok(disturb_receiver(driver, Behaviour::FAILING, duration).await),
            FaultKind::SlowReceiver => return Ok(slow(duration).await),
            FaultKind::SilentReceiver => return Ok(slow(SILENT_FOR).await),
            FaultKind::RefusingReceiver => return Ok(overloaded(Overload::Refuse).await),
            FaultKind::QueueingReceiver => return Ok(overloaded(Overload::Queue).await),
            kind => anyhow::bail!("the simulation has no {kind:?}"),
        }
        Ok(Some(String::new()))
    }

    async fn restart(&self, host: &mut Host, aftermath: Aftermath<'_>) -> anyhow::Result<()> {
        host.kill(aftermath).await?;
        env::sleep(SILENCE).await;
        host.start(&self.monitor)
    }

    /// Waits until the host has started. A failed write would keep it from that.
    pub(super) async fn wait_until_started(&self) {
        while self.store.lock().is_none() {
            env::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails a sync. The host then refuses to write, until its machine is reset.
    async fn fail_sync(&self, duration: Duration, rng: &mut StdRng) -> anyhow::Result<Evidence> {
        let mut host = self.host.lock().await;
        self.wait_until_started().await;
        DISK.lock().is_failing = true;
        env::sleep(duration).await;
        let has_failed = !DISK.lock().is_failing;
        self.restart(&mut host, Aftermath::PowerLost(rng)).await?;
        Ok(counted(has_failed.into(), "sync failed"))
    }

    /// Makes commits report an unknown outcome: a few, or nearly all.
    async fn fail_commits(&self, fault: CommitFault, duration: Duration, rng: &mut StdRng) -> Evidence {
        let end = env::deadline(duration);
        let gap_ms_max = *[2, 30, 300].choose(rng).expect("there are gaps");
        let attempts = || self.store.lock().as_ref().map(|store| store.attempts_and_conflicts().0);
        let mut failed = 0;
        while !env::has_passed(end) {
            self.store.lock().iter().for_each(|store| store.inject_fault(fault));
            let before = attempts();
            env::sleep(Duration::from_millis(rng.random_range(1..=gap_ms_max))).await;
            failed += u64::from(before.is_some() && attempts() > before);
        }
        self.count_failures(
            if fault == CommitFault::AfterCommit { "unconfirmed commits" } else { "failed commits" },
            failed,
        );
        counted(failed, "commits failed")
    }

    /// Copies the database, lets the host go on, restores the copy, and releases the work that the host then holds.
    async fn rewind(&self, duration: Duration) -> anyhow::Result<Evidence> {
        let history = &self.driver.history;
        let mut host = self.host.lock().await;
        self.wait_until_started().await;
        let _ = within(10 * TARGET_TIMEOUT, self.wait_for_new_flow()).await;
        let start = history.position();
        history.record(Entry::CuttingReplication {});
        let copy = host.back_up()?;
        // The host can report the rewind only if it has lost a commit that its witness covers.
        env::sleep(SILENCE).await;
        let survived = Database::at(&copy).rows()?;
        let is_lost = |entry: &Entry| match entry {
            Entry::Acknowledged(id) => !survived.contains_key(&self.driver.rows.lock()[id]),
            _ => false,
        };
        if within(10 * TARGET_TIMEOUT, history.wait_for(history.position(), is_lost)).await.is_err() {
            return Ok(None);
        }
        env::sleep(duration.max(WITNESS_DELAY)).await;
        host.kill(Aftermath::Restored(&copy)).await?;
        env::sleep(SILENCE).await;
        let lost = self.driver.roll_back(start, &survived);
        self.monitor.rewind();
        history.record(Entry::Holding {});
        host.start(&self.monitor)?;
        drop(host);
        self.driver.wait_for_hold().await?;
        self.driver.release_hold().await?;
        Ok(counted(lost as u64, "acknowledged operations are not in the copy"))
    }

    /// Waits until a flow has just been stored. A copy from that moment has a run whose requests are then lost.
    async fn wait_for_new_flow(&self) {
        let history = &self.driver.history;
        let flows = Mutex::new(Vec::new());
        let is_stored = |entry: &Entry| match entry {
            Entry::Submitted(operation) if operation.feature == Feature::Flow => {
                flows.lock().push(operation.id.clone());
                false
            }
            Entry::Acknowledged(id) => flows.lock().contains(id),
            _ => false,
        };
        history.wait_for(history.position(), is_stored).await;
    }

    /// Activates a new generation, and moves the runs of the previous one to it.
    async fn drain(&self) -> anyhow::Result<Evidence> {
        let pack = self.driver.pack.lock().clone();
        let active = install_again(&self.driver, &pack).await?;
        let report = self.post("packs/ledger/drain", json!({"generation": active - 1, "to": active})).await?;
        Ok(counted(report["rows"].as_u64().unwrap_or(0), "runs were moved"))
    }

    pub(super) async fn set_gate(&self, destination: &str, gate: &str) -> anyhow::Result<()> {
        self.post("lanes/gate", json!({"destination": destination, "gate": gate})).await.map(drop)
    }

    /// A rewind or another rollout can make the request conflict with the host's state.
    async fn post(&self, path: &str, body: Value) -> anyhow::Result<Value> {
        let mut client = Client { driver: &self.driver, rng: StdRng::seed_from_u64(0) };
        client.call(api(Method::POST, path, &body)?, &[200, 404, 409]).await?.response.json()
    }
}
