//! The error of the operations that an operator asks for, such as installing a pack or activating a generation.

use forebay_admission::RouteConflict;
use forebay_store::StoreError;
use forebay_wasm::{GenerationError, LoadError};

/// Error returned by rollout, preview and verification operations.
#[derive(Debug, thiserror::Error)]
pub enum RolloutError {
    /// The pack is invalid or cannot be served.
    #[error("{0}")]
    Rejected(String),
    /// The generation has SQL statements that need an admin's approval before they may run on the operator's database.
    /// The message shows them.
    #[error("{0}")]
    Unapproved(String),
    /// The pack or generation does not exist.
    #[error("{0} not found: run `forebay pack show` to see the installed packs")]
    NotFound(String),
    /// The operation conflicts with the pack's current state.
    #[error("{0}")]
    Conflict(String),
    /// No [`UploadPermit`](crate::UploadPermit) became available in time. These limit how many such operations run at
    /// once.
    #[error("other installs, previews or verifications have taken too long: retry when they have finished")]
    Busy,
    /// A compilation was interrupted, through no fault of the pack.
    #[error("{0}. Try again")]
    Interrupted(String),
    /// A store operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<LoadError> for RolloutError {
    fn from(error: LoadError) -> Self {
        RolloutError::Rejected(error.to_string())
    }
}

impl From<GenerationError> for RolloutError {
    fn from(error: GenerationError) -> Self {
        match error {
            GenerationError::Rejected(error) => error.into(),
            GenerationError::Interrupted(_) => RolloutError::Interrupted(error.to_string()),
        }
    }
}

impl From<RouteConflict> for RolloutError {
    fn from(conflict: RouteConflict) -> Self {
        RolloutError::Rejected(conflict.to_string())
    }
}
