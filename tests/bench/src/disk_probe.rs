//! Times small syncs beside a benchmark, to tell a stall of the disk from a stall of the code under test.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use forebay_platform::env::{self, Env};
use tokio::task::JoinHandle;

const INTERVAL: Duration = Duration::from_millis(20);

/// A thread that rewrites and syncs one block of its own file.
pub(super) struct DiskProbe {
    stop: mpsc::Sender<()>,
    task: JoinHandle<io::Result<Duration>>,
}

impl DiskProbe {
    pub(super) fn start(directory: &Path, env: &Env) -> io::Result<Self> {
        let file = File::create(directory.join("disk-probe"))?;
        let clock = env.clock.clone();
        let (stop, stopped) = mpsc::channel();
        let task = env::spawn_blocking(move || {
            let mut slowest = Duration::ZERO;
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let start = clock.monotonic();
                file.write_all_at(&[0; 4_096], 0)?;
                file.sync_data()?;
                slowest = slowest.max(clock.monotonic() - start);
            }
            Ok(slowest)
        });
        Ok(Self { stop, task })
    }

    /// Returns the duration of the slowest sync.
    pub(super) async fn stop(self) -> io::Result<Duration> {
        drop(self.stop);
        self.task.await?
    }
}
