//! Errors from creating and restoring checkpoints.
//!
//! A checkpoint consists of the index's files and a manifest that lists them. If one is rejected, the shard tries an
//! older one, or rebuilds its index from SQL.

use std::sync::Arc;
use std::time::Duration;

use forebay_store::StoreError;
use object_store::Error as ObjectError;
use strum::IntoStaticStr;

use crate::database::IndexError;

/// Error from a checkpoint operation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckpointError {
    #[error("failed to snapshot the index: {0}")]
    Snapshot(#[from] IndexError),
    #[error("checkpoint file I/O failed: {0}")]
    Io(#[from] std::io::Error),
    #[error("object store request failed: {0}")]
    ObjectStore(#[from] object_store::Error),
    #[error("object store request timed out after {} s", .0.as_secs())]
    Timeout(Duration),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("shard lease was lost to another host")]
    Fenced,
    #[error("shard is shutting down")]
    Stopped,
    #[error("shard request queue is full; try again")]
    RequestQueueFull,
    #[error("too many pending checkpoint requests; try again")]
    TooManyWaiters,
}

/// Why a requested checkpoint was not created. All requests that waited for the same checkpoint share one error.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct CheckpointFailure(Arc<CheckpointError>);

impl CheckpointFailure {
    pub(crate) fn new(error: CheckpointError) -> Self {
        Self(Arc::new(error))
    }
}

/// Reason why a checkpoint cannot be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum CheckpointRejection {
    /// The manifest or one of its files does not exist.
    Missing,
    /// A size or digest does not match.
    Corrupt,
    /// The manifest belongs to another shard or store, or has an unknown format.
    Foreign,
    /// The index has a different format version.
    Outdated,
    /// A restored index catches up by applying the shard's feed of changed message rows. Retention has deleted some
    /// that the checkpoint has not applied, so it cannot catch up.
    Trimmed,
    /// An object store request or a local write failed.
    Unreachable,
}

impl CheckpointRejection {
    /// Returns the metric label value.
    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }
}

impl From<CheckpointError> for CheckpointRejection {
    fn from(error: CheckpointError) -> Self {
        match error {
            CheckpointError::ObjectStore(ObjectError::NotFound { .. }) => CheckpointRejection::Missing,
            CheckpointError::Snapshot(_)
            | CheckpointError::Io(_)
            | CheckpointError::ObjectStore(_)
            | CheckpointError::Timeout(_)
            | CheckpointError::Store(_)
            | CheckpointError::Fenced
            | CheckpointError::Stopped
            | CheckpointError::RequestQueueFull
            | CheckpointError::TooManyWaiters => {
                tracing::warn!(%error, "failed to download checkpoint");
                CheckpointRejection::Unreachable
            }
        }
    }
}

impl From<std::io::Error> for CheckpointRejection {
    fn from(error: std::io::Error) -> Self {
        CheckpointError::Io(error).into()
    }
}
