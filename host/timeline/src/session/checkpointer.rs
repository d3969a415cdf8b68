//! Schedules a session's checkpoints and handles their results.
//!
//! The session calls [`Checkpointer::turn`] when a checkpoint is due, requested or finished. The upload itself runs in
//! a background task.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forebay_platform::env;
use forebay_store::{CheckpointRow, ShardId, ShardLease};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::checkpoint::{CheckpointError, CheckpointFailure, CheckpointJob, Checkpoints, CreatedCheckpoint};
use crate::database::Database;
use crate::metrics::ShardMetrics;
use crate::request::{CheckpointReply, REQUESTS_MAX};

/// Delay after a failed checkpoint, unless the regular interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Checkpoint state of a session.
pub(crate) struct Checkpointer {
    checkpoints: Arc<Checkpoints>,
    /// Directory that holds the index snapshot during upload.
    staging: PathBuf,
    /// Most recent checkpoint that is recorded in SQL. An upload counts only once it is recorded there under the
    /// shard's lease, because the object store cannot refuse a former owner.
    pub(super) newest: Option<CheckpointRow>,
    /// Number of the next checkpoint within this epoch.
    next_number: u64,
    /// Monotonic time at which the next periodic checkpoint is due.
    due_at: Duration,
    /// The number of write batches that the index had committed when the last checkpoint started. If it has not grown,
    /// the index is unchanged, and needs no periodic checkpoint.
    checkpointed_batches: u64,
    /// Requests waiting for the next checkpoint. They do not join a running one, which may lack the latest changes.
    waiters: Vec<CheckpointReply>,
    running: Option<RunningCheckpoint>,
    /// The shard's task tracker, which is awaited even if the session panics.
    tasks: TaskTracker,
    stop: CancellationToken,
    _stop_guard: DropGuard,
}

/// A running checkpoint task and the requests waiting for it.
struct RunningCheckpoint {
    task: JoinHandle<Result<CreatedCheckpoint, CheckpointError>>,
    waiters: Vec<CheckpointReply>,
}

impl Checkpointer {
    /// Schedules the first periodic checkpoint one interval after the monotonic time `now`.
    pub(crate) fn new(
        checkpoints: Arc<Checkpoints>,
        staging: PathBuf,
        newest: Option<CheckpointRow>,
        now: Duration,
        tasks: TaskTracker,
    ) -> Self {
        let stop = CancellationToken::new();
        Self {
            due_at: now + checkpoints.interval.unwrap_or_default(),
            checkpoints,
            staging,
            newest,
            next_number: 1,
            checkpointed_batches: 0,
            waiters: Vec::new(),
            running: None,
            tasks,
            _stop_guard: stop.clone().drop_guard(),
            stop,
        }
    }

    /// Queues a request for an immediate checkpoint.
    pub(super) fn request(&mut self, reply: CheckpointReply) {
        if self.waiters.len() < REQUESTS_MAX {
            self.waiters.push(reply);
        } else {
            // The caller may have timed out.
            let _ = reply.send(Err(CheckpointFailure::new(CheckpointError::TooManyWaiters)));
        }
    }

    /// Returns `true` if a checkpoint has finished and its result is waiting for a turn.
    pub(super) fn is_done(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.task.is_finished())
    }

    /// Returns `true` if a checkpoint is requested or due. `batches` is the index's batch count.
    pub(super) fn should_start(&self, batches: u64, now: Duration, has_disk: bool) -> bool {
        let is_due = self.checkpoints.interval.is_some() && now >= self.due_at && batches > self.checkpointed_batches;
        let is_periodic = is_due && has_disk;
        self.running.is_none() && (is_periodic || !self.waiters.is_empty())
    }

    fn start(&mut self, lease: ShardLease, database: Arc<Database>) {
        let batches = database.batches_written();
        let job = CheckpointJob {
            lease,
            number: self.next_number,
            database,
            staging: self.staging.clone(),
            stop: self.stop.clone(),
        };
        let checkpoints = Arc::clone(&self.checkpoints);
        let task =
            env::spawn("shard checkpoint", self.tasks.track_future(async move { checkpoints.create(job).await }));
        self.running = Some(RunningCheckpoint { task, waiters: std::mem::take(&mut self.waiters) });
        self.checkpointed_batches = batches;
        self.next_number += 1;
    }

    /// Cancels any running checkpoint and waits for its task to release the index.
    pub(super) async fn shutdown(&mut self) {
        self.stop.cancel();
        if let Some(RunningCheckpoint { task, .. }) = self.running.take() {
            // The result is irrelevant: an unrecorded checkpoint is never used.
            let _ = task.await;
        }
    }

    /// Handles a finished checkpoint or starts a new one.
    pub(super) async fn turn(
        &mut self,
        lease: ShardLease,
        database: Arc<Database>,
        metrics: &ShardMetrics,
        now: Duration,
    ) {
        match self.running.take_if(|running| running.task.is_finished()) {
            Some(RunningCheckpoint { task, waiters }) => {
                let result = task.await.unwrap_or(Err(CheckpointError::Stopped));
                self.finish(result, waiters, lease.shard, metrics, now);
            }
            None => self.start(lease, database),
        }
    }

    fn finish(
        &mut self,
        result: Result<CreatedCheckpoint, CheckpointError>,
        waiters: Vec<CheckpointReply>,
        ShardId(shard): ShardId,
        metrics: &ShardMetrics,
        now: Duration,
    ) {
        let interval = self.checkpoints.interval.unwrap_or(RETRY_DELAY);
        let response = match result {
            Ok(CreatedCheckpoint { row, uploaded_bytes }) => {
                self.due_at = now + interval;
                metrics.record_checkpoint(uploaded_bytes);
                let applied = row.applied;
                let bytes = row.bytes;
                tracing::info!(shard, applied, bytes, uploaded_bytes, "shard checkpoint created");
                self.newest = Some(row.clone());
                Ok(row)
            }
            Err(error) => {
                self.due_at = now + interval.min(RETRY_DELAY);
                // Retry even if the index does not change again.
                self.checkpointed_batches = 0;
                metrics.record_checkpoint_failure();
                tracing::warn!(shard, %error, "failed to create shard checkpoint");
                Err(CheckpointFailure::new(error))
            }
        };
        for reply in waiters {
            // The caller may have timed out.
            let _ = reply.send(response.clone());
        }
    }
}
