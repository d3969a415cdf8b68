//! Reasons for the end of a session.
//!
//! The session keeps the index up to date from the feed.
//!
//! `Shard::handle_session_end` decides from the reason whether to release the lease, back off or give the shard away.

use forebay_store::StoreError;
use strum::IntoStaticStr;

use crate::database::IndexError;

/// Reason why a session ended.
#[derive(Debug, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum SessionEnd {
    /// The host is shutting down, or the shard was reassigned.
    Stopped,
    /// Another host owns the shard.
    Fenced,
    /// The ordering mode of a destination with indexed messages changed. That mode decides which queue a message is
    /// in, so the index must be rebuilt.
    OrderingChanged,
    /// Retention deleted feed rows before they were applied. The index may have missed the end of some messages, and
    /// must be rebuilt.
    Trimmed,
    /// The index failed.
    #[strum(serialize = "index_error")]
    Index(IndexError),
    /// A store request failed during session startup.
    #[strum(serialize = "store_error")]
    Store(StoreError),
    /// The lease renewal task, the feed reader or a watcher exited.
    TaskExited,
}

impl SessionEnd {
    /// Returns the metric label value.
    pub(crate) fn as_str(&self) -> &'static str {
        self.into()
    }
}

impl From<IndexError> for SessionEnd {
    fn from(error: IndexError) -> Self {
        SessionEnd::Index(error)
    }
}

impl From<StoreError> for SessionEnd {
    fn from(error: StoreError) -> Self {
        SessionEnd::Store(error)
    }
}
