//! Where a simulation finds its packs, and keeps its files.

use std::path::PathBuf;

/// Returns Cargo's target directory. Test executables are in `TARGET/PROFILE/deps`.
fn target() -> PathBuf {
    let executable = std::env::current_exe().expect("the executable has a path");
    executable.ancestors().nth(3).expect("the executable is in a target directory").to_owned()
}

/// Returns the files of `ledger` and `lookup`, which `make packs` builds.
pub(super) fn packs() -> [PathBuf; 2] {
    ["ledger.fpk", "lookup.fpk"].map(|name| target().join("packs").join(name))
}

/// Returns the directory in which each seed gets one of its own.
pub(super) fn output() -> PathBuf {
    target().join("simulation")
}

/// Returns the compilation cache. No other test uses it, because an eviction would change what a seed does.
pub(super) fn compiled_packs() -> PathBuf {
    output().join("compiled-packs")
}
