//! The timeline's directory, which holds an index for each shard and temporary copies beside it.

use std::path::Path;

use forebay_store::ShardId;

use super::database::Database;

/// Extension of a snapshot that is being uploaded as a checkpoint.
pub(super) const STAGING_EXTENSION: &str = "copy";
/// Extension of a checkpoint that is being downloaded.
pub(super) const DOWNLOAD_EXTENSION: &str = "download";

/// Returns the name of a shard's directory, both here and among the checkpoints.
pub(super) fn shard_name(shard: ShardId) -> String {
    format!("shard-{:05}", shard.0)
}

/// The inverse of [`shard_name`].
pub(super) fn parse_shard_name(name: &str) -> Option<ShardId> {
    name.strip_prefix("shard-")?.parse().ok().map(ShardId)
}

/// Deletes the temporary copies that a crash has left, and the indexes of shards that no longer exist because an
/// operator has lowered the number of shards.
///
/// No shard may be running, because the copies that it is working on would look like leftovers.
pub(super) fn delete_leftovers(directory: &Path, shard_count: u16) -> std::io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if is_leftover(&entry.file_name().to_string_lossy(), shard_count) {
            Database::destroy(&entry.path())?;
        }
    }
    Ok(())
}

fn is_leftover(name: &str, shard_count: u16) -> bool {
    let mut parts = name.split('.');
    let Some(shard) = parts.next().and_then(parse_shard_name) else { return false };
    // Only the first extension counts, because RocksDB appends `.tmp` while it writes a snapshot.
    match parts.next() {
        Some(extension) => extension == STAGING_EXTENSION || extension == DOWNLOAD_EXTENSION,
        None => shard.0 >= shard_count,
    }
}
