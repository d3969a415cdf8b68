//! Where a simulation finds its packs, and keeps its files.

use std::path::PathBuf;

use forebay_builder::testing;
use forebay_testkit::paths::target_directory;

const PACKS: [&str; 3] = ["ledger", "lookup", "chains"];

/// Builds the packs, unless they are up to date.
pub(super) fn build_packs() {
    for name in PACKS {
        testing::pack(name);
    }
}

/// Returns the files of the packs.
pub(super) fn packs() -> [PathBuf; 3] {
    PACKS.map(testing::pack_path)
}

/// Returns the directory in which each seed gets one of its own.
pub(super) fn output() -> PathBuf {
    target_directory().join("simulation")
}

/// Returns the compilation cache. No other test uses it, because an eviction would change what a seed does.
pub(super) fn compiled_packs() -> PathBuf {
    output().join("compiled-packs")
}
