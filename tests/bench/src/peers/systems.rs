//! Starts and stops the systems that `forebay-bench peers` compares: Forebay and its *peers*, Restate and DBOS. Each
//! gets empty data and default settings.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use forebay_platform::env::{self, Env};
use forebay_testkit::database::{self, DatabaseServer, Product, ServerOptions};
use forebay_testkit::deployment::LOOPBACK_ALLOWED;
use forebay_testkit::http::{Connection, get, post};
use forebay_testkit::process::free_address;
use http::Request;
use http_body_util::Full;
use serde_json::json;
use tempfile::TempDir;
use tokio::process::Command;

use super::rows::{Flow, Row};
use super::workload::{Api, Intake, POLL_INTERVAL, Server, node, scripts_dir, tenant_name};
use crate::cluster::{Build, Cluster};

/// A system that is ready for pushes. Dropping it kills its processes.
pub(super) struct Running {
    pub(super) intakes: Vec<Intake>,
    kind: Kind,
}

#[expect(clippy::large_enum_variant, reason = "only one system runs at a time")]
enum Kind {
    Forebay(Cluster),
    Restate { server: Server, service: Application, admin: SocketAddr, _data: TempDir },
    Dbos { application: Application, url: String },
}

/// The Node.js process that runs a peer's flows.
struct Application {
    server: Server,
    address: SocketAddr,
    progress: SocketAddr,
}

impl Application {
    async fn start(command: &mut Command, api: &Api) -> anyhow::Result<Self> {
        let address = free_address()?;
        let progress = free_address()?;
        for (name, address) in [("PORT", address), ("PROGRESS_PORT", progress), ("API_PORT", api.address)] {
            command.env(name, address.port().to_string());
        }
        Ok(Self { server: Server::start(command, progress, "/").await?, address, progress })
    }
}

/// Returns the settings that let a host call the API.
pub(crate) fn api_settings(api: &Api) -> String {
    format!("[destinations.api]\nurl = \"http://{}/api\"\n", api.address)
}

/// Returns the configuration of a host that runs `row`.
fn host_config(row: &Row, database_url: Option<&str>, api: &Api) -> String {
    let mut config = format!("tenants = [{:?}]\n{LOOPBACK_ALLOWED}", tenant_name(0));
    match row.traffic.and_then(|traffic| traffic.initial_limit) {
        Some(limit) => {
            config += &format!("in_flight_max = {}\n{}in_flight_initial = {limit}\n", 2 * limit, api_settings(api));
        }
        None => config += &api_settings(api),
    }
    if row.flow == Flow::Clients {
        for name in ["github", "stripe"] {
            config += &format!("[destinations.{name}]\nurl = \"http://{}\"\n", api.address);
        }
    }
    if let Some(url) = database_url {
        config += &format!("[database]\nurl = {url:?}\n");
    }
    config
}

/// Starts a PostgreSQL server that counts its statements.
pub(crate) fn start_postgres() -> anyhow::Result<DatabaseServer> {
    let arguments = vec!["--shared_preload_libraries=pg_stat_statements".to_owned()];
    DatabaseServer::start_with(
        Product::Postgres,
        ServerOptions { on_disk: true, arguments, ..ServerOptions::default() },
    )
}

/// Returns the path of Restate's binary. The package's own command would keep another Node.js process running.
fn restate_binary() -> PathBuf {
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "x64" };
    scripts_dir().join(format!("node_modules/@restatedev/restate-server-linux-{architecture}/bin/restate-server"))
}

/// Fails unless the peers are installed.
pub(super) fn ensure_peers_installed() -> anyhow::Result<()> {
    ensure!(restate_binary().is_file(), "the peers are not installed: run `npm ci` in {}", scripts_dir().display());
    Ok(())
}

/// Returns the process ID of a PostgreSQL server.
pub(crate) fn postmaster(server: &DatabaseServer) -> anyhow::Result<u32> {
    let text = std::fs::read_to_string(server.data_dir().join("postmaster.pid"))?;
    Ok(text.lines().next().unwrap_or_default().parse()?)
}

impl Running {
    /// Starts the hosts of `row` on the database at `url`, or on SQLite.
    pub(super) async fn forebay(
        build: &Build,
        row: &Row,
        url: Option<&str>,
        api: &Api,
        env: &Env,
    ) -> anyhow::Result<Self> {
        let config = host_config(row, url, api);
        let deployments = (0..row.hosts).map(|_| build.deploy(&config)).collect::<anyhow::Result<_>>()?;
        let cluster = Cluster::start(deployments, env).await?;
        Ok(Self { intakes: cluster.intakes(), kind: Kind::Forebay(cluster) })
    }

    pub(super) async fn restate(row: &Row, api: &Api) -> anyhow::Result<Self> {
        let data = TempDir::with_prefix("restate-")?;
        let [fabric, ingress, admin] = [free_address()?, free_address()?, free_address()?];
        let mut command = Command::new(restate_binary());
        command.arg("--base-dir").arg(data.path()).arg("--bind-address").arg(fabric.to_string());
        command.arg("--advertised-address").arg(format!("http://{fabric}/"));
        command.env("RESTATE_INGRESS__BIND_ADDRESS", ingress.to_string());
        command.env("RESTATE_ADMIN__BIND_ADDRESS", admin.to_string());
        command.env("RESTATE_DISABLE_TELEMETRY", "true").args(["--log-filter", "warn"]);
        // By default, the SDK logs two lines for each invocation. The other systems log none.
        let mut service = node("restate.js");
        if row.flow == Flow::Clients {
            service.env("USE_CLIENTS", "1");
        }
        let (server, service) = tokio::try_join!(
            Server::start(&mut command, ingress, "/restate/health"),
            Application::start(service.env("RESTATE_LOGGING", "WARN"), api),
        )?;
        let deployment = json!({"uri": format!("http://{}", service.address)});
        let response = post(admin, "/deployments", &deployment).await?;
        ensure!(response.status.is_success(), "Restate did not register the service: {:?}", response.body);
        // The ingress learns of the service a moment later.
        while !String::from_utf8_lossy(&get(ingress, "/restate/health").await?.body).contains("repository") {
            env::sleep(POLL_INTERVAL).await;
        }
        let intake = Intake { address: ingress, path: "/repository/{key}/push/send".to_owned() };
        Ok(Self { intakes: vec![intake], kind: Kind::Restate { server, service, admin, _data: data } })
    }

    pub(super) async fn dbos(url: &str, api: &Api) -> anyhow::Result<Self> {
        let application = Application::start(node("dbos.js").env("DATABASE_URL", url), api).await?;
        let intake = Intake { address: application.address, path: "/".to_owned() };
        Ok(Self { intakes: vec![intake], kind: Kind::Dbos { application, url: url.to_owned() } })
    }

    /// Returns the system's processes, without the database server.
    pub(super) fn pids(&self) -> anyhow::Result<Vec<u32>> {
        match &self.kind {
            Kind::Forebay(cluster) => cluster.pids(),
            Kind::Restate { server, service, .. } => Ok(vec![server.pid()?, service.server.pid()?]),
            Kind::Dbos { application, .. } => Ok(vec![application.server.pid()?]),
        }
    }

    /// Returns the number of flows that have finished. This is cheap enough to poll.
    ///
    /// A peer counts a flow when its function returns, and Forebay only when that is committed.
    pub(super) async fn finished(&self) -> anyhow::Result<u64> {
        match &self.kind {
            Kind::Forebay(cluster) => cluster.succeeded().await,
            Kind::Restate { service: application, .. } | Kind::Dbos { application, .. } => {
                let progress = get(application.progress, "/").await?.json()?;
                progress["finished"].as_u64().context("the system did not report its progress")
            }
        }
    }

    /// Returns the number of flows that succeeded according to the system's durable records.
    pub(super) async fn succeeded(&self) -> anyhow::Result<u64> {
        match &self.kind {
            Kind::Forebay(cluster) => cluster.succeeded().await,
            Kind::Restate { admin, .. } => {
                let query = "SELECT count(*) AS flows FROM sys_invocation_status WHERE completion_result = 'success'";
                let request = Request::post("/query")
                    .header("host", "localhost")
                    .header("content-type", "application/json")
                    .header("accept", "application/json")
                    .body(Full::from(json!({"query": query}).to_string()))?;
                let result = Connection::open(*admin).await?.send(request).await?.json()?;
                result["rows"][0]["flows"].as_u64().with_context(|| format!("Restate's query failed: {result}"))
            }
            Kind::Dbos { url, .. } => {
                let rows = database::query(url, "SELECT count(*) FROM dbos.workflow_status WHERE status = 'SUCCESS'")?;
                Ok(rows.concat().parse()?)
            }
        }
    }

    /// Returns the number of journal replays on Forebay's hosts, or `None` for a peer.
    pub(super) async fn replays(&self) -> anyhow::Result<Option<u64>> {
        let Kind::Forebay(cluster) = &self.kind else { return Ok(None) };
        cluster.replays().await.map(Some)
    }

    /// Returns the end of the log of the process that runs the flows.
    pub(super) fn log_tail(&self) -> String {
        match &self.kind {
            Kind::Forebay(cluster) => cluster.log_tail(),
            Kind::Restate { service: application, .. } | Kind::Dbos { application, .. } => {
                application.server.log_tail()
            }
        }
    }

    /// Kills the processes and waits for them, so that they do not disturb the next measurement.
    pub(super) async fn stop(self) -> anyhow::Result<()> {
        match self.kind {
            Kind::Forebay(cluster) => cluster.kill().await,
            Kind::Restate { server, service, _data, .. } => {
                server.kill().await?;
                service.server.kill().await
            }
            Kind::Dbos { application, .. } => application.server.kill().await,
        }
    }
}
