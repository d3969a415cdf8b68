//! Gives a real host or database process a disk that can fill up, a clock that can jump, and a DNS resolver that never
//! answers a hostile tenant. The faults of a chaos test control them.
//!
//! They are shared libraries that are preloaded into the process. The simulation has its own `simulation::machine`.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use forebay_testkit::clock::ShiftedClock;
use forebay_testkit::disk::Disk;
use forebay_testkit::hostile::unanswered_resolver;
use tempfile::TempDir;

pub(crate) struct Machine {
    pub(crate) disk: Disk,
    pub(crate) clock: ShiftedClock,
    resolver: PathBuf,
    _dir: TempDir,
}

impl Machine {
    /// Creates a machine whose disk holds `data`.
    pub(crate) fn new(data: &Path) -> anyhow::Result<Self> {
        // Database servers may run as another user.
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        let resolver = unanswered_resolver(dir.path())?;
        Ok(Self { disk: Disk::new(data)?, clock: ShiftedClock::new()?, resolver, _dir: dir })
    }

    /// Returns the environment variables that put a process on this machine.
    pub(crate) fn env(&self) -> Vec<(&'static str, String)> {
        let ([(preload, clock), control], resolver) = (self.clock.env(), self.resolver.display());
        let add_shims =
            |(name, value)| (name, if name == preload { format!("{value}:{clock}:{resolver}") } else { value });
        self.disk.env().into_iter().map(add_shims).chain([control]).collect()
    }
}
