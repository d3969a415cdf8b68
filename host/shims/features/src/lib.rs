//! Gives each dependency the same features in every build, so that Cargo compiles it once. See `Cargo.toml`.
