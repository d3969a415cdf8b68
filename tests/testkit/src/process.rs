//! Runs a host as a child process, so that tests can kill it to simulate a crash.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use forebay_platform::env::{self, Env};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::http;

/// Generous, because the host may have to compile its packs first.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of log lines included in errors.
const LOG_TAIL_LINES: usize = 12;
/// The ports that hosts listen on.
const PORTS: Range<u16> = 10_240..30_720;
/// Number of ports that a process reserves at a time.
const BLOCK_PORTS: u16 = 64;

/// Arguments for starting `forebay serve`.
#[derive(Debug, Clone)]
pub struct HostCommand {
    /// The `forebay` binary.
    pub binary: PathBuf,
    /// Configuration file.
    pub config: PathBuf,
    /// Data directory.
    pub data: PathBuf,
    /// Secrets directory.
    pub secrets: PathBuf,
    /// The packs to serve.
    pub packs: Vec<PathBuf>,
    /// File that stdout and stderr are appended to.
    pub log: PathBuf,
    /// Listen address for webhooks.
    pub intake: SocketAddr,
    /// Listen address of the admin API.
    pub admin: SocketAddr,
    /// Shell commands that set resource limits before the host starts, such as `ulimit -n 300`.
    pub limits: Option<String>,
    /// Additional environment variables.
    pub env: Vec<(&'static str, String)>,
}

/// A running host, killed on drop.
pub struct HostProcess {
    child: Child,
}

/// Returns an unused loopback address that stays available while its host restarts.
///
/// The port is below Linux's ephemeral range. Within that range, a client dialing a killed host could be assigned the
/// same port and connect to itself.
pub fn free_address() -> anyhow::Result<SocketAddr> {
    static RESERVED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut reserved = RESERVED.lock();
    loop {
        let Some(port) = reserved.next() else {
            *reserved = reserve_ports()?;
            continue;
        };
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            return Ok(listener.local_addr()?);
        }
    }
}

/// Returns TCP ports that no other test process uses until this one exits.
///
/// The lock is the UDP port with the number of the first one.
fn reserve_ports() -> anyhow::Result<Range<u16>> {
    // Starting at another block in each process gives the connections of an earlier one time to close.
    let blocks = PORTS.step_by(BLOCK_PORTS.into());
    let start = std::process::id() as usize % blocks.len();
    for first in blocks.clone().cycle().skip(start).take(blocks.len()) {
        if let Ok(lock) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) {
            std::mem::forget(lock);
            return Ok(first..first + BLOCK_PORTS);
        }
    }
    bail!("no free port between {} and {}", PORTS.start, PORTS.end)
}

impl HostCommand {
    /// Starts the host, without waiting until it is ready.
    pub fn spawn(&self) -> anyhow::Result<HostProcess> {
        let log = std::fs::File::options().create(true).append(true).open(&self.log)?;
        let mut command = self.program();
        command.arg("serve");
        command.arg("--config").arg(&self.config).arg("--data").arg(&self.data).arg("--secrets").arg(&self.secrets);
        command.arg("--intake").arg(self.intake.to_string()).arg("--admin").arg(self.admin.to_string());
        for pack in &self.packs {
            command.arg("--pack").arg(pack);
        }
        // Do not let the caller's environment override the configuration file.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("FOREBAY_")) {
                command.env_remove(name);
            }
        }
        command.envs(self.env.iter().cloned());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
        let child = command.spawn().with_context(|| format!("starting {}", self.binary.display()))?;
        Ok(HostProcess { child })
    }

    /// Returns a command for the binary, wrapped in a shell that applies `limits` if there are any.
    fn program(&self) -> Command {
        let Some(limits) = &self.limits else { return Command::new(&self.binary) };
        let mut shell = Command::new("/bin/sh");
        shell.arg("-c").arg(format!("{limits}; exec \"$0\" \"$@\"")).arg(&self.binary);
        shell
    }

    /// Starts the host and waits until `/readyz` succeeds.
    pub async fn start(&self, env: &Env) -> anyhow::Result<HostProcess> {
        let mut host = self.spawn()?;
        let deadline = env.clock.monotonic() + START_TIMEOUT;
        loop {
            if let Some(status) = host.child.try_wait()? {
                bail!("the host exited during startup ({status}):\n{}", self.log_tail());
            }
            if let Ok(response) = http::get(self.admin, "/readyz").await
                && response.status.is_success()
            {
                return Ok(host);
            }
            if env.clock.monotonic() > deadline {
                bail!("the host is not ready after {} s:\n{}", START_TIMEOUT.as_secs(), self.log_tail());
            }
            env::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the last lines of the host's log.
    pub fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

impl HostProcess {
    /// Returns the process ID.
    pub fn pid(&self) -> anyhow::Result<Pid> {
        let id = self.child.id().context("the host has exited")?;
        Pid::from_raw(id.cast_signed()).context("invalid process ID")
    }

    /// Sends a signal to the host.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        kill_process(self.pid()?, signal).context("signalling the host")
    }

    /// Kills the host with SIGKILL, so that no handler runs and nothing is flushed.
    pub async fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill().await.context("killing the host")
    }

    /// Sends SIGTERM and waits for the host to exit.
    pub async fn stop(self) -> anyhow::Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait().await
    }

    /// Returns the exit status, or `None` if the host is still running.
    pub fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Waits for the host to exit.
    pub async fn wait(mut self) -> anyhow::Result<ExitStatus> {
        Ok(self.child.wait().await?)
    }
}
