//! Chooses the faults of a chaos test on real processes, injects them and collects evidence that they took effect.
//!
//! Faults come in *rounds*, within which they overlap. A fault without evidence does not count, so that a test cannot
//! pass because its faults missed. The faults of a replicated database are in `failover`.

use std::os::unix::process::ExitStatusExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail};
use forebay_platform::env;
use forebay_testkit::database::DatabaseServer;
use forebay_testkit::hostile::{Attack, HostileTenant};
use forebay_testkit::proxy::Proxy;
use forebay_testkit::tenant::{Target, Tenant};
use futures_util::future::select_all;
use http::{Method, Request};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::OwnedMutexGuard;

use crate::client::{ADMIN_TOKEN, Client, api};
use crate::cluster::{Database, Host, Process};
use crate::driver::Driver;
use crate::history::{Engine, Entry, Fault, FaultKind};
use crate::machine::Machine;
use crate::receiver::Behaviour;
use crate::run::Run;
use crate::{POLL_INTERVAL, within};

/// Maximum number of faults that overlap.
const ROUND_SIZE_MAX: usize = 7;
/// Time after which a fault that has not ended fails the run.
const FAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// Time that a fault waits for the traffic which it needs.
pub(crate) const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for a rollout on real hosts. One that is cut off is repeated, which adds to the load that made it slow.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(15);
/// Duration of some pauses, partitions and jumps of a clock. It exceeds the lease of a work item, and the hosts'
/// `timeline.clock_jump_seconds`.
const LONG_FAULT_MS: u64 = 7_500;
/// The faults that accompany a failover start within this time, which is roughly what it takes.
const FAILOVER_MS: u64 = 6_000;
/// Time that a hostile tenant has for its setup and for its first successes.
const ATTACK_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a hostile tenant is set up if other faults interrupt that.
const ATTACK_ATTEMPTS: usize = 3;
/// Number of attacks that must have had a request accepted. Quotas may refuse the others.
const ATTACKS_MIN: usize = 4;
/// A hostile tenant takes the processors from the other engines' runs, so only one deck in this many has it.
const DECKS_PER_ATTACK: u32 = 8;
/// Start of the names of hostile tenants.
pub(crate) const HOSTILE_PREFIX: &str = "hostile-";

/// Evidence that a fault took effect, if it did.
pub(crate) type Evidence = Option<String>;

/// The seeded sequence of faults.
pub(crate) struct Plan {
    engine: Engine,
    hosts: usize,
    overlapping: Deck,
    replication: Deck,
    rng: StdRng,
}

/// Kinds are drawn from a shuffled deck, so all but hostile tenants occur equally often.
struct Deck {
    kinds: Vec<FaultKind>,
    remaining: Vec<FaultKind>,
    drawn: usize,
}

impl Deck {
    fn new(kinds: Vec<FaultKind>) -> Self {
        Self { kinds, remaining: Vec::new(), drawn: 0 }
    }

    /// Returns up to `count` distinct kinds.
    fn draw(&mut self, count: usize, rng: &mut StdRng) -> Vec<FaultKind> {
        if self.remaining.is_empty() {
            self.remaining.clone_from(&self.kinds);
            if self.drawn > 0 && !rng.random_ratio(1, DECKS_PER_ATTACK) {
                self.remaining.retain(|kind| *kind != FaultKind::HostileTenant);
            }
            self.remaining.shuffle(rng);
        }
        let kinds = self.remaining.split_off(self.remaining.len().saturating_sub(count));
        self.drawn += kinds.len();
        kinds
    }
}

impl Plan {
    pub(crate) fn new(engine: Engine, hosts: usize, rng: StdRng) -> Self {
        let (overlapping, replication) =
            (Deck::new(engine.overlapping_faults()), Deck::new(engine.replication_faults()));
        Self { engine, hosts, overlapping, replication, rng }
    }

    /// Returns whether each required kind has been part of a round.
    pub(crate) fn has_tried_all(&self) -> bool {
        let deck = if self.engine.topology().is_some() { &self.replication } else { &self.overlapping };
        deck.drawn >= deck.kinds.len()
    }

    /// Returns faults of distinct kinds, to be injected concurrently. A fault of replication comes first.
    pub(crate) fn next_round(&mut self) -> Vec<Fault> {
        // A restart or a dropped connection can rescue a host that missed a failover, so some failovers occur alone.
        let is_alone = self.engine.topology().is_some() && (!self.has_tried_all() || self.rng.random_ratio(1, 5));
        let mut kinds = self.replication.draw(1, &mut self.rng);
        if !is_alone {
            let count = self.rng.random_range(3..=ROUND_SIZE_MAX);
            kinds.extend(self.overlapping.draw(count, &mut self.rng));
        }
        kinds.into_iter().map(|kind| self.fault(kind)).collect()
    }

    pub(crate) fn fault(&mut self, kind: FaultKind) -> Fault {
        let rng = &mut self.rng;
        let is_long = match kind {
            FaultKind::Pause | FaultKind::Partition => rng.random_ratio(1, 6),
            // A host ignores a short step, so only a long one shows which clock it follows.
            FaultKind::ClockJump | FaultKind::DatabaseClockJump => rng.random_ratio(2, 3),
            _ => false,
        };
        let jump_seconds: &[i64] = match kind {
            // Messages and leases take their times from this clock, so recovery can take as long as the step.
            _ if kind == self.engine.trusted_clock_jump() => &[-8, -3, -1, 1, 3, 8],
            FaultKind::ClockJump => &[-86_400, -600, -5, 5, 600, 86_400],
            _ => &[],
        };
        let accompanies_failover = self.engine.topology().is_some() && !self.replication.kinds.contains(&kind);
        Fault {
            kind,
            host: rng.random_range(0..self.hosts),
            delay_ms: rng.random_range(0..if accompanies_failover { FAILOVER_MS } else { 1_000 }),
            duration_ms: if is_long { LONG_FAULT_MS } else { rng.random_range(200..3_000) },
            jump_ms: jump_seconds.choose(rng).map_or(0, |seconds| seconds * 1_000),
        }
    }
}

/// Injects a fault, heals it and records both.
pub(crate) async fn inject(run: &Run, fault: Fault) -> anyhow::Result<()> {
    env::sleep(Duration::from_millis(fault.delay_ms)).await;
    // The load is light, so wait for a moment at which something is in flight. A run goes through its steps within
    // milliseconds, so half of the faults aim at that.
    let moment = if fault.delay_ms.is_multiple_of(2) { Entry::is_step } else { Entry::is_traffic };
    let _ = within(3 * POLL_INTERVAL, run.driver.history.wait_for(run.driver.history.position(), moment)).await;
    run.driver.history.record(Entry::FaultStarted(fault));
    let evidence = within(FAULT_TIMEOUT, apply(run, fault)).await.flatten().with_context(|| format!("{fault:?}"))?;
    run.driver.history.record(Entry::FaultEnded { fault, evidence });
    Ok(())
}

async fn apply(run: &Run, fault: Fault) -> anyhow::Result<Evidence> {
    let (host, duration) = (&run.cluster.hosts[fault.host], Duration::from_millis(fault.duration_ms));
    let replicas = || run.cluster.replicas.as_ref().context("no replicated database");
    let database = || run.cluster.database.as_ref().context("no database server");
    match fault.kind {
        FaultKind::Kill | FaultKind::IndexLoss | FaultKind::Restart => restart(host, fault.kind, duration).await,
        FaultKind::Pause => pause(host, duration).await,
        FaultKind::FullDisk => fill_disk(&host.machine, duration).await,
        FaultKind::ClockJump => jump_clock(&host.machine, fault.jump_ms, duration).await,
        FaultKind::Rollout => roll_out(&run.driver, ROLLOUT_TIMEOUT).await,
        FaultKind::ReceiverOutage => {
            let failing = disturb_receiver(&run.driver, Behaviour::FAILING, duration);
            Ok(run.driver.receiver.during_outage(failing).await)
        }
        FaultKind::Partition => Ok(partition(&host.proxies.lock().await, duration).await),
        FaultKind::UnconfirmedCommit => Ok(drop_commit_response(&host.proxies.lock().await).await),
        FaultKind::DatabaseCrash => crash_database(Arc::clone(&database()?.server).lock_owned().await).await,
        FaultKind::DatabaseFullDisk => fill_database_disk(database()?, duration).await,
        FaultKind::DatabaseClockJump => jump_clock(&database()?.machine, fault.jump_ms, duration).await,
        FaultKind::HostileTenant => tokio::select! {
            evidence = attack(run, host, duration) => evidence,
            // The host is started again only when the round has ended.
            result = failed_start(host) => result.map(|()| None),
        },
        FaultKind::Switchover => replicas()?.switch_over().await,
        FaultKind::SynchronousFailover => replicas()?.fail_over_synchronously(duration).await,
        FaultKind::AsynchronousFailover => tokio::select! {
            evidence = replicas()?.fail_over_asynchronously(run, duration) => evidence,
            // It needs the hosts before the round ends, and other faults may restart them while there is no primary.
            Err(error) = run.cluster.retry_failed_starts() => Err(error),
        },
        FaultKind::WriterLoss | FaultKind::NodeLoss => replicas()?.lose_node(fault.kind).await,
        kind => bail!("only the simulation injects {kind:?}"),
    }
}

async fn restart(host: &Host, kind: FaultKind, duration: Duration) -> anyhow::Result<Evidence> {
    let mut process = host.process.lock().await;
    if !process.is_running()? {
        return Ok(None);
    }
    let status = process.end(if kind == FaultKind::Restart { Signal::TERM } else { Signal::KILL }).await?;
    let took_effect = match kind {
        FaultKind::Restart => status.code().is_some(),
        FaultKind::IndexLoss => std::fs::remove_dir_all(host.command().data.join("timeline")).is_ok(),
        _ => status.signal() == Some(Signal::KILL.as_raw()),
    };
    *process = Process { child: host.spawn()?, may_fail_to_start: true };
    // The next fault may hit the process while it starts or recovers.
    env::sleep(duration / 2).await;
    Ok(took_effect.then(|| status.to_string()))
}

async fn pause(host: &Host, duration: Duration) -> anyhow::Result<Evidence> {
    let mut process = host.process.lock().await;
    if !process.is_running()? {
        return Ok(None);
    }
    process.child.signal(Signal::STOP)?;
    env::sleep(duration).await;
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.child.pid()?.as_raw_nonzero()))?;
    process.child.signal(Signal::CONT)?;
    // Let it act on its expired leases before another fault can kill it.
    env::sleep(3 * POLL_INTERVAL).await;
    Ok(status.contains("T (stopped)").then(|| "the process was stopped".to_owned()))
}

async fn fill_disk(machine: &Machine, duration: Duration) -> anyhow::Result<Evidence> {
    machine.disk.fill()?;
    env::sleep(duration).await;
    Ok(counted(machine.disk.free()?, "writes failed"))
}

async fn jump_clock(machine: &Machine, jump_ms: i64, duration: Duration) -> anyhow::Result<Evidence> {
    let before = machine.clock.shifted_reads()?;
    machine.clock.set_offset(jump_ms / 1_000)?;
    env::sleep(duration).await;
    machine.clock.set_offset(0)?;
    Ok(counted(machine.clock.shifted_reads()? - before, "clock reads were shifted"))
}

/// Installs and activates a new generation. Other faults may interrupt that.
pub(crate) async fn roll_out(driver: &Driver, timeout: Duration) -> anyhow::Result<Evidence> {
    let pack = driver.pack.lock().clone();
    let Ok(active) = within(timeout, install_again(driver, &pack)).await else { return Ok(None) };
    let active = active?;
    Ok((driver.generation.fetch_max(active, Ordering::Relaxed) < active)
        .then(|| format!("generation {active} is active")))
}

/// Installs and activates a pack file as a new generation. Returns the number of the active one.
pub(crate) async fn install_again(driver: &Driver, pack: &[u8]) -> anyhow::Result<u64> {
    let nonce = driver.history.position() as u64;
    let file = with_new_digest(pack, nonce)?;
    let request = Request::post("/api/v1/packs?activate=true").header("host", "localhost");
    let request = request.header("content-type", "application/octet-stream").body(file.into())?;
    let mut client = Client { driver, rng: StdRng::seed_from_u64(nonce) };
    let installed = client.call(request, &[200, 201]).await?.response.json()?;
    installed["activation"]["active"].as_u64().context("no active generation")
}

/// Changes the modification time of a pack file's first entry, which gives the same code a new digest.
fn with_new_digest(pack: &[u8], nonce: u64) -> anyhow::Result<Vec<u8>> {
    let archive = zstd::decode_all(pack)?;
    let (header, rest) = archive.split_at(size_of::<tar::Header>());
    let mut header = tar::Header::from_byte_slice(header).clone();
    header.set_mtime(nonce);
    header.set_cksum();
    Ok(zstd::bulk::compress(&[header.as_bytes(), rest].concat(), 1)?)
}

/// Makes the receiver treat every request as `behaviour` says.
pub(crate) async fn disturb_receiver(driver: &Driver, behaviour: Behaviour, duration: Duration) -> Evidence {
    *driver.receiver.behaviour.lock() = behaviour;
    let start = driver.history.position();
    env::sleep(duration).await;
    *driver.receiver.behaviour.lock() = Behaviour::NORMAL;
    let received =
        driver.history.since(start).iter().filter(|record| matches!(record.entry, Entry::Received(_))).count();
    counted(received as u64, "requests arrived")
}

/// Waits until another fault has kept the host from starting.
async fn failed_start(host: &Host) -> anyhow::Result<()> {
    while host.process.lock().await.is_running()? {
        env::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Lets a new tenant apply every attack to one host, and deletes it.
async fn attack(run: &Run, host: &Host, duration: Duration) -> anyhow::Result<Evidence> {
    let (intake, admin) = (host.command().intake, host.command().admin);
    let target = Target { intake, admin, admin_token: ADMIN_TOKEN.to_owned(), route: "ledger".to_owned() };
    let nonce = run.driver.history.position() as u64;
    let mut client = Client { driver: &run.driver, rng: StdRng::seed_from_u64(nonce) };
    for attempt in 0..ATTACK_ATTEMPTS {
        let name = format!("{HOSTILE_PREFIX}{nonce}-{attempt}");
        let start = within(ATTACK_TIMEOUT, async {
            let attacker = HostileTenant::start(Tenant::create(&target, &name).await?, &Attack::HOLDING).await?;
            while attacker.tallies().values().filter(|tally| tally.accepted > 0).count() < ATTACKS_MIN {
                env::sleep(POLL_INTERVAL).await;
            }
            Ok(attacker)
        });
        let attacker = start.await.flatten();
        env::sleep(duration).await;
        let tallies = attacker.map(|attacker| attacker.tallies());
        client.call(api(Method::DELETE, &format!("tenants/{name}"), &json!({}))?, &[200, 404]).await?;
        if let Ok(tallies) = tallies {
            return Ok(Some(format!("{tallies:?}")));
        }
    }
    Ok(None)
}

async fn partition(proxies: &[Proxy], duration: Duration) -> Evidence {
    proxies.iter().for_each(Proxy::freeze);
    env::sleep(duration).await;
    counted(proxies.iter().map(Proxy::thaw).sum::<usize>() as u64, "streams were held back")
}

/// Lets a commit reach the database, and closes all connections before its response arrives.
async fn drop_commit_response(proxies: &[Proxy]) -> Evidence {
    proxies.iter().for_each(|proxy| proxy.freeze_after(b"COMMIT"));
    let _ = within(TRAFFIC_TIMEOUT, select_all(proxies.iter().map(|proxy| Box::pin(proxy.wait_until_frozen())))).await;
    let frozen: usize = proxies.iter().map(Proxy::frozen_connections).sum();
    env::sleep(POLL_INTERVAL).await;
    for proxy in proxies {
        proxy.drop_connections();
        proxy.thaw();
    }
    counted(frozen as u64, "commit was not confirmed")
}

async fn crash_database(mut server: OwnedMutexGuard<DatabaseServer>) -> anyhow::Result<Evidence> {
    env::spawn_blocking(move || server.crash()).await?
}

async fn fill_database_disk(database: &Database, duration: Duration) -> anyhow::Result<Evidence> {
    let server = Arc::clone(&database.server).lock_owned().await;
    let evidence = fill_disk(&database.machine, duration).await?;
    // PostgreSQL exits if it cannot extend its write-ahead log.
    if server.execute("SELECT 1").is_err() {
        crash_database(server).await?;
    }
    Ok(evidence)
}

pub(crate) fn counted(count: u64, what: &str) -> Evidence {
    (count > 0).then(|| format!("{count} {what}"))
}
