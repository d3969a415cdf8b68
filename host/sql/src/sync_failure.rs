//! Passes the syncs that fail inside SQLite on to the thread that syncs the WAL.
//!
//! SQLite syncs the WAL itself when it starts it over, and before a checkpoint. If that fails, the system may have
//! dropped the pages, and need not report that to a descriptor that is opened later. Our next sync would then succeed
//! and prove nothing.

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
