//! A wall clock that differs from the real one, for real processes. `clock.c` is preloaded into them.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;

use anyhow::{Context, ensure};
use tempfile::TempDir;

/// The clock of all processes that are started with [`ShiftedClock::env`].
pub struct ShiftedClock {
    /// The `struct control` of `clock.c`.
    control: File,
    dir: TempDir,
}

impl ShiftedClock {
    /// Compiles the shim with `cc`. The clock starts without an offset.
    pub fn new() -> anyhow::Result<Self> {
        // Database servers may run as another user.
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        let control = File::create_new(dir.path().join("control"))?;
        control.set_permissions(Permissions::from_mode(0o666))?;
        control.set_len(16)?;
        fs::write(dir.path().join("clock.c"), include_str!("clock.c"))?;
        let arguments = ["-shared", "-fPIC", "-pthread", "-o", "clock.so", "clock.c", "-ldl"];
        let status = Command::new("cc").args(arguments).current_dir(&dir).status().context("running `cc`")?;
        ensure!(status.success(), "compiling the clock shim failed");
        Ok(Self { control, dir })
    }

    /// Returns the environment variables that give a dynamically linked process this clock.
    pub fn env(&self) -> [(&'static str, String); 2] {
        let dir = self.dir.path().display();
        [("LD_PRELOAD", format!("{dir}/clock.so")), ("CLOCK_CONTROL", format!("{dir}/control"))]
    }

    /// Sets how far the clock is ahead of the real one, also in processes that are already running.
    pub fn set_offset(&self, seconds: i64) -> anyhow::Result<()> {
        Ok(self.control.write_all_at(&seconds.to_ne_bytes(), 0)?)
    }

    /// Returns how often the clock has been read while it had an offset.
    pub fn shifted_reads(&self) -> anyhow::Result<u64> {
        let mut count = [0; 8];
        self.control.read_exact_at(&mut count, 8)?;
        Ok(u64::from_ne_bytes(count))
    }
}
