//! The demo's host, which runs as a child process so that it can be killed.
//!
//! The parent writes a line of [`Setup`] to the child's standard input and keeps it open. The child answers with a line
//! of [`Started`]. If the parent dies without cleaning up, the child sees the end of its input, shuts down and
//! removes the directory.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow};
use forebay_server::{App, LaunchOptions, Sources, telemetry};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::oneshot;

use crate::client::Client;
use crate::exit::CliError;
use crate::output::print;
use forebay_authoring::demo::{PACK, apis};

const PACK_FILE: &str = "checkout.fpk";
const SECRETS_DIR: &str = "secrets";
const LOG_FILE: &str = "host.log";
/// Number of log lines that an error includes.
const LOG_TAIL_LINES: usize = 12;
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// Prefixes of the environment variables that would change how the host logs or where it exports traces.
const IGNORED_VARIABLES: [&str; 2] = ["FOREBAY_", "OTEL_"];

/// What the child needs to know.
#[derive(Serialize, Deserialize)]
struct Setup {
    dir: PathBuf,
    apis: SocketAddr,
}

/// Where a host listens. Each start picks new ports.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Addresses {
    pub(super) intake: SocketAddr,
    pub(super) admin: SocketAddr,
}

/// What the parent needs to know.
#[derive(Serialize, Deserialize)]
struct Started {
    addresses: Addresses,
    admin_token: String,
    console_link: String,
}

/// A temporary data directory, and the process that currently serves it.
pub(super) struct Host {
    /// The process and its input. They are stored before startup is awaited, so an interrupted start leaves no orphan.
    process: Option<(Child, ChildStdin)>,
    api: Option<(Started, Client)>,
    apis: SocketAddr,
    dir: TempDir,
}

impl Host {
    /// Creates the directory of a host whose destinations are at `apis`.
    pub(super) fn create(apis: SocketAddr) -> anyhow::Result<Self> {
        let dir = TempDir::with_prefix("forebay-demo-")
            .context("failed to create a temporary directory; set TMPDIR to a writable one")?;
        fs::create_dir(dir.path().join(SECRETS_DIR))?;
        fs::write(dir.path().join(PACK_FILE), PACK)?;
        Ok(Self { process: None, api: None, apis, dir })
    }

    pub(super) fn secrets_dir(&self) -> PathBuf {
        self.dir.path().join(SECRETS_DIR)
    }

    /// Starts a process, and returns its ID once it accepts webhooks.
    pub(super) async fn start(&mut self) -> anyhow::Result<u32> {
        let log = File::options().create(true).append(true).open(self.dir.path().join(LOG_FILE))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["demo", "--child"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        // In a group of its own, the host does not see Ctrl-C, so the demo does not mistake that for a crash.
        command.process_group(0).kill_on_drop(true);
        for (name, _) in std::env::vars_os() {
            if IGNORED_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
                command.env_remove(name);
            }
        }
        let mut child = command.spawn().context("failed to start the host")?;
        let id = child.id().context("the host has no process ID")?;
        let (input, output) = child.stdin.take().zip(child.stdout.take()).context("the host has no pipes")?;
        let (_, input) = self.process.insert((child, input));

        let setup = serde_json::to_string(&Setup { dir: self.dir.path().to_owned(), apis: self.apis })?;
        // A broken pipe means that the host has exited, which the missing answer reports.
        let _ = input.write_all(format!("{setup}\n").as_bytes()).await;
        let answer = BufReader::new(output).lines().next_line().await?.context("the host exited while starting")?;
        let started: Started = serde_json::from_str(&answer)?;
        let url = format!("http://{}", started.addresses.admin).parse()?;
        let client = Client::with_url(&url, None).map_err(into_anyhow)?.with_token(started.admin_token.clone());
        self.api = Some((started, client));
        Ok(id)
    }

    /// Kills the process with SIGKILL, if there is one, and returns its ID.
    pub(super) async fn kill(&mut self) -> io::Result<Option<u32>> {
        self.api = None;
        let Some((child, _)) = &mut self.process else { return Ok(None) };
        let id = child.id();
        if id.is_some() {
            child.kill().await?;
        }
        Ok(id)
    }

    /// Waits for the process to exit by itself.
    pub(super) async fn wait(&mut self) -> anyhow::Result<ExitStatus> {
        Ok(self.process.as_mut().context("the host was not started")?.0.wait().await?)
    }

    /// Kills the process and removes the directory.
    pub(super) async fn remove(mut self) -> io::Result<()> {
        self.kill().await?;
        self.dir.close()
    }

    pub(super) fn addresses(&self) -> anyhow::Result<Addresses> {
        Ok(self.api.as_ref().context("the host is not running")?.0.addresses)
    }

    pub(super) fn console_link(&self) -> anyhow::Result<String> {
        Ok(self.api.as_ref().context("the host is not running")?.0.console_link.clone())
    }

    /// Reads from the admin API.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let (_, client) = self.api.as_ref().context("the host is not running")?;
        client.get(path).await.and_then(|response| response.json()).map_err(into_anyhow)
    }

    /// Returns the host's last warnings and errors, each on a new line.
    pub(super) fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.dir.path().join(LOG_FILE)).unwrap_or_default();
        let lines = Vec::from_iter(log.lines().map(|line| format!("\n  host: {line}")));
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].concat()
    }
}

fn into_anyhow(error: CliError) -> anyhow::Error {
    anyhow!("{}", error.message())
}

/// Runs the child's side: an ordinary host, with a configuration that takes nothing from the environment.
pub(super) async fn serve() -> Result<(), CliError> {
    let line = io::stdin().lines().next().transpose()?.unwrap_or_default();
    let Setup { dir, apis } = serde_json::from_str(&line).context("--child is only for the demo's own use")?;
    let (orphaned_tx, orphaned) = oneshot::channel();
    std::thread::Builder::new().name("stdin".to_owned()).spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = orphaned_tx.send(());
    })?;

    let mut document = json!({
        "intake": { "listen": "127.0.0.1:0" },
        "admin": { "listen": "127.0.0.1:0" },
        "publish": { "allow_networks": ["127.0.0.0/8"] },
        "log": { "level": "warn,guest=warn" },
    });
    for name in apis::NAMES {
        let url = format!("http://{apis}/{name}");
        // The stand-ins honour idempotency keys, so a request that a kill has cut off is safe to repeat.
        document["destinations"][name] = json!({ "url": url, "retry_initial_ms": 100, "idempotency_key_hours": 24 });
    }
    let config = crate::serve::load_config(Sources { document: Some(document), ..Sources::default() })?;
    let launch = LaunchOptions {
        data: dir.join("data"),
        secrets: Some(dir.join(SECRETS_DIR)),
        packs: vec![dir.join(PACK_FILE)],
    };
    telemetry::init_logging(&config.log);
    let running = App::start(config, launch).await.map_err(anyhow::Error::from)?;
    let addresses = Addresses { intake: running.intake_addr(), admin: running.admin_addr() };
    let started = Started { addresses, admin_token: running.admin_token(), console_link: running.console_link() };
    // This only fails if the parent is gone.
    let _ = print(&format!("{}\n", json!(started)));

    let _ = orphaned.await;
    // A host that is still running would create files while they are being removed. Nobody is left to hear of an error.
    let _ = running.shutdown(SHUTDOWN_TIMEOUT).await;
    Ok(fs::remove_dir_all(&dir)?)
}
