//! Converts the configuration into each component's options, and logs the effective settings.
//!
//! The components do not depend on the `config` crate, so startup calls one function here for each. This is also where
//! the limits that have no configuration key are fixed, or derived from the machine's memory and descriptor limit.

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use forebay_admission::IntakeOptions;
use forebay_core::health::Finding;
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_executor::{ExecuteOptions, ResidencyOptions, SLOTS_SAFE_MAX, rows_in_flight_max};
use forebay_platform::env;
use forebay_platform::outbound::{ClientOptions, PoolLimits};
use forebay_platform::secrets::Secrets;
use forebay_publisher::PublishOptions;
use forebay_publisher::blobs::{BlobOptions, Blobs};
use forebay_publisher::destinations::DestinationDeps;
use forebay_publisher::objects::ObjectLocation;
use forebay_scheduler::ClaimOptions;
use forebay_store::{BLOB_DIRECTORY, DatabaseUrl, LeaseClock, Store, StoreOptions, TransactionTimeouts};
use forebay_tenants::Tenants;
use forebay_timeline::{CheckpointOptions, PANIC_RESTART_POLICY, ResourceFloors, TimelineOptions};
use forebay_wasm::{GuestHost, GuestOptions, time_slices_max};

use super::descriptors::{ConnectionLimits, DescriptorBudget};
use super::directories::{CHECKPOINTS, Directories};
use forebay_config::{Config, RetentionConfig};
use forebay_supervisor::{RetentionOptions, SuperviseOptions};

/// Fraction of the shutdown timeout given to running executions. The rest is for the later stages of the shutdown.
const DRAIN_FRACTION: f64 = 0.6;
/// Minimum number of requests that the store's writer can queue.
const QUEUE_REQUESTS_MIN: usize = 8_192;
/// Timeout for acquiring a read connection.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of guest instances. A call only holds one while it computes.
const GUEST_INSTANCES_MAX: u32 = 128;
/// By default, guests get the machine's memory divided by this. One guest at a time may exceed the budget, so that
/// guests never deadlock over memory. The idle slots of wasmtime's instance pool keep up to as much again.
const GUEST_MEMORY_DIVISOR: u64 = 4;
/// Large responses get at most the machine's memory divided by this. Each is copied several times on its way into the
/// journal.
const RESPONSE_MEMORY_DIVISOR: u64 = 32;
/// Upper bound of the default memory for the guests of waiting runs. It fits about as many TypeScript runs as one
/// tenant can have requests in flight to one destination.
const RESIDENT_BYTES_DEFAULT_MAX: u64 = 1 << 30;
/// Interval at which a shard looks for new messages when no notification arrives.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum number of messages that a shard can claim.
const SHARD_CLAIMS_MIN: usize = 1_024;
/// Publishing pauses while the clock's uncertainty exceeds this, because the timeline could not tell what is due.
const CLOCK_UNCERTAINTY_MAX: Duration = Duration::from_secs(1);
/// Number of checkpoints retained per shard.
const CHECKPOINTS_RETAINED: u32 = 3;

pub(super) fn store(config: &Config, directories: &Directories) -> Result<StoreOptions, Finding> {
    Ok(StoreOptions {
        data: directories.data.clone(),
        database_url: shared_database(config)?,
        lease_clock: LeaseClock::Database,
        shards: config.store.shards,
        // The writer's queue has no per-tenant shares, so it must hold all that is admitted, or one tenant could fill
        // it. Webhooks and the send API each have a budget of this size, hence the factor 2.
        queue_requests_max: QUEUE_REQUESTS_MIN.max(2 * config.intake.requests_max),
        queue_bytes_max: 2 * config.memory.intake_bytes(),
        writers: config.store.writers(),
        read_connections: config.store.read_connections(),
        read_timeout: READ_TIMEOUT,
        timeouts: transaction_timeouts(config),
    })
}

/// The timeouts derive from the lease by which a host owns a shard, so that a renewal that hangs can be repeated before
/// the lease expires.
fn transaction_timeouts(config: &Config) -> TransactionTimeouts {
    TransactionTimeouts::for_lease(config.timeline.lease)
}

/// Returns the time after a deletion by which the server has ended all transactions that still saw the tenant.
///
/// The erasure of a deleted tenant waits that long, because such a transaction can still add rows for it.
pub(super) fn erasure_grace(config: &Config, store: &Store) -> Duration {
    if store.is_shared() { 2 * transaction_timeouts(config).total } else { Duration::ZERO }
}

/// Returns the URL of the shared database, or `None` for local SQLite.
///
/// # Errors
///
/// A critical finding if `database.url` is invalid.
pub fn shared_database(config: &Config) -> Result<Option<DatabaseUrl>, Finding> {
    let Some(url) = &config.database_url else { return Ok(None) };
    let reason = match std::str::from_utf8(url.expose()).map(str::parse::<DatabaseUrl>) {
        Ok(Ok(url)) => return Ok(Some(url)),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    Err(Finding::critical("database", config.describe_problem("database.url", &format!("is invalid: {reason}"))))
}

pub(super) fn guest(config: &Config, directories: &Directories) -> GuestOptions {
    GuestOptions {
        cache_dir: directories.cache.clone(),
        instances_max: GUEST_INSTANCES_MAX,
        parked_max: residency(config).runs_max(),
        time_slices_max: time_slices_max(),
        memory_bytes_max: config.memory.guest_bytes_max as u64,
        budget_bytes: guest_budget(config),
        compile_limits: config.compiler,
    }
}

pub(super) fn residency(config: &Config) -> ResidencyOptions {
    let budget = guest_budget(config);
    let bytes_max = match config.memory.resident_mib {
        Some(mib) => budget.min(u64::from(mib) << 20),
        None => RESIDENT_BYTES_DEFAULT_MAX.min(budget / 2),
    };
    // `replay_percent` evicts some waiting runs on purpose, to check that they can be rebuilt from their journals.
    ResidencyOptions { bytes_max, replay_percent: config.inbound.replay_percent }
}

/// Returns the memory for all guests, in bytes.
fn guest_budget(config: &Config) -> u64 {
    match config.memory.guests_mib {
        Some(mib) => u64::from(mib) << 20,
        None => env::memory_limit() / GUEST_MEMORY_DIVISOR,
    }
}

pub(super) fn publish(
    config: &Config,
    deny_addresses: [SocketAddr; 2],
    blobs: Arc<Blobs>,
    host_key: u64,
) -> PublishOptions {
    let affordable = usize::try_from(env::memory_limit() / RESPONSE_MEMORY_DIVISOR).unwrap_or(usize::MAX);
    PublishOptions {
        in_flight_max: ConnectionLimits::current(config).in_flight,
        in_flight_bytes_max: config.memory.publish_bytes() as u64,
        response_bytes_max: config.memory.publish_bytes().min(affordable),
        outbound: outbound(config, deny_addresses),
        tenant_networks: config.publish.tenant_networks.clone(),
        tenant_connections_max: ConnectionLimits::current(config).tenant_destinations,
        blobs: Some(blobs),
        stand_in: config.stand_in.clone(),
        host_key,
    }
}

/// Builds the destination registry's dependencies. Stored destinations are validated like configured ones.
pub(super) fn destinations(config: &Config, secrets: &Secrets, store: &Store, tenants: &Tenants) -> DestinationDeps {
    let descriptors = DescriptorBudget::new(config);
    DestinationDeps {
        configured: config.destinations.clone(),
        configured_tenants: config.tenants.clone(),
        in_flight_max: config.in_flight_max(),
        check_capacity: Arc::new(move |destinations| {
            descriptors.check(destinations).map(|finding| finding.to_string())
        }),
        secrets: secrets.clone(),
        store: store.clone(),
        tenants: tenants.clone(),
    }
}

/// Builds the HTTP client options for the reads of flows and for token requests, which share the `[publish]` network
/// policy. `deny_addresses` are the host's own listeners, which no outgoing request may reach.
pub(super) fn outbound(config: &Config, deny_addresses: [SocketAddr; 2]) -> ClientOptions {
    ClientOptions {
        allow_networks: config.publish.allow_networks.clone(),
        ca_file: config.publish.ca_file.clone(),
        deny_addresses: deny_addresses.into(),
        pool: PoolLimits::DEFAULT,
        proxy: config.proxy.clone(),
    }
}

/// Like [`outbound`], for the token endpoints that tenants choose. Those are many, and rarely called.
pub(super) fn tenant_outbound(config: &Config, deny_addresses: [SocketAddr; 2]) -> ClientOptions {
    ClientOptions {
        allow_networks: config.publish.tenant_networks.clone(),
        pool: PoolLimits { idle_connections_max: 0, ..PoolLimits::DEFAULT },
        ..outbound(config, deny_addresses)
    }
}

pub(super) fn timeline(config: &Config, tenants: &TenantDirectory, directories: &Directories) -> TimelineOptions {
    TimelineOptions {
        directory: directories.timeline.clone(),
        lease: config.shard_lease(),
        poll: FEED_POLL_INTERVAL,
        claimed_max: SHARD_CLAIMS_MIN.max(2 * ConnectionLimits::current(config).in_flight),
        memory_bytes: config.memory.timeline_bytes(),
        floors: ResourceFloors::default(),
        restart_policy: PANIC_RESTART_POLICY,
        tenants: tenants.clone(),
        shard_weights: config
            .shard_weights
            .iter()
            .map(|(shard, weight)| (forebay_store::ShardId(*shard), *weight))
            .collect(),
        // The expected bounds on how long messages wait, with which the timeline compares the real waits.
        envelope: config.envelope,
        clock_uncertainty_max: CLOCK_UNCERTAINTY_MAX,
        checkpoints: checkpoints(config, directories),
    }
}

fn checkpoints(config: &Config, directories: &Directories) -> CheckpointOptions {
    CheckpointOptions {
        location: object_store(config, directories).join(CHECKPOINTS),
        interval: if config.checkpoints.interval.is_zero() { None } else { Some(config.checkpoints.interval) },
        retained: CHECKPOINTS_RETAINED,
    }
}

pub(super) fn blobs(config: &Config, directories: &Directories) -> BlobOptions {
    let location = object_store(config, directories).join(BLOB_DIRECTORY);
    BlobOptions {
        location,
        is_location_configured: config.objects.location.is_some(),
        disk_reserve_bytes: config.objects.reserve_bytes as u64,
        data: directories.data.clone(),
        // An invalid URL is reported by the checks of the configuration.
        database_url: shared_database(config).ok().flatten(),
    }
}

fn object_store(config: &Config, directories: &Directories) -> ObjectLocation {
    config.objects.location.clone().unwrap_or_else(|| ObjectLocation::Directory(directories.data.clone()))
}

pub(super) fn intake(config: &Config, tenants: &TenantDirectory) -> IntakeOptions {
    IntakeOptions {
        connections_max: ConnectionLimits::current(config).intake,
        upload_bytes_max: config.memory.intake_bytes(),
        requests_max: config.intake.requests_max,
        bytes_max: config.memory.intake_bytes(),
        tenants: tenants.clone(),
        body_bytes_max: config.intake.body_bytes_max,
        deadline: config.intake.deadline,
        stand_in_key: config.stand_in_key.clone(),
        public_url: config.intake.public_url.clone(),
    }
}

pub(super) fn supervise(
    config: &Config,
    tenants: &TenantDirectory,
    directories: &Directories,
    guests: &GuestHost,
    connection_base: Option<String>,
) -> SuperviseOptions {
    let defaults = SuperviseOptions::default();
    let claim = ClaimOptions {
        max_processing_rows: config.inbound.max_processing_rows.and_then(NonZeroU32::new),
        calls_waiting: guests.waiting_calls(),
        ..ClaimOptions::default()
    };
    // A healthy pool reports progress at least once per poll interval, and whenever a flow finishes.
    let progress_interval = claim.poll.max(config.flow.deadline);
    SuperviseOptions {
        tenants: tenants.clone(),
        directory: directories.data.clone(),
        execute: ExecuteOptions {
            slots: slots(config),
            // Tenants may normally exceed the number of executors to get their guaranteed shares, but not one that an
            // operator has set.
            are_slots_exact: config.inbound.workers_per_pack.is_some(),
            profile: config.inbound.queue_profile,
            tenants: tenants.clone(),
            bodies_bytes_max: config.memory.pack_bytes(),
            deadline_max: config.flow.deadline,
            lease: config.run_lease(),
            retry: RetryPolicy {
                initial: config.inbound.retry_initial,
                max: config.inbound.retry_max,
                failures_max: config.inbound.failures_max,
            },
            public_url: config.intake.public_url.clone(),
            stage_timing: config.inbound.stage_timing,
        },
        claim,
        connection_base,
        stall_timeout: defaults.stall_timeout.max(2 * progress_interval),
        drain_timeout: config.shutdown.timeout.mul_f64(DRAIN_FRACTION),
        ..defaults
    }
}

/// Returns the number of executors of each pack.
pub(super) fn slots(config: &Config) -> u32 {
    config.inbound.workers_per_pack.unwrap_or(SLOTS_SAFE_MAX)
}

pub(super) fn retention(config: &Config, store: &Store) -> RetentionOptions {
    let RetentionConfig { events_days, journals_days, messages_days, failed_days, audit_days, start_after } =
        config.retention;
    let policy = RetentionPeriods::from_days(events_days, messages_days, (failed_days > 0).then_some(failed_days));
    RetentionOptions {
        policy: RetentionPeriods { journals: DAY * journals_days, ..policy },
        audit: DAY * audit_days,
        start_after,
        grace: erasure_grace(config, store),
    }
}

/// Logs the effective settings and warns about risky ones.
pub(super) fn log_startup(config: &Config, [intake, admin]: [SocketAddr; 2], shards: u16) {
    let workers_per_pack = slots(config);
    let max_processing_rows = config.inbound.max_processing_rows.unwrap_or(rows_in_flight_max(workers_per_pack));
    let admin_scheme = if config.admin.tls_cert_file.is_some() { "https" } else { "http" };
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        %intake,
        %admin,
        console = %forebay_admin::console_url(admin_scheme, admin),
        workers_per_pack,
        max_processing_rows,
        store_connections_max = config.store.connections_max,
        guest_instances_max = GUEST_INSTANCES_MAX,
        guests_mib = guest_budget(config) >> 20,
        publish_in_flight_max = ConnectionLimits::current(config).in_flight,
        shards,
        configured_destinations = config.destinations.len(),
        configured_tenants = config.tenants.len(),
        "server started"
    );
    let guests_mib = guest_budget(config) >> 20;
    if config.memory.resident_mib.is_some_and(|mib| u64::from(mib) > guests_mib) {
        tracing::warn!(guests_mib, "memory.resident_mib is capped at memory.guests_mib; raise that too");
    }
    if workers_per_pack == 0 {
        tracing::warn!("inbound.workers_per_pack is 0; this host will not process runs");
    }
    if workers_per_pack > SLOTS_SAFE_MAX {
        tracing::warn!(
            workers_per_pack,
            safe_max = SLOTS_SAFE_MAX,
            "inbound.workers_per_pack exceeds the known safe maximum"
        );
    }
}
