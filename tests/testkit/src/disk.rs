//! A simulated disk under a real process, which can fill up, hang or lose power.
//!
//! `shim.c` is preloaded into the process and intercepts its writes. For a power loss, it records a [`Trace`], from
//! which the state of the disk at any moment can be computed.

mod trace;

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use tempfile::TempDir;
pub use trace::{Operation, Trace};

/// The disk that holds one directory.
pub struct Disk {
    root: PathBuf,
    /// Holds the compiled shim and its control files.
    control: TempDir,
}

impl Disk {
    /// Compiles the shim with `cc`, and creates `root` if it is missing.
    pub fn new(root: impl AsRef<Path>) -> anyhow::Result<Self> {
        fs::create_dir_all(&root)?;
        // Database servers may run as another user.
        let control = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        fs::write(control.path().join("shim.c"), include_str!("disk/shim.c"))?;
        let arguments = ["-shared", "-fPIC", "-pthread", "-o", "shim.so", "shim.c"];
        let status = Command::new("cc").args(arguments).current_dir(&control).status().context("running `cc`")?;
        ensure!(status.success(), "compiling the disk shim failed");
        Ok(Self { root: fs::canonicalize(root)?, control })
    }

    /// Returns the environment variables that put a dynamically linked process on this disk.
    pub fn env(&self) -> Vec<(&'static str, String)> {
        vec![
            ("LD_PRELOAD", self.path("shim.so").display().to_string()),
            ("DISK_ROOT", self.root.display().to_string()),
            ("DISK_CONTROL", self.control.path().display().to_string()),
        ]
    }

    /// Makes every call that would grow a file fail with `ENOSPC`.
    pub fn fill(&self) -> anyhow::Result<()> {
        self.create("full", "")
    }

    /// Undoes [`Self::fill`], and returns the number of calls that failed.
    pub fn free(&self) -> anyhow::Result<u64> {
        let failures = fs::metadata(self.path("full"))?.len();
        fs::remove_file(self.path("full"))?;
        Ok(failures)
    }

    /// Keeps every sync from returning.
    pub fn hang_syncs(&self) -> anyhow::Result<()> {
        self.create("hang", "")
    }

    /// Undoes [`Self::hang_syncs`].
    pub fn resume_syncs(&self) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.path("hang"))?)
    }

    /// Records the next process that starts.
    pub fn record(&self) -> anyhow::Result<()> {
        self.create("trace", "")
    }

    /// Kills the recorded process after `operations` more operations.
    ///
    /// With `trigger`, counting begins when the start of the file with that name is overwritten.
    pub fn schedule_cut(&self, operations: u32, trigger: Option<&str>) -> anyhow::Result<()> {
        self.create("cut", &format!("{operations} {}", trigger.unwrap_or_default()))
    }

    /// Returns the trace of a process that a scheduled cut has killed, and stops recording.
    pub fn take_trace(&self) -> anyhow::Result<Trace> {
        let trace = Trace::parse(fs::read(self.path("trace"))?.into())?;
        fs::remove_file(self.path("trace"))?;
        fs::remove_file(self.path("cut"))?;
        Ok(trace)
    }

    /// Rewrites every file as a power loss at the end of `trace` leaves it. See [`Trace::contents`] for `survives`.
    ///
    /// # Errors
    ///
    /// Fails if the trace does not reproduce a file, which means that the shim has missed a write.
    pub fn discard_unsynced(&self, trace: &Trace, mut survives: impl FnMut() -> bool) -> anyhow::Result<()> {
        let end = trace.operations.len();
        let (mut paths, mut files) = (vec![self.root.clone()], Vec::new());
        while let Some(path) = paths.pop() {
            let inode = fs::metadata(&path)?.ino();
            if path.is_dir() {
                for entry in fs::read_dir(path)? {
                    paths.push(entry?.path());
                }
            } else if let Some(written) = trace.contents(inode, end, || true) {
                // SQLite writes its WAL index through a memory map, and rebuilds it after a crash.
                let is_mapped = path.to_string_lossy().ends_with("-shm");
                ensure!(is_mapped || written == fs::read(&path)?, "the trace lacks writes to {}", path.display());
                files.extend(trace.contents(inode, end, &mut survives).map(|contents| (path, contents)));
            }
        }
        // Only now, because a file can have several hard links.
        Ok(files.into_iter().try_for_each(|(path, contents)| fs::write(path, contents))?)
    }

    /// Creates a control file atomically.
    fn create(&self, name: &str, contents: &str) -> anyhow::Result<()> {
        let temporary = self.path("new");
        fs::write(&temporary, contents)?;
        fs::set_permissions(&temporary, Permissions::from_mode(0o666))?;
        Ok(fs::rename(temporary, self.path(name))?)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.control.path().join(name)
    }
}
