//! Background checkpointing of the SQLite WAL.
//!
//! Commits never checkpoint. A separate task runs `PASSIVE` checkpoints on its own connection while writes continue.
//! Under steady load it never quite catches up, so the WAL would grow without bound. Once few frames remain, the task
//! asks the writer to copy the rest. That takes no longer than a large commit and lets the next commit restart the WAL.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forebay_platform::env::spawn;
use sqlx::sqlite::SqliteConnection;
use sqlx::{ConnectOptions, Row};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::engine::schema;

/// Estimated bytes written between checkpoints.
const CHECKPOINT_BYTES: usize = 8 * 1024 * 1024;

/// Estimated table and index bytes written per row, excluding bodies.
const ROW_BYTES: usize = 8 * 1024;

/// Minimum WAL length for a restart, in frames of about 8 KiB.
const RESTART_FRAMES_MIN: i64 = 2_048;

/// Maximum number of frames left for the writer to copy in a normal restart.
const RESTART_REMAINING_MAX: i64 = 512;

/// WAL length at which a restart is forced, however long it stalls the writer.
const WAL_FRAMES_MAX: i64 = 65_536;

/// The writer's handle to the checkpoint task.
pub(crate) struct Checkpointer {
    trigger: Arc<Notify>,
    restart: Arc<AtomicBool>,
    bytes_written: usize,
    task: JoinHandle<()>,
}

impl Checkpointer {
    /// Records the size of a commit and triggers a checkpoint once enough has accumulated.
    pub(crate) fn record_write(&mut self, rows: usize, body_bytes: usize) {
        self.bytes_written += rows * ROW_BYTES + body_bytes;
        if self.bytes_written >= CHECKPOINT_BYTES {
            self.bytes_written = 0;
            self.trigger.notify_one();
        }
    }

    /// Returns `true` once for each time that the task asks the writer to restart the WAL.
    pub(crate) fn take_restart(&self) -> bool {
        self.restart.swap(false, Ordering::Relaxed)
    }

    /// Stops the task.
    pub(crate) async fn stop(self) {
        self.task.abort();
        // The task was aborted, so an error is expected.
        let _ = self.task.await;
    }
}

/// Spawns the checkpoint task.
pub(crate) fn start(path: PathBuf) -> Checkpointer {
    let trigger = Arc::new(Notify::new());
    let restart = Arc::new(AtomicBool::new(false));
    let task = spawn("store-checkpoint", run(path, Arc::clone(&trigger), Arc::clone(&restart)));
    Checkpointer { trigger, restart, bytes_written: 0, task }
}

async fn run(path: PathBuf, trigger: Arc<Notify>, restart: Arc<AtomicBool>) {
    loop {
        trigger.notified().await;
        match run_passive(&path).await {
            Ok(status) => restart.store(status.should_restart(), Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "WAL checkpoint failed"),
        }
    }
}

/// Runs a passive checkpoint on a new connection. Connecting is comparatively cheap and picks up a replaced file.
async fn run_passive(path: &std::path::Path) -> Result<WalStatus, sqlx::Error> {
    let mut connection = schema::checkpoint_options(path).connect().await?;
    let status = checkpoint(&mut connection, "PRAGMA wal_checkpoint(PASSIVE)").await?;
    sqlx::Connection::close(connection).await?;
    Ok(status)
}

#[derive(Debug, Clone, Copy)]
struct WalStatus {
    frames: i64,
    copied: i64,
}

impl WalStatus {
    fn should_restart(self) -> bool {
        let nearly_copied = self.frames >= RESTART_FRAMES_MIN && self.frames - self.copied <= RESTART_REMAINING_MAX;
        nearly_copied || self.frames >= WAL_FRAMES_MAX
    }
}

async fn checkpoint(connection: &mut SqliteConnection, statement: &'static str) -> Result<WalStatus, sqlx::Error> {
    let row = sqlx::query(statement).fetch_one(connection).await?;
    Ok(WalStatus { frames: row.try_get(1)?, copied: row.try_get(2)? })
}

/// Copies the remaining frames on the writer's connection. The next transaction restarts the WAL unless a read is
/// still using it.
pub(crate) async fn finish(connection: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    checkpoint(connection, "PRAGMA wal_checkpoint(PASSIVE)").await.map(|_| ())
}

/// Checkpoints all frames and truncates the WAL.
pub(crate) async fn truncate(connection: &mut SqliteConnection) -> Result<(), sqlx::Error> {
    checkpoint(connection, "PRAGMA wal_checkpoint(TRUNCATE)").await.map(|_| ())
}
