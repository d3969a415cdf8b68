//! The simulated hardware under a host or database server: a disk that can fill up, a clock that can step, and a
//! resolver that never answers a hostile tenant.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use forebay_testkit::disk::Disk;
use forebay_testkit::hostile::unanswered_resolver;
use tempfile::TempDir;

pub(crate) struct Machine {
    pub(crate) disk: Disk,
    /// The `struct control` of `clock.c`.
    clock: File,
    resolver: PathBuf,
    dir: TempDir,
}

impl Machine {
    /// Creates a machine whose disk holds `data`.
    pub(crate) fn new(data: &Path) -> anyhow::Result<Self> {
        // Database servers may run as another user.
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        let clock = File::create_new(dir.path().join("control"))?;
        clock.set_permissions(Permissions::from_mode(0o666))?;
        clock.set_len(16)?;
        fs::write(dir.path().join("clock.c"), include_str!("clock.c"))?;
        let arguments = ["-shared", "-fPIC", "-pthread", "-o", "clock.so", "clock.c", "-ldl"];
        let status = Command::new("cc").args(arguments).current_dir(&dir).status().context("running `cc`")?;
        ensure!(status.success(), "compiling the clock shim failed");
        Ok(Self { disk: Disk::new(data)?, clock, resolver: unanswered_resolver(dir.path())?, dir })
    }

    /// Returns the environment variables that put a process on this machine.
    pub(crate) fn env(&self) -> Vec<(&'static str, String)> {
        let (dir, resolver) = (self.dir.path().display(), self.resolver.display());
        let add_shim = |(name, value)| {
            (name, if name == "LD_PRELOAD" { format!("{value}:{dir}/clock.so:{resolver}") } else { value })
        };
        self.disk.env().into_iter().map(add_shim).chain([("CLOCK_CONTROL", format!("{dir}/control"))]).collect()
    }

    pub(crate) fn set_clock_offset(&self, seconds: i64) -> anyhow::Result<()> {
        Ok(self.clock.write_all_at(&seconds.to_ne_bytes(), 0)?)
    }

    /// Returns how often the clock has been read while it had an offset.
    pub(crate) fn shifted_clock_reads(&self) -> anyhow::Result<u64> {
        let mut count = [0; 8];
        self.clock.read_exact_at(&mut count, 8)?;
        Ok(u64::from_ne_bytes(count))
    }
}
