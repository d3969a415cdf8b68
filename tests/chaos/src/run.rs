//! One test from start to end, on one database engine. `Run` is such a test, and not a run of a flow.
//!
//! It starts the hosts, and keeps clients busy during one campaign: rounds of overlapping faults, planned restarts
//! (`deploy`), a long steady load (`soak`) or a change of the binary (`upgrade`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use futures_util::future::try_join_all;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::canaries::CANARIES;
use crate::check::{Checker, Violation};
use crate::cluster::{Cluster, Host, SHUTDOWN_SECONDS_FOR_FAULTS};
use crate::driver::Driver;
use crate::faults::{self, Plan};
use crate::history::{Campaign, Engine, Entry, Fault, Feature, History, Language, Terms, now};
use crate::receiver::RecordingReceiver;
use crate::workload::{FEATURES, Stream, Workload};
use crate::{Pace, RECOVERY_TIMEOUT, Script, Setup, deploy, within};

pub(crate) const HISTORY_FILE: &str = "history.jsonl";

/// With an empty cache, all hosts compile the pack at once.
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(300);
/// Rounds between full recoveries. Without those, the next restart would hide a host that is stuck.
const ROUNDS_PER_RECOVERY: usize = 8;
/// Rounds that may be added at the end, for faults and features that the run has not exercised.
const EXTRA_ROUNDS_MAX: usize = 30;

pub(crate) struct Run {
    pub(crate) cluster: Cluster,
    pub(crate) driver: Driver,
    pub(crate) engine: Engine,
    /// The directory for the history, the logs and the object store.
    pub(crate) dir: PathBuf,
}

/// Performs a run, and writes its history and logs to `dir`. It ends early after a violation.
pub(crate) async fn run(setup: &Setup, engine: Engine, seed: u64, dir: &Path) -> anyhow::Result<()> {
    let (options, mut rng) = (&setup.options, StdRng::seed_from_u64(seed.wrapping_add(engine as u64)));
    let pack = std::fs::read(&options.pack).with_context(|| format!("reading {}", options.pack.display()))?;
    let history = Arc::new(History::create(&dir.join(HISTORY_FILE))?);
    let campaign = match setup.script {
        Script::Chaos { .. } => Campaign::Chaos,
        Script::Deploy(_) => Campaign::Deploy,
        Script::Soak(_) => Campaign::Soak,
        Script::Upgrade(_) => Campaign::Upgrade,
    };
    history.record(Entry::Started { engine, seed, campaign });
    let receiver = RecordingReceiver::start(Arc::clone(&history), StdRng::from_rng(&mut rng)).await?;
    // Starting and stopping servers blocks, which must not delay the runs on other engines.
    let (owned_setup, owned_dir, address) = (setup.clone(), dir.to_owned(), receiver.address());
    let cluster =
        env::spawn_blocking(move || Cluster::start(&owned_setup, engine, campaign, &owned_dir, address)).await??;
    let driver = Driver::new(campaign, history, receiver, cluster.hosts.iter().map(Host::listeners).collect(), pack);
    let run = Run { cluster, driver, engine, dir: dir.to_owned() };
    if let Err(error) = run.drive(setup, rng).await {
        run.driver.history.record(Entry::Malfunction(format!("{error:#}")));
    }
    Ok(env::spawn_blocking(move || drop(run)).await?)
}

impl Run {
    async fn drive(&self, setup: &Setup, mut rng: StdRng) -> anyhow::Result<()> {
        self.cluster.wait_until_serving_within(FIRST_START_TIMEOUT).await?;
        self.driver.wait_until_ready().await?;
        let result = match &setup.script {
            Script::Chaos { duration, pace } => {
                let plan = Plan::new(self.engine, self.cluster.hosts.len(), StdRng::from_rng(&mut rng));
                let further = [Feature::LongCall, Feature::LongCall, Feature::Patient, Feature::Mail];
                let neighbours = [&FEATURES[..], &further[..]].concat();
                let workload = self.watch(neighbours, *pace, SHUTDOWN_SECONDS_FOR_FAULTS, &mut rng).await?;
                self.driver.under_load(&workload, rng, self.inject_faults(plan, *duration, *pace)).await
            }
            Script::Deploy(pace) => deploy::run(self, *pace, rng).await,
            Script::Soak(soak) => soak.run(self, rng).await,
            Script::Upgrade(upgrade) => upgrade.run(self, &setup.options.binary, rng).await,
        };
        self.cluster.check_logs()?;
        result?;
        if !self.driver.check(Checker::violations).contains(&Violation::Lost) {
            self.recover().await?;
            self.driver.history.record(Entry::Finished {});
        }
        let (logged, rollbacks) = (self.cluster.logged_rewinds()?, self.driver.rollbacks());
        ensure!(logged >= rollbacks, "the hosts logged only {logged} of {rollbacks} rewinds");
        Ok(())
    }

    /// Puts the rules of progress in force. Returns a workload of the canaries and of the clients in `features`.
    pub(crate) async fn watch(
        &self,
        mut features: Vec<Feature>,
        pace: Pace,
        shutdown_seconds: i64,
        rng: &mut StdRng,
    ) -> anyhow::Result<Workload> {
        features.extend(CANARIES);
        if let Some(database) = self.cluster.database.as_ref().filter(|_| self.engine != Engine::Oceanbase) {
            let server = Arc::clone(&database.server).lock_owned().await;
            let url = env::spawn_blocking(move || server.create_database()).await??;
            Stream::new(&self.driver, Language::Rust, rng).create_sql_destination(url).await?;
            features.push(Feature::SqlCanary);
        }
        let hosts = self.cluster.hosts.len();
        let terms = Terms { hosts, shutdown_timeout_ms: shutdown_seconds * 1_000, slowdown: pace.slowdown };
        self.driver.history.record(Entry::Watching(terms));
        let clients = features.into_iter().map(|feature| (feature, Language::Rust)).collect();
        Ok(Workload { clients, call_ms_max: pace.call_seconds * 1_000, ..Workload::default() })
    }

    async fn inject_faults(&self, mut plan: Plan, duration: Duration, pace: Pace) -> anyhow::Result<()> {
        let end = env::deadline(duration);
        for round in (1..).take_while(|_| !self.driver.has_failed()) {
            if plan.has_tried_all() && env::has_passed(end) {
                break;
            }
            self.inject_round(plan.next_round()).await?;
            if round % ROUNDS_PER_RECOVERY == 0 && self.cluster.replicas.is_none() {
                self.recover().await?;
            }
        }
        for _ in (0..EXTRA_ROUNDS_MAX)
            .take_while(|_| !self.driver.has_failed() && !self.driver.check(Checker::gaps).is_empty())
        {
            // One at a time, because faults can keep each other from taking effect.
            match self.driver.check(Checker::missing_faults).pop() {
                Some(kind) => self.inject_round(vec![plan.fault(kind)]).await?,
                None => self.recover().await?,
            }
        }
        // These take minutes, so the shortest run leaves them out.
        let shares_server = self.cluster.database.is_some() && self.cluster.hosts.len() > 1;
        if shares_server && !duration.is_zero() && !self.driver.has_failed() {
            self.recover().await?;
            deploy::make_changes(self, pace).await?;
        }
        Ok(())
    }

    /// Injects faults, and waits until deliveries resume, so that the next round hits a working system.
    ///
    /// After a failover, it waits for a full recovery, because the next one could hide or excuse a stall.
    async fn inject_round(&self, faults: Vec<Fault>) -> anyhow::Result<()> {
        let Run { cluster, driver: Driver { history, .. }, .. } = self;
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

    async fn recover(&self) -> anyhow::Result<()> {
        let since = now();
        self.driver.recover().await?;
        if self.driver.campaign.has_faults() {
            let confirmed = self.driver.check(Checker::confirmed_faults);
            eprintln!("{:?}: {confirmed} faults, recovery took {} ms", self.engine, now() - since);
        }
        Ok(())
    }
}
