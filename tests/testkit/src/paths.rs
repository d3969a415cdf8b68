//! Where tests find the repository and what has been built from it.

use std::path::{Path, PathBuf};

/// Returns the repository root.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is in tests/testkit").to_owned()
}

/// Returns Cargo's target directory.
pub fn target_directory() -> PathBuf {
    profile_directory().parent().expect("the profile's directory has no parent").to_owned()
}

/// Returns the directory of the current build profile, such as `target/debug`.
pub fn profile_directory() -> PathBuf {
    // Test executables are in `TARGET/PROFILE/deps`, and programs such as the chaos driver in `TARGET/PROFILE`.
    let executable = std::env::current_exe().expect("failed to locate the test executable");
    executable
        .ancestors()
        .skip(1)
        .find(|directory| !directory.ends_with("deps"))
        .expect("the test executable is not in a target directory")
        .to_owned()
}
