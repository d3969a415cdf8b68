//! Request and response types for batch operations.

use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};

use crate::ErrorDetail;

/// Maximum number of IDs in a [`Batch`].
pub const BATCH_IDS_MAX: usize = 256;

/// Request body of a batch operation.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Batch {
    /// Up to 256 IDs.
    pub ids: Vec<String>,
}

/// Result of a batch operation.
#[apply(response!)]
pub struct BatchResult {
    /// Number of IDs for which the operation succeeded.
    pub applied: usize,
    /// The remaining IDs, which are unchanged.
    pub skipped: Vec<Skipped>,
}

/// An item to which a batch operation did not apply.
#[apply(response!)]
pub struct Skipped {
    /// ID from the request.
    pub id: String,
    /// Why the operation did not apply.
    pub error: ErrorDetail,
}
