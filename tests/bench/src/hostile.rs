//! `forebay-bench hostile`: a quiet tenant beside five busy tenants, and beside five that apply every attack at once.
//!
//! Each scenario gets a new host with default settings. Well-behaved tenants have clients that each submit a message or
//! a webhook, and wait until it has reached the receiver. Latency covers all of that, including retries. Other clients
//! read from the API. The quiet tenant also runs a flow that computes for 50 ms between two steps, while one of the hostile
//! tenants has hundreds that loop.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use forebay_platform::env::{self, Env};
use forebay_testkit::deployment::{Deployment, destination};
use forebay_testkit::github::push_body;
use forebay_testkit::hostile::{Attack, HostileTenant, unanswered_resolver};
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::{Receiver, Reply};
use forebay_testkit::tenant::{Target, Tenant};
use forebay_wasm::PackFile;
use http::{Request, StatusCode};
use http_body_util::Full;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::queue::{Database, start_server};
use super::report::{Machine, memory_mib, peak_memory_mib};

const NEIGHBOURS: usize = 5;
/// Clients that send messages, and as many that send webhooks.
const QUIET_CLIENTS: usize = 8;
const BUSY_CLIENTS: usize = 32;
/// Clients of each tenant that read from the API.
const READERS: usize = 2;
/// The response time of a well-behaved receiver. Without one, a single permit would be enough for any tenant.
const RESPONSE_TIME: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Time that the neighbours have to take what they can before the quiet tenant arrives.
const HEAD_START: Duration = Duration::from_secs(5);
/// Messages that the quiet tenant schedules for the next day.
const REMINDERS: usize = 100;
const DAY_MS: u64 = 86_400_000;
const PUSH_BYTES: usize = 6_900;
const COMPUTATION: Duration = Duration::from_millis(50);
/// Only the deadline ends a loop in this pack.
const FLOWS_MANIFEST: &str = "
name = 'flows'
version = '1'
imports = ['config', 'clock', 'random', 'log']
destinations = ['api']
limits = { fuel = 1_000_000_000_000 }
routes = [{ path = 'flows', verify = 'plain', dedup_key = 'none' }]
";
const ADMIN_TOKEN: &str = "benchmark-admin-token";

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Path of the github example pack
    #[arg(long, value_name = "FILE")]
    pack: PathBuf,
    /// Path of the scripted test pack
    #[arg(long, value_name = "FILE")]
    scripted: PathBuf,
    /// Number of the hostile tenants whose flows loop
    #[arg(long, value_name = "N", default_value_t = 1)]
    looping: usize,
    /// Duration of each scenario
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u64).range(2..=3_600))]
    seconds: u64,
    /// Database engine
    #[arg(long, value_enum, default_value = "sqlite")]
    database: Database,
    /// The `forebay` binary. Defaults to the one next to this program
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Neighbours {
    Busy,
    Hostile,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Workload {
    Sends,
    Webhooks,
    Reads,
    Flows,
}

const BUSY_WORKLOADS: [Workload; 3] = [Workload::Sends, Workload::Webhooks, Workload::Reads];
const QUIET_WORKLOADS: [Workload; 4] = [Workload::Sends, Workload::Webhooks, Workload::Reads, Workload::Flows];

#[derive(Debug, Serialize)]
struct Scenario {
    neighbours: Neighbours,
    services: [Service; 4],
    /// Anonymous memory after half of the time, and at the end. These differ little if memory is bounded.
    anonymous_mib: [u64; 2],
    peak_resident_mib: u64,
    /// Accepted and refused requests of each attack, over all hostile tenants.
    attacks: BTreeMap<String, (u64, u64)>,
}

/// What the quiet tenant got.
#[derive(Debug, Serialize)]
struct Service {
    workload: Workload,
    per_second: f64,
    p50_ms: f64,
    p99_ms: f64,
    refused: u64,
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let machine = Machine::detect();
    let mut rounds = None;
    let busy = measure(&args, Neighbours::Busy, &mut rounds, env).await?;
    let hostile = measure(&args, Neighbours::Hostile, &mut rounds, env).await?;
    if args.json {
        println!("{:#}", json!({"machine": machine, "database": args.database, "scenarios": [busy, hostile]}));
        return Ok(());
    }
    println!("hostile: a quiet tenant beside {NEIGHBOURS} others, {:?}\n  on {}", args.database, machine.describe());
    for (busy, hostile) in busy.services.iter().zip(&hostile.services) {
        let name = format!("{:?}", busy.workload);
        for (neighbours, Service { per_second, p50_ms, p99_ms, refused, .. }) in [("busy", busy), ("hostile", hostile)]
        {
            print!("  {name:<8} beside {neighbours:<7} {per_second:>7.1}/s");
            println!("   p50 {p50_ms:>7.1} ms   p99 {p99_ms:>7.1} ms   {refused} refused");
        }
        let (throughput, p99) = (hostile.per_second / busy.per_second, hostile.p99_ms / busy.p99_ms);
        println!("  {name:<8} hostile / busy {throughput:>7.2}{:>22}p99 {p99:>7.2}", "");
    }
    for Scenario { neighbours, anonymous_mib: [half, end], peak_resident_mib, .. } in [&busy, &hostile] {
        println!(
            "  memory   {neighbours:?}: {half} MiB at half time, {end} at the end, peak resident {peak_resident_mib}"
        );
    }
    for (attack, (accepted, refused)) in &hostile.attacks {
        println!("  attack   {attack:<19} {accepted:>5} accepted, {refused:>5} refused");
    }
    Ok(())
}

/// Measures one scenario. `rounds` is how much the quiet tenant's flow computes, which the first scenario determines.
async fn measure(
    args: &Arguments,
    neighbours: Neighbours,
    rounds: &mut Option<u64>,
    env: &Env,
) -> anyhow::Result<Scenario> {
    eprintln!("  measuring beside {neighbours:?} tenants for {} s", args.seconds);
    let arrivals = Arrivals::start().await?;
    let server = start_server(args.database)?;
    let mut settings = format!("admin.token = {ADMIN_TOKEN:?}\n");
    if let Some(server) = &server {
        settings += &format!("database.url = {:?}\n", server.create_database()?);
    }
    settings += "publish = { allow_networks = ['127.0.0.0/8'], tenant_networks = ['127.0.0.0/8'] }\n";
    settings += &["notifications", "api"].map(|name| destination(name, arrivals.receiver.address, "")).concat();
    let binary = args.binary.clone().unwrap_or(std::env::current_exe()?.with_file_name("forebay"));
    let mut deployment = Deployment::new(binary, vec![args.pack.clone()], &settings)?;
    deployment.host.packs.push(write_flows_pack(&args.scripted, deployment.path())?);
    deployment.host.env.push(("LD_PRELOAD", unanswered_resolver(deployment.path())?.display().to_string()));
    let host = deployment.host.start(env).await?;
    let (intake, admin) = (deployment.host.intake, deployment.host.admin);
    let target = Target { intake, admin, admin_token: ADMIN_TOKEN.to_owned(), route: "github".to_owned() };
    let mut tenants = Vec::new();
    for number in 0..=NEIGHBOURS {
        tenants.push(Tenant::create(&target, &format!("tenant-{number}")).await?);
    }
    let quiet = tenants.remove(0);
    arrivals.add_destination(&quiet).await?;
    let rounds = match *rounds {
        Some(rounds) => rounds,
        None => *rounds.insert(calibrate(&quiet, &arrivals, env).await?),
    };

    let (mut busy, mut hostile) = (Vec::new(), Vec::new());
    for (number, tenant) in tenants.into_iter().enumerate() {
        if neighbours == Neighbours::Hostile {
            let mut attacks = [&Attack::HOLDING[..], &[Attack::PaddedResponses, Attack::ExpandingCredential]].concat();
            attacks.extend((number < args.looping).then_some(Attack::LoopingFlows));
            hostile.push(HostileTenant::start(tenant, &attacks).await?);
        } else {
            arrivals.add_destination(&tenant).await?;
            busy.push(Clients::start_all(&tenant, BUSY_WORKLOADS, BUSY_CLIENTS, rounds, &arrivals, env));
        }
    }
    env::sleep(HEAD_START).await;

    // Messages that are not due must not block the tenant's other ordering keys.
    let reminder = |key: usize| json!({"destination": quiet.destination("hooks"), "body": {}, "delay_ms": DAY_MS, "ordering_key": key.to_string()});
    quiet.call("POST", "messages", &json!({"messages": Vec::from_iter((0..REMINDERS).map(reminder))})).await?;

    let duration = Duration::from_secs(args.seconds);
    let clients = Clients::start_all(&quiet, QUIET_WORKLOADS, QUIET_CLIENTS, rounds, &arrivals, env);
    let mut anonymous_mib = [0; 2];
    for sample in &mut anonymous_mib {
        env::sleep(duration / 2).await;
        *sample = memory_mib(&host, "RssAnon")?;
    }
    let services = clients.map(|clients| clients.finish(duration, env));
    let mut attacks = BTreeMap::<_, (u64, u64)>::new();
    for (attack, tally) in hostile.iter().flat_map(HostileTenant::tallies) {
        let (accepted, refused) = attacks.entry(format!("{attack:?}")).or_default();
        *accepted += tally.accepted;
        *refused += tally.refused;
    }
    let peak_resident_mib = peak_memory_mib(&host)?;
    host.kill().await?;
    Ok(Scenario { neighbours, services, anonymous_mib, peak_resident_mib, attacks })
}

fn write_flows_pack(scripted: &Path, directory: &Path) -> anyhow::Result<PathBuf> {
    let path = directory.join("flows.fpk");
    let component = PackFile::parse(&std::fs::read(scripted)?)?.component;
    std::fs::write(&path, PackFile::encode(FLOWS_MANIFEST, &component)?)?;
    Ok(path)
}

/// Returns the webhook of a flow that computes between two steps, the second of which carries `key`.
fn flow_request(tenant: &Tenant, key: &str, rounds: u64) -> anyhow::Result<Request<Full<Bytes>>> {
    let ops = json!([{"call": {"path": "/"}}, {"compute": rounds}, {"call": {"path": format!("/{key}")}}]);
    Ok(Request::post(format!("/in/{}/flows", tenant.name)).body(json!({"ops": ops}).to_string().into())?)
}

/// Returns the rounds that take [`COMPUTATION`] on an idle host.
async fn calibrate(tenant: &Tenant, arrivals: &Arrivals, env: &Env) -> anyhow::Result<u64> {
    const ROUNDS: u64 = 500_000_000;
    let time = async |rounds| {
        let arrival = arrivals.expect("calibration");
        let started_at = env.clock.monotonic();
        Connection::open(tenant.target.intake).await?.send(flow_request(tenant, "calibration", rounds)?).await?;
        arrival.await?;
        anyhow::Ok(env.clock.monotonic() - started_at)
    };
    // The first flow waits until the pack is compiled.
    time(0).await?;
    let computation = time(ROUNDS).await?.saturating_sub(time(0).await?);
    Ok((ROUNDS as f64 * COMPUTATION.div_duration_f64(computation)) as u64)
}

/// The receiver of well-behaved tenants, which tells each client when its message has arrived.
struct Arrivals {
    receiver: Receiver,
    waiting: Arc<Mutex<HashMap<String, oneshot::Sender<()>>>>,
}

impl Arrivals {
    async fn start() -> anyhow::Result<Arc<Self>> {
        let waiting = Arc::<Mutex<HashMap<String, oneshot::Sender<()>>>>::default();
        let clients = waiting.clone();
        let receiver = Receiver::start(move |request| {
            // The host prefixes the idempotency key with its owner. A flow puts its key into the path.
            let keys = [request.id.rsplit(':').next(), request.path.rsplit('/').next()];
            if let Some(client) = keys.into_iter().flatten().find_map(|key| clients.lock().remove(key)) {
                let _ = client.send(());
            }
            Reply::Delayed(RESPONSE_TIME)
        })
        .await?;
        Ok(Arc::new(Self { receiver, waiting }))
    }

    /// Uses a hostname, so that the tenant depends on DNS as a real one does.
    async fn add_destination(&self, tenant: &Tenant) -> anyhow::Result<()> {
        let url = format!("http://localhost:{}/", self.receiver.address.port());
        tenant.set_destination("hooks", &json!({ "url": url })).await
    }

    fn expect(&self, key: &str) -> oneshot::Receiver<()> {
        let (arrived, arrival) = oneshot::channel();
        self.waiting.lock().insert(key.to_owned(), arrived);
        arrival
    }
}

/// The clients of one tenant for one workload. They stop when this is dropped.
struct Clients {
    workload: Workload,
    observations: Arc<Mutex<Observations>>,
    _tasks: Vec<AbortOnDropHandle<anyhow::Result<()>>>,
}

#[derive(Default)]
struct Observations {
    latencies: Vec<Duration>,
    /// When each client began the submission that it is waiting for.
    waiting_since: HashMap<usize, Duration>,
    refused: u64,
}

impl Clients {
    fn start_all<const N: usize>(
        tenant: &Tenant,
        workloads: [Workload; N],
        count: usize,
        rounds: u64,
        arrivals: &Arc<Arrivals>,
        env: &Env,
    ) -> [Self; N] {
        workloads.map(|workload| {
            let observations = Arc::<Mutex<Observations>>::default();
            let start = |number| {
                let (tenant, observations) = (tenant.clone(), observations.clone());
                let client = Client { tenant, workload, number, rounds, observations, connection: None };
                AbortOnDropHandle::new(env::spawn("client", client.run(arrivals.clone(), env.clone())))
            };
            let count = match workload {
                Workload::Sends | Workload::Webhooks => count,
                Workload::Reads => READERS,
                Workload::Flows => 1,
            };
            let tasks = (0..count).map(start).collect();
            Self { workload, observations, _tasks: tasks }
        })
    }

    /// Submissions that are still waiting count with their age, so that a stall cannot improve the latency.
    fn finish(self, duration: Duration, env: &Env) -> Service {
        let Observations { mut latencies, waiting_since, refused } = std::mem::take(&mut *self.observations.lock());
        let per_second = latencies.len() as f64 / duration.as_secs_f64();
        latencies.extend(waiting_since.values().map(|&since| env.clock.monotonic() - since));
        latencies.sort_unstable();
        let percentile = |percent| latencies.get(latencies.len() * percent / 100).map_or(0.0, Duration::as_secs_f64);
        Service {
            workload: self.workload,
            per_second,
            p50_ms: percentile(50) * 1e3,
            p99_ms: percentile(99) * 1e3,
            refused,
        }
    }
}

struct Client {
    tenant: Tenant,
    workload: Workload,
    number: usize,
    /// What a flow computes.
    rounds: u64,
    observations: Arc<Mutex<Observations>>,
    connection: Option<Connection>,
}

impl Client {
    async fn run(mut self, arrivals: Arc<Arrivals>, env: Env) -> anyhow::Result<()> {
        let push = Bytes::from(push_body(self.number, PUSH_BYTES));
        for round in 0u64.. {
            let (tenant, workload) = (&self.tenant, self.workload);
            let key = format!("{}-{workload:?}-{}-{round}", tenant.name, self.number);
            let (address, request) = match workload {
                Workload::Sends => {
                    let destination = tenant.destination("hooks");
                    let ordering_key = (round % 2 == 0).then_some(&key);
                    let message = json!({
                        "destination": destination, "body": {}, "idempotency_key": key, "ordering_key": ordering_key,
                    });
                    (tenant.target.admin, tenant.send_request(&message)?)
                }
                Workload::Webhooks => (tenant.target.intake, tenant.webhook_request(&key, push.clone())?),
                Workload::Flows => (tenant.target.intake, flow_request(tenant, &key, self.rounds)?),
                Workload::Reads => (tenant.target.admin, tenant.request("GET", "destinations", Bytes::new())?),
            };
            let arrival = (workload != Workload::Reads).then(|| arrivals.expect(&key));
            let started_at = env.clock.monotonic();
            self.observations.lock().waiting_since.insert(self.number, started_at);
            while !self.submit(address, request.clone()).await.is_ok_and(|status| status.is_success()) {
                self.observations.lock().refused += 1;
                env::sleep(RETRY_DELAY).await;
            }
            match arrival {
                Some(arrival) => arrival.await?,
                // Pace the reads like the deliveries.
                None => env::sleep(RESPONSE_TIME).await,
            }
            self.observations.lock().latencies.push(env.clock.monotonic() - started_at);
        }
        Ok(())
    }

    async fn submit(&mut self, address: SocketAddr, request: Request<Full<Bytes>>) -> anyhow::Result<StatusCode> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(address).await?,
        };
        let status = connection.send(request).await?.status;
        self.connection = Some(connection);
        Ok(status)
    }
}
