//! Where tests find the repository and what has been built from it.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

const TMPFS: &str = "/dev/shm";
/// Free space below which tmpfs is not used. Containers often have only 64 MiB.
const TMPFS_BYTES_MIN: u64 = 6 << 30;

/// Returns the repository root.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/testkit").to_owned()
}

/// Returns the cache that all checkouts and CI share. `.ci/cache` describes it.
pub fn cache_directory() -> PathBuf {
    let caches = match std::env::var_os("XDG_CACHE_HOME") {
        Some(configured) if !configured.is_empty() => PathBuf::from(configured),
        _ => std::env::home_dir().expect("there is no home directory").join(".cache"),
    };
    caches.join("forebay-dev")
}

/// Returns where `.ci/setup` installs the programs that do not come from the system's packages.
pub fn programs_directory() -> PathBuf {
    cache_directory().join("programs")
}

/// Returns a directory on tmpfs if there is enough space, and the default temporary directory otherwise.
pub fn fast_temp_dir() -> PathBuf {
    let has_space = rustix::fs::statvfs(TMPFS).is_ok_and(|stats| stats.f_bavail * stats.f_frsize >= TMPFS_BYTES_MIN);
    if has_space { TMPFS.into() } else { std::env::temp_dir() }
}

/// Creates a temporary directory in [`fast_temp_dir`], for a test that syncs often but is not about the disk.
pub fn scratch_directory() -> TempDir {
    TempDir::new_in(fast_temp_dir()).expect("failed to create a temporary directory")
}

/// Returns Cargo's target directory.
pub fn target_directory() -> PathBuf {
    profile_directory().parent().expect("the profile's directory has no parent").to_owned()
}

/// Returns the directory of the current build profile, such as `target/debug`.
pub fn profile_directory() -> PathBuf {
    // Programs such as the chaos driver are in that directory, examples in its `examples`, and tests in its
    // `build/PACKAGE/HASH/out`.
    let executable = std::env::current_exe().expect("failed to locate the test executable");
    let depth = match executable.parent() {
        Some(directory) if directory.ends_with("out") => 5,
        Some(directory) if directory.ends_with("examples") => 2,
        _ => 1,
    };
    executable.ancestors().nth(depth).expect("the test executable is not in a target directory").to_owned()
}
