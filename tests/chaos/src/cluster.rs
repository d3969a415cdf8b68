//! Configures and starts the real processes that a chaos test runs against: one host on SQLite, or several on a
//! database server. If the test injects faults, they reach that server through proxies, which a fault can interrupt.

use std::convert::Infallible;
use std::fs::DirBuilder;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use forebay_platform::env;
use forebay_testkit::database::{self, DatabaseServer, Product, cluster as replicated};
use forebay_testkit::deployment::{Deployment, TENANT, destination};
use forebay_testkit::http;
use forebay_testkit::process::{HostCommand, HostProcess};
use forebay_testkit::proxy::Proxy;
use rustix::process::Signal;
use serde_json::json;
use tokio::sync::Mutex;

use crate::canaries::{self, CANARY_TENANT};
use crate::client::ADMIN_TOKEN;
use crate::driver::Listeners;
use crate::failover::Replicas;
use crate::history::{Campaign, Engine};
use crate::machine::Machine;
use crate::receiver::{APPLICATION, OPERATIONS};
use crate::{POLL_INTERVAL, RECOVERY_TIMEOUT, Script, Setup, deploy, mailer, within};

/// Part of the line that a host logs when the database has lost commits.
const REWIND_LOG: &str = "back in time";

/// What the workload needs, besides its destinations.
pub(crate) const SETTINGS: &str = r#"
publish.allow_networks = ["127.0.0.0/8"]
publish.tenant_networks = ["127.0.0.0/8"]
forward.forwarded = { verify = "github", secret = "github", to = ["ordered"], order_by = "/stream" }
"#;

/// Leases are as short as the configuration allows, so that faults of a few seconds outlast them. A host that has
/// started during a jump of the clock must accept the correction before the next round.
const SETTINGS_FOR_FAULTS: &str = "
checkpoints.interval_seconds = 5
flow.deadline_ms = 2_000
inbound.retry_initial_ms = 50
inbound.retry_max_ms = 200
timeline.lease_seconds = 2
timeline.clock_jump_seconds = 5
";
const SHARDS_FOR_FAULTS: usize = 2;
pub(crate) const SHUTDOWN_SECONDS_FOR_FAULTS: i64 = 3;

/// The default number of shards on a database server.
const PARTITIONS: usize = 16;

/// Retries come quickly, because the receiver fails many requests.
pub(crate) const RETRIES: &str = "retry_initial_ms = 300\nretry_max_ms = 600";

/// Declares that the receiver honours idempotency keys. No fault moves a clock by as much as this.
pub(crate) const HONOURS_KEYS: &str = "idempotency_key_hours = 720";

/// Under faults, each start of a host takes the next of these: runs stay in memory, never do, or are evicted at random.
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

/// One host of the cluster. Faults run concurrently, so each locks the part that it manipulates.
pub(crate) struct Host {
    pub(crate) process: Mutex<Process>,
    /// One for each address in the host's database URL. Without faults, there are none.
    pub(crate) proxies: Mutex<Vec<Proxy>>,
    pub(crate) machine: Machine,
    deployment: Deployment,
    launcher: Launcher,
}

/// What all hosts of a cluster have in common.
struct Template<'a> {
    campaign: Campaign,
    binary: &'a Path,
    packs: Vec<PathBuf>,
    settings: String,
    dir: &'a Path,
}

/// Starts a host's processes.
struct Launcher {
    /// The configuration file, without a setting of [`RESIDENCY`].
    config: String,
    residency: &'static [&'static str],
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
        setup: &Setup,
        engine: Engine,
        campaign: Campaign,
        dir: &Path,
        receiver: SocketAddr,
    ) -> anyhow::Result<Self> {
        let database = engine.product().map(Database::start).transpose()?;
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
             operational_events = {{ destination = '{OPERATIONS}@{TENANT}', interval_seconds = 1 }}\n\
             notifications.destination = '{APPLICATION}'\n\
             objects.location = {dir:?}\n"
        );
        if campaign.has_faults() {
            settings += SETTINGS_FOR_FAULTS;
            settings += &format!("shutdown.timeout_seconds = {SHUTDOWN_SECONDS_FOR_FAULTS}\n");
            settings += &format!("store.shards = {SHARDS_FOR_FAULTS}\n");
            settings += &canaries::destinations(receiver, SHARDS_FOR_FAULTS);
            settings += &mailer::configuration(receiver, &format!("partitions = {SHARDS_FOR_FAULTS}"));
        }
        if let Script::Deploy(pace) = &setup.script {
            settings += &format!("shutdown.timeout_seconds = {}\n", deploy::shutdown_seconds(*pace));
            settings += &canaries::destinations(receiver, PARTITIONS);
        }
        let mut packs = vec![setup.options.pack.clone()];
        if let Script::Soak(soak) = &setup.script {
            settings += &soak.settings(receiver);
            packs.push(soak.typescript_pack.clone());
        }
        for (name, ordering) in
            [("api", "none"), ("delayed", "none"), ("ordered", "exact"), (OPERATIONS, "none"), (APPLICATION, "none")]
        {
            // Steps go to all shards, because otherwise one host could happen to send everything.
            let partitions = if name == "api" && !campaign.has_faults() { PARTITIONS } else { 1 };
            // An earlier release does not know that declaration.
            let repeats = if campaign == Campaign::Upgrade { "uncertain = 'retry'" } else { HONOURS_KEYS };
            let extra = format!("ordering = '{ordering}'\npartitions = {partitions}\n{repeats}\n{RETRIES}");
            settings += &destination(name, receiver, &extra);
        }
        let count = if engine == Engine::Sqlite { 1 } else { setup.options.hosts.get() };
        let template = Template { campaign, binary: &setup.options.binary, packs, settings, dir };
        let hosts = (0..count).map(|index| Host::start(&template, index, &urls(index))).collect::<Result<_, _>>()?;
        Ok(Self { hosts, database, replicas: nodes.map(Replicas::new) })
    }

    /// Executes `sql` on a single server or on SQLite. Returns the first column of the result.
    pub(crate) async fn query(&self, sql: String) -> anyhow::Result<Vec<String>> {
        let url = match &self.database {
            Some(database) => database.url.clone(),
            None => format!("sqlite://{}/forebay.sqlite", self.hosts[0].command().data.display()),
        };
        env::spawn_blocking(move || database::query(&url, &sql).context(sql)).await?
    }

    /// Executes a query whose result is one number.
    pub(crate) async fn query_number(&self, sql: &str) -> anyhow::Result<usize> {
        let rows = self.query(sql.to_owned()).await?;
        rows.first().and_then(|row| row.parse().ok()).with_context(|| format!("{sql} returned {rows:?}"))
    }

    /// Waits until every host serves webhooks. Its shards and leases may still be recovering.
    pub(crate) async fn wait_until_serving(&self) -> anyhow::Result<()> {
        self.wait_until_serving_within(RECOVERY_TIMEOUT).await
    }

    pub(crate) async fn wait_until_serving_within(&self, timeout: Duration) -> anyhow::Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            let serving = within(timeout, host.wait_until_serving()).await.flatten();
            serving.with_context(|| format!("host {index} does not serve webhooks"))?;
        }
        Ok(())
    }

    /// Starts each host again that a fault keeps from starting, as a service manager would. Returns only an error.
    pub(crate) async fn retry_failed_starts(&self) -> anyhow::Result<Infallible> {
        loop {
            for host in &self.hosts {
                let mut process = host.process.lock().await;
                if !process.is_running()? {
                    process.child = host.spawn()?;
                }
            }
            env::sleep(POLL_INTERVAL).await;
        }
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
    fn start(template: &Template, index: usize, urls: &[String]) -> anyhow::Result<Self> {
        let Template { campaign, binary, packs, settings, dir } = template;
        let proxied = urls.iter().filter(|_| campaign.has_faults());
        let proxies: Vec<_> = proxied.map(|url| Ok(Proxy::for_url(url)?.0)).collect::<anyhow::Result<_>>()?;
        let settings = match (urls, &proxies[..]) {
            ([], _) => settings.clone(),
            ([url, ..], []) => format!("database.url = '{url}'\n{settings}"),
            (_, [first, others @ ..]) => {
                let list: Vec<_> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
                let url = database::with_address(&urls[0], first.address()).replace(&list[0], &list.join(","));
                let query = if others.is_empty() { "" } else { "?target_session_attrs=read-write" };
                format!("database.url = '{url}{query}'\n{settings}")
            }
        };
        let mut deployment = Deployment::new(binary.to_path_buf(), packs.clone(), &settings)?;
        let machine = Machine::new(&deployment.host.data)?;
        // An unoptimized host needs about a minute to compile a pack, so all runs in an output directory share a cache.
        let cache = dir.with_file_name("compiled-packs");
        DirBuilder::new().recursive(true).mode(0o700).create(&cache)?;
        symlink(cache, deployment.host.data.join("cache"))?;
        let mut residency: &[&str] = &[""];
        if campaign.has_faults() {
            deployment.host.env = machine.env();
            residency = &RESIDENCY;
        }
        deployment.host.log = dir.join(format!("host-{index}.log"));
        let mut config = std::fs::read_to_string(&deployment.host.config)?;
        if campaign.has_faults() || *campaign == Campaign::Deploy {
            config = config.replacen("tenants = [", &format!("tenants = ['{CANARY_TENANT}', "), 1);
        }
        let launcher = Launcher { config, residency, turn: (2 * index).into() };
        let process = Mutex::new(Process { child: launcher.spawn(&deployment.host)?, may_fail_to_start: true });
        Ok(Self { process, proxies: Mutex::new(proxies), machine, deployment, launcher })
    }

    /// Starts a process. The previous one must have exited.
    pub(crate) fn spawn(&self) -> anyhow::Result<HostProcess> {
        self.launcher.spawn(self.command())
    }

    /// Like [`Host::spawn`], with another binary.
    pub(crate) fn spawn_binary(&self, binary: &Path) -> anyhow::Result<HostProcess> {
        self.launcher.spawn(&HostCommand { binary: binary.to_owned(), ..self.command().clone() })
    }

    pub(crate) fn listeners(&self) -> Listeners {
        Listeners { intake: self.command().intake, admin: self.command().admin }
    }

    pub(crate) async fn metrics(&self) -> anyhow::Result<Metrics> {
        let response = within(RECOVERY_TIMEOUT, self.listeners().get("/metrics"))
            .await
            .flatten()
            .context("scraping the metrics")?;
        ensure!(response.status == 200, "scraping the metrics: {response:?}");
        Ok(Metrics(String::from_utf8(response.body.into())?))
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
        let residency = self.residency[self.turn.fetch_add(1, Ordering::Relaxed) % self.residency.len()];
        std::fs::write(&command.config, format!("{residency}\n{}", self.config))?;
        command.spawn()
    }
}

/// A host's metrics, in the text format of Prometheus.
pub(crate) struct Metrics(String);

impl Metrics {
    pub(crate) fn series(&self) -> impl Iterator<Item = &str> {
        self.0.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
    }

    /// Returns the sum of those series of the counter `name` that have `label`, which may be empty.
    pub(crate) fn count(&self, name: &str, label: &str) -> usize {
        let values = self.series().filter_map(|line| line.strip_prefix(name)?.rsplit_once(' '));
        let values =
            values.filter(|(labels, _)| (labels.is_empty() || labels.starts_with('{')) && labels.contains(label));
        values.filter_map(|(_, value)| value.parse::<usize>().ok()).sum()
    }
}

impl Process {
    /// Sends `signal`, and waits until the process has exited.
    pub(crate) async fn end(&mut self, signal: Signal) -> anyhow::Result<ExitStatus> {
        self.child.signal(signal)?;
        loop {
            match self.child.exit_status()? {
                Some(status) => return Ok(status),
                None => env::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns `false` if a fault has kept the process from starting. Any other exit is an error.
    pub(crate) fn is_running(&mut self) -> anyhow::Result<bool> {
        let Some(status) = self.child.exit_status()? else { return Ok(true) };
        ensure!(self.may_fail_to_start && status.code().is_some(), "the host exited by itself ({status})");
        Ok(false)
    }
}
