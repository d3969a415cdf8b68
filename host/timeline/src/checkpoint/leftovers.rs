//! Finds the checkpoint files that a shard's ordinary cleanup cannot see: interrupted uploads, and the objects of
//! shards that no longer exist.
//!
//! [`Checkpoints`] calls both functions whenever it creates a checkpoint. Each epoch's files have their own directory.

use std::path::Path;

use forebay_store::ShardLease;
use object_store::path::Path as ObjectPath;

use super::{CheckpointError, Checkpoints};
use crate::directory;

impl Checkpoints {
    /// Lists the objects of shards that were removed when an operator lowered the number of shards. They have no owner
    /// to delete them.
    pub(super) async fn list_removed_shards(&self) -> Result<Vec<ObjectPath>, CheckpointError> {
        let root = ObjectPath::from(self.root.as_str());
        let listing = self.limiter.backup.run(self.objects.list_with_delimiter(Some(&root))).await?;
        let mut paths = Vec::new();
        for prefix in listing.common_prefixes {
            if let Some(shard) = prefix.filename().and_then(directory::parse_shard_name)
                && shard.0 >= self.store.shard_count()
            {
                paths.extend(self.list(shard).await?.into_keys());
            }
        }
        Ok(paths)
    }

    /// Deletes the files of uploads that earlier owners of the shard did not finish.
    ///
    /// A bucket does this itself, by a lifecycle rule.
    pub(super) async fn delete_interrupted_uploads(&self, lease: &ShardLease) -> std::io::Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let mut epochs = tokio::fs::read_dir(directory.join(self.shard_prefix(lease.shard))).await?;
        while let Some(entry) = epochs.next_entry().await? {
            if entry.file_name().to_string_lossy().parse().is_ok_and(|epoch: u64| epoch < lease.epoch) {
                delete_staged_files(&entry.path()).await?;
            }
        }
        Ok(())
    }
}

/// `object_store` writes a file as `{name}#{number}` before it renames it, and can neither list nor delete such names.
async fn delete_staged_files(directory: &Path) -> std::io::Result<()> {
    let mut is_empty = true;
    let mut files = tokio::fs::read_dir(directory).await?;
    while let Some(file) = files.next_entry().await? {
        if file.file_name().to_string_lossy().contains('#') {
            tokio::fs::remove_file(file.path()).await?;
        } else {
            is_empty = false;
        }
    }
    if is_empty {
        tokio::fs::remove_dir(directory).await?;
    }
    Ok(())
}
