//! Paths of build artifacts and fixtures.

use std::path::PathBuf;

pub(crate) use forebay_builder::testing::{pack, shared_cache, tools_directory};
pub(crate) use forebay_testkit::paths::{programs_directory, root, target_directory};

/// Returns the `forebay` binary. The end-to-end suite is a test of its package, so Cargo has just built it.
pub(crate) fn binary() -> PathBuf {
    forebay_testkit::paths::profile_directory().join("forebay")
}

/// Returns the directory with the fixtures of a pack in `guest-examples` or `tests/packs`.
pub(crate) fn fixtures(name: &str) -> PathBuf {
    let example = root().join("guest-examples").join(name);
    let dir = if example.join("pack.toml").exists() { example } else { root().join("tests/packs").join(name) };
    dir.join("fixtures")
}
