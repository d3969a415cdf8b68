//! The *timeline*: Delay Shards, which keep messages until they are due, and then hand them to the publisher.
//!
//! A *shard* is a partition of the pending messages that one host owns at a time, under a lease. Each shard is a
//! single-writer actor with its own RocksDB index, and its event loop is called a *session*. It queues its messages in
//! [Destination Lanes](forebay_core::model::destination_lane). No other crate uses RocksDB.
//!
//! ```text
//!   SQL feed ──pages───> session ──claims──> publisher ──settlements──> session
//!                          │  ^
//!                     index│  │schedule: lanes, deficit round robin
//!                          v  │
//!                         RocksDB
//! ```
//!
//! A flow's step that has to queue is a message like any other: `feed` reads it, `index` queues it in its lane,
//! `schedule` picks the lane, and `session::claim` hands it to the publisher. A step whose lane can send it at once is
//! direct, and only takes the permits (`claims::direct`). A *claim* here is of a message, not of a WorkItem, and a
//! *settlement* is the publisher's report of what became of a claim.
//!
//! Invariants:
//! - The index is derived from SQL, so deleting it loses nothing. A corrupt index is quarantined and rebuilt.
//! - An index restored from disk or from a checkpoint catches up with SQL before anything is claimed from it.
//! - A shard has one owner. Claims are admitted under the owner's lease epoch, so an owner that has lost its lease admits
//!   nothing. An attempt that it has admitted stays its own for as long as its heartbeat lasts (`epochs`).
//! - No message is published before it is due, allowing for clock uncertainty.
//! - Memory use depends on the number of lanes and claims, not on the number of queued messages.
//!
//! Message state transitions belong to `model::message`, and calls to destinations belong to `publisher`.

mod actor;
mod actor_resources;
mod capacity;
mod checkpoint;
mod claims;
mod clock;
mod context;
mod database;
mod directory;
mod epochs;
mod evidence;
mod feed;
mod frame;
mod gates;
mod index;
mod index_stats;
mod keys;
mod lease;
mod metrics;
mod placement;
mod quarantine;
mod reconcile_progress;
mod recovery;
mod rejections;
mod relay;
mod renewals;
mod reports;
mod request;
mod schedule;
mod session;
mod shard;
mod status;
mod values;
mod watchdog;
mod watchers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use actor::PANIC_RESTART_POLICY;
pub use capacity::ResourceFloors;
pub use checkpoint::{CheckpointFailure, CheckpointOptions};
pub use context::TimelineOptions;
use forebay_api::{FaultRecovery, LaneView, ServiceGaps, ShardFault, ShardView};
use forebay_core::health::{Finding, Severity};
use forebay_core::lanes::{BlockReason, PressureLevel, Resource, ResourcePressure, WorkPlan, WorkPlanError};
use forebay_core::model::destination::{Destinations, delivery_policy};
use forebay_core::model::ids::HostId;
use forebay_core::model::message::MessageEntry;
use forebay_core::model::names::DestinationName;
use forebay_core::model::time::Timestamp;
use forebay_core::watchdog::Overdue;
use forebay_platform::env::{self, Env};
// This crate has no API. Importing it links the RocksDB library that it builds.
use forebay_rocksdb_unity as _;
use forebay_store::{CheckpointRow, ShardId, Store, StoreError};
pub use metrics::describe;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
pub use watchdog::{ShardRound, ShardWatchdog};

use self::capacity::ResourceMonitor;
use self::checkpoint::{CheckpointError, Checkpoints};
use self::context::{ShardContext, Subscriptions};
use self::database::{Database, MemoryBudget, OPEN_FILES_MAX, OPEN_FILES_MIN};
use self::evidence::ServiceEvidence;
use self::index::Index;
use self::placement::{HostHeartbeat, Placement};
use self::reports::LaneReports;
use self::request::ShardRequest;
use self::shard::Shard;
use self::status::ShardStatus;
use forebay_publisher::objects::OpenError;
use forebay_publisher::{Publisher, StepLanes, Waits};

/// Timeout for a request to a session, which may first have to finish an index batch.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a checkpoint request. The checkpoint itself continues in the background.
const CHECKPOINT_REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

/// A cloneable handle to this host's shard actors.
#[derive(Clone)]
pub struct Timeline {
    shards: Arc<[ShardHandle]>,
    destinations: watch::Receiver<Arc<Destinations>>,
    gates: watch::Receiver<Option<Arc<gates::Gates>>>,
    wake: watch::Sender<u64>,
    evidence: Arc<ServiceEvidence>,
    reports: Arc<LaneReports>,
    /// The publisher's record of requests that have had to wait after their attempts began.
    waits: Arc<Waits>,
    pressure: watch::Receiver<ResourcePressure>,
    lease: Duration,
    placement: Placement,
    leaving: CancellationToken,
    store: Store,
}

/// Error returned when the timeline fails to start.
#[derive(Debug, thiserror::Error)]
pub enum TimelineError {
    /// The queues of a shard's work classes do not fit into its share of the memory.
    #[error("invalid timeline limits: {0}; lower `publish.in_flight_max` or raise `memory.buffers_mib`")]
    Limits(WorkPlanError),
    /// The directory of the indexes cannot be created, or a shard's thread cannot be spawned.
    #[error("failed to start the timeline in {}: {cause}", .directory.display())]
    Io {
        /// The directory of the indexes.
        directory: PathBuf,
        /// The error of the operating system.
        cause: std::io::Error,
    },
    /// The object store for checkpoints cannot be opened.
    #[error("failed to open checkpoint storage: {0}")]
    CheckpointStorage(OpenError),
    /// The store's identity, which is part of the path of every checkpoint, cannot be read.
    #[error("{0}")]
    Identity(StoreError),
    /// The store cannot say whether it has the commits from which the indexes were derived.
    #[error("failed to check the shard indexes: {0}")]
    Store(StoreError),
}

/// Records a rewind of which only the indexes have evidence, before any shard sends what it has brought back.
/// After a kill, their witnesses are newer than the one that the store has saved.
async fn check_witnesses(directory: &Path, memory: &MemoryBudget, store: &Store) -> Result<(), StoreError> {
    for shard in (0..store.shard_count()).map(ShardId) {
        let path = directory.join(directory::shard_name(shard));
        // The shard reports and rebuilds an index that cannot be read.
        if Database::exists(&path)
            && let Ok(Some(witness)) = Index::witness_at(&path, memory)
        {
            store.rewinds().contains(&witness).await?;
        }
    }
    Ok(())
}

/// Result of a request for a checkpoint.
#[derive(Debug, Clone)]
pub enum CheckpointOutcome {
    /// The checkpoint was created and recorded.
    Created(CheckpointRow),
    /// The request timed out while the checkpoint was still in progress.
    InProgress,
    /// The checkpoint failed, or the shard had no room for the request.
    Failed(CheckpointFailure),
    /// This host does not own the shard.
    NotOwner,
}

struct ShardHandle {
    status: Arc<ShardStatus>,
    /// Closed when the shard's thread exits.
    done: watch::Receiver<()>,
}

impl Timeline {
    /// Starts one actor per shard. The actors track `destinations` and run until `stop` is cancelled.
    ///
    /// Leases are acquired in the background. A crashed owner's lease has to expire first.
    ///
    /// # Errors
    ///
    /// Fails if the limits in `options` are inconsistent, the index directory or checkpoint store cannot be opened, or
    /// a thread cannot be spawned.
    pub async fn start(
        options: TimelineOptions,
        host_id: HostId,
        destinations: watch::Receiver<Arc<Destinations>>,
        store: Store,
        publisher: Publisher,
        env: Env,
        stop: CancellationToken,
    ) -> Result<Self, TimelineError> {
        let start_error = |cause| TimelineError::Io { directory: options.directory.clone(), cause };
        let work = work_plan(&options, store.shard_count())?;
        std::fs::create_dir_all(&options.directory).map_err(start_error)?;
        if let Err(error) = directory::delete_leftovers(&options.directory, store.shard_count()) {
            tracing::warn!(path = %options.directory.display(), %error, "failed to delete leftover shard indexes");
        }
        let memory = Arc::new(MemoryBudget::new(options.memory_bytes));
        check_witnesses(&options.directory, &memory, &store).await.map_err(TimelineError::Store)?;
        let checkpoints = Checkpoints::open(options.checkpoints.clone(), store.clone(), env.clone());
        let checkpoints = Arc::new(checkpoints.await?);
        let (wake, wake_rx) = watch::channel(0);
        let reports = Arc::<LaneReports>::default();
        // This records how long lanes wait for their turn, and reports the waits that exceed the configured bounds.
        let evidence = Arc::new(ServiceEvidence::new(
            store.clone(),
            env.clone(),
            options.envelope,
            options.tenants.clone(),
            Arc::clone(&reports),
            publisher.service_log(),
        ));
        env::spawn("service evidence", Arc::clone(&evidence).run(stop.clone()));
        let monitor = ResourceMonitor {
            dir: options.directory.clone(),
            floors: options.floors,
            publisher: publisher.clone(),
            memory: Arc::clone(&memory),
            evidence: Arc::clone(&evidence),
        };
        let subscriptions = Subscriptions {
            destinations,
            gates: context::watch_gates(&store, options.tenants.clone(), &publisher, &stop),
            pressure: monitor.spawn(&stop),
            feed_poller: context::poll_feeds(&store, options.poll, wake_rx.clone(), &stop),
            wake: wake_rx.clone(),
        };
        // Once this is cancelled, the host's heartbeat tells the other hosts to take its shards.
        let leaving = stop.child_token();
        let heartbeat = HostHeartbeat {
            store: store.clone(),
            env: env.clone(),
            host_id,
            ttl: options.lease,
            renewals: Arc::default(),
            epochs: Arc::default(),
            leaving: leaving.clone(),
            reports: Arc::clone(&reports),
            wake: wake_rx,
        };
        // These tasks matter only beside other hosts. The first gives the shards away while this host lacks disk space
        // or file descriptors. The second notices the commits of other hosts while this one is idle and polls rarely.
        if store.is_shared() {
            let pressure = subscriptions.pressure.clone();
            env::spawn("shard withdrawal", heartbeat.clone().withdraw_while_exhausted(pressure, stop.clone()));
            let store = store.clone();
            env::spawn("peer poller", stop.clone().run_until_cancelled_owned(async move { store.poll_peers().await }));
        }
        let ctx = Arc::new(ShardContext {
            reports,
            time: context::time_source(&store, &stop),
            renewals: Arc::clone(&heartbeat.renewals),
            epochs: Arc::clone(&heartbeat.epochs),
            placement: Placement::start(heartbeat, &stop),
            options: options.clone(),
            host_id,
            store,
            publisher,
            env,
            memory,
            checkpoints,
            evidence,
            work,
            stop,
        });
        Self::start_shards(&ctx, subscriptions, wake, leaving).map_err(start_error)
    }

    fn start_shards(
        ctx: &Arc<ShardContext>,
        subscriptions: Subscriptions,
        wake: watch::Sender<u64>,
        leaving: CancellationToken,
    ) -> std::io::Result<Self> {
        let mut shards = Vec::new();
        for id in (0..ctx.store.shard_count()).map(ShardId) {
            let shard = Shard::new(id, Arc::clone(ctx), subscriptions.clone());
            let status = Arc::clone(&shard.status);
            shards.push(ShardHandle { status, done: actor::spawn(shard)? });
        }
        // This retries messages early once the credential that their destination has rejected is replaced.
        rejections::spawn(ctx, &shards);
        Ok(Self {
            shards: shards.into(),
            destinations: subscriptions.destinations,
            gates: subscriptions.gates,
            wake,
            evidence: Arc::clone(&ctx.evidence),
            reports: Arc::clone(&ctx.reports),
            waits: ctx.publisher.waits(),
            pressure: subscriptions.pressure,
            lease: ctx.options.lease,
            placement: ctx.placement.clone(),
            leaving,
            store: ctx.store.clone(),
        })
    }

    /// Returns the lanes from which runs get permits for their new steps.
    pub fn step_lanes(&self) -> StepLanes {
        StepLanes::new(self.shards.iter().map(|shard| Arc::clone(&shard.status.permit_channel)), self.store.clone())
    }

    /// Wakes all shards to recheck the feed and the clock.
    pub fn wake(&self) {
        self.wake.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Returns `true` if every shard has caught up with its feed and is publishing from this host.
    pub fn is_active(&self) -> bool {
        self.shards.iter().all(|shard| shard.status.is_active())
    }

    /// Returns `true` if every shard is active on this host or owned by another host.
    pub fn all_shards_owned(&self) -> bool {
        self.shards.iter().all(|shard| shard.status.is_owned())
    }

    /// Returns `true` if a shard has not been owned since startup, or for longer than a failover should take.
    pub fn is_stalled(&self) -> bool {
        self.shards.iter().any(|shard| shard.status.is_stalled())
    }

    /// Returns `true` if a shard publishes nothing because the clock is not trusted. That is the case just after the
    /// clock has jumped, and while it cannot be read precisely enough to tell what is due.
    pub fn is_clock_untrusted(&self) -> bool {
        self.shards.iter().any(|shard| shard.status.backpressure.lock().blocked == Some(BlockReason::ClockUntrusted))
    }

    /// Returns the stall that the watchdog has found in `shard`, if any. The watchdog compares the shard with SQL to
    /// find due messages that it has failed to send.
    pub fn stall(&self, shard: ShardId) -> Option<Overdue> {
        self.shards.get(usize::from(shard.0))?.status.stall.lock().clone()
    }

    /// Names each exhausted resource that stops the claims of a shard.
    ///
    /// Only a full disk makes the host unready. Load can exhaust the others, and must not take hosts out of service.
    pub fn backpressure(&self) -> Vec<Finding> {
        let mut levels = vec![*self.pressure.borrow()];
        levels.extend(self.shards.iter().map(|shard| shard.status.backpressure.lock().pressure));
        let is_exhausted =
            |resource: &Resource| levels.iter().any(|at| at.level(*resource) == PressureLevel::Exhausted);
        Resource::ALL.into_iter().filter(is_exhausted).map(describe_exhaustion).collect()
    }

    /// Describes the waits of lanes in the last hour that exceeded their configured bounds, on any host, and
    /// the lanes and requests on this host that have been waiting for long.
    pub fn service_findings(&self) -> Vec<Finding> {
        [self.evidence.findings(), self.reports.findings(), self.waits.findings()].concat()
    }

    /// Returns up to `windows_max` of the periods since a time in which ready lanes waited longest.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read.
    pub async fn service_gaps(&self, since: Timestamp, windows_max: u32) -> Result<ServiceGaps, StoreError> {
        self.evidence.longest(since, windows_max).await
    }

    /// Returns the gauges of each shard's worst lanes, in the Prometheus text format.
    pub fn render_lane_metrics(&self) -> String {
        self.reports.render()
    }

    /// Returns the latest fault of each shard whose actor has panicked since startup.
    pub fn faults(&self) -> Vec<ShardFault> {
        self.shards.iter().filter_map(|shard| shard.status.fault.lock().clone()).collect()
    }

    /// Returns the faults of shards that are still down and have no other owner.
    pub fn active_faults(&self) -> Vec<ShardFault> {
        let down = self.shards.iter().filter(|shard| !shard.status.is_owned());
        let faults = down.filter_map(|shard| shard.status.fault.lock().clone());
        faults.filter(|fault| fault.recovery != FaultRecovery::Restarted).collect()
    }

    /// Returns `true` if this host can deliver to `destination`.
    pub fn can_deliver_to(&self, destination: &DestinationName) -> bool {
        delivery_policy(&self.destinations.borrow(), destination).is_some()
    }

    /// Returns views of the locally owned shards and their lanes.
    ///
    /// Shards are queried concurrently. Those that time out are omitted.
    pub async fn inspect(&self) -> Vec<(ShardView, Vec<LaneView>)> {
        let responses = self.shards.iter().map(|shard| shard.request(ShardRequest::Inspect));
        futures_util::future::join_all(responses).await.into_iter().flatten().collect()
    }

    /// Returns the reason why a queued message would be blocked if it were due.
    ///
    /// Returns `None` if this host does not own the shard or the request times out.
    pub async fn block_reason(&self, shard: ShardId, message: MessageEntry) -> Option<BlockReason> {
        let shard = self.shards.get(usize::from(shard.0))?;
        shard.request(|reply| ShardRequest::BlockReason(Box::new(message), reply)).await
    }

    /// Creates a checkpoint of `shard` immediately.
    pub async fn checkpoint(&self, shard: ShardId) -> CheckpointOutcome {
        let Some(shard) = self.shards.get(usize::from(shard.0)) else { return CheckpointOutcome::NotOwner };
        let Some(session) = shard.status.request_sender() else { return CheckpointOutcome::NotOwner };
        let (reply, response) = oneshot::channel();
        if session.try_send(ShardRequest::Checkpoint(reply)).is_err() {
            return CheckpointOutcome::Failed(CheckpointFailure::new(CheckpointError::RequestQueueFull));
        }
        match tokio::time::timeout_at(env::deadline(CHECKPOINT_REQUEST_TIMEOUT), response).await {
            Ok(Ok(Ok(row))) => CheckpointOutcome::Created(row),
            Ok(Ok(Err(error))) => CheckpointOutcome::Failed(error),
            Ok(Err(_closed)) => CheckpointOutcome::NotOwner,
            Err(_elapsed) => CheckpointOutcome::InProgress,
        }
    }

    /// Asks the other hosts to take this one's shards. Returns for how long it should still serve them, or `None` if
    /// there are no other hosts. They learn of it only with their next heartbeats, and nobody else would serve the
    /// shards until then.
    pub fn give_notice(&self) -> Option<Duration> {
        self.leaving.cancel();
        let has_peers = self.store.shards().subscribe_hosts().borrow().len() > 1;
        has_peers.then(|| placement::notice_period(self.lease))
    }

    /// Returns `true` if this host has given notice, and another is there to take its shards.
    pub fn is_relieved(&self) -> bool {
        self.leaving.is_cancelled() && self.placement.is_empty()
    }

    /// Waits until the attempts of a stopped timeline have their outcomes, and it has written its last heartbeat.
    pub async fn drained(&self) {
        self.placement.clone().ended().await;
    }

    /// Waits until every actor has flushed its index and released its lease. Attempts may still be in flight.
    pub async fn stopped(&self) {
        for shard in self.shards.iter() {
            let mut done = shard.done.clone();
            while done.changed().await.is_ok() {}
        }
        self.evidence.flush().await;
    }
}

impl ShardHandle {
    /// Sends a request to the session. Returns `None` if there is no session, its queue is full or it times out.
    async fn request<A>(&self, make_request: impl FnOnce(oneshot::Sender<A>) -> ShardRequest) -> Option<A> {
        let session = self.status.request_sender()?;
        let (reply, response) = oneshot::channel();
        session.try_send(make_request(reply)).ok()?;
        tokio::time::timeout(REQUEST_TIMEOUT, response).await.ok()?.ok()
    }
}

/// Explains to an operator why delivery is suspended while `resource` is exhausted, and what to do.
fn describe_exhaustion(resource: Resource) -> Finding {
    let (cause, remedy) = match resource {
        Resource::Disk => ("the disk that holds `timeline/` is full", "free space on it"),
        Resource::Descriptors => ("the host has run out of file descriptors", "raise `ulimit -n`"),
        Resource::Channels => ("too many connections to destinations are open", "see `forebay lane show`"),
        Resource::Index => ("a shard's index cannot keep up with its writes", "check the speed of the disk"),
        Resource::UnrecordedAttempts => ("too many attempts have no recorded outcome", "check the database"),
        Resource::ServiceEvidence => ("the records of service gaps cannot be stored", "check the database"),
    };
    let severity = if resource == Resource::Disk { Severity::Critical } else { Severity::Failure };
    Finding::new("backpressure", severity, format_args!("delivery is suspended: {cause}")).with_remedy(remedy)
}

/// Builds the plan by which each shard divides its thread between kinds of work, such as claiming and expiry. Their
/// queues are limited to one shard's share of the memory budget.
fn work_plan(options: &TimelineOptions, shards: u16) -> Result<WorkPlan, TimelineError> {
    session::plan(options.claimed_max, options.memory_bytes / usize::from(shards.max(1))).map_err(TimelineError::Limits)
}

/// Returns the number of file descriptors to set aside for `shards` shards, including object store connections.
///
/// Table files grow with the backlog and not with the number of shards. Beyond this budget, backpressure applies.
pub fn descriptors_max(shards: u16) -> usize {
    (usize::from(shards) * OPEN_FILES_MIN).max(OPEN_FILES_MAX.unsigned_abs() as usize) + checkpoint::CONNECTIONS_MAX
}

#[cfg(test)]
mod tests;
