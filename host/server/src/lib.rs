//! The composition root: builds a running host from a configuration.
//!
//! ```text
//!  start   data directory ─> listeners ─> store ─> admin ─> secrets ─> guests ─> destinations ─> publisher ─> timeline ─>
//!          supervisor ─> intake ─> retention
//!  stop    intake ─> retention ─> supervisor ─> timeline ─> publisher ─> admin ─> store
//! ```
//!
//! Intake opens after the pipeline behind it and closes first, so that admitted webhooks can be processed. The admin
//! listener opens early and closes late, so that a stuck startup or shutdown can be diagnosed.
//!
//! If the database goes back in time, `restart` replaces everything from the store onwards.
//!
//! Invariants:
//! - A failed startup stops the components it has started, in shutdown order, and reports the failed step.
//! - Shutdown never exceeds its timeout. Unfinished work is reclaimed when its leases expire.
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
use std::sync::Arc;

pub use directories::DERIVED_DIRECTORIES;
use forebay_core::health::Finding;
use forebay_core::model::ids::HostId;
use forebay_core::model::tenant::TenantDirectory;
use forebay_delivery::publish::{self, PublishError};
use forebay_delivery::timeline::{self, TimelineError};
use forebay_inbound::claim;
use forebay_inbound::execute::{self, DestinationTransport};
use forebay_inbound::intake::{self, RouteTable};
use forebay_platform::env::Env;
use forebay_platform::listener::{self, Certificate, Listener};
use forebay_platform::net::Acceptor;
use forebay_platform::outbound::{Client, ClientError};
use forebay_platform::secrets::{Secret, SecretError, Secrets};
use forebay_store::{self as store, Store, StoreError, Witness};
use forebay_tenants::{Tenants, TokenClients};
use forebay_wasm::{GuestHost, LoadError};
use metrics_exporter_prometheus::PrometheusHandle;
pub use options::shared_database;
pub use running::{RunningApp, ShutdownError};

use self::telemetry::TelemetryError;
use forebay_admin::{self as admin, AdminOptions};
pub use forebay_config::{Config, ConfigError, FlagOverride, Sources, reference};
use forebay_delivery::blobs::Blobs;
pub use forebay_delivery::blobs::import as import_blobs;
use forebay_delivery::destinations::DestinationRegistry;
use forebay_supervisor::{self as supervise, RetentionTask, SuperviseError};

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
    /// A listener failed to bind.
    #[error("{listener} cannot listen on {address}: {error}")]
    Listen {
        /// Name of the listener.
        listener: &'static str,
        /// Requested address.
        address: SocketAddr,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The tokio runtime for guests failed to start.
    #[error("failed to start guest runtime: {0}")]
    GuestRuntime(std::io::Error),
    /// The secrets directory could not be opened.
    #[error(transparent)]
    Secrets(#[from] SecretError),
    /// The store could not be opened or read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The wasm engine failed to start.
    #[error("failed to start guest engine: {0}")]
    Guests(#[from] LoadError),
    /// The publisher failed to start.
    #[error("failed to start publisher: {0}")]
    Publish(#[from] PublishError),
    /// The outbound HTTP client could not be created.
    #[error("failed to create outbound HTTP client: {0}")]
    Outbound(#[from] ClientError),
    /// The timeline failed to start.
    #[error("failed to start timeline: {0}")]
    Timeline(#[from] TimelineError),
    /// The supervisor failed to start, for example because packs conflict.
    #[error(transparent)]
    Supervise(#[from] SuperviseError),
    /// Logging or metrics could not be initialized.
    #[error(transparent)]
    Telemetry(#[from] TelemetryError),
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
    pub async fn start(config: Config, launch: LaunchOptions) -> Result<RunningApp, StartError> {
        let env = Env::system();
        let metrics = telemetry::metrics()?;
        describe_metrics();
        checks::require(checks::configuration(&config)).map_err(StartError::Configuration)?;
        checks::require(checks::startup(&config, &launch)).map_err(|mut findings| findings.remove(0))?;
        let mut packs = launch.packs.iter().map(|path| packs::read(path)).collect::<Result<Vec<_>, _>>()?;
        packs.extend(config.forwards.clone());
        let token = token::load(&config)?;
        let directories = directories::prepare(&launch)?;
        let [intake_tls, admin_tls] = checks::load_certificates(&config);
        let intake = listen("intake", config.intake.listen, intake_tls?)?;
        let admin = listen("admin", config.admin.listen, admin_tls?)?;
        let host_id = HostId::new(env.now(), env.id_entropy());
        let launcher = Launcher { config, directories, packs, token, intake, admin, host_id, metrics, env };
        let mut running = launcher.launch(None).await?;
        running.launcher = Some(Box::new(launcher));
        Ok(running)
    }
}

/// The part of a host that does not depend on the database.
struct Launcher {
    config: Config,
    directories: directories::Directories,
    packs: Vec<forebay_wasm::PackFile>,
    token: Option<Secret>,
    intake: BoundListener,
    admin: BoundListener,
    host_id: HostId,
    metrics: PrometheusHandle,
    env: Env,
}

impl Launcher {
    /// Opens the store and starts all components. After a rewind, `lost` is the witness of the previous store.
    async fn launch(&self, lost: Option<&Witness>) -> Result<RunningApp, StartError> {
        let Self { config, directories, packs, token, intake, admin, host_id, metrics, env } = self;
        let store = Store::open(options::store(config, directories)?, env.clone()).await?;
        if let Some(lost) = lost {
            // This records the rewind even if the witness could not be saved to disk.
            store.contains(lost).await?;
        }
        let retention = RetentionTask::new(options::retention(config), store.clone(), env.clone());
        let shards = store.shard_count();
        let mut running = RunningApp::new(store, metrics.clone(), env.clone(), retention, [intake.addr, admin.addr]);
        let connections_max = descriptors::ConnectionLimits::current(config).admin;
        let options =
            AdminOptions { token: token.clone(), connections_max, response_bytes_max: config.memory.response_bytes() };
        running.serve_admin(admin.listener.clone(), options);
        match start_services(&mut running, config, directories, packs.clone(), intake.listener.clone(), *host_id).await
        {
            Ok(()) => {
                options::log_startup(config, &running, shards);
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
    admin::describe();
    claim::describe();
    forebay_delivery::blobs::describe();
    execute::describe();
    intake::describe();
    listener::describe();
    publish::describe();
    store::describe_metrics();
    supervise::describe();
    forebay_tenants::describe();
    telemetry::traces::describe();
    timeline::describe();
}

/// Starts the components that follow the store and the admin listener.
async fn start_services(
    running: &mut RunningApp,
    config: &Config,
    directories: &directories::Directories,
    packs: Vec<forebay_wasm::PackFile>,
    intake: Listener,
    host_id: HostId,
) -> Result<(), StartError> {
    let env = running.env().clone();
    running.store().end_leases_of_previous_host(env.now()).await?;
    running.store().allow_for_requests(listener::HEADER_READ_TIMEOUT + config.intake.deadline).await?;
    checks::log(&running.store().rewinds().await?.findings());
    let secrets = Secrets::open(&directories.secrets, env.clone())?;
    let guests = GuestHost::start(options::guest(config, directories), env.clone())?;
    let client = Client::new(&options::outbound(config, running.addresses()))?;
    let clients = TokenClients {
        operator: client.clone(),
        tenant: Client::new(&options::tenant_outbound(config, running.addresses()))?,
    };
    let directory = TenantDirectory::new(config.tenants.clone()).with_default_quota(config.quota.limits());
    let tenants = Tenants::new(running.store().clone(), directory.clone(), secrets.clone(), clients, env.clone());
    let secrets = tenants.overlay(secrets);
    let registry =
        DestinationRegistry::open(options::destinations(config, &secrets, running.store(), &tenants)).await?;
    let destinations = registry.subscribe();
    let blobs = Blobs::open(options::blobs(config, directories), running.store().clone(), env.clone()).await;
    let blobs = blobs.map_err(|reason| Finding::critical("object store", reason))?;
    guests.set_blobs(Arc::new(blobs::StoredBlobs(Arc::clone(&blobs))));
    running.start_publisher(options::publish(config, running.addresses(), blobs), registry, secrets.clone())?;
    running.start_checks(host_id).await;
    running.start_timeline(options::timeline(config, &directory, directories), host_id).await?;
    let routes = RouteTable::empty();
    let transport = Arc::new(DestinationTransport { client, destinations, tenants, env: env.clone() });
    let base = admin::connection_base(config.intake.public_url.as_deref(), intake.scheme(), running.intake_addr());
    running
        .start_supervisor(
            options::supervise(config, &directory, directories, &guests, base),
            options::residency(config),
            packs,
            guests,
            transport,
            routes.clone(),
        )
        .await?;
    checks::log(&checks::routes_and_destinations(config, &routes, &[], &secrets));
    running.serve_intake(intake, options::intake(config, &directory), routes, secrets);
    running.start_watchdog();
    running.start_retention(options::erasure_grace(config, running.store()));
    if let Some(options) = &config.operational_events {
        running.start_operational_events(options.clone());
    }
    Ok(())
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
    let listen_error = |error| StartError::Listen { listener: name, address, error };
    let listener = Acceptor::bind(address, Some(SEND_BUFFER_BYTES)).map_err(listen_error)?;
    let addr = listener.local_addr().map_err(listen_error)?;
    Ok(BoundListener { listener: Listener::new(listener, certificate), addr })
}
