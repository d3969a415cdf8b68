//! Background checkpointing of the SQLite WAL.
//!
//! A commit appends its pages to the WAL as *frames*, and a *checkpoint* copies them into the database file. Once all
//! are copied, the next commit *restarts* the WAL by writing at its beginning. The *writer* is the store's only
//! connection that commits.
//!
//! Commits never checkpoint. A separate task runs `PASSIVE` checkpoints on its own connection while writes continue.
//! Under steady load it never quite catches up, so the WAL would grow without bound. Once few frames remain, the task
//! asks the writer to copy the rest. That takes no longer than a large commit and lets the next commit restart the WAL.
//!
//! An open read, by this or any other process, keeps the WAL from restarting. The task therefore also watches the size
//! of the file. While that exceeds `schema::WAL_BYTES_MAX`, it keeps checkpointing even if little is written, and
//! raises an [`Alarm`]. The first restart after the read has ended cuts the file back to that size.
//!
//! A restart only overwrites the start of the file, so old row versions can remain behind it. The erasure of a tenant's
//! data therefore ends with a [`Truncator`], which empties the file.
//!
//! A `TRUNCATE` checkpoint does not serve to bound the file, because it would make the writer wait for readers.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use forebay_core::health::Finding;
use forebay_platform::env::{self, spawn};
use sqlx::sqlite::SqliteConnection;
use sqlx::{ConnectOptions, Row};
use tokio::sync::{Mutex, MutexGuard, Notify};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::error::SqlError;
use crate::schema;
use crate::sync_failure::SyncFailure;

/// Estimated bytes written between checkpoints.
const CHECKPOINT_BYTES: usize = 8 * 1024 * 1024;

/// Estimated table and index bytes written per row, excluding bodies.
const ROW_BYTES: usize = 8 * 1024;

/// Minimum WAL length for a restart, in frames of about 8 KiB.
const RESTART_FRAMES_MIN: i64 = 2_048;

/// Most frames that a checkpoint may leave for a normal restart. The writer also copies those committed since it began.
const RESTART_REMAINING_MAX: i64 = 512;

/// WAL length at which a restart is forced, however long it stalls the writer.
const WAL_FRAMES_MAX: i64 = 65_536;

/// Longest time between two looks at the size of the WAL.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which the WAL may be oversized without an alarm. A burst of writes can cause that too.
const ALARM_AFTER: Duration = Duration::from_secs(3);

/// Attempts of one truncation. Its caller tries again later.
const TRUNCATE_ATTEMPTS: u32 = 5;

/// Time for which one attempt may keep the writer waiting for readers, and the pause before the next.
const TRUNCATE_WAIT: Duration = Duration::from_millis(50);

/// The size in bytes of a WAL that has been oversized for too long, or zero. Clones share state.
#[derive(Clone, Default)]
pub struct Alarm(Arc<AtomicU64>);

impl Alarm {
    /// Returns a warning while the alarm is raised.
    pub fn finding(&self) -> Option<Finding> {
        let mib = self.0.load(Ordering::Relaxed) >> 20;
        let detail =
            format!("{}-wal has grown to {mib} MiB, because a long read keeps the WAL in use", schema::DATABASE_FILE);
        let remedy = "wait for a running backup, or close the program that has the database open; the WAL then shrinks";
        (mib > 0).then(|| Finding::warning("database WAL", detail).with_remedy(remedy))
    }

    /// Sets the size, and logs the start and the end of an alarm.
    fn set(&self, bytes: u64) {
        match (self.0.swap(bytes, Ordering::Relaxed), self.finding()) {
            (0, Some(finding)) => tracing::warn!(check = finding.name, "{finding}"),
            (1.., None) => tracing::info!("the WAL has shrunk to its normal size"),
            _ => {}
        }
    }
}

/// The writer's handle to the checkpoint task.
pub struct Checkpointer {
    trigger: Arc<Notify>,
    restart: Arc<AtomicBool>,
    bytes_written: usize,
    task: JoinHandle<()>,
}

impl Checkpointer {
    /// Records the size of a commit and triggers a checkpoint once enough has accumulated.
    pub fn record_write(&mut self, rows: usize, body_bytes: usize) {
        self.bytes_written += rows * ROW_BYTES + body_bytes;
        if self.bytes_written >= CHECKPOINT_BYTES {
            self.bytes_written = 0;
            self.trigger.notify_one();
        }
    }

    /// Returns `true` once for each time that the task asks the writer to restart the WAL.
    pub fn take_restart(&self) -> bool {
        self.restart.swap(false, Ordering::Relaxed)
    }

    /// Stops the task.
    pub async fn stop(self) {
        self.task.abort();
        // The task was aborted, so an error is expected.
        let _ = self.task.await;
    }
}

/// Empties the WAL, which holds earlier versions of rows.
pub struct Truncator {
    path: PathBuf,
    /// Gets every error of a checkpoint. After a failed `fsync`, the kernel may drop the data and let the next one
    /// succeed, so the store has to learn of the failure before it acknowledges another commit.
    sync_failure: SyncFailure,
    /// Serializes truncations and the checkpoint task, so that only one of them has a connection at a time.
    running: Mutex<()>,
    /// Serializes a truncation and the writer. SQLite's own write lock is polled, so with that alone each of them could
    /// time out waiting for the other.
    writing: Mutex<()>,
}

impl Truncator {
    /// Creates the truncator of the database at `path`.
    pub fn new(path: PathBuf, sync_failure: SyncFailure) -> Self {
        Self { path, sync_failure, running: Mutex::default(), writing: Mutex::default() }
    }

    /// Takes the lock that keeps the writer and a truncation apart. The writer holds it for each transaction.
    pub async fn lock_writes(&self) -> MutexGuard<'_, ()> {
        self.writing.lock().await
    }

    /// Copies the WAL to the database, and cuts it to zero bytes. Returns `false` if a long read has prevented that.
    ///
    /// Other connections see that the WAL has changed and drop their caches, so no stale copy is written back from
    /// there.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be opened, written or synced.
    pub async fn truncate(&self) -> Result<bool, SqlError> {
        let _running = self.running.lock().await;
        let options = schema::checkpoint_options(&self.path).busy_timeout(TRUNCATE_WAIT);
        let mut connection = env::threaded(Box::pin(options.connect())).await?;
        let result = self.truncate_on(&mut connection).await.inspect_err(|error| self.sync_failure.observe(error));
        env::threaded(sqlx::Connection::close(connection)).await?;
        result
    }

    async fn truncate_on(&self, connection: &mut SqliteConnection) -> Result<bool, SqlError> {
        let mut first_frames = None;
        for _ in 0..TRUNCATE_ATTEMPTS {
            // Most of the copying happens here, while the writer goes on.
            let progress = env::threaded(checkpoint(connection, "PRAGMA wal_checkpoint(PASSIVE)")).await?;
            // If the frames that were there at first cannot be copied, a long read is open, and waiting for it is
            // futile.
            if !progress.is_busy && progress.copied >= progress.frames.min(*first_frames.get_or_insert(progress.frames))
            {
                let _writing = self.lock_writes().await;
                if !env::threaded(checkpoint(connection, "PRAGMA wal_checkpoint(TRUNCATE)")).await?.is_busy {
                    return Ok(true);
                }
            }
            env::sleep(TRUNCATE_WAIT).await;
        }
        Ok(false)
    }
}

/// The result of a checkpoint.
struct Progress {
    /// Whether another connection has kept it from completing, or from starting.
    is_busy: bool,
    /// Number of frames in the WAL.
    frames: i64,
    /// Number of those frames that are in the database file now.
    copied: i64,
}

async fn checkpoint(connection: &mut SqliteConnection, pragma: &'static str) -> Result<Progress, SqlError> {
    let row = sqlx::query(pragma).fetch_one(connection).await?;
    Ok(Progress { is_busy: row.try_get(0)?, frames: row.try_get(1)?, copied: row.try_get(2)? })
}

/// Spawns the checkpoint task for the database of `truncator`.
pub fn start(truncator: Arc<Truncator>, alarm: Alarm) -> Checkpointer {
    let trigger = Arc::new(Notify::new());
    let restart = Arc::new(AtomicBool::new(false));
    let task = spawn("store-checkpoint", run(truncator, Arc::clone(&trigger), Arc::clone(&restart), alarm));
    Checkpointer { trigger, restart, bytes_written: 0, task }
}

/// Runs a checkpoint whenever the writer triggers one, and periodically while the WAL is oversized.
async fn run(truncator: Arc<Truncator>, trigger: Arc<Notify>, restart: Arc<AtomicBool>, alarm: Alarm) {
    let Truncator { path, sync_failure, running, .. } = &*truncator;
    let wal = schema::wal_path(path);
    let mut alarm_at = None::<Instant>;
    loop {
        let is_triggered = timeout_at(env::deadline(SIZE_CHECK_INTERVAL), trigger.notified()).await.is_ok();
        let bytes = std::fs::metadata(&wal).map_or(0, |metadata| metadata.len());
        if bytes <= schema::WAL_BYTES_MAX {
            alarm_at = None;
        } else if alarm_at.is_none() {
            alarm_at = Some(env::deadline(ALARM_AFTER));
        }
        alarm.set(if alarm_at.is_some_and(env::has_passed) { bytes } else { 0 });
        if !is_triggered && alarm_at.is_none() {
            continue;
        }
        let _running = running.lock().await;
        match env::threaded(async { run_passive(path).await.inspect_err(|error| sync_failure.observe(error)) }).await {
            Ok(should_restart) => restart.store(should_restart, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "WAL checkpoint failed"),
        }
    }
}

/// Runs a passive checkpoint on a new connection. Connecting is comparatively cheap and picks up a replaced file.
///
/// Returns `true` if the writer should restart the WAL.
async fn run_passive(path: &Path) -> Result<bool, SqlError> {
    let mut connection = schema::checkpoint_options(path).connect().await?;
    let Progress { frames, copied, .. } = checkpoint(&mut connection, "PRAGMA wal_checkpoint(PASSIVE)").await?;
    sqlx::Connection::close(connection).await?;
    let nearly_copied = frames >= RESTART_FRAMES_MIN && frames - copied <= RESTART_REMAINING_MAX;
    Ok(nearly_copied || frames >= WAL_FRAMES_MAX)
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;
    use crate::file_writer::FileWriter;
    use crate::schema::FileConnection;

    #[tokio::test(start_paused = true)]
    async fn enough_writing_wakes_the_task() {
        let trigger = Arc::new(Notify::new());
        let truncator = Arc::new(Truncator::new(PathBuf::from("unused"), SyncFailure::default()));
        let task = Sleeper::new(run(truncator, Arc::clone(&trigger), Arc::default(), Alarm::default()));
        let mut checkpointer =
            Checkpointer { trigger, restart: Arc::default(), bytes_written: 0, task: spawn("unused", async {}) };
        checkpointer.record_write(0, CHECKPOINT_BYTES - 1);
        assert!(!task.is_woken());
        checkpointer.record_write(0, 1);
        assert!(task.is_woken());
    }

    /// A read spans each commit and its checkpoint, so the task never catches up, and only the restarts that it asks for
    /// bound the WAL. The loop stands in for the store's writer.
    #[tokio::test]
    async fn wal_stays_bounded_although_the_task_never_catches_up() {
        // The limits count frames, so small pages reach them with little I/O.
        const PAGE_BYTES: u32 = 512;
        const FRAME_HEADER_BYTES: u32 = 24;
        // About 400 frames, which is below `RESTART_REMAINING_MAX`.
        const WRITE: &str = "UPDATE t SET body = randomblob(200000)";
        const COMMITS: u32 = 16;

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("test.sqlite");
        let options = schema::writer_options(&path).create_if_missing(true).page_size(PAGE_BYTES);
        let mut writer = FileWriter::new(FileConnection(options.connect().await.unwrap())).await.unwrap();
        writer.connection().execute_raw("CREATE TABLE t AS SELECT x'' AS body").await.unwrap();
        let mut reader = schema::options(&path).connect().await.unwrap();
        let truncator = Arc::new(Truncator::new(path.clone(), SyncFailure::default()));
        let mut checkpointer = start(Arc::clone(&truncator), Alarm::default());

        let mut restarts = 0;
        for _ in 0..COMMITS {
            if checkpointer.take_restart() {
                writer.connection().execute_raw("PRAGMA wal_checkpoint(PASSIVE)").await.unwrap();
                restarts += 1;
            }
            sqlx::raw_sql("BEGIN; SELECT count(*) FROM t").execute(&mut reader).await.unwrap();
            writer.connection().execute_raw(WRITE).await.unwrap();
            checkpointer.record_write(0, CHECKPOINT_BYTES);
            // The task takes `running` as soon as it is polled, and holds it until its checkpoint has ended.
            tokio::task::yield_now().await;
            drop(truncator.running.lock().await);
            sqlx::raw_sql("COMMIT").execute(&mut reader).await.unwrap();
        }
        checkpointer.stop().await;

        // A restart does not shrink a file of this size, so this is the greatest length that the WAL has had.
        let bytes = std::fs::metadata(schema::wal_path(&path)).unwrap().len();
        let frames = i64::try_from(bytes).unwrap() / i64::from(PAGE_BYTES + FRAME_HEADER_BYTES);
        assert!(frames <= RESTART_FRAMES_MIN + RESTART_REMAINING_MAX, "the WAL has grown to {frames} frames");
        assert_eq!(restarts, 2, "the writer should be asked once for every `RESTART_FRAMES_MIN` frames");
    }
}
