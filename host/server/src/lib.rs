//! The composition root: builds a running host from a configuration.
//!
//! ```text
//!  start   data directory ─> listeners ─> store ─> admin ─> secrets ─> guests ─> destinations ─> publisher ─> timeline ─>
//!          supervisor ─> intake ─> retention
//!  stop    writes that are not safe to repeat ─> shards ─> intake ─> retention ─> supervisor ─> requests in flight ─> admin ─> store
//! ```
//!
//! Intake opens after the pipeline behind it and closes early, so that admitted webhooks can be processed. The admin
//! listener opens early and closes late, so that a stuck startup or shutdown can be diagnosed.
//!
//! After a rewind (see `sql::witness`), `restart` replaces everything from the store onwards.
//!
//! Invariants:
//! - A failed startup stops the components it has started, in shutdown order, and reports what has failed.
//! - Shutdown exceeds its timeout only for what could not be repeated: such writes, and the refresh of a token. Other
//!   unfinished work is reclaimed when its leases expire.
//! - This is the only module that sees all components. Only the CLI and tests import it.

mod blobs;
pub mod checks;
mod descriptors;
mod directories;
mod options;
mod packs;
mod restart;
mod running;
pub mod telemetry;
#[cfg(test)]
mod tests;
mod token;

use std::net::SocketAddr;
use std::path::PathBuf;

pub use directories::DERIVED_DIRECTORIES;
pub use forebay_config::{Config, ConfigError, FlagOverride, Sources, reference};
use forebay_core::health::Finding;
use forebay_core::model::ids::HostId;
use forebay_platform::env::{ClockGuard, Env};
use forebay_platform::listener::{self, Certificate, Listener};
use forebay_platform::net::Acceptor;
use forebay_platform::recorder;
use forebay_platform::secrets::{Secret, SecretError};
pub use forebay_publisher::blobs::import as import_blobs;
use forebay_store::{Store, StoreError, Witness};
use forebay_supervisor::SuperviseError;
use metrics_exporter_prometheus::PrometheusHandle;
pub use options::shared_database;
pub use running::{RunningApp, ShutdownError};

/// Size of the send buffer of each connection. The kernel would otherwise keep megabytes for a client that never reads.
const SEND_BUFFER_BYTES: u32 = 128 * 1_024;

/// Startup options that are not configuration keys.
#[derive(Debug, Clone)]
pub struct LaunchOptions {
    /// Data directory. Created if missing.
    pub data: PathBuf,
    /// Secrets directory. Defaults to `secrets` in the data directory.
    pub secrets: Option<PathBuf>,
    /// Pack files to serve.
    pub packs: Vec<PathBuf>,
}

/// Error returned by [`App::start`]. Components that had already started have been stopped.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The checks of the configuration have critical findings.
    #[error("invalid configuration:\n  {}", list(.0))]
    Configuration(Vec<Finding>),
    /// Another check has a critical finding.
    #[error(transparent)]
    Check(#[from] Finding),
    /// The secrets directory could not be opened.
    #[error(transparent)]
    Secrets(#[from] SecretError),
    /// The store could not be opened or read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The supervisor failed to start, for example because packs conflict.
    #[error(transparent)]
    Supervise(#[from] SuperviseError),
    /// Another component failed to start. The message names it.
    #[error("{0}")]
    Component(String),
}

impl StartError {
    /// Returns the conversion for an error that occurs when trying to do `action`.
    fn during<E: std::fmt::Display>(action: &'static str) -> impl Fn(E) -> Self {
        move |error| Self::Component(format!("failed to {action}: {error}"))
    }
}

fn list(findings: &[Finding]) -> String {
    findings.iter().map(Finding::to_string).collect::<Vec<_>>().join("\n  ")
}

/// Entry point for starting a host.
pub struct App;

impl App {
    /// Starts a host on the current tokio runtime, with a dedicated runtime for guests.
    ///
    /// Returns once intake accepts webhooks. Packs may still be compiling.
    ///
    /// # Errors
    ///
    /// [`StartError::Configuration`] or [`StartError::Check`] if a check has a critical finding. The other variants
    /// name the component that failed to start.
    pub async fn start(config: Config, launch: LaunchOptions) -> Result<RunningApp, StartError> {
        // After a sudden jump of a wall clock, the guard continues the earlier time. It believes the new one once that
        // is confirmed, or has lasted for `accept_jump_after`.
        let env = Env { guard: ClockGuard::new(config.timeline.accept_jump_after), ..Env::system() };
        let metrics = recorder::install().map_err(|error| StartError::Component(error.to_string()))?;
        describe_metrics();
        checks::require(checks::configuration(&config)).map_err(StartError::Configuration)?;
        checks::require(checks::startup(&config, &launch)).map_err(|mut findings| findings.remove(0))?;
        let mut packs = launch.packs.iter().map(|path| packs::read(path)).collect::<Result<Vec<_>, _>>()?;
        // These are the packs without code that the configuration's `[forward.NAME]` tables define.
        packs.extend(config.forwards.clone());
        let configured_token = token::load(&config)?;
        let directories = directories::prepare(&launch)?;
        let [intake_tls, admin_tls] = checks::load_certificates(&config);
        let intake = listen("intake", config.intake.listen, intake_tls?)?;
        let admin = listen("admin", config.admin.listen, admin_tls?)?;
        let (admin, token) = match configured_token {
            Some(token) => (admin, token),
            None => {
                let token = token::load_generated(&directories.data, &env)?;
                (token::announce(admin, &token), token)
            }
        };
        let host_id = HostId::new(env.now(), env.id_entropy());
        let launcher = Launcher { config, directories, packs, token, intake, admin, host_id, metrics, env };
        let mut running = launcher.launch(None).await?;
        running.launcher = Some(Box::new(launcher));
        Ok(running)
    }
}

/// The part of a host that does not depend on the database, and that is therefore kept when a rewind restarts the rest.
struct Launcher {
    config: Config,
    directories: directories::Directories,
    packs: Vec<forebay_wasm::PackFile>,
    token: Secret,
    intake: BoundListener,
    admin: BoundListener,
    host_id: HostId,
    metrics: PrometheusHandle,
    env: Env,
}

impl Launcher {
    /// Opens the store and starts all components.
    ///
    /// After a rewind, `lost` is the previous store's witness.
    async fn launch(&self, lost: Option<&Witness>) -> Result<RunningApp, StartError> {
        let config = &self.config;
        let store = Store::open(options::store(config, &self.directories)?, self.env.clone()).await?;
        if let Some(lost) = lost {
            // Asking whether the database has these commits records the rewind if it does not. That works even if the
            // witness could not be saved to disk.
            store.rewinds().contains(lost).await?;
        }
        let addresses = [self.intake.addr, self.admin.addr];
        let mut running = RunningApp::new(store, addresses);
        match running.start(self).await {
            Ok(()) => {
                options::log_startup(config, addresses, running.store().shard_count());
                Ok(running)
            }
            Err(error) => {
                if let Err(shutdown_error) = running.shutdown(config.shutdown.timeout).await {
                    tracing::error!(error = %shutdown_error, "failed to shut down after a startup error");
                }
                Err(error)
            }
        }
    }
}

/// Registers the metric descriptions of all components.
fn describe_metrics() {
    forebay_admin::describe();
    forebay_scheduler::describe();
    forebay_publisher::blobs::describe();
    forebay_executor::describe();
    forebay_admission::describe();
    listener::describe();
    forebay_publisher::describe();
    forebay_store::describe_metrics();
    forebay_supervisor::describe();
    forebay_tenants::describe();
    telemetry::traces::describe();
    forebay_timeline::describe();
}

/// A listener and its actual address, which differs from the configured one for port 0.
struct BoundListener {
    listener: Listener,
    addr: SocketAddr,
}

fn listen(
    name: &'static str,
    address: SocketAddr,
    certificate: Option<Certificate>,
) -> Result<BoundListener, StartError> {
    let listen_error = |error| StartError::Component(format!("{name} cannot listen on {address}: {error}"));
    let listener = Acceptor::bind(address, Some(SEND_BUFFER_BYTES)).map_err(listen_error)?;
    let addr = listener.local_addr().map_err(listen_error)?;
    Ok(BoundListener { listener: Listener::new(listener, certificate), addr })
}
