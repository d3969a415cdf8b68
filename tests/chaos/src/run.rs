//! One run on one engine: a continuous workload during rounds of overlapping faults, a soak or an upgrade.

use std::path::{Path, PathBuf};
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
use crate::history::{Campaign, Engine, Entry, Fault, History, now};
use crate::receiver::RecordingReceiver;
use crate::workload::Workload;
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, Script, Setup, within};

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
    pub(crate) engine: Engine,
    /// The directory for the history, the logs and the object store.
    pub(crate) dir: PathBuf,
    checker: Mutex<Checker>,
}

/// Performs a run, and writes its history and logs to `dir`. It ends early after a violation.
pub(crate) async fn run(setup: &Setup, engine: Engine, seed: u64, dir: &Path) -> anyhow::Result<()> {
    let (options, mut rng) = (&setup.options, StdRng::seed_from_u64(seed.wrapping_add(engine as u64)));
    let pack = std::fs::read(&options.pack).with_context(|| format!("reading {}", options.pack.display()))?;
    let history = Arc::new(History::create(&dir.join(HISTORY_FILE))?);
    let campaign = match setup.script {
        Script::Chaos { .. } => Campaign::Chaos,
        Script::Soak(_) => Campaign::Soak,
        Script::Upgrade(_) => Campaign::Upgrade,
    };
    history.record(Entry::Started { engine, seed, campaign });
    let receiver = RecordingReceiver::start(Arc::clone(&history), StdRng::from_rng(&mut rng)).await?;
    // Starting and stopping servers blocks, which must not delay the runs on other engines.
    let (owned_setup, owned_dir, address) = (setup.clone(), dir.to_owned(), receiver.address());
    let cluster = spawn_blocking(move || Cluster::start(&owned_setup, engine, campaign, &owned_dir, address)).await??;
    let (dir, checker) = (dir.to_owned(), Mutex::default());
    let run = Run { cluster, history, receiver, pack, generation: 1.into(), engine, dir, checker };
    if let Err(error) = run.drive(setup, rng).await {
        run.history.record(Entry::Malfunction(format!("{error:#}")));
    }
    Ok(spawn_blocking(move || drop(run)).await?)
}

impl Run {
    /// Answers a question about the history so far.
    pub(crate) fn check<T>(&self, question: impl FnOnce(&Checker) -> T) -> T {
        let mut checker = self.checker.lock();
        let records = self.history.since(checker.position());
        question(checker.update(&records))
    }

    /// Runs `workload` for as long as `script` takes.
    pub(crate) async fn under_load(
        &self,
        workload: &Workload,
        rng: StdRng,
        script: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let stop = CancellationToken::new();
        let script = async {
            let _stop_workload = stop.drop_guard_ref();
            script.await
        };
        tokio::try_join!(workload.run(self, rng, &stop), script).map(drop)
    }

    /// Records how often something has happened that the run must exercise.
    pub(crate) fn count(&self, name: impl Into<String>, count: usize) {
        self.history.record(Entry::Counted { name: name.into(), count });
    }

    /// Waits until everything that was acknowledged in `stream` has arrived.
    pub(crate) async fn wait_for_stream(&self, stream: &str) -> anyhow::Result<()> {
        let arrival = within(RECOVERY_TIMEOUT, async {
            while self.check(|checker| checker.backlog(stream)) > 0 {
                env::sleep(POLL_INTERVAL).await;
            }
        });
        arrival.await.with_context(|| format!("waiting for the operations of {stream}"))
    }

    async fn drive(&self, setup: &Setup, mut rng: StdRng) -> anyhow::Result<()> {
        self.cluster.wait_until_serving().await?;
        self.cluster.wait_until_ready().await?;
        let result = match &setup.script {
            Script::Chaos { duration } => {
                let plan = Plan::new(self.engine, self.cluster.hosts.len(), StdRng::from_rng(&mut rng));
                self.under_load(&Workload::default(), rng, self.inject_faults(plan, *duration)).await
            }
            Script::Soak(soak) => soak.run(self, rng).await,
            Script::Upgrade(upgrade) => upgrade.run(self, &setup.options.binary, rng).await,
        };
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

    async fn inject_faults(&self, mut plan: Plan, duration: Duration) -> anyhow::Result<()> {
        let end = env::deadline(duration);
        for round in (1..).take_while(|_| !self.has_failed()) {
            if plan.has_tried_all() && env::has_passed(end) {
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
        if self.cluster.campaign.has_faults() {
            let confirmed = self.check(Checker::confirmed_faults);
            eprintln!("{:?}: {confirmed} faults, recovery took {} ms", self.engine, now() - since);
        }
        Ok(())
    }

    async fn probe_readiness(&self) {
        loop {
            env::sleep(PROBE_INTERVAL).await;
            self.history.record(Entry::Probed { are_ready: self.cluster.is_ready().await });
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.check(Checker::violations).is_empty()
    }
}
