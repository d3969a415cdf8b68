//! The group-commit writer: one bounded queue per [`WriteClass`], and the tasks that consume them.
//!
//! Every write of a host is submitted here. A task takes the requests that have accumulated, applies this *group* in
//! one transaction, and replies to each caller once the commit is durable.
//!
//! On SQLite a single task serves all queues by priority. On a server, each class has its own tasks and connections, so
//! several transactions are in flight and a class that is slow or blocked delays no other.
//!
//! A request sees the effects of every request that was answered before it was submitted. Requests that await their
//! replies at the same time may commit in any order.
//!
//! Committing each request by itself would cap throughput at the rate of syncs, and a batching timer would add latency
//! on an idle host. Groups are bounded, because a large one delays all its members.

pub(crate) mod class;
pub(crate) mod commit;
pub(crate) mod connection;
pub(crate) mod durability;
#[cfg(any(test, feature = "test-util"))]
pub(crate) mod faults;
pub(crate) mod operation;
mod queue;
pub(crate) mod requests;
mod task;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use forebay_core::lanes::ShardEpoch;
use forebay_core::model::names::DestinationName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env::{self, Env};
use forebay_sql::gauges::Level;
use forebay_sql::horizon::Horizon;
use forebay_sql::read_pool::ReadPool;
use forebay_sql::schema::DataDir;
use forebay_sql::sequences::Sequences;
use forebay_sql::server::Server;
use forebay_sql::sync_failure::SyncFailure;
use forebay_sql::wal_checkpoint::{self, Truncator};
use forebay_sql::witness::{LiveWitness, WitnessSlot};
use futures_util::FutureExt as _;
use strum::VariantArray as _;
use tokio::sync::{Mutex, Semaphore, watch};

use self::class::WriteClass;
use self::connection::{Connector, WriterConnection};
use self::durability::{Durability, Notifiers, SyncBarrier};
#[cfg(any(test, feature = "test-util"))]
use self::faults::FaultInjector;
use self::queue::{Inbox, Queue};
use self::requests::{Reply, Request};
use self::task::{Task, TaskDeps};
use crate::StoreOptions;
use crate::commit::outages::Outages;
use crate::commit::request_shares;
use crate::commit::transaction::counter_stripes;
use crate::delivery::sharding::Partitions;
use crate::error::StoreError;
use crate::operations::health::Health;
use crate::operations::retention::HostShare;
use crate::queue::contention::{Attempt, Attempted};
use crate::queue::enqueue::{EncodedWebhook, EnqueueOutcome};

/// Capacity of each queue except intake's. When it is full, senders wait in FIFO order.
const QUEUED_REQUESTS_MAX: usize = 1_024;

/// Handle for submitting requests to the writer tasks.
pub(crate) struct Writer {
    /// Indexed by [`WriteClass`].
    queues: Vec<Queue>,
    /// Set to stop the tasks, each of which holds a receiver until it has exited.
    closing: watch::Sender<bool>,
    queued_bytes: Level,
    /// Limits the total size of the webhooks that are queued or being committed.
    bytes: Arc<Semaphore>,
    bytes_max: u32,
    pub(crate) notifiers: Notifiers,
    /// What decides the shard of a new message.
    pub(crate) partitions: watch::Sender<Partitions>,
    /// The tenants' states and quotas, by which writes refuse or postpone work.
    pub(crate) tenants: watch::Sender<TenantDirectory>,
    /// Where the application is told of changes to runs and connections, if anywhere.
    pub(crate) notification_destination: watch::Sender<Option<DestinationName>>,
    /// This host's place among the live hosts, which divide the deletion of expired rows between them.
    pub(crate) host_share: parking_lot::Mutex<HostShare>,
    /// [`Membership::confirmed_epochs`](crate::Membership::confirmed_epochs), as of the latest heartbeat. These are the
    /// shard leases under which other live hosts may still have requests in flight.
    pub(crate) peer_epochs: parking_lot::Mutex<BTreeSet<ShardEpoch>>,
    intake_count: AtomicU64,
    pub(crate) health: Health,
    outages: Outages,
    /// Raised while SQLite's WAL stays too large, as when a long read keeps it from restarting.
    pub(crate) wal_alarm: wal_checkpoint::Alarm,
    /// Set once an `fsync` has failed inside SQLite, after which no commit counts as durable.
    pub(crate) sync_failure: SyncFailure,
    /// Tracks the old snapshot, if any, that keeps PostgreSQL from removing dead row versions.
    pub(crate) horizon: Arc<Horizon>,
    /// SQLite only.
    barrier: Option<SyncBarrier>,
    /// SQLite only.
    truncator: Option<Arc<Truncator>>,
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) faults: FaultInjector,
}

/// Dependencies of a [`Writer`].
pub(crate) struct WriterDeps {
    pub(crate) dir: DataDir,
    pub(crate) shards: u16,
    pub(crate) read_pool: Arc<ReadPool>,
    /// The numbers of this host's latest commits, by which it notices if the database loses some. Each write connection
    /// records its own in a separate row, called its *slot*.
    pub(crate) witness: Arc<LiveWitness>,
    pub(crate) env: Env,
}

impl Writer {
    /// Starts the single SQLite writer task on a connection to a migrated database.
    pub(crate) fn for_file(
        deps: WriterDeps,
        connection: WriterConnection,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let mut writer = Self::new(&deps, options);
        let inbox = writer.add_queues(WriteClass::VARIANTS, options);
        let durability = Durability::start(
            writer.notifiers.clone(),
            writer.sync_failure.clone(),
            deps.env.clock.clone(),
            #[cfg(any(test, feature = "test-util"))]
            writer.faults.clone(),
        )?;
        writer.barrier = Some(durability.barrier());
        writer.truncator = Some(Arc::new(Truncator::new(deps.dir.database_path(), writer.sync_failure.clone())));
        let connector = Connector::File(deps.dir.database_path());
        let task = Task::new(writer.task_deps(deps, connector, options), 0, Level::in_use("writer", 1));
        task::start(vec![(task.for_file(connection, durability), inbox)], writer.closing.subscribe())?;
        Ok(writer)
    }

    /// Starts the tasks of every class. They connect lazily.
    pub(crate) fn for_server(
        deps: WriterDeps,
        server: &Arc<Server>,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let mut writer = Self::new(&deps, options);
        let sequences = Sequences::default();
        let connector = |class| Connector::Server(Arc::clone(server), class, sequences.clone());
        let deps = writer.task_deps(deps, connector(WriteClass::Lease), options);
        let mut tasks = Vec::new();
        let mut slot = 0;
        // A counter is the sum of several rows, called stripes. Each task gets one of its own, so that no transaction
        // waits for another's counter row. The random start keeps them apart from those of other hosts.
        let mut stripe = counter_stripes::random(&deps.env);
        for &class in WriteClass::VARIANTS {
            let inbox = writer.add_queues(&[class], options);
            let connections = class.connections(options.writers);
            let in_use = Level::in_use(class.as_str(), connections);
            for _ in 0..connections {
                stripe += 1;
                let witness = WitnessSlot { slot, ..deps.witness.clone() };
                slot += 1;
                let deps = TaskDeps { connector: connector(class), witness, ..deps.clone() };
                tasks.push((Task::new(deps, stripe, in_use.clone()), Arc::clone(&inbox)));
            }
        }
        task::start(tasks, writer.closing.subscribe())?;
        Ok(writer)
    }

    /// Creates the queues of `classes` and returns the inbox that receives from them.
    fn add_queues(&mut self, classes: &[WriteClass], options: &StoreOptions) -> Arc<Mutex<Inbox>> {
        let mut inbox = Inbox::default();
        for &class in classes {
            let capacity = if class == WriteClass::Intake { options.queue_requests_max } else { QUEUED_REQUESTS_MAX };
            self.queues.push(inbox.add(class, capacity));
        }
        Arc::new(Mutex::new(inbox))
    }

    fn new(deps: &WriterDeps, options: &StoreOptions) -> Self {
        let bytes_max = u32::try_from(options.queue_bytes_max).unwrap_or(u32::MAX);
        let bytes = Arc::new(Semaphore::new(usize::try_from(bytes_max).unwrap_or(usize::MAX)));
        Self {
            queues: Vec::new(),
            closing: watch::Sender::new(false),
            queued_bytes: Level::queue_bytes(),
            bytes,
            bytes_max,
            notifiers: Notifiers::new(deps.shards, Arc::clone(&deps.env.clock)),
            host_share: HostShare::ALL.into(),
            peer_epochs: parking_lot::Mutex::default(),
            intake_count: AtomicU64::default(),
            health: Health::new(deps.env.clone()),
            outages: Outages::new(deps.env.clone()),
            partitions: watch::Sender::default(),
            tenants: watch::Sender::default(),
            notification_destination: watch::Sender::default(),
            wal_alarm: wal_checkpoint::Alarm::default(),
            sync_failure: SyncFailure::default(),
            horizon: Arc::new(Horizon::new(deps.env.clone())),
            barrier: None,
            truncator: None,
            #[cfg(any(test, feature = "test-util"))]
            faults: FaultInjector::default(),
        }
    }

    fn task_deps(&self, deps: WriterDeps, connector: Connector, options: &StoreOptions) -> TaskDeps {
        TaskDeps {
            _dir: Arc::new(deps.dir),
            connector,
            witness: WitnessSlot { witness: deps.witness, slot: 0 },
            lease_clock: options.lease_clock,
            timeouts: options.timeouts,
            shard_count: deps.shards,
            partitions: self.partitions.subscribe(),
            tenants: self.tenants.subscribe(),
            notification_destination: self.notification_destination.subscribe(),
            outages: self.outages.clone(),
            read_pool: deps.read_pool,
            notifiers: self.notifiers.clone(),
            wal_alarm: self.wal_alarm.clone(),
            truncator: self.truncator.clone(),
            sync_failure: self.sync_failure.clone(),
            env: deps.env,
            #[cfg(any(test, feature = "test-util"))]
            faults: self.faults.clone(),
        }
    }

    /// Submits a webhook and waits for the result. Fails with [`StoreError::Busy`] if the queue is full.
    ///
    /// The result can also be that the webhook was deferred, because another transaction had locked a queue of runs
    /// that it joins. The caller then submits the returned attempt.
    pub(crate) async fn enqueue(
        &self,
        attempt: Attempt<EncodedWebhook>,
    ) -> Result<Attempted<EncodedWebhook, EnqueueOutcome>, StoreError> {
        // A webhook larger than the byte limit is accepted when the queue is otherwise empty.
        let bytes = u32::try_from(attempt.request.webhook.bytes()).unwrap_or(u32::MAX).min(self.bytes_max);
        let permit = Arc::clone(&self.bytes).try_acquire_many_owned(bytes);
        let permit = permit.map_err(|_| StoreError::Busy { queue: "bytes" })?;
        let (reply, response) = Reply::channel(Some(permit));
        let _queued = self.queued_bytes.raise(bytes);
        let request = Request::Enqueue(attempt, reply);
        self.intake_count.fetch_add(1, Ordering::Relaxed);
        self.queue(request.class()).try_send(request)?;
        let result = response.await.unwrap_or_else(|_| Err(no_reply_error()));
        // Failed writes make the host's readiness check fail. A sender must not be able to cause that with the content
        // of its requests, so those errors are left out.
        if !matches!(result, Err(StoreError::Unstorable(_) | StoreError::InvalidState(_))) {
            self.health.record("enqueue", result.as_ref().err());
        }
        result
    }

    fn queue(&self, class: WriteClass) -> &Queue {
        &self.queues[class as usize]
    }

    /// Returns the number of webhooks and sends that have been submitted. Retention paces itself by whether it grows.
    pub(crate) fn intake_count(&self) -> u64 {
        self.intake_count.load(Ordering::Relaxed)
    }

    /// Returns the number of queued requests in all classes but intake.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn queued_requests(&self) -> usize {
        self.queues[..WriteClass::Intake as usize].iter().map(Queue::len).sum()
    }

    /// Returns the length of the webhook queue.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn queued_webhooks(&self) -> usize {
        self.queue(WriteClass::Intake).len()
    }

    /// Submits any request but a webhook and waits for the result. Also waits if the queue is full.
    pub(crate) async fn submit<Q, A>(&self, variant: fn(Q, Reply<A>) -> Request, request: Q) -> Result<A, StoreError> {
        let (reply, response) = Reply::channel(None);
        let request = variant(request, reply);
        let operation = request.name();
        if request.class() == WriteClass::Intake {
            self.intake_count.fetch_add(1, Ordering::Relaxed);
        }
        // If these writes fail or stall, leases expire through no fault of their runs. `outages` remembers that, so
        // that those runs are not suspected of having crashed a host.
        let watched = matches!(request, Request::Heartbeat(..) | Request::Renew(..)).then(|| self.outages.watch());
        // A write for a tenant's API request waits for its share of the queues. Other writes pass at once.
        let _share = request_shares::write_share(request.rows()).await;
        self.queue(request.class()).send(request).await?;
        let result = response.await.unwrap_or_else(|_| Err(no_reply_error()));
        if let Some(watched) = watched {
            watched.end(result.as_ref().err());
        }
        self.health.record(operation, result.as_ref().err());
        result
    }

    /// Waits until every commit that a read may have seen is durable.
    pub(crate) async fn wait_durable(&self) -> Result<(), StoreError> {
        match &self.barrier {
            Some(barrier) => barrier.wait().await,
            None => Ok(()),
        }
    }

    /// On SQLite, removes what has been deleted so far from the database's files. Returns `false` if a long read
    /// still needs it.
    pub(crate) async fn overwrite_deleted(&self) -> Result<bool, StoreError> {
        match &self.truncator {
            Some(truncator) => Ok(truncator.truncate().await?),
            None => Ok(true),
        }
    }

    /// Runs `task` in the background until the writer is closed or dropped.
    pub(crate) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let mut closing = self.closing.subscribe();
        env::spawn(name, async move {
            tokio::select! {
                () = task => {}
                () = closing.wait_for(|closing| *closing).map(drop) => {}
            }
        });
    }

    /// Finishes queued requests and stops the tasks.
    pub(crate) async fn close(&self) {
        self.closing.send_replace(true);
        self.closing.closed().await;
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.closing.borrow()
    }
}

fn no_reply_error() -> StoreError {
    StoreError::Unknown("the writer stopped before replying".to_owned())
}
