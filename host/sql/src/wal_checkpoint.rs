//! Background checkpointing of the SQLite WAL.
//!
//! Commits never checkpoint. A separate task runs `PASSIVE` checkpoints on its own connection while writes continue.
//! Under steady load it never quite catches up, so the WAL would grow without bound. Once few frames remain, the task
//! asks the writer to copy the rest. That takes no longer than a large commit and lets the next commit restart the WAL.
//!
//! An open read, by this or any other process, keeps the WAL from restarting. The task therefore also watches the size
//! of the file. While that exceeds `schema::WAL_BYTES_MAX`, it keeps checkpointing even if little is written, and
//! raises an [`Alarm`]. The first restart after the read has ended cuts the file back to that size (SQL-9).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use forebay_core::health::Finding;
use forebay_platform::env::{self, spawn};
use sqlx::{ConnectOptions, Row};
use tokio::sync::Notify;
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

/// Maximum number of frames left for the writer to copy in a normal restart.
const RESTART_REMAINING_MAX: i64 = 512;

/// WAL length at which a restart is forced, however long it stalls the writer.
const WAL_FRAMES_MAX: i64 = 65_536;

/// Longest time between two looks at the size of the WAL.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which the WAL may be oversized without an alarm. A burst of writes can cause that too.
const ALARM_AFTER: Duration = Duration::from_secs(3);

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

/// Spawns the checkpoint task.
pub fn start(path: PathBuf, alarm: Alarm, sync_failure: SyncFailure) -> Checkpointer {
    let trigger = Arc::new(Notify::new());
    let restart = Arc::new(AtomicBool::new(false));
    let task = spawn("store-checkpoint", run(path, Arc::clone(&trigger), Arc::clone(&restart), alarm, sync_failure));
    Checkpointer { trigger, restart, bytes_written: 0, task }
}

async fn run(path: PathBuf, trigger: Arc<Notify>, restart: Arc<AtomicBool>, alarm: Alarm, sync_failure: SyncFailure) {
    let wal = schema::wal_path(&path);
    let mut alarm_at = None::<Instant>;
    loop {
        let is_triggered = timeout_at(env::deadline(SIZE_CHECK_INTERVAL), trigger.notified()).await.is_ok();
        let bytes = std::fs::metadata(&wal).map_or(0, |metadata| metadata.len());
        alarm_at = (bytes > schema::WAL_BYTES_MAX).then(|| alarm_at.unwrap_or_else(|| env::deadline(ALARM_AFTER)));
        alarm.set(if alarm_at.is_some_and(env::has_passed) { bytes } else { 0 });
        if !is_triggered && alarm_at.is_none() {
            continue;
        }
        match env::threaded(async { run_passive(&path).await.inspect_err(|error| sync_failure.observe(error)) }).await {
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
    let row = sqlx::query("PRAGMA wal_checkpoint(PASSIVE)").fetch_one(&mut connection).await?;
    sqlx::Connection::close(connection).await?;
    let frames: i64 = row.try_get(1)?;
    let copied: i64 = row.try_get(2)?;
    let nearly_copied = frames >= RESTART_FRAMES_MIN && frames - copied <= RESTART_REMAINING_MAX;
    Ok(nearly_copied || frames >= WAL_FRAMES_MAX)
}

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn enough_writing_wakes_the_task() {
        let trigger = Arc::new(Notify::new());
        let task = Sleeper::new(run(
            PathBuf::from("unused"),
            Arc::clone(&trigger),
            Arc::default(),
            Alarm::default(),
            SyncFailure::default(),
        ));
        let mut checkpointer =
            Checkpointer { trigger, restart: Arc::default(), bytes_written: 0, task: spawn("unused", async {}) };
        checkpointer.record_write(0, CHECKPOINT_BYTES - 1);
        assert!(!task.is_woken());
        checkpointer.record_write(0, 1);
        assert!(task.is_woken());
    }
}
