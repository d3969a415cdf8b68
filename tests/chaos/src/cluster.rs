//! The system under test: one host on SQLite, or several that reach a database through proxies.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, bail, ensure};
use forebay_platform::env;
use forebay_testkit::database::{self, DatabaseServer, Product, cluster as replicated};
use forebay_testkit::deployment::{Deployment, TENANT, destination};
use forebay_testkit::http;
use forebay_testkit::process::{HostCommand, HostProcess};
use forebay_testkit::proxy::Proxy;
use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::Mutex;

use crate::client::ATTEMPT_TIMEOUT;
use crate::failover::Replicas;
use crate::history::Engine;
use crate::machine::Machine;
use crate::receiver::OPERATIONS;
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, RunOptions, within};

pub(crate) const ADMIN_TOKEN: &str = "admin-token-of-the-chaos-driver";
/// Part of the line that a host logs when the database has lost commits.
const REWIND_LOG: &str = "back in time";

/// Leases are as short as the configuration allows, so that faults of a few seconds outlast them.
const SETTINGS: &str = r#"
flow.deadline_ms = 2_000
inbound.retry_initial_ms = 50
inbound.retry_max_ms = 200
timeline.lease_seconds = 2
shutdown.timeout_seconds = 3
store.shards = 2
publish = { allow_networks = ["127.0.0.0/8"], tenant_networks = ["127.0.0.0/8"] }
forward.forwarded = { verify = "github", secret = "github", to = ["ordered"], order_by = "/stream" }
"#;

/// Each start of a host takes the next of these settings: runs stay in memory, never do, or are evicted at random.
const RESIDENCY: [&str; 5] = ["", "memory.resident_mib = 0", "", "inbound.replay_percent = 50", ""];

pub(crate) struct Cluster {
    pub(crate) hosts: Vec<Host>,
    /// A single server.
    pub(crate) database: Option<Database>,
    pub(crate) replicas: Option<Replicas>,
}

pub(crate) struct Database {
    pub(crate) server: Arc<Mutex<DatabaseServer>>,
    pub(crate) machine: Machine,
    url: String,
}

/// A fault locks the part that it manipulates.
pub(crate) struct Host {
    pub(crate) process: Mutex<Process>,
    /// One for each address in the host's database URL.
    pub(crate) proxies: Mutex<Vec<Proxy>>,
    pub(crate) machine: Machine,
    deployment: Deployment,
    launcher: Launcher,
}

/// Starts a host's processes.
struct Launcher {
    /// The configuration file, without a setting of [`RESIDENCY`].
    config: String,
    turn: AtomicUsize,
}

pub(crate) struct Process {
    pub(crate) child: HostProcess,
    /// It was started during a fault, or together with all the others, and is not serving yet, so it may exit with an error.
    pub(crate) may_fail_to_start: bool,
}

impl Cluster {
    /// Starts the processes. Logs and checkpoints go to `dir`.
    pub(crate) fn start(
        options: &RunOptions,
        engine: Engine,
        dir: &Path,
        receiver: SocketAddr,
    ) -> anyhow::Result<Self> {
        let database = match engine {
            Engine::Postgres => Some(Database::start(Product::Postgres)?),
            Engine::Mariadb => Some(Database::start(Product::MariaDb)?),
            Engine::Mysql => Some(Database::start(Product::MySql)?),
            _ => None,
        };
        let nodes = engine.topology().map(replicated::Cluster::start).transpose()?;
        let urls = |host: usize| match &nodes {
            // Every other host finds the primary by itself.
            Some(nodes) if engine == Engine::Patroni && host % 2 == 1 => {
                nodes.nodes().map(|node| nodes.node_url(node)).collect()
            }
            Some(nodes) => vec![nodes.url()],
            None => database.iter().map(|database| database.url.clone()).collect(),
        };
        let mut settings = format!(
            "{SETTINGS}admin.token = '{ADMIN_TOKEN}'\n\
             operational_events = {{ destination = '{OPERATIONS}', interval_seconds = 1 }}\n\
             checkpoints.interval_seconds = 5\n\
             objects.location = {:?}\n",
            dir
        );
        for (name, ordering) in [("api", "none"), ("delayed", "none"), ("ordered", "exact"), (OPERATIONS, "none")] {
            let extra = format!("ordering = '{ordering}'\nretry_initial_ms = 300\nretry_max_ms = 600");
            settings += &destination(name, receiver, &extra);
        }
        let count = if engine == Engine::Sqlite { 1 } else { options.hosts.get() };
        let start = |index| Host::start(options, index, &settings, &urls(index), dir);
        let hosts = (0..count).map(start).collect::<Result<_, _>>()?;
        Ok(Self { hosts, database, replicas: nodes.map(Replicas::new) })
    }

    /// Returns the number of failovers that have lost commits.
    pub(crate) fn rollbacks(&self) -> usize {
        self.replicas.as_ref().map_or(0, |replicas| replicas.rollbacks.load(Ordering::Relaxed))
    }

    /// Returns whether `/readyz` succeeds on every host.
    pub(crate) async fn is_ready(&self) -> bool {
        let probes = self.hosts.iter().map(|host| within(ATTEMPT_TIMEOUT, http::get(host.command().admin, "/readyz")));
        join_all(probes).await.into_iter().all(|probe| probe.flatten().is_ok_and(|response| response.status == 200))
    }

    /// Waits until every host serves webhooks. Its shards and leases may still be recovering.
    pub(crate) async fn wait_until_serving(&self) -> anyhow::Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            let serving = within(RECOVERY_TIMEOUT, host.wait_until_serving()).await.flatten();
            serving.with_context(|| format!("host {index} does not serve webhooks"))?;
        }
        Ok(())
    }

    /// Waits until `/readyz` succeeds on every host.
    pub(crate) async fn wait_until_ready(&self) -> anyhow::Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            let mut reasons = None;
            let ready = within(RECOVERY_TIMEOUT, async {
                loop {
                    let response = http::get(host.command().admin, "/readyz").await?;
                    if response.status.is_success() {
                        return Ok(());
                    }
                    reasons = Some(response.body);
                    env::sleep(POLL_INTERVAL).await;
                }
            });
            ready.await.flatten().with_context(|| format!("host {index} is not ready: {reasons:?}"))?;
        }
        Ok(())
    }

    /// Fails if a host has logged a panic or a corrupt index. Hosts recover from both, so clients may not have noticed.
    pub(crate) fn check_logs(&self) -> anyhow::Result<()> {
        for log in self.hosts.iter().map(|host| &host.command().log) {
            let text = std::fs::read_to_string(log)?;
            if let Some(line) = text.lines().find(|line| line.contains("panicked") || line.contains("Corruption")) {
                bail!("{}: {line}", log.display());
            }
        }
        Ok(())
    }

    /// Returns how often hosts have logged that the database went back in time.
    pub(crate) fn logged_rewinds(&self) -> anyhow::Result<usize> {
        self.hosts
            .iter()
            .map(|host| Ok(std::fs::read_to_string(&host.command().log)?.matches(REWIND_LOG).count()))
            .sum()
    }
}

impl Database {
    fn start(product: Product) -> anyhow::Result<Self> {
        let mut server = DatabaseServer::start(product)?;
        let machine = Machine::new(&server.data_dir())?;
        server.set_env(machine.env());
        server.kill_and_restart()?;
        Ok(Self { url: server.create_database()?, server: Arc::new(Mutex::new(server)), machine })
    }
}

impl Host {
    fn start(options: &RunOptions, index: usize, settings: &str, urls: &[String], dir: &Path) -> anyhow::Result<Self> {
        let proxies: Vec<_> = urls.iter().map(|url| Ok(Proxy::for_url(url)?.0)).collect::<anyhow::Result<_>>()?;
        let settings = match &proxies[..] {
            [] => settings.to_owned(),
            [first, others @ ..] => {
                let list: Vec<_> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
                let url = database::with_address(&urls[0], first.address()).replace(&list[0], &list.join(","));
                let query = if others.is_empty() { "" } else { "?target_session_attrs=read-write" };
                format!("database.url = '{url}{query}'\n{settings}")
            }
        };
        let mut deployment = Deployment::new(options.binary.clone(), vec![options.pack.clone()], &settings)?;
        let machine = Machine::new(&deployment.host.data)?;
        deployment.host.env = machine.env();
        deployment.host.log = dir.join(format!("host-{index}.log"));
        let launcher = Launcher { config: std::fs::read_to_string(&deployment.host.config)?, turn: (2 * index).into() };
        let process = Mutex::new(Process { child: launcher.spawn(&deployment.host)?, may_fail_to_start: true });
        Ok(Self { process, proxies: Mutex::new(proxies), machine, deployment, launcher })
    }

    /// Starts a process. The previous one must have exited.
    pub(crate) fn spawn(&self) -> anyhow::Result<HostProcess> {
        self.launcher.spawn(self.command())
    }

    pub(crate) fn command(&self) -> &HostCommand {
        &self.deployment.host
    }

    async fn wait_until_serving(&self) -> anyhow::Result<()> {
        let mut process = self.process.lock().await;
        loop {
            if !process.is_running()? {
                *process = Process { child: self.spawn()?, may_fail_to_start: false };
            }
            // An open route rejects the missing signature.
            let response = http::post(self.command().intake, &format!("/in/{TENANT}/ledger"), &json!({})).await;
            if response.is_ok_and(|response| response.status == 401) {
                process.may_fail_to_start = false;
                return Ok(());
            }
            env::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Launcher {
    fn spawn(&self, command: &HostCommand) -> anyhow::Result<HostProcess> {
        let residency = RESIDENCY[self.turn.fetch_add(1, Ordering::Relaxed) % RESIDENCY.len()];
        std::fs::write(&command.config, format!("{residency}\n{}", self.config))?;
        command.spawn()
    }
}

impl Process {
    /// Returns `false` if a fault has kept the process from starting. Any other exit is an error.
    pub(crate) fn is_running(&mut self) -> anyhow::Result<bool> {
        let Some(status) = self.child.exit_status()? else { return Ok(true) };
        ensure!(self.may_fail_to_start && status.code().is_some(), "the host exited by itself ({status})");
        Ok(false)
    }
}
