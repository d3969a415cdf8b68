//! Carries out the simulation of one seed: it starts the host and the clients, injects rounds of overlapping faults,
//! waits for the recovery and writes a report. Some seeds go on for another simulated week.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::ensure;
use forebay_platform::env;
use forebay_store::Store;
use forebay_testkit::deployment::TENANT;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::families::Operator;
use super::host::Host;
use super::machine::Machine;
use super::monitor::Monitor;
use super::outage::{self, OUTAGES, Outage};
use super::report::{Report, TRACE_FILE};
use super::scenario::{DESTINATIONS, PATIENT, Scenario};
use super::trace::Trace;
use super::{faults, libc, paths};
use crate::check::Checker;
use crate::driver::Driver;
use crate::history::{Campaign, Engine, Entry, FaultKind, Feature, History, Language, Operation, Response, now};
use crate::receiver::{Behaviour, RecordingReceiver};
use crate::run::HISTORY_FILE;
use crate::workload::{Stream, rfc3339};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY_MS: i64 = 86_400_000;
/// Time for which the host runs between two long pauses.
const AWAKE: Duration = Duration::from_secs(1);

pub(super) struct Simulation {
    pub(super) machine: &'static Machine,
    pub(super) driver: Arc<Driver>,
    pub(super) monitor: Arc<Monitor>,
    /// A fault locks the host for as long as it needs the process to itself.
    pub(super) host: tokio::sync::Mutex<Host>,
    /// Set while the host serves.
    pub(super) store: Arc<Mutex<Option<Store>>>,
    scenario: Scenario,
    /// The single commits that were made to fail.
    failures: Mutex<BTreeMap<String, usize>>,
}

/// What a process does with its seed.
#[derive(Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum Mode {
    /// It only starts a host, so that the packs are compiled before any seed depends on how long that takes.
    Compile,
    Simulate,
    /// It also writes the whole trace.
    Trace,
}

/// Simulates `seed` with its files in `dir`, writes the report there, and ends the process.
pub(super) fn run(seed: u64, outage: Option<Outage>, mode: Mode, dir: &Path) -> ! {
    let dir = dir.to_owned();
    run_on_paused_clock(seed, async move || simulate(seed, outage, mode, &dir).await)
}

/// Runs `main`, which must end the process, on the runtime of a simulation.
pub(super) fn run_on_paused_clock(seed: u64, main: impl AsyncFnOnce() -> anyhow::Result<()> + Send + 'static) -> ! {
    libc::THREAD_SEED.store(seed, Ordering::Relaxed);
    // This thread already has the keys of its hash maps.
    let thread = std::thread::Builder::new().stack_size(64 << 20).spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
        runtime.block_on(main())
    });
    panic!("the simulation did not start: {:?}", thread.map(|thread| thread.join()))
}

async fn simulate(seed: u64, outage: Option<Outage>, mode: Mode, dir: &Path) -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let scenario = outage.map_or_else(|| Scenario::choose(&mut rng), Scenario::of_outage);
    let trace = Trace::new((mode == Mode::Trace).then(|| File::create(dir.join(TRACE_FILE))).transpose()?);
    trace.record(Duration::ZERO, &format!("{scenario:?}"), "");
    let machine = Machine::install(&scenario, trace, &mut rng);
    let history = Arc::new(History::create(&dir.join(HISTORY_FILE))?);
    history.record(Entry::Started { engine: Engine::Sqlite, seed, campaign: Campaign::Simulation });
    let receiver = RecordingReceiver::start(Arc::clone(&history), StdRng::from_rng(&mut rng)).await?;
    let host = Host::create(dir, &scenario.configuration(receiver.address(), &dir.join("objects")))?;
    let pack = std::fs::read(&paths::packs()[0])?;
    let driver = Arc::new(Driver::new(Campaign::Simulation, history, receiver, vec![host.listeners()], pack));
    let monitor = Monitor::new(machine, Arc::clone(&driver), scenario.limits);
    tracing::subscriber::set_global_default(Arc::clone(&monitor))?;
    let store = Arc::clone(&host.store);
    let simulation =
        Simulation { machine, driver, monitor, host: host.into(), store, scenario, failures: Mutex::default() };
    let simulation = Arc::new(simulation);

    // The host survives most panics, so the hook must end the simulation. It may be called with any lock held.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        machine.trace.finish().1.iter().for_each(|event| eprintln!("{event}"));
        libc::_exit(1);
    }));
    let observed = Arc::clone(&simulation);
    let observed_dir = dir.to_owned();
    machine.observer.get_or_init(|| {
        Box::new(move |task| {
            if !observed.monitor.check(task) {
                observed.exit(&observed_dir);
            }
        })
    });
    let last = match machine.observe(Box::pin(simulation.drive(mode, rng))).await {
        Ok(()) => Entry::Finished {},
        Err(error) => Entry::Malfunction(format!("{error:#}")),
    };
    simulation.driver.history.record(last);
    simulation.monitor.check("driver");
    simulation.exit(dir)
}

impl Simulation {
    pub(super) fn count_failures(&self, name: &str, count: u64) {
        *self.failures.lock().entry(name.to_owned()).or_default() += count as usize;
    }

    async fn drive(&self, mode: Mode, mut rng: StdRng) -> anyhow::Result<()> {
        self.host.lock().await.start(&self.monitor)?;
        self.driver.wait_until_ready().await?;
        if mode == Mode::Compile {
            return Ok(());
        }
        if let Some(outage) = self.scenario.outage {
            return Box::pin(self.suffer(outage, &mut rng)).await;
        }
        self.driver.count(OUTAGES, 0);
        let workload_rng = StdRng::from_rng(&mut rng);
        let workload = self.scenario.workload();
        let mut operator = Operator::new(self, &mut rng);
        let stop = CancellationToken::new();
        if !self.scenario.has_families {
            stop.cancel();
        }
        let faults = async {
            let _stop_operator = stop.drop_guard_ref();
            self.inject_rounds(&mut rng).await
        };
        tokio::try_join!(self.driver.under_load(&workload, workload_rng, faults), operator.run(&stop))?;
        self.driver.recover().await?;
        if self.scenario.lasts_days {
            let family = operator.start_dormant().await?;
            self.pass_days(&mut rng).await?;
            operator.cancel_dormant(&family).await?;
        }
        Ok(())
    }

    async fn inject_rounds(&self, rng: &mut StdRng) -> anyhow::Result<()> {
        for kinds in &self.scenario.rounds {
            let faults = kinds.iter().map(|kind| self.inject(faults::choose(*kind, rng), StdRng::from_rng(rng)));
            try_join_all(faults).await?;
            env::sleep(Duration::from_millis(rng.random_range(200..600))).await;
            // An abandoned request or a rewind may have closed a gate again.
            if self.scenario.has(FaultKind::PausedLanes) {
                try_join_all(DESTINATIONS.map(|(destination, _)| self.set_gate(destination, "open"))).await?;
            }
            // The next restart would rescue a host that is stuck, and the next rewind could undo the report of this one.
            if kinds.contains(&FaultKind::Rewind) || rng.random_ratio(1, 6) {
                self.driver.recover().await?;
            }
        }
        Ok(())
    }

    /// Lets an outage of three days pass, then sleeps of a week and the retention of messages.
    ///
    /// An idle host polls several times a second, which would take minutes for each day. It is therefore paused for most
    /// of the time.
    async fn pass_days(&self, rng: &mut StdRng) -> anyhow::Result<()> {
        let start = now();
        let mut client = Stream::new(&self.driver, Language::Rust, rng);
        for stream in ["week-0", "week-1", "week-2"] {
            let mut due = || Some(start + rng.random_range(DAY_MS..8 * DAY_MS));
            client.post_to_pack("ledger", Operation { due: due(), ..Operation::new(Feature::Flow, stream, 0) }).await?;
            let delayed = Operation { due: due(), ..Operation::new(Feature::Delayed, stream, 1) };
            let message = json!({"destination": "delayed", "due_at": delayed.due.map(rfc3339).transpose()?});
            client.send(TENANT, delayed, message).await?;
        }
        *self.driver.receiver.behaviour.lock() = Behaviour::FAILING;
        client.send(TENANT, Operation::new(Feature::Flaky, "outage", 0), json!({"destination": PATIENT})).await?;
        self.doze_until(start + 3 * DAY_MS - DAY_MS / 24, HOUR, rng).await;
        *self.driver.receiver.behaviour.lock() = Behaviour::NORMAL;
        self.doze_until(start + 9 * DAY_MS, 8 * HOUR, rng).await;
        // Retention makes a pass every ten minutes, and pauses between its pages.
        self.doze_until(now() + DAY_MS / 24, 10 * MINUTE, rng).await;
        self.driver.recover().await?;
        let kept = self.monitor.with_database(|database| database.published_before(start))?;
        ensure!(kept == 0, "retention has kept {kept} messages for nine days");
        self.driver.count("weeks", 1);
        Ok(())
    }

    /// Runs the host for a moment after each pause of up to `pause_max`.
    async fn doze_until(&self, end: i64, pause_max: Duration, rng: &mut StdRng) {
        let host = self.host.lock().await;
        while now() < end {
            let fault = faults::choose(FaultKind::Pause, rng);
            self.driver.history.record(Entry::FaultStarted(fault));
            host.process.pause();
            env::sleep(pause_max.mul_f64(rng.random_range(0.5..1.0))).await;
            host.process.resume();
            self.driver.history.record(Entry::FaultEnded { fault, evidence: None });
            env::sleep(AWAKE).await;
        }
    }

    fn exit(&self, dir: &Path) -> ! {
        let mut faults = BTreeMap::from(faults::KINDS.map(|kind| (format!("{kind:?}"), 0)));
        self.count_failures("writes that the network lost", self.machine.network.lost_writes() as u64);
        for record in self.driver.history.since(0).iter() {
            match &record.entry {
                Entry::FaultEnded { fault, evidence: Some(_) } => {
                    *faults.entry(format!("{:?}", fault.kind)).or_default() += 1;
                }
                Entry::Received(receipt) => match receipt.response {
                    Response::Refused => self.count_failures("refused requests", 1),
                    Response::Dropped => self.count_failures("lost responses", 1),
                    Response::Accepted(_) => {}
                },
                _ => {}
            }
        }
        let (digest, mut last_events) = self.machine.trace.finish();
        last_events.extend(outage::describe(&self.driver.history.since(0)));
        let report = Report {
            digest,
            simulated: self.machine.elapsed(),
            faults,
            failures: self.failures.lock().clone(),
            sightings: self.monitor.sightings(),
            counts: self.driver.check(Checker::counts),
            probes: self.monitor.probes(),
            findings: self.driver.check(Checker::findings),
            last_events,
        };
        report.write(dir).expect("failed to write the report");
        // Exit handlers would destroy RocksDB's statics under its threads.
        libc::_exit(0)
    }
}
