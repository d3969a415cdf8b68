//! Reports an `fsync` that has failed inside SQLite to the store's thread that syncs the WAL.
//!
//! The store makes commits durable by syncing the WAL file itself. But SQLite also syncs the WAL, when it restarts it
//! and before a checkpoint. If that fails, the kernel may have dropped the dirty pages, and need not report the error
//! to a descriptor that is opened later. Our next sync would then succeed although data was lost. So every SQLite error
//! is passed to [`SyncFailure::observe`], and each of our syncs also calls [`SyncFailure::check`].

use std::io;
use std::sync::{Arc, OnceLock};

use crate::error::SqlError;

/// `SQLITE_IOERR_FSYNC`: <https://www.sqlite.org/rescode.html#ioerr_fsync>.
const FAILED_SYNC: &str = "1034";

/// The first sync that has failed inside SQLite. Clones share state.
#[derive(Clone, Default)]
pub struct SyncFailure(Arc<OnceLock<String>>);

impl SyncFailure {
    /// Remembers `error` if it is such a failure.
    pub fn observe(&self, error: &SqlError) {
        if error.code() == Some(FAILED_SYNC) {
            self.0.get_or_init(|| error.to_string());
        }
    }

    /// Checks that no sync has failed.
    ///
    /// # Errors
    ///
    /// Returns the recorded failure, on every call after it.
    pub fn check(&self) -> io::Result<()> {
        self.0.get().map_or(Ok(()), |error| Err(io::Error::other(error.clone())))
    }
}
