//! Moves corrupt indexes aside for later analysis. A quarantined index is never reopened.
//!
//! An index is derived from SQL, so the shard builds a new one and loses nothing.

use std::path::{Path, PathBuf};

use forebay_store::ShardId;

/// Number of quarantined indexes retained per shard.
const RETAINED_MAX: usize = 2;

/// Appended to the directory name, followed by the epoch and a counter.
const SUFFIX: &str = ".corrupt-";

/// Quarantines the index at `path` and returns its new path, or `None` if it does not exist.
///
/// `epoch` identifies the owner that detected the corruption. It rises each time that a host acquires the shard.
pub(super) fn quarantine_index(shard: ShardId, path: &Path, epoch: u64) -> std::io::Result<Option<PathBuf>> {
    if !path.exists() {
        return Ok(None);
    }
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return Ok(None) };
    // One epoch can quarantine several indexes. Zero padding makes the names sort chronologically.
    let mut candidates =
        (0..=u16::MAX).map(|number| path.with_file_name(format!("{name}{SUFFIX}{epoch:020}-{number:05}")));
    let Some(target) = candidates.find(|target| !target.exists()) else {
        return Err(std::io::Error::other("too many quarantined indexes"));
    };
    std::fs::rename(path, &target)?;
    if let Err(error) = prune(path, &format!("{name}{SUFFIX}")) {
        tracing::warn!(shard = shard.0, %error, "failed to delete old quarantined indexes");
    }
    Ok(Some(target))
}

fn prune(path: &Path, prefix: &str) -> std::io::Result<()> {
    let Some(dir) = path.parent() else { return Ok(()) };
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(|name| name.starts_with(prefix)) {
            paths.push(entry.path());
        }
    }
    paths.sort();
    for old_path in paths.iter().rev().skip(RETAINED_MAX) {
        std::fs::remove_dir_all(old_path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retains_only_newest_quarantined_indexes() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("shard-00007");
        assert_eq!(quarantine_index(ShardId(7), &path, 1).unwrap(), None);
        for epoch in [9, 10, 10, 11] {
            std::fs::create_dir(&path).unwrap();
            assert!(quarantine_index(ShardId(7), &path, epoch).unwrap().is_some_and(|target| target.exists()));
            assert!(!path.exists());
        }
        let mut remaining: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        remaining.sort();
        assert_eq!(
            remaining,
            ["shard-00007.corrupt-00000000000000000010-00001", "shard-00007.corrupt-00000000000000000011-00000"]
        );
    }
}
