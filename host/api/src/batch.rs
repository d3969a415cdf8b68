//! Request and response types for batch operations.

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::Resolution;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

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

/// Request body of `POST /api/v1/runs/resolve`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResolveRuns {
    /// The runs.
    #[schema(min_items = 1, max_items = 256)]
    pub ids: Vec<WorkItemId>,
    /// The decision about all of them.
    #[serde(rename = "as")]
    pub resolution: Resolution,
}

/// Request body of `POST /api/v1/messages/resolve`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResolveMessages {
    /// The messages.
    #[schema(min_items = 1, max_items = 256)]
    pub ids: Vec<MessageId>,
    /// The decision about all of them.
    #[serde(rename = "as")]
    pub resolution: Resolution,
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
