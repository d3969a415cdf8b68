//! Detects a file that was moved or replaced while open. Writes to such a file succeed, but are lost on restart.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Device and inode number of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileIdentity {
    device: u64,
    inode: u64,
}

impl FileIdentity {
    /// Returns the identity of the file currently at `path`.
    ///
    /// Must not open the file: closing any descriptor would release SQLite's POSIX locks.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or its metadata cannot be read.
    pub fn from_path(path: &Path) -> std::io::Result<Self> {
        let metadata = std::fs::metadata(path)?;
        Ok(Self { device: metadata.dev(), inode: metadata.ino() })
    }
}
