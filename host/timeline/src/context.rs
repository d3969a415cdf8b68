//! Dependencies and watch channels shared by all shards on a host.
//!
//! `Timeline::start` builds these values once, and spawns the tasks that keep the channels up to date.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::{Envelope, ResourcePressure, WorkPlan};
use forebay_core::model::destination::Destinations;
use forebay_core::model::ids::HostId;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::Env;
use forebay_store::{ShardId, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::capacity::ResourceFloors;
use super::checkpoint::{CheckpointOptions, Checkpoints};
use super::clock::{self, TimeSource};
use super::database::MemoryBudget;
use super::epochs::Epochs;
use super::evidence::ServiceEvidence;
use super::feed;
use super::gates::{self, Gates};
use super::placement::Placement;
use super::renewals::Renewals;
use super::reports::LaneReports;
use super::watchers::spawn_watcher;
use forebay_publisher::Publisher;

/// Timeline configuration.
#[derive(Debug, Clone)]
pub struct TimelineOptions {
    /// Parent directory of the per-shard RocksDB indexes.
    pub directory: PathBuf,
    /// Shard lease duration.
    pub lease: Duration,
    /// Feed poll interval in the absence of notifications.
    pub poll: Duration,
    /// Maximum number of outstanding claims per shard.
    pub claimed_max: usize,
    /// Memory budget for the block cache and write buffers of all shards.
    pub memory_bytes: usize,
    /// Minimum free resources. Delivery is throttled below these values and suspended far below them.
    pub floors: ResourceFloors,
    /// Restart policy for panicked shard actors.
    pub restart_policy: RetryPolicy,
    /// Source of the weight and state of each tenant.
    pub tenants: TenantDirectory,
    /// Scheduling weight per shard within each tenant, at most [`forebay_core::lanes::WEIGHT_MAX`]. Defaults to 1.
    pub shard_weights: BTreeMap<ShardId, u32>,
    /// The load for which the host is configured, and the longest that a lane should wait for its turn under it. Longer
    /// waits are reported.
    pub envelope: Envelope,
    /// Clock uncertainty above which publishing is suspended.
    pub clock_uncertainty_max: Duration,
    /// When and where indexes are copied to the object store, which spares a shard's next owner a rebuild from SQL.
    pub checkpoints: CheckpointOptions,
}

/// Immutable dependencies shared by all shards.
pub(super) struct ShardContext {
    pub options: TimelineOptions,
    pub host_id: HostId,
    pub store: Store,
    pub publisher: Publisher,
    pub env: Env,
    /// Time source for deciding when messages are due.
    pub time: TimeSource,
    pub memory: Arc<MemoryBudget>,
    pub checkpoints: Arc<Checkpoints>,
    /// Records how long lanes have waited for their turn.
    pub evidence: Arc<ServiceEvidence>,
    /// Each shard's latest summary of its lanes, for metrics and health checks.
    pub reports: Arc<LaneReports>,
    /// Which shards are assigned to this host.
    pub placement: Placement,
    /// The shard leases that the host's heartbeat is to renew.
    pub renewals: Arc<Renewals>,
    /// The periods of shard ownership whose requests may still be in flight on some host.
    pub epochs: Arc<Epochs>,
    /// How each shard divides its thread and its queue memory between kinds of work, such as claiming and expiry.
    pub work: WorkPlan,
    /// Cancelled on host shutdown.
    pub stop: CancellationToken,
}

/// Watch channels that a shard subscribes to. A clone inherits unseen changes and then tracks them independently.
#[derive(Clone)]
pub(super) struct Subscriptions {
    pub destinations: watch::Receiver<Arc<Destinations>>,
    /// `None` until the gates are first loaded.
    pub gates: watch::Receiver<Option<Arc<Gates>>>,
    /// Host-wide resource pressure.
    pub pressure: watch::Receiver<ResourcePressure>,
    /// Carries no values. It closes if the feed poller exits, which tells a shard that it could miss new messages.
    pub feed_poller: watch::Receiver<()>,
    /// Notified when the feed or the clock may have advanced.
    pub wake: watch::Receiver<u64>,
}

/// Spawns the feed poller. The returned channel closes if it exits.
pub(super) fn poll_feeds(
    store: &Store,
    interval: Duration,
    wake: watch::Receiver<u64>,
    stop: &CancellationToken,
) -> watch::Receiver<()> {
    let store = store.clone();
    spawn_watcher("feed poller", (), stop, move |_, stop| feed::poll(store.clone(), interval, wake.clone(), stop))
}

/// Spawns the gate watcher.
pub(super) fn watch_gates(
    store: &Store,
    tenants: TenantDirectory,
    publisher: &Publisher,
    stop: &CancellationToken,
) -> watch::Receiver<Option<Arc<Gates>>> {
    let guards = publisher.write_guards();
    let store = store.clone();
    spawn_watcher("lane gates", None, stop, move |gates, stop| {
        gates::watch_gates(store.clone(), tenants.clone(), Arc::clone(&guards), gates, stop)
    })
}

/// Returns the time source, spawning a sampler if the database clock is used. Hosts that share a database use its
/// clock, so that they agree on when a message is due.
pub(super) fn time_source(store: &Store, stop: &CancellationToken) -> TimeSource {
    if !store.uses_database_clock() {
        return TimeSource::System;
    }
    let store = store.clone();
    let task = move |samples, stop| clock::watch_database(store.clone(), samples, stop);
    TimeSource::Database(spawn_watcher("database clock", None, stop, task))
}
