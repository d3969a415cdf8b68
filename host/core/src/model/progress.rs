//! The progress that a flow reports to the application.
//!
//! It is stored outside the journal, in a column of the statements that commit a run, so no digest or journal replay
//! depends on it, and it needs no statement or fence of its own.

use bytes::Bytes;

use crate::json;

/// Maximum size of a run's progress.
pub const PROGRESS_BYTES_MAX: usize = 1_024;

/// Why a flow cannot set a value as its progress. The messages do not quote it, because it may be a provider's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProgressError {
    /// It has this many bytes.
    #[error("the progress is {0} bytes, which exceeds {PROGRESS_BYTES_MAX}: report counts instead of the data")]
    TooLarge(usize),
    /// It is not JSON, or is nested too deeply.
    #[error("the progress is not valid JSON, or is nested more than {} levels deep", json::LEVELS_MAX)]
    NotJson,
}

/// JSON of at most [`PROGRESS_BYTES_MAX`] bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress(Bytes);

impl Progress {
    /// Checks a value from a guest.
    ///
    /// # Errors
    ///
    /// Fails if the value is too large, or is not JSON.
    pub fn new(value: Vec<u8>) -> Result<Self, ProgressError> {
        if value.len() > PROGRESS_BYTES_MAX {
            return Err(ProgressError::TooLarge(value.len()));
        }
        if json::check(&value).is_err() {
            return Err(ProgressError::NotJson);
        }
        Ok(Self(value.into()))
    }

    /// Returns the JSON, whose size counts towards the tenant's quota.
    pub fn json(&self) -> &Bytes {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_bounded_json() {
        let text = |bytes: usize| format!("\"{}\"", "x".repeat(bytes - 2)).into_bytes();
        assert_eq!(Progress::new(text(1_024)).unwrap().json().len(), 1_024);
        assert_eq!(Progress::new(text(1_025)), Err(ProgressError::TooLarge(1_025)));
        let invalid: [&[u8]; 4] = [b"", b"{", b"1 2", b"\"\xff\""];
        for value in invalid {
            assert_eq!(Progress::new(value.to_vec()), Err(ProgressError::NotJson), "{value:?}");
        }
    }
}
