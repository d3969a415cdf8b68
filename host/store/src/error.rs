//! Store errors, classified by how the caller should react.

use forebay_sql::{Class, SqlError};

/// Error returned by store operations.
///
/// Most methods fail in one of the following ways, and document only what they add to it.
///
/// # Reads
///
/// A read fails with [`Busy`](Self::Busy) if no connection becomes free in time, [`Unavailable`](Self::Unavailable) if
/// the query fails or times out, and [`InvalidState`](Self::InvalidState) if a row cannot be decoded.
///
/// # Writes
///
/// A write fails with [`Unavailable`](Self::Unavailable) if its transaction fails or the writer is closed,
/// [`Unstorable`](Self::Unstorable) if the database refuses its data, and [`InvalidState`](Self::InvalidState) if a row
/// cannot be decoded. The transaction then has no effect. After [`Unknown`](Self::Unknown), it may have committed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// A queue is full. Nothing was written; retry later.
    #[error("the store is busy: the {queue} queue is full")]
    Busy {
        /// The limit that was reached: `requests`, `bytes` or `read`.
        queue: &'static str,
    },
    /// A transient database failure. Nothing was written; a retry may succeed.
    #[error("the store is not available: {0}")]
    Unavailable(String),
    /// The commit may or may not be durable. Read the state back or repeat the operation.
    #[error("commit outcome unknown: {0}")]
    Unknown(String),
    /// The request refers to something that does not exist, such as a tenant, pack or generation. Nothing was
    /// written; do not retry.
    #[error("{0}")]
    Rejected(String),
    /// The database cannot store the request's data. Nothing was written; do not retry.
    #[error("data cannot be stored: {0}")]
    Unstorable(String),
    /// The store is corrupt, incompatible or misconfigured. The message tells the operator how to fix it.
    #[error("{0}")]
    InvalidState(String),
}

impl From<SqlError> for StoreError {
    fn from(error: SqlError) -> Self {
        match error.class() {
            Class::Busy => StoreError::Busy { queue: "read" },
            Class::Unusable => StoreError::InvalidState(error.to_string()),
            Class::Corrupt => StoreError::InvalidState(format!(
                "failed to decode a stored row ({error}): fix the row or restore a backup"
            )),
            // Report only the code, because the database's message may quote provider data.
            Class::Unstorable => StoreError::Unstorable(
                error
                    .code()
                    .map_or_else(|| error.to_string(), |code| format!("rejected by the database (error {code})")),
            ),
            _ => StoreError::Unavailable(error.to_string()),
        }
    }
}

impl From<std::io::Error> for StoreError {
    fn from(error: std::io::Error) -> Self {
        StoreError::Unavailable(error.to_string())
    }
}
