//! Rejects duplicate versions of dependencies that are slow to build or have global state.
//! Also checks that only the scheduler claims work.

use super::source::{assert_no_findings, files, production_files};

/// Crates that must appear only once in a lockfile.
const SINGLE_VERSION_CRATES: [&str; 12] = [
    "axum",
    "hyper",
    "librocksdb-sys",
    "libsqlite3-sys",
    "rocksdb",
    "rustls",
    "serde",
    "sqlx",
    "tokio",
    "tracing",
    "wasmparser",
    "wasmtime",
];

#[test]
fn heavy_dependencies_have_one_version() {
    let mut findings = Vec::new();
    for lock in files("lock") {
        for name in SINGLE_VERSION_CRATES {
            let versions = lock.text.matches(&format!("\nname = \"{name}\"\n")).count();
            if versions > 1 {
                findings.push(format!("{}: {versions} versions of `{name}`", lock.path));
            }
        }
    }
    assert_no_findings(findings, "deduplicate these dependencies:");
}

#[test]
fn only_scheduler_calls_store_claim() {
    let is_call = |line: &str| {
        let is_comment = line.trim_start().starts_with("//");
        !is_comment && (line.contains("store.leases().claim(") || line.contains("service().claim("))
    };
    let callers = production_files("host/").into_iter().filter(|file| file.production().lines().any(is_call));
    assert_eq!(callers.map(|file| file.path).collect::<Vec<_>>(), ["host/scheduler/src/scheduler.rs"]);
}
