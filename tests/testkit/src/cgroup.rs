//! Limits on memory and CPU time that the kernel enforces, as for a container.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::Context;

use crate::needs;
use crate::process::HostCommand;

const ROOT: &str = "/sys/fs/cgroup";
/// The period in which a quota applies. It is the default of the kernel, Docker and Kubernetes.
const CPU_PERIOD_MICROS: f64 = 100_000.0;

/// A cgroup of either version. It is removed on drop, once its processes have ended.
pub struct Cgroup {
    directory: PathBuf,
    version: Version,
}

#[derive(Clone, Copy)]
enum Version {
    V1,
    V2,
}

impl Cgroup {
    /// Creates a cgroup that limits memory and has no swap.
    pub fn with_memory(mib: u64) -> anyhow::Result<Self> {
        let cgroup = Self::create("memory")?;
        let (limit_file, swap_file) = match cgroup.version {
            Version::V1 => ("memory.limit_in_bytes", "memory.swappiness"),
            Version::V2 => ("memory.max", "memory.swap.max"),
        };
        cgroup.write(limit_file, &(mib << 20).to_string())?;
        // The file is missing if the kernel has no swap.
        if cgroup.directory.join(swap_file).exists() {
            cgroup.write(swap_file, "0")?;
        }
        Ok(cgroup)
    }

    /// Creates a cgroup whose processes share the CPU time of this many cores.
    pub fn with_cores(cores: f64) -> anyhow::Result<Self> {
        let cgroup = Self::create("cpu")?;
        cgroup.set_cores(cores)?;
        Ok(cgroup)
    }

    /// Changes the quota of a cgroup that was created [with one](Self::with_cores).
    pub fn set_cores(&self, cores: f64) -> anyhow::Result<()> {
        let quota = (cores * CPU_PERIOD_MICROS).round();
        match self.version {
            Version::V1 => {
                self.write("cpu.cfs_period_us", &CPU_PERIOD_MICROS.to_string())?;
                self.write("cpu.cfs_quota_us", &quota.to_string())
            }
            Version::V2 => self.write("cpu.max", &format!("{quota} {CPU_PERIOD_MICROS}")),
        }
    }

    /// Makes `host` start in the cgroup.
    pub fn apply(&self, host: &mut HostCommand) {
        host.limits = Some(format!("echo $$ > '{}/cgroup.procs' || exit", self.directory.display()));
    }

    /// Creates a cgroup with `controller`, as near to that of this process as possible.
    fn create(controller: &str) -> anyhow::Result<Self> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        needs::declared("cgroups");
        let membership = fs::read_to_string("/proc/self/cgroup").context("cgroups need Linux")?;
        let (parent, version) = match own_path(&membership, controller) {
            Some(path) => (Path::new(ROOT).join(controller).join(path), Version::V1),
            // The line of version 2 names no controller.
            None => {
                let own = own_path(&membership, "").context("this process has no cgroup")?;
                (parent_in_v2(own, controller)?, Version::V2)
            }
        };
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let directory = parent.join(format!("forebay-test-{}-{number}", std::process::id()));
        fs::create_dir(&directory).with_context(|| {
            format!("creating {}, which needs root or a delegated {controller} controller", directory.display())
        })?;
        Ok(Self { directory, version })
    }

    fn write(&self, file: &str, value: &str) -> anyhow::Result<()> {
        let path = self.directory.join(file);
        fs::write(&path, value).with_context(|| format!("writing `{value}` to {}", path.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.directory);
    }
}

/// Returns the relative path of the cgroup that has `controller`, from lines such as `4:cpu,cpuacct:/user.slice`.
fn own_path<'a>(membership: &'a str, controller: &str) -> Option<&'a str> {
    membership.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == controller).then_some(path)
    })
}

/// Returns the nearest cgroup whose children have `controller`. In version 2, one with processes cannot.
fn parent_in_v2(own: &str, controller: &str) -> anyhow::Result<PathBuf> {
    for ancestor in Path::new(ROOT).join(own).ancestors() {
        let delegated = fs::read_to_string(ancestor.join("cgroup.subtree_control")).unwrap_or_default();
        if delegated.split_whitespace().any(|name| name == controller) {
            return Ok(ancestor.to_owned());
        }
    }
    anyhow::bail!("no cgroup delegates the {controller} controller: add it to a `cgroup.subtree_control` in {ROOT}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controllers_are_matched_by_their_whole_name() {
        let membership = "5:cpuset:/pinned\n4:cpu,cpuacct:/user.slice\n3:memory:/\n0::/user.slice/session.scope\n";
        let paths = ["cpu", "memory", "pids", ""].map(|controller| own_path(membership, controller));
        assert_eq!(paths, [Some("user.slice"), Some(""), None, Some("user.slice/session.scope")]);
    }
}
