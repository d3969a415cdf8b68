//! `forebay serve`: runs a host until a signal stops it.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use forebay_platform::env;
use forebay_server::telemetry;
use forebay_server::{App, Config, FlagOverride, LaunchOptions, RunningApp, ShutdownError, Sources, StartError};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::exit::CliError;
use super::output::print;

/// The default data directory.
pub(super) const DEFAULT_DATA_DIR: &str = "forebay-data";

/// Time between two starts with `--wait-for-database`.
const START_RETRY_DELAY: Duration = Duration::from_secs(2);

const HELP: &str = "\
On SIGTERM or SIGINT, the host first waits for the writes in flight that are not safe to repeat, for up to 15 minutes. \
It then stops accepting work, finishes running work and exits with code 0 within `shutdown.timeout_seconds`. A second \
signal exits immediately; those writes are then held, and other unfinished work resumes after a restart. SIGHUP is \
ignored.

Examples:
  forebay serve --pack github.fpk
  forebay serve --config /etc/forebay.toml --data /var/lib/forebay --secrets /etc/forebay/secrets";

/// Arguments for `forebay serve`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(super) struct Arguments {
    /// Configuration file; if omitted, defaults and environment variables apply
    #[arg(long, value_name = "FILE", env = "FOREBAY_CONFIG")]
    config: Option<PathBuf>,
    #[command(flatten)]
    host: LocationArguments,
    /// Pack file to serve; can be repeated
    #[arg(long = "pack", value_name = "FILE")]
    packs: Vec<PathBuf>,
    /// Secrets directory, one file per secret; defaults to `secrets` in the data directory
    #[arg(long, value_name = "DIR")]
    secrets: Option<PathBuf>,
    /// Keep trying if the database cannot be opened, instead of exiting
    #[arg(long)]
    wait_for_database: bool,
}

/// Where a host keeps its data and listens.
#[derive(Debug, Args)]
pub(super) struct LocationArguments {
    /// Data directory
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DATA_DIR)]
    pub(super) data: PathBuf,
    /// Listen address for webhooks; overrides `intake.listen`
    #[arg(long, value_name = "ADDRESS")]
    intake: Option<String>,
    /// Listen address for the admin API; overrides `admin.listen`
    #[arg(long, value_name = "ADDRESS")]
    admin: Option<String>,
}

impl LocationArguments {
    /// Returns the process's environment and these flags as sources of the configuration.
    pub(super) fn sources(&self) -> Sources<'static> {
        let flags = [("--intake", "intake.listen", &self.intake), ("--admin", "admin.listen", &self.admin)];
        let flags =
            flags.into_iter().filter_map(|(flag, key, value)| Some(FlagOverride { flag, key, value: value.clone()? }));
        Sources { flags: flags.collect(), ..Sources::from_environment() }
    }
}

pub(super) async fn run(args: Arguments) -> Result<(), CliError> {
    let config = load_config(Sources { file: args.config.as_deref(), ..args.host.sources() })?;
    let launch = LaunchOptions { data: args.host.data, secrets: args.secrets, packs: args.packs };
    // Tools that rotate logs or renew certificates send this signal, whose default action would end the host.
    let mut hangups = signal(SignalKind::hangup())?;
    let retry_delay = args.wait_for_database.then_some(START_RETRY_DELAY);
    let mut host = Box::pin(serve(config, launch, retry_delay, |running| {
        notify_systemd(NotifyState::Ready);
        // The link can contain the admin token, and any other output may be a log.
        if std::io::stdout().is_terminal() {
            let _ = print(&format!("Console: {}\n", running.console_link()));
        }
    }));
    loop {
        tokio::select! {
            result = &mut host => return result,
            Some(()) = hangups.recv() => {
                tracing::warn!("SIGHUP ignored: secrets and certificates reload by themselves, and settings need a restart");
            }
        }
    }
}

/// Returns the console's link for standard output. Only a terminal gets the admin token: anything else may be a log.
pub(super) fn console_link(running: &RunningApp) -> String {
    if std::io::stdout().is_terminal() { running.console_link() } else { running.console_link_for_logs() }
}

/// Does nothing unless the process is a service with `Type=notify`.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}

/// Runs a host until a signal stops it. Calls `started` once it accepts webhooks.
pub(super) async fn serve(
    config: Config,
    launch: LaunchOptions,
    retry_delay: Option<Duration>,
    started: impl FnOnce(&RunningApp),
) -> Result<(), CliError> {
    let traces = telemetry::init(&config.log);
    let timeout = config.shutdown.timeout;
    let mut signals = ShutdownSignals::listen()?;
    let running = tokio::select! {
        result = start(config, launch, retry_delay) => result.map_err(|error| match error {
            StartError::Configuration(_) => CliError::Usage(error.to_string()),
            _ => CliError::Failed(error.to_string()),
        })?,
        // Aborting startup is safe: no work has been accepted, and startup tolerates a crash at any point.
        () = signals.next() => return Ok(()),
    };
    started(&running);
    // The host rebuilds itself if its database loses commits, as in a failover. If the signal arrives during that,
    // there is nothing to shut down.
    let Some(running) = running.serve_until(signals.next()).await else { return Ok(()) };
    notify_systemd(NotifyState::Stopping);
    tracing::info!("shutting down; send a second signal to exit immediately");
    let shutdown = async {
        let result = running.shutdown(timeout).await;
        if let Some(traces) = traces {
            traces.shutdown(if result.is_ok() { timeout } else { Duration::ZERO }).await;
        }
        result
    };
    signals.unless_forced(Box::pin(shutdown)).await
}

/// Starts a host. With a `retry_delay`, tries again for as long as the store fails.
///
/// Exiting instead would delay the recovery from an outage, because Docker and Kubernetes wait longer and longer before
/// they restart a process that keeps exiting.
async fn start(config: Config, launch: LaunchOptions, retry_delay: Option<Duration>) -> Result<RunningApp, StartError> {
    loop {
        let result = Box::pin(App::start(config.clone(), launch.clone())).await;
        let (Err(StartError::Store(error)), Some(delay)) = (&result, retry_delay) else { return result };
        tracing::error!(%error, "failed to open the database; retrying");
        env::sleep(delay).await;
    }
}

pub(super) fn load_config(sources: Sources<'_>) -> Result<Config, CliError> {
    Config::load(&sources).map_err(|error| CliError::Usage(error.to_string()))
}

/// Listens for SIGTERM and SIGINT.
pub(super) struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownSignals {
    /// Installs the signal handlers.
    pub(super) fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Waits for `shutdown`, which can take minutes, or for a further signal.
    pub(super) async fn unless_forced(
        &mut self,
        shutdown: impl Future<Output = Result<(), ShutdownError>>,
    ) -> Result<(), CliError> {
        tokio::select! {
            result = shutdown => result.map_err(|error| CliError::Failed(error.to_string())),
            () = self.next() => {
                let text = "forced shutdown; unfinished work resumes after a restart";
                Err(CliError::Failed(text.to_owned()))
            }
        }
    }
}
