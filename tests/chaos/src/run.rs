//! One run on one engine: rounds of overlapping faults under a continuous workload.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::check::{Checker, Violation};
use crate::cluster::Cluster;
use crate::faults::{self, Plan};
use crate::history::{Engine, Entry, Fault, History, now};
use crate::receiver::RecordingReceiver;
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, RunOptions, within, workload};

pub(crate) const HISTORY_FILE: &str = "history.jsonl";

/// Rounds between full recoveries. Without those, the next restart would hide a host that is stuck.
const ROUNDS_PER_RECOVERY: usize = 8;
/// Rounds that may be added at the end, for faults and features that the run has not exercised.
const EXTRA_ROUNDS_MAX: usize = 30;
/// Time between two probes of readiness during a recovery.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Run {
    pub(crate) cluster: Cluster,
    pub(crate) history: Arc<History>,
    pub(crate) receiver: RecordingReceiver,
    /// The file of the `ledger` pack.
    pub(crate) pack: Vec<u8>,
    /// Its newest generation.
    pub(crate) generation: AtomicU64,
    engine: Engine,
    faults: usize,
    checker: Mutex<Checker>,
}

/// Performs a run, and writes its history and logs to `dir`. It ends early after a violation.
pub(crate) async fn run(options: &RunOptions, engine: Engine, seed: u64, dir: &Path) -> anyhow::Result<()> {
    let mut seeds = StdRng::seed_from_u64(seed.wrapping_add(engine as u64));
    let mut rng = || StdRng::from_rng(&mut seeds);
    let pack = std::fs::read(&options.pack).with_context(|| format!("reading {}", options.pack.display()))?;
    let history = Arc::new(History::create(&dir.join(HISTORY_FILE))?);
    // A round with a failover takes much longer, because it waits for a full recovery.
    let share = |engine: &Engine| if engine.topology().is_some() { 1 } else { 10 };
    let faults = (options.faults * share(&engine)).div_ceil(options.engines.iter().map(share).sum());
    history.record(Entry::Started { engine, seed, faults });
    let receiver = RecordingReceiver::start(Arc::clone(&history), rng()).await?;
    // Starting and stopping servers blocks, which must not delay the runs on other engines.
    let (owned_options, dir, address) = (options.clone(), dir.to_owned(), receiver.address());
    let cluster = spawn_blocking(move || Cluster::start(&owned_options, engine, &dir, address)).await??;
    let plan = Plan::new(engine, cluster.hosts.len(), rng());
    let run = Run { cluster, history, receiver, pack, generation: 1.into(), engine, faults, checker: Mutex::default() };
    if let Err(error) = run.drive(plan, rng()).await {
        run.history.record(Entry::Malfunction(format!("{error:#}")));
    }
    Ok(spawn_blocking(move || drop(run)).await?)
}

impl Run {
    /// Answers a question about the history so far.
    pub(crate) fn check<T>(&self, question: impl FnOnce(&Checker) -> T) -> T {
        question(self.checker.lock().update(&self.history.records()))
    }

    async fn drive(&self, plan: Plan, rng: StdRng) -> anyhow::Result<()> {
        self.cluster.wait_until_serving().await?;
        self.cluster.wait_until_ready().await?;
        let stop = CancellationToken::new();
        let faults = async {
            let _stop_workload = stop.drop_guard_ref();
            self.inject_faults(plan).await
        };
        let result = tokio::try_join!(workload::run(self, rng, &stop), faults);
        self.cluster.check_logs()?;
        result?;
        if !self.check(Checker::violations).contains(&Violation::Lost) {
            self.recover().await?;
            self.history.record(Entry::Finished {});
        }
        let (logged, rollbacks) = (self.cluster.logged_rewinds()?, self.cluster.rollbacks());
        ensure!(logged >= rollbacks, "the hosts logged only {logged} of {rollbacks} rewinds");
        Ok(())
    }

    async fn inject_faults(&self, mut plan: Plan) -> anyhow::Result<()> {
        for round in (1..).take_while(|_| !self.has_failed()) {
            if plan.has_tried_all() && self.check(Checker::confirmed_faults) >= self.faults {
                break;
            }
            self.inject_round(plan.next_round()).await?;
            if round % ROUNDS_PER_RECOVERY == 0 && self.cluster.replicas.is_none() {
                self.recover().await?;
            }
        }
        for _ in (0..EXTRA_ROUNDS_MAX).take_while(|_| !self.has_failed() && !self.check(Checker::gaps).is_empty()) {
            // One at a time, because faults can keep each other from taking effect.
            match self.check(Checker::missing_faults).pop() {
                Some(kind) => self.inject_round(vec![plan.fault(kind)]).await?,
                None => self.recover().await?,
            }
        }
        Ok(())
    }

    /// Injects faults, and waits until deliveries resume, so that the next round hits a working system.
    ///
    /// After a failover, it waits for a full recovery, because the next one could hide or excuse a stall.
    async fn inject_round(&self, faults: Vec<Fault>) -> anyhow::Result<()> {
        let Run { cluster, history, .. } = self;
        if let (Some(replicas), Some(first)) = (&cluster.replicas, faults.first()) {
            replicas.prepare(first.kind).await?;
        }
        try_join_all(faults.into_iter().map(|fault| faults::inject(self, fault))).await?;
        cluster.wait_until_serving().await?;
        if cluster.replicas.is_some() {
            return self.recover().await;
        }
        let delivery = history.wait_for(history.position(), |entry| matches!(entry, Entry::Received(_)));
        within(RECOVERY_TIMEOUT, delivery).await.context("deliveries did not resume")
    }

    /// Waits until everything acknowledged so far has arrived, the schedule runs and all hosts are ready.
    async fn recover(&self) -> anyhow::Result<()> {
        let since = now();
        // The checker reports what is missing after a timeout.
        let settled = within(RECOVERY_TIMEOUT, async {
            while !self.check(|checker| checker.is_settled(since)) {
                env::sleep(POLL_INTERVAL).await;
            }
        });
        tokio::select! {
            _ = settled => {}
            () = self.probe_readiness() => {}
        }
        self.history.record(Entry::Settled { since });
        self.cluster.wait_until_ready().await?;
        let confirmed = self.check(Checker::confirmed_faults);
        eprintln!("{:?}: {confirmed} of {} faults, recovery took {} ms", self.engine, self.faults, now() - since);
        Ok(())
    }

    async fn probe_readiness(&self) {
        loop {
            env::sleep(PROBE_INTERVAL).await;
            self.history.record(Entry::Probed { are_ready: self.cluster.is_ready().await });
        }
    }

    fn has_failed(&self) -> bool {
        !self.check(Checker::violations).is_empty()
    }
}
