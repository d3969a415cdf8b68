//! A memory limit that the kernel enforces, as for a container.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::needs;
use crate::process::HostCommand;

/// A cgroup of either version that limits memory and has no swap. It is removed on drop, once its processes have ended.
pub struct MemoryLimit {
    directory: PathBuf,
}

impl MemoryLimit {
    /// Creates the cgroup, as near to that of this process as possible.
    pub fn new(mib: u64) -> anyhow::Result<Self> {
        needs::declared("cgroups");
        let membership = fs::read_to_string("/proc/self/cgroup")?;
        let own = |controller: &str| membership.lines().find_map(|line| Some(line.split_once(controller)?.1));
        let (parent, limit_file, swap_file) = match own(":memory:/") {
            Some(path) => (Path::new("/sys/fs/cgroup/memory").join(path), "memory.limit_in_bytes", "memory.swappiness"),
            None => {
                (parent_in_v2(own("0::/").context("this process has no cgroup")?)?, "memory.max", "memory.swap.max")
            }
        };
        let directory = parent.join(format!("forebay-test-{}", std::process::id()));
        fs::create_dir(&directory).with_context(|| format!("creating {}", directory.display()))?;
        let limit = Self { directory };
        fs::write(limit.directory.join(limit_file), (mib << 20).to_string())?;
        // The file is missing if the kernel has no swap.
        if limit.directory.join(swap_file).exists() {
            fs::write(limit.directory.join(swap_file), "0")?;
        }
        Ok(limit)
    }

    /// Makes `host` start in the cgroup.
    pub fn apply(&self, host: &mut HostCommand) {
        host.limits = Some(format!("echo $$ > '{}/cgroup.procs' || exit", self.directory.display()));
    }
}

/// Returns the nearest cgroup whose children have the memory controller. In version 2, one with processes cannot.
fn parent_in_v2(own: &str) -> anyhow::Result<PathBuf> {
    for ancestor in Path::new("/sys/fs/cgroup").join(own).ancestors() {
        if fs::read_to_string(ancestor.join("cgroup.subtree_control")).is_ok_and(|names| names.contains("memory")) {
            return Ok(ancestor.to_owned());
        }
    }
    anyhow::bail!("no cgroup delegates the memory controller")
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.directory);
    }
}
