//! Detects a file that was moved or replaced while open. Writes to such a file succeed, but are lost on restart.

use std::path::Path;

/// Device and inode number of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileIdentity {
    device: u64,
    ihost: u64,
}

impl FileIdentity {
    /// Returns the identity of the file currently at `path`.
    ///
    /// Must not open the file: closing any descriptor would release SQLite's POSIX locks.
    #[cfg(unix)]
    pub fn from_path(path: &Path) -> std::io::Result<Self> {
        use std::os::unix::fs::MetadataExt;

        let metadata = std::fs::metadata(path)?;
        Ok(Self { device: metadata.dev(), ihost: metadata.ino() })
    }

    /// Returns a constant identity. An open file cannot be replaced on these platforms.
    #[cfg(not(unix))]
    pub fn from_path(path: &Path) -> std::io::Result<Self> {
        std::fs::metadata(path).map(|_| Self { device: 0, ihost: 0 })
    }
}
