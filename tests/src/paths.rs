//! Paths of build artifacts.

use std::path::{Path, PathBuf};

/// Returns the `forebay` binary of the current build profile. Panics if it has not been built.
pub fn binary() -> PathBuf {
    let binary = profile_dir().join("forebay");
    assert!(binary.exists(), "{} not found; run `make test` to build it", binary.display());
    binary
}

/// Returns the file of an example or test pack. Panics if it has not been built.
pub fn pack(name: &str) -> PathBuf {
    built_pack(name).unwrap_or_else(|| panic!("pack `{name}` not found; run `make packs` to build it"))
}

/// Returns the file of an example or test pack, or `None` if it has not been built. Some packs need optional toolchains.
pub fn built_pack(name: &str) -> Option<PathBuf> {
    let pack = target_dir().join("packs").join(name).with_extension("fpk");
    pack.exists().then_some(pack)
}

/// Returns the repository root.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("manifest directory has no parent").to_owned()
}

/// Returns Cargo's target directory.
pub fn target_dir() -> PathBuf {
    profile_dir().parent().expect("profile directory has no parent").to_owned()
}

fn profile_dir() -> PathBuf {
    // Test executables are in `TARGET/PROFILE/deps`.
    let executable = std::env::current_exe().expect("failed to locate the test executable");
    executable.ancestors().nth(2).expect("test executable is not in a target directory").to_owned()
}
