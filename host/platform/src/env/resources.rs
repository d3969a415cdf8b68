//! CPU, memory, disk and file descriptor usage, as reported by the operating system.
//!
//! The host uses these figures to size its limits and to notice when a resource runs short. Memory respects the limits
//! of the process's cgroups. In a simulation, the results are simulated or absent, so that they cannot make a run
//! nondeterministic.

use std::fs;
use std::path::Path;
use std::time::Duration;

use forebay_core::model::headroom::Headroom;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::simulator;

/// The names that one version of cgroups uses for its memory controller and for that controller's files.
struct CgroupVersion {
    /// In `/proc/self/cgroup`.
    controller: &'static str,
    root: &'static str,
    limit_file: &'static str,
    usage_file: &'static str,
    /// In `memory.stat`.
    inactive_cache_key: &'static str,
}

const CGROUP_V1: CgroupVersion = CgroupVersion {
    controller: "memory",
    root: "/sys/fs/cgroup/memory",
    limit_file: "memory.limit_in_bytes",
    usage_file: "memory.usage_in_bytes",
    inactive_cache_key: "total_inactive_file ",
};

const CGROUP_V2: CgroupVersion = CgroupVersion {
    controller: "",
    root: "/sys/fs/cgroup",
    limit_file: "memory.max",
    usage_file: "memory.current",
    inactive_cache_key: "inactive_file ",
};

/// The memory that is assumed if the system does not report it, as on macOS.
const UNKNOWN_MEMORY_BYTES: u64 = 4 << 30;
/// Directory that lists this process's open descriptors.
const OPEN_DESCRIPTORS: &str = if cfg!(target_os = "linux") { "/proc/self/fd" } else { "/dev/fd" };

/// Returns the available and total bytes of the filesystem that contains `directory`, or `None` if unknown.
pub fn disk(directory: &Path) -> Option<Headroom> {
    if let Some(simulator) = simulator::installed() {
        return Some(simulator.headroom());
    }
    let stats = rustix::fs::statvfs(directory).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Some(Headroom { free: bytes(stats.f_bavail), total: bytes(stats.f_blocks) })
}

/// Returns the free and maximum number of file descriptors, or `None` if unknown or unlimited.
pub fn descriptors() -> Option<Headroom> {
    if simulator::installed().is_some() {
        return None;
    }
    let total = getrlimit(Resource::Nofile).current?;
    let open = fs::read_dir(OPEN_DESCRIPTORS).ok()?.count() as u64;
    Some(Headroom { free: total.saturating_sub(open), total })
}

/// Returns the memory of the machine or of the cgroup, whichever has less free, or `None` if unknown.
pub fn memory() -> Option<Headroom> {
    if let Some(simulator) = simulator::installed() {
        return Some(simulator.headroom());
    }
    machine_memory().into_iter().chain(cgroup_memories()).min_by_key(|capacity| capacity.free)
}

/// Returns the memory of the machine or the lowest limit of this process's cgroups, whichever is less, in bytes.
pub fn memory_limit() -> u64 {
    if simulator::installed().is_some() {
        return UNKNOWN_MEMORY_BYTES;
    }
    let totals = machine_memory().into_iter().chain(cgroup_memories()).map(|capacity| capacity.total);
    totals.min().unwrap_or(UNKNOWN_MEMORY_BYTES)
}

/// Returns the CPU time that the calling thread has used, or `None` in a simulation.
pub fn thread_cpu_time() -> Option<Duration> {
    if simulator::installed().is_some() {
        return None;
    }
    clock_gettime(ClockId::ThreadCPUTime).try_into().ok()
}

/// Returns the size of the pages for which the calling thread has had a page fault, or `None` if unknown.
///
/// The first write to a copy-on-write page faults, so the sandbox uses this to bound how much of its shared memory
/// image a pack has copied.
pub fn thread_faulted_bytes() -> Option<u64> {
    #[cfg(target_os = "linux")]
    if simulator::installed().is_none() {
        use nix::sys::resource::{UsageWho, getrusage};

        let usage = getrusage(UsageWho::RUSAGE_THREAD).ok()?;
        let faults = u64::try_from(usage.minor_page_faults() + usage.major_page_faults()).ok()?;
        return Some(faults * rustix::param::page_size() as u64);
    }
    None
}

fn machine_memory() -> Option<Headroom> {
    parse_meminfo(&fs::read_to_string("/proc/meminfo").ok()?)
}

/// Parses `MemAvailable` and `MemTotal`, which `/proc/meminfo` reports in KiB.
fn parse_meminfo(text: &str) -> Option<Headroom> {
    Some(Headroom { free: meminfo_bytes(text, "MemAvailable")?, total: meminfo_bytes(text, "MemTotal")? })
}

fn meminfo_bytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib.saturating_mul(1024))
}

/// Returns the memory of each cgroup that limits this process. A limit is often that of a parent, such as a pod.
fn cgroup_memories() -> Vec<Headroom> {
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut memories = Vec::new();
    for version in [CGROUP_V1, CGROUP_V2] {
        if let Some(path) = version.parse_membership(&membership) {
            memories.extend(path.ancestors().filter_map(|cgroup| version.read_memory(cgroup)));
        }
    }
    memories
}

impl CgroupVersion {
    /// Returns the process's cgroup, relative to the root. Each line of `membership` is `ID:CONTROLLERS:/PATH`.
    fn parse_membership<'a>(&self, membership: &'a str) -> Option<&'a Path> {
        membership.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers.split(',').any(|name| name == self.controller).then(|| Path::new(path))
        })
    }

    fn read_memory(&self, cgroup: &Path) -> Option<Headroom> {
        let read = |name: &str| fs::read_to_string(Path::new(self.root).join(cgroup).join(name)).ok();
        // Without a limit, version 2 says `max`, and version 1 gives a number near `i64::MAX`.
        let total = read(self.limit_file)?.trim().parse().ok().filter(|total| *total < 1 << 62)?;
        self.parse_memory(total, &read(self.usage_file)?, &read("memory.stat").unwrap_or_default())
    }

    /// Inactive page cache counts as free, because the kernel reclaims it first.
    fn parse_memory(&self, total: u64, usage: &str, stat: &str) -> Option<Headroom> {
        let usage: u64 = usage.trim().parse().ok()?;
        let cache = stat.lines().find_map(|line| line.strip_prefix(self.inactive_cache_key)?.trim().parse().ok());
        Some(Headroom { free: total.saturating_sub(usage.saturating_sub(cache.unwrap_or(0))), total })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_meminfo_and_cgroup_files() {
        let text = "MemTotal:       16266836 kB\nMemFree:          481516 kB\nMemAvailable:    9999999 kB\n";
        assert_eq!(parse_meminfo(text), Some(Headroom { free: 9_999_999 * 1024, total: 16_266_836 * 1024 }));
        assert_eq!(parse_meminfo("MemTotal: 1 kB\n"), None);
        let capacity = CGROUP_V2.parse_memory(1_000, "900\n", "anon 500\ninactive_file 300\n");
        assert_eq!(capacity, Some(Headroom { free: 400, total: 1000 }));
        assert_eq!(CGROUP_V1.parse_memory(1_000, "900\n", "inactive_file 1\ntotal_inactive_file 300\n"), capacity);
        let membership = "9:name=systemd:/a\n4:cpu,memory:/pod/host\n0::/unified\n";
        assert_eq!(CGROUP_V1.parse_membership(membership), Some(Path::new("pod/host")));
        assert_eq!(CGROUP_V2.parse_membership(membership), Some(Path::new("unified")));
    }

    #[test]
    fn reports_disk_and_descriptor_headroom() {
        let dir = tempfile::tempdir().unwrap();
        let headroom = disk(dir.path()).unwrap();
        assert!(headroom.free > 0 && headroom.free <= headroom.total, "{headroom:?}");
        assert_eq!(disk(Path::new("/no/such/directory")), None);
        let headroom = descriptors().unwrap();
        assert!(headroom.free > 0 && headroom.free < headroom.total, "{headroom:?}");
    }
}
