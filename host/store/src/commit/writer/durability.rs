//! Pipelined WAL syncing for SQLite.
//!
//! With `synchronous=FULL`, SQLite syncs during the commit and the writer spends a third of its time waiting for the
//! disk. This module gives the same guarantee without blocking the writer: a commit only writes the WAL, and a
//! dedicated thread syncs it and then sends the replies. Commits that arrive in the meantime share the next sync.
//!
//! Database servers make commits durable themselves, so their replies are sent immediately.
//!
//! Invariants:
//! - No reply or notification is sent until the WAL is on disk up to and including its commit. Recovery replays a
//!   prefix of the WAL, so all earlier commits are durable too.
//! - The exception is the start of work. It is announced and claimed without waiting, so that a pack's code runs while
//!   its Event is being synced. Whatever that code causes needs a later commit, whose sync covers both. A pack's batch
//!   reads are the only requests that are sent without one, so `Leases::sync_claims` is called before them.
//! - After a failed sync, the page cache may differ from the disk. All writes then fail until the store is reopened.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use forebay_core::model::ids::HostId;
use forebay_core::model::ids::WorkItemId;
use forebay_platform::env::{Clock, Driver, spawn_thread};
use forebay_sql::file_identity::FileIdentity;
use forebay_sql::schema;
use forebay_sql::sync_failure::SyncFailure;
use forebay_sql::witness::PendingCommit;
use metrics::{Histogram, Unit, describe_histogram, histogram};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

#[cfg(any(test, feature = "test-util"))]
use super::faults::FaultInjector;
use super::requests::Group;
use crate::commit::activity::Activity;
use crate::commit::transaction::feeds::{FeedUpdate, FeedUpdates};
use crate::commit::transaction::milestone::Milestone;
use crate::commit::wakeups::{Peers, Wakeup};
use crate::delivery::sharding::ShardId;
use crate::error::StoreError;
use crate::flows::run_feed::streams::LiveStreams;
use crate::flows::run_feed::topics::Topics;
use crate::flows::runs::waiters::Waiters;
use crate::queue::survey::{ChangedWork, WorkSignals};

const SYNC_SECONDS: &str = "forebay_store_sync_seconds";

/// Maximum number of transactions queued for a sync before the writer blocks.
const UNSYNCED_MAX: usize = 4;

/// Number of feed updates that a subscriber may fall behind before it has to read the database.
const FEED_UPDATES_MAX: usize = 16;

/// Best-effort change notifications, sent after a commit.
#[derive(Clone)]
pub(crate) struct Notifiers {
    /// Signalled when work may have become claimable.
    pub(crate) work: Arc<WorkSignals>,
    /// Updates of each shard's feed.
    pub(crate) feeds: Arc<[broadcast::Sender<FeedUpdate>]>,
    /// Signalled when a gate has changed.
    pub(crate) gates: watch::Sender<u64>,
    /// Signalled when a resource has changed.
    pub(crate) resources: watch::Sender<u64>,
    /// The live hosts, as of this host's latest heartbeat.
    pub(crate) hosts: watch::Sender<Vec<HostId>>,
    /// The callers that wait for runs.
    pub(crate) runs: Arc<Waiters>,
    /// The readers of runs' feeds.
    pub(crate) topics: Arc<Topics>,
    /// The text that those readers can have before it is stored.
    pub(crate) streams: Arc<LiveStreams>,
    /// The subscribers on other hosts.
    pub(crate) peers: Arc<Peers>,
    /// The services that poll.
    pub(crate) activity: Arc<Activity>,
}

impl Notifiers {
    pub(crate) fn new(shards: u16, clock: Arc<dyn Clock>) -> Self {
        let feeds = (0..shards).map(|_| broadcast::Sender::new(FEED_UPDATES_MAX)).collect();
        let work = Arc::default();
        let [gates, resources] = std::array::from_fn(|_| watch::Sender::new(0));
        let hosts = watch::Sender::default();
        let topics = Arc::new(Topics::new(Arc::clone(&clock)));
        let runs = Arc::new(Waiters::new(clock));
        Self {
            work,
            feeds,
            gates,
            resources,
            hosts,
            runs,
            topics,
            streams: Arc::default(),
            peers: Arc::default(),
            activity: Arc::default(),
        }
    }

    /// Returns `true` if the shard's feed has a subscriber.
    pub(crate) fn notify_feed(&self, shard: ShardId, update: FeedUpdate) -> bool {
        self.feeds.get(usize::from(shard.0)).is_some_and(|feed| feed.send(update).is_ok())
    }

    /// Signals the subscribers on this host.
    pub(crate) fn wake(&self, wakeup: Wakeup) {
        let sender = match wakeup {
            Wakeup::Change => return self.activity.notice(),
            Wakeup::Work => return self.work.announce(),
            Wakeup::Gates => &self.gates,
            Wakeup::Resources => &self.resources,
            Wakeup::Feed(shard) => {
                self.notify_feed(shard, FeedUpdate::Changed);
                return;
            }
        };
        sender.send_modify(|changes| *changes += 1);
    }

    fn notify(&self, changes: &Changes) {
        if changes.any {
            self.activity.record_change();
        }
        self.runs.wake(&changes.milestones);
        self.topics.poll_soon(changes.milestones.iter().map(|(run, _)| *run));
        for (shard, update) in changes.feeds.iter() {
            // Only the owner of a shard subscribes to its feed. Without a subscriber here, it may be another host.
            if !self.notify_feed(*shard, update.clone()) {
                self.peers.wake(Wakeup::Feed(*shard));
            }
        }
        if let Some(work) = &changes.work {
            self.work.record(work);
        }
        // Other hosts are told of ready runs only if this host does not soon claim as many itself, so `peers` keeps the
        // balance of both.
        if changes.ready_rows < 0 {
            self.peers.remove_ready(changes.ready_rows.unsigned_abs());
        }
        if changes.work.is_some() && changes.ready_rows > 0 {
            self.peers.add_ready(changes.ready_rows.unsigned_abs());
        } else if changes.work.is_some() {
            // Rows have been delayed or moved, which no claim of this host would show.
            self.peers.wake(Wakeup::Work);
        }
        if changes.gates {
            self.wake(Wakeup::Gates);
            self.peers.wake(Wakeup::Gates);
        }
        if changes.resources {
            self.wake(Wakeup::Resources);
            self.peers.wake(Wakeup::Resources);
        }
    }
}

/// The [`Notifiers`] to signal when a transaction commits.
#[derive(Debug)]
pub(crate) struct Changes {
    /// The commit to add to the store's witness. It is added only once it is durable, so that a power failure does not
    /// look like a rewind.
    pub(crate) commit: Option<PendingCommit>,
    /// Whether the transaction wrote more than the upkeep that an idle host does too, such as heartbeats. If so, the
    /// services that have slowed down their polls speed up again.
    pub(crate) any: bool,
    pub(crate) work: Option<ChangedWork>,
    /// The change in the number of ready WorkItems.
    pub(crate) ready_rows: i64,
    /// The runs that have responded or ended, for which callers may be waiting.
    pub(crate) milestones: Vec<(WorkItemId, Milestone)>,
    pub(crate) feeds: FeedUpdates,
    pub(crate) gates: bool,
    pub(crate) resources: bool,
}

/// A committed or failed transaction whose callers are waiting for their replies.
pub(crate) struct Completion {
    pub(crate) group: Group,
    pub(crate) outcome: Result<Changes, StoreError>,
    /// The WAL to sync before replying to a successful commit. SQLite only.
    pub(crate) wal: Option<Arc<WalFile>>,
}

impl Completion {
    /// Announces claimable work and answers the claims, ahead of the sync. Claims alone need no sync.
    pub(crate) fn release_work(&mut self, notifiers: &Notifiers) {
        let Ok(changes) = &mut self.outcome else { return };
        if let Some(work) = changes.work.take() {
            notifiers.work.record(&work);
        }
        self.group.reply_to_claims();
        if self.group.len() == 0 && changes.commit.is_none() {
            self.wal = None;
        }
    }

    pub(crate) fn reply(self, notifiers: &Notifiers) {
        if let Ok(changes) = &self.outcome {
            if let Some(commit) = &changes.commit {
                commit.confirm();
            }
            // Notify first, so that the notification is visible to a caller when it wakes up.
            notifiers.notify(changes);
        } else {
            // The services must poll after a failure too. The commit may have taken effect, and during an outage their
            // failing polls are what makes the host report that it is not ready.
            notifiers.activity.record_change();
            if matches!(self.outcome, Err(StoreError::Unknown(_))) {
                // The commit may have made runs claimable. Schedulers poll much less often than the other services, so
                // they are woken.
                notifiers.work.record(&ChangedWork::Anywhere);
            }
        }
        self.group.reply(&self.outcome.map(|_| ()));
    }
}

/// Handle to the WAL file of an open write connection.
pub(crate) struct WalFile {
    path: PathBuf,
    file: File,
    identity: FileIdentity,
}

impl WalFile {
    /// Opens the WAL of an open database. A second descriptor is safe, because SQLite locks the database file and not
    /// the WAL.
    pub(crate) fn open(database: &Path) -> io::Result<Self> {
        let path = schema::wal_path(database);
        let file = File::options().read(true).write(true).open(&path)?;
        let identity = FileIdentity::from_path(&path)?;
        Ok(Self { path, file, identity })
    }

    /// Flushes the WAL to disk and verifies that it is still in place. On macOS, `sync_data` uses `F_FULLFSYNC`.
    fn sync(&self) -> Result<(), SyncError> {
        self.file.sync_data().map_err(SyncError::Failed)?;
        match FileIdentity::from_path(&self.path) {
            Ok(identity) if identity == self.identity => Ok(()),
            Ok(_) | Err(_) => Err(SyncError::Moved),
        }
    }
}

enum SyncError {
    Failed(io::Error),
    /// The WAL was moved or replaced. The next connection opens whatever is at the path now.
    Moved,
}

#[derive(Clone)]
struct Progress {
    /// Number of the last transaction whose replies were sent.
    completed: u64,
    /// Set permanently once a sync has failed.
    error: Option<StoreError>,
}

/// Cloneable handle that lets a read wait until the data it has seen is durable.
#[derive(Clone)]
pub(crate) struct SyncBarrier {
    /// Number of the last transaction that may be visible to reads.
    visible: Arc<AtomicU64>,
    progress: watch::Receiver<Progress>,
}

impl SyncBarrier {
    /// Waits until every transaction that may currently be visible is durable. Fails if a sync has failed.
    pub(crate) async fn wait(&self) -> Result<(), StoreError> {
        let visible = self.visible.load(Ordering::Acquire);
        let mut progress = self.progress.clone();
        let result = progress.wait_for(|progress| progress.completed >= visible || progress.error.is_some()).await;
        match result.as_deref() {
            Ok(Progress { error: Some(error), .. }) => Err(error.clone()),
            // A closed channel means that the sync thread exited after processing every commit.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// The writer's handle to the sync thread.
pub(crate) struct Durability {
    queue: mpsc::Sender<Completion>,
    barrier: SyncBarrier,
    stopped: oneshot::Receiver<()>,
}

impl Durability {
    /// Spawns the sync thread.
    pub(crate) fn start(
        notifiers: Notifiers,
        sync_failure: SyncFailure,
        clock: Arc<dyn Clock>,
        #[cfg(any(test, feature = "test-util"))] faults: FaultInjector,
    ) -> io::Result<Self> {
        let (queue, receiver) = mpsc::channel(UNSYNCED_MAX);
        let (progress, progress_rx) = watch::channel(Progress { completed: 0, error: None });
        let (stopped_tx, stopped) = oneshot::channel();
        describe_histogram!(SYNC_SECONDS, Unit::Seconds, "Duration of syncs of the SQLite WAL");
        let thread = SyncThread {
            notifiers,
            sync_failure,
            clock,
            sync_seconds: histogram!(SYNC_SECONDS),
            progress,
            last_sync: None,
            #[cfg(any(test, feature = "test-util"))]
            faults,
        };
        spawn_thread("store-sync", Driver::OwnTimers, async move {
            thread.run(receiver).await;
            // The receiver may have been dropped.
            let _ = stopped_tx.send(());
        })?;
        Ok(Self { queue, barrier: SyncBarrier { visible: Arc::default(), progress: progress_rx }, stopped })
    }

    pub(crate) fn barrier(&self) -> SyncBarrier {
        self.barrier.clone()
    }

    /// Returns an error if a failed sync has disabled writes.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        self.barrier.progress.borrow().error.clone().map_or(Ok(()), Err)
    }

    /// Registers the start of a transaction. Must be paired with [`Durability::submit`].
    pub(crate) fn begin(&self) {
        self.barrier.visible.fetch_add(1, Ordering::Release);
    }

    /// Queues a transaction, whose replies are sent once it is durable.
    pub(crate) async fn submit(&self, completion: Completion) {
        // Only fails if the thread panicked, in which case callers see their reply channels close.
        let _ = self.queue.send(completion).await;
    }

    /// Stops the thread after it has sent all pending replies.
    pub(crate) async fn stop(self) {
        drop(self.queue);
        // An error means that the thread has already exited.
        let _ = self.stopped.await;
    }
}

/// State of the sync thread.
struct SyncThread {
    notifiers: Notifiers,
    sync_failure: SyncFailure,
    clock: Arc<dyn Clock>,
    sync_seconds: Histogram,
    progress: watch::Sender<Progress>,
    /// The last WAL synced in the current batch, and the result.
    last_sync: Option<(Arc<WalFile>, Result<(), StoreError>)>,
    #[cfg(any(test, feature = "test-util"))]
    faults: FaultInjector,
}

impl SyncThread {
    async fn run(mut self, mut receiver: mpsc::Receiver<Completion>) {
        let mut batch = Vec::with_capacity(UNSYNCED_MAX);
        while receiver.recv_many(&mut batch, UNSYNCED_MAX).await > 0 {
            #[cfg(any(test, feature = "test-util"))]
            self.faults.wait_if_paused().await;
            self.last_sync = None;
            for mut transaction in batch.drain(..) {
                if let (Ok(_), Some(wal)) = (&transaction.outcome, transaction.wal.take())
                    && let Err(error) = self.sync(wal)
                {
                    transaction.outcome = Err(error);
                }
                transaction.reply(&self.notifiers);
                self.progress.send_modify(|progress| progress.completed += 1);
            }
        }
    }

    /// Syncs `wal`, at most once per batch of transactions.
    fn sync(&mut self, wal: Arc<WalFile>) -> Result<(), StoreError> {
        if let Some((last_wal, outcome)) = &self.last_sync
            && Arc::ptr_eq(last_wal, &wal)
        {
            return outcome.clone();
        }
        let start = self.clock.monotonic();
        let outcome = self.sync_now(&wal);
        self.sync_seconds.record(self.clock.monotonic() - start);
        self.last_sync = Some((wal, outcome.clone()));
        outcome
    }

    fn sync_now(&self, wal: &WalFile) -> Result<(), StoreError> {
        if let Some(error) = &self.progress.borrow().error {
            // The transaction is committed and visible, but may not survive a crash.
            return Err(StoreError::Unknown(error.to_string()));
        }
        #[cfg(any(test, feature = "test-util"))]
        let result = self.faults.take_sync_error().map_or_else(|| wal.sync(), |error| Err(SyncError::Failed(error)));
        #[cfg(not(any(test, feature = "test-util")))]
        let result = wal.sync();
        // SQLite syncs the WAL too. If that has failed, the kernel may have dropped pages although this sync succeeded.
        match result.and_then(|()| self.sync_failure.check().map_err(SyncError::Failed)) {
            Ok(()) => Ok(()),
            Err(SyncError::Moved) => Err(StoreError::Unknown("the WAL file was moved or replaced".to_owned())),
            Err(SyncError::Failed(error)) => {
                tracing::error!(%error, "WAL sync failed; writes are disabled until the host is restarted");
                let message = format!("WAL sync failed ({error}): check the disk and restart the host");
                self.progress.send_modify(|progress| progress.error = Some(StoreError::Unavailable(message.clone())));
                Err(StoreError::Unknown(message))
            }
        }
    }
}
