//! The SQL store: Forebay's source of truth. It reaches the database through `forebay-sql`.
//!
//! The reads and writes of each subject are on one of the [`handles`], as in `store.leases().claim(..)`.
//!
//! | Module | Contents |
//! |---|---|
//! | `commit` | The writer and its transactions |
//! | `queue` | Events and WorkItems, from intake to their finish |
//! | `flows` | Journals, records and timers, and what runs do to each other |
//! | `delivery` | Messages and Delay Shards |
//! | `catalog` | Tenants, packs, resources and blobs |
//! | `operations` | Queries, checks, repairs and retention |
//!
//! All writes go through the writer, which performs group commit without a timer. It collects the requests that arrived
//! during the previous transaction, applies them in one transaction and replies once the commit is durable. Standalone
//! reads use a separate connection pool.
//!
//! The database is either a SQLite file or a *server* (PostgreSQL or the MySQL family), which several hosts can share.
//! A server can lose commits in a failover, so a read whose result the host caches must be *witnessed* (see
//! [`forebay_sql::witness`]).
//!
//! Invariants:
//! - A write method resolves only after its commit is durable (on SQLite, after the WAL is synced), or with an error
//!   that tells the caller whether to retry. Only a claim on SQLite resolves earlier, because losing it loses nothing.
//! - Every transition of a leased row checks the lease token and epoch in its predicate. A caller that has lost its
//!   lease changes nothing, and the result reports the loss.
//! - The current time is always passed in as `now`.

mod catalog;
mod commit;
mod delivery;
mod flows;
mod operations;
mod queue;

mod body;
mod error;
pub mod handles;
mod time;

#[cfg(any(test, feature = "test-util"))]
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use catalog::blobs::{BlobCatalog, BlobOrigin, BlobReservation, BlobRoom, BlobRow};
pub use catalog::connections::CONNECTION_KIND;
pub use catalog::packs::statements::RunGeneration;
pub use catalog::packs::{
    ActivateOutcome, GENERATIONS_SHOWN_MAX, Generation, GenerationStatus, InstallMode, InstallOutcome,
    ServingGeneration, StoredManifest,
};
pub use catalog::resources::{
    CREDENTIAL_KIND, ConnectionChange, REWINDS_KIND, Resource, ResourceChange, ResourceDelta, ResourceKey, ResourceOp,
    ResourceOutcome, SCHEDULES_KIND, SECRET_KIND, TENANT_KIND, TOKEN_KIND,
};
pub use commit::request_shares::RequestShares;
pub use commit::rewind::hold::HoldCursor;
pub use commit::rewind::record::RewindRecord;
pub use commit::rewind::restore::{AfterRestore, record_restore, restore};
pub use commit::transaction::emitted::SendKey;
pub use commit::transaction::feeds::{FeedSegment, FeedUpdate};
pub use commit::transaction::incidents::{IncidentKey, IncidentKind, Occurrences};
pub use commit::transaction::usage::UsageByTenant;
pub use commit::writer::commit::describe_metrics;
pub use delivery::messages::feed::FeedPage;
pub use delivery::messages::rejected::RejectedMessage;
pub use delivery::messages::send::{SendItem, SendOutcome, SendRequest};
pub use delivery::messages::sequencer::UNSEQUENCED;
pub use delivery::messages::{
    AFTER_RELEASE, Admission, AdmissionRequest, AttemptTrace, CancelOutcome, OutcomeRecord, Payload, RedriveOutcome,
    RescheduleOutcome, Resolution, ResolveOutcome,
};
pub use delivery::rate_limits::RateReservation;
pub use delivery::sharding::ShardId;
pub use delivery::shards::checkpoints::CheckpointRow;
pub use delivery::shards::destinations::{DESTINATION_KIND, DestinationChange, DestinationRow, PENDING_COUNT_MAX};
pub use delivery::shards::gates::{Backoff, ExpectedGate, GateChange, GateOrigin, GateOutcome};
pub use delivery::shards::hosts::{BlockedLane, HOSTS_MAX, Heartbeat, Membership, Presence};
pub use delivery::shards::layout::{SERVER_SHARDS_DEFAULT, SHARDS_MAX};
pub use delivery::shards::{ShardLease, ShardRow};
pub use error::StoreError;
pub use flows::cancelled_chains::CancelMode;
pub use flows::direct::{DirectAttempt, DirectOutcome};
pub use flows::journal::ReplayBasis;
pub use flows::records::change_feed::{ChangeCursor, InvalidChangeCursor};
pub use flows::run_feed::FeedOwner;
pub use flows::run_feed::reader::{
    FeedChanges, FeedItem, FollowError, InvalidRunFeedCursor, RunFeedCursor, RunFeedPage, RunFeedReader,
};
pub use flows::run_feed::streams::StreamWriter;
pub use flows::run_feed::topics::READERS_PER_RUN_MAX;
pub use flows::runs::cancel::CancelRunOutcome;
pub use flows::runs::lookup::Callback;
pub use flows::runs::truncation::JournalTail;
pub use flows::runs::waiters::RunResponse;
pub use flows::{CursorId, FlowQuery, LoadedFlows, RecordedTick, ScheduleId, ScheduleStatus, StateQuery};
use forebay_core::clock::ClockName;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_platform::semaphore::FairSemaphore;
pub use forebay_sql::backup::{
    BLOB_DIRECTORY, Backup, CopyProgress, RESTORE_DIRECTORY, Restored, StoredBlobs, backup, backup_blobs_path,
};
pub use forebay_sql::migrations::MigrationReport;
pub use forebay_sql::read_pool::PoolWaits;
use forebay_sql::read_pool::{ReadConnection, ReadPool};
use forebay_sql::row::Rows;
use forebay_sql::schema::{self, DataDir};
pub use forebay_sql::schema::{check_unlocked, is_missing};
pub use forebay_sql::server::is_empty_database;
use forebay_sql::server::{Isolation, Server};
pub use forebay_sql::timeouts::TransactionTimeouts;
pub use forebay_sql::transfer::{MoveProgress, MoveStage};
pub use forebay_sql::witness::Witness;
use forebay_sql::{Connection, Engine, FromRow, Query, query};
pub use forebay_sql::{DatabaseUrl, DatabaseUrlError};
pub use forebay_sql::{LeaseClock, SqlError, migrate};
use futures_util::future::BoxFuture;
pub use operations::audit::AuditFilter;
pub use operations::history::{HistoryRange, SeriesCounts};
pub use operations::incidents::PendingIncidents;
pub use operations::maintenance::counters::CounterMismatch;
pub use operations::maintenance::coverage::{CoverageRepair, RouteRules, RouteRulesParser};
pub use operations::maintenance::doctor::{DATABASE_LOCK_CHECK, Inspection, RepairReport, inspect, repair};
pub use operations::maintenance::reader::Reader;
pub use operations::maintenance::readiness::CoverageScan;
pub use operations::maintenance::resize::resize_shards;
pub use operations::maintenance::transfer::{Moved, move_store};
pub use operations::query::filter::{AttemptFailure, EventFilter, MessageFilter, Reach, RunFilter, RunFollower};
pub use operations::query::inspect::{EventDetail, PAGE_ROWS_MAX, Page, PageRequest, StoredMessage};
pub use operations::query::messages::is_message_cursor;
pub use operations::query::owners::RowId;
pub use operations::query::peek::{PEEK_ROWS_MAX, PeekRequest};
pub use operations::query::runs::{PendingRequest, RunCursor, RunStart, STUCK_AFTER, StoredRun};
pub use operations::query::scan::SCAN_ROWS_MAX;
pub use operations::query::stats::{ExactStats, Stats};
pub use operations::retention::generations::ClosedGenerations;
pub use operations::retention::{
    EXPIRED_COUNT_MAX, ErasureRound, ErasureSelector, HostShare, PURGE_PAGE_MIN, PurgePage, PurgeScan,
    RetentionCategory, RetentionCursor,
};
pub use operations::watchdog::Overview;
pub use operations::watchdog::messages::{MessageScan, ShardProgress, WatchedMessage};
pub use operations::watchdog::runs::{LastTick, QueueEnd, QueueProgress, RunCount, StuckRuns, WaitingCursor};
pub use queue::claim::{CLAIM_ROWS_MAX, ClaimRequest, ProcessingRows, Renewal};
pub use queue::compat::{LegacyScan, SchedulerLease};
pub use queue::drain::{DRAIN_ROWS_MAX, DrainTarget, TimerForecast};
pub use queue::enqueue::{EnqueueCounts, EnqueueOutcome, NewEvent, SignalReceiver, Webhook, WebhookKind};
pub use queue::finish::{
    AttemptOutcome, Continuation, Disposition, Finish, FinishAuthority, FinishOutcome, SuccessorLease,
};
pub use queue::followers::Follower;
pub use queue::moves::{MoveOutcome, RunMove};
pub use queue::parked::{AccountEvents, PARKED_PAGE_MAX, ParkOutcome, ParkRequest, ParkedAccount, ParkedEvent};
pub use queue::postponements::PostponedRuns;
pub use queue::replay::{Replay, ReplayCheck, ReplayOutcome};
pub use queue::shares::TenantShares;
pub use queue::survey::{QueueState, Survey};
pub use queue::sweep::{Sweep, SweepCursor};
pub use queue::unfinished::UnfinishedRun;
pub use time::{DatabaseTime, StoreTime};
use tokio::sync::{Notify, broadcast, watch};
use tokio::time::timeout_at;

use self::commit::monitor::Monitor;
use self::commit::rewind::RewindGuard;
use self::commit::writer::connection::WriterConnection;
use self::commit::writer::durability::Notifiers;
use self::commit::writer::{self, Writer, WriterDeps};
use self::commit::{request_shares, transaction, writes};
use self::delivery::shards;
use self::operations::{health, maintenance};

/// Location and resource limits of a [`Store`].
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// Data directory. Contains `forebay.sqlite` unless `database_url` is set.
    pub data: PathBuf,
    /// URL of a database server shared with other hosts. `None` selects SQLite.
    pub database_url: Option<DatabaseUrl>,
    /// Clock used for leases on a shared database.
    pub lease_clock: LeaseClock,
    /// Number of Delay Shards. `None` accepts the stored number, or creates the default for the engine.
    pub shards: Option<u16>,
    /// Maximum number of webhooks queued for the writer.
    pub queue_requests_max: usize,
    /// Maximum total body size of the webhooks queued for the writer.
    pub queue_bytes_max: usize,
    /// Number of connections that store webhooks on a shared database. As many again store the results of runs.
    pub writers: u32,
    /// Size of the read pool.
    pub read_connections: u32,
    /// Timeout for acquiring a read connection. Message reads get the same amount again for the query.
    pub read_timeout: Duration,
    /// Transaction timeouts on a shared database.
    pub timeouts: TransactionTimeouts,
}

/// Returns the most connections that a store opens to a server, given [`StoreOptions::writers`] and
/// [`StoreOptions::read_connections`]. The periodic check of the primary briefly opens one more, and PostgreSQL's
/// monitor keeps another.
pub fn connections_max(writers: u32, read_connections: u32) -> u32 {
    read_connections + forebay_sql::read_pool::RESERVED_CONNECTIONS + writer::class::connections_max(writers)
}

/// Returns the most file descriptors that connections use on any engine, given [`StoreOptions::writers`] and
/// [`StoreOptions::read_connections`].
pub fn descriptors_max(writers: u32, read_connections: u32) -> usize {
    // The other two are those of the check of the primary and of PostgreSQL's monitor.
    let server = connections_max(writers, read_connections) + 2;
    let pooled = read_connections + forebay_sql::read_pool::RESERVED_CONNECTIONS;
    // Each read connection, the writer and the checkpointer open the database and the WAL. The shared-memory file and
    // the descriptor for syncing exist once.
    let sqlite = 2 * (pooled + 2) + 2;
    sqlite.max(server) as usize
}

/// A cloneable handle to the store. Dropping the last clone finishes queued writes and closes the store.
#[derive(Clone)]
pub struct Store {
    writer: Arc<Writer>,
    read_pool: Arc<ReadPool>,
    /// Has the witness, and saves it in the data directory for the next start.
    guard: Arc<RewindGuard>,
    shards: u16,
    lease_clock: LeaseClock,
    env: Env,
    /// An attempt to send a request that began before this time has probably died with the previous process.
    opened_at: Timestamp,
    /// See [`Format0::until`](handles::Format0::until).
    format_0_until: Option<Timestamp>,
    /// Notified when this host has stored a timer that is due soon, so that the task which wakes runs does not sleep
    /// past it.
    short_timers: Arc<Notify>,
    /// Notified when this host has begun to erase runs.
    erasures: Arc<Notify>,
    /// The bytes of large *finishes* (the commits of runs' results and steps) that may be queued for the writer. The
    /// limit leaves room for webhooks in each group commit.
    large_finishes: Arc<FairSemaphore>,
    room_scans: Arc<operations::retention::room::RoomScans>,
}

impl Store {
    /// Opens or creates the store, locks the data directory and applies pending migrations.
    ///
    /// # Errors
    ///
    /// Fails without making changes if another process has locked the directory, the schema is newer than this binary,
    /// the database is corrupt, or `shards` differs from the stored count.
    pub async fn open(options: StoreOptions, env: Env) -> Result<Self, StoreError> {
        let dir = DataDir::lock(&options.data)?;
        let store = match &options.database_url {
            Some(url) => Self::open_server(dir, url, &options, env).await?,
            None => env::threaded(Box::pin(Self::open_file(dir, &options, env))).await?,
        };
        let Notifiers { activity, peers, .. } = store.writer.notifiers.clone();
        // This task notices when the database is not changing, so that services can poll less often.
        store.writer.spawn("store-activity", activity.run(peers, store.env.clone()));
        store.format_1().convert().await?;
        // The database may have been rewound while this host was stopped.
        store.rewinds().check_saved_witness().await?;
        store.rewinds().check_for_backup().await?;
        Ok(store)
    }

    async fn open_file(dir: DataDir, options: &StoreOptions, env: Env) -> Result<Self, StoreError> {
        let mut connection = schema::open(&dir).await?;
        let shards = shards::layout::open(&mut connection.connection(), options.shards).await?;
        let format_0_until = operations::format_0::load(&mut connection.connection()).await?;
        let opened_at = env.now();
        let guard = RewindGuard::create(&mut connection.connection(), 1, options, &env).await?;
        // If the wall clock jumps, the host trusts the new time only once the store has moved all running delays by as
        // much. This makes the store responsible for that, and loads the earlier jumps.
        commit::clock_jumps::attach(&mut connection.connection(), ClockName::Host, &env).await?;
        let path = dir.database_path();
        let read_pool = ReadPool::for_file(path.clone(), options.read_connections, options.read_timeout, env.clone())?;
        let read_pool = Arc::new(read_pool);
        let writer_connection = WriterConnection::for_file(connection, &path).await?;
        let deps = WriterDeps {
            dir,
            shards,
            read_pool: Arc::clone(&read_pool),
            witness: Arc::clone(&guard.witness),
            env: env.clone(),
        };
        let writer = Arc::new(Writer::for_file(deps, writer_connection, options)?);
        let lease_clock = options.lease_clock;
        Ok(Self {
            writer,
            read_pool,
            guard,
            shards,
            lease_clock,
            env,
            large_finishes: writes::large_finishes(),
            room_scans: Arc::default(),
            opened_at,
            format_0_until,
            short_timers: Arc::default(),
            erasures: Arc::default(),
        })
    }

    async fn open_server(
        dir: DataDir,
        url: &DatabaseUrl,
        options: &StoreOptions,
        env: Env,
    ) -> Result<Self, StoreError> {
        forebay_sql::settings::require_usable(url).await?;
        let server = Server::open(url, options.timeouts).await?;
        let mut session = server.connect(Isolation::ReadCommitted).await?;
        let shards =
            maintenance::transfer::open_layout(&mut session.connection(), &options.data, options.shards).await?;
        let format_0_until = operations::format_0::load(&mut session.connection()).await?;
        let opened_at = env.now();
        // The witness has a commit number for each write connection.
        let slots = writer::class::connections_max(options.writers);
        let guard = RewindGuard::create(&mut session.connection(), slots, options, &env).await?;
        // As in `open_file`, but for the clock that the store uses. A new host cannot have seen a recent jump of the
        // database's clock itself, so it also takes over what the other hosts' heartbeats show.
        let clock = if options.lease_clock == LeaseClock::Database { ClockName::Database } else { ClockName::Host };
        commit::clock_jumps::attach(&mut session.connection(), clock, &env).await?;
        shards::hosts::inherit_clock_jump(&mut session.connection(), options.lease_clock, &env).await?;
        session.close().await;
        let server = Arc::new(server);
        let read_pool =
            Arc::new(ReadPool::for_server(&server, options.read_connections, options.read_timeout, env.clone()));
        let deps = WriterDeps {
            dir,
            shards,
            read_pool: Arc::clone(&read_pool),
            witness: Arc::clone(&guard.witness),
            env: env.clone(),
        };
        let writer = Arc::new(Writer::for_server(deps, &server, options)?);
        writer.spawn("store-primary", health::follow_primary(Arc::clone(server.primary())));
        if server.engine() == Engine::Postgres {
            // The monitor exchanges wakeups with other hosts, ends the sessions of frozen ones, and looks for old
            // snapshots that hold back vacuuming (the `horizon`).
            let monitor = Monitor {
                primary: Arc::clone(server.primary()),
                notifiers: writer.notifiers.clone(),
                horizon: Arc::clone(&writer.horizon),
                idle_timeout: options.timeouts.idle,
            };
            writer.spawn("store-monitor", monitor.run());
        }
        let lease_clock = options.lease_clock;
        let short_timers = Arc::default();
        let store = Self {
            writer,
            read_pool,
            guard,
            shards,
            lease_clock,
            env,
            large_finishes: writes::large_finishes(),
            room_scans: Arc::default(),
            opened_at,
            format_0_until,
            short_timers,
            erasures: Arc::default(),
        };
        // A counter is the sum of several rows, its *stripes*, so that connections do not contend for one. Each start
        // uses new stripes, so the old ones are merged here to bound their number.
        if let Err(error) = store.write("fold_counters", |tx| Box::pin(transaction::counter_stripes::fold(tx))).await {
            tracing::warn!(%error, "failed to fold counter stripes; the next start will try again");
        }
        Ok(store)
    }

    /// Returns `true` if other hosts may write to this database. Their commits trigger notifications here only on
    /// a direct connection to PostgreSQL, and even then some may be lost.
    pub fn is_shared(&self) -> bool {
        self.read_pool.engine().is_server()
    }

    /// Subscribes to changes to a shard's feed, and to the results of [`Messages::poll_feeds`](crate::handles::Messages::poll_feeds). Updates can be
    /// lost. Panics if the shard does not exist.
    pub fn subscribe_feed(&self, shard: ShardId) -> broadcast::Receiver<FeedUpdate> {
        self.writer.notifiers.feeds[usize::from(shard.0)].subscribe()
    }

    /// Subscribes to changes of the gates, which pause or close destinations. Notifications are only hints.
    pub fn subscribe_gates(&self) -> watch::Receiver<u64> {
        self.writer.notifiers.gates.subscribe()
    }

    /// Subscribes to changes of runtime configuration, such as tenants and credentials. Notifications are only hints.
    pub fn subscribe_resources(&self) -> watch::Receiver<u64> {
        self.writer.notifiers.resources.subscribe()
    }

    /// Checks that the database is reachable through both the read pool and the writer.
    ///
    /// # Errors
    ///
    /// A [read](StoreError#reads) or [write error](StoreError#writes), depending on which of the two fails.
    pub async fn probe(&self) -> Result<(), StoreError> {
        self.query(query!("SELECT 1 FROM shard LIMIT 1")).await?;
        self.write_urgent("probe", |_| Box::pin(async { Ok(()) })).await
    }

    /// Retires the connections to a database server. Later requests use new ones.
    ///
    /// A request in flight is not interrupted. A transaction that has yet to commit starts again. Does nothing on SQLite.
    pub fn reconnect(&self) {
        if let Some(primary) = self.read_pool.primary() {
            primary.retire();
        }
    }

    /// Finishes queued writes, checkpoints the WAL and closes the store. Subsequent calls fail.
    pub async fn close(&self) {
        // The witness is saved for the next start, except after a rewind. The host then opens a new store, to which the
        // file may already belong.
        if self.guard.witness.check().is_ok() {
            self.guard.save();
        }
        self.writer.close().await;
    }

    /// Returns `true` if no write will succeed again, because the store is closed or its database has gone back in time.
    pub fn is_closed(&self) -> bool {
        self.writer.is_closed() || *self.guard.witness.is_rewound.borrow()
    }

    /// Returns and resets the read pool's wait statistics. Intended for a single consumer.
    pub fn take_pool_waits(&self) -> PoolWaits {
        self.read_pool.take_waits()
    }

    async fn read_connection(&self) -> Result<ReadConnection, StoreError> {
        // A tenant's API request first waits for its share of the pool, so that searches cannot take every connection.
        let slot = request_shares::read_slot().await;
        Ok(self.read_pool.acquire().await?.with_slot(slot))
    }

    /// Runs `queries` on a connection of the read pool, unless there are none.
    fn query(&self, queries: impl IntoIterator<Item = Query>) -> BoxFuture<'_, Result<Rows, StoreError>> {
        let queries = Vec::from_iter(queries);
        Box::pin(async move {
            if queries.is_empty() {
                return Ok(Rows::default());
            }
            Ok(self.read_connection().await?.connection().query(queries).await?)
        })
    }

    /// Like [`Store::query`], but decodes all rows as `T`.
    fn query_all<T: FromRow<M>, M: 'static>(
        &self,
        queries: impl IntoIterator<Item = Query>,
    ) -> BoxFuture<'_, Result<Vec<T>, StoreError>> {
        let rows = self.query(queries);
        Box::pin(async move { Ok(rows.await?.all(T::from_row)?) })
    }

    /// Like [`Store::query`], but decodes the first row as `T`, if there is one.
    async fn query_optional<T: FromRow<M>, M: 'static>(&self, query: Query) -> Result<Option<T>, StoreError> {
        Ok(self.query(query).await?.optional(T::from_row)?)
    }

    /// Like [`Store::query_optional`], but fails if there is no row.
    async fn query_one<T: FromRow<M>, M: 'static>(&self, query: Query) -> Result<T, StoreError> {
        Ok(self.query(query).await?.one(T::from_row)?)
    }

    /// Runs a latency-sensitive read on a reserved connection, which is closed if it times out. An unresponsive server
    /// would otherwise block the caller until TCP gives up.
    async fn read_with_timeout<T>(
        &self,
        operation: &'static str,
        read: impl AsyncFnOnce(&mut Connection<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let query = async {
            let mut pooled = self.read_pool.acquire_reserved().await?;
            read(&mut pooled.connection()).await
        };
        let on_timeout = |_| Err(StoreError::Unavailable("database read timed out".to_owned()));
        // Allow one timeout for acquiring the connection and one for the query.
        let result = timeout_at(env::deadline(2 * self.read_pool.timeout()), query).await.unwrap_or_else(on_timeout);
        self.writer.health.record(operation, result.as_ref().err());
        result
    }

    /// Like [`Store::read_with_timeout`], but also waits until the data is durable. On SQLite, a read can see commits
    /// that have not been synced, and a shard's index that was built from them could be ahead of the store after a
    /// power failure.
    async fn read_durable<T>(
        &self,
        operation: &'static str,
        read: impl AsyncFnOnce(&mut Connection<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let result = self.read_with_timeout(operation, read).await?;
        self.writer.wait_durable().await?;
        Ok(result)
    }
}
