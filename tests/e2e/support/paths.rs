//! Paths of build artifacts.

use std::path::PathBuf;

pub(crate) use forebay_builder::testing::{pack, shared_cache, tools_directory};
pub(crate) use forebay_testkit::paths::{programs_directory, root, target_directory};

/// Returns the `forebay` binary. The end-to-end suite is a test of its package, so Cargo has just built it.
pub(crate) fn binary() -> PathBuf {
    forebay_testkit::paths::profile_directory().join("forebay")
}
