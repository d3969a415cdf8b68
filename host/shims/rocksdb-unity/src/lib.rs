//! Links the RocksDB library that `build.rs` provides. This crate has no API.

use lz4_sys as _;
