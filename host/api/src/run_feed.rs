//! The events of a run's feed, and the token with which a browser reads it.

use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::FeedName;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{ErrorBody, RawJson, Run};

/// The data of each server-sent event of a run's feed, by the event's name. This object itself is never sent.
#[apply(response!)]
pub struct FeedEvents {
    /// The run, once the reader has caught up and after each change.
    pub run: Run,
    /// A value that the flow has emitted.
    pub emit: RunEmit,
    /// The next part of a response.
    pub chunk: StreamChunk,
    /// Another attempt's text follows.
    pub reset: StreamReset,
    /// A stream's step has ended.
    pub end: StreamEnd,
    /// Why the host closes the feed.
    pub error: ErrorBody,
}

/// A value that a flow has emitted.
#[apply(response!)]
pub struct RunEmit {
    /// The name that the flow has given it.
    pub name: FeedName,
    /// The value.
    #[schema(value_type = serde_json::Value)]
    pub value: RawJson,
}

/// A part of the body of a response. It is provisional until its stream has ended.
#[apply(response!)]
pub struct StreamChunk {
    /// The name that the flow has given the stream. Several steps may use the same.
    pub stream: FeedName,
    /// ID of the execution that has the step.
    pub execution_id: WorkItemId,
    /// Number of the step.
    pub step: u32,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// The text that follows the previous chunk of this step and attempt.
    pub text: String,
}

/// Tells a reader to discard the text of a step.
#[apply(response!)]
pub struct StreamReset {
    /// Name of the stream.
    pub stream: FeedName,
    /// ID of the execution that has the step.
    pub execution_id: WorkItemId,
    /// Number of the step.
    pub step: u32,
    /// Number of the attempt whose text follows.
    pub attempt: u32,
}

/// The end of the step of a stream.
#[apply(response!)]
pub struct StreamEnd {
    /// Name of the stream.
    pub stream: FeedName,
    /// ID of the execution that has the step.
    pub execution_id: WorkItemId,
    /// Number of the step.
    pub step: u32,
    /// Number of the last attempt, or 0 if there was none.
    pub attempt: u32,
    /// Whether the text is the whole body of a 2xx response. If not, discard it.
    pub complete: bool,
}

/// Request body of `POST /api/v1/runs/{id}/tokens`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RunTokenRequest {
    /// Lifetime of the token. Defaults to 900.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 3600)]
    pub expires_in_secs: Option<u32>,
}

/// A token that reads the feed of one run, and those of its descendants if its creator may.
#[apply(response!)]
pub struct RunToken {
    /// The token.
    pub token: String,
    /// The URL of the run's feed on the intake listener, with the token.
    pub url: String,
    /// When it expires, which is no later than the token that has created it.
    pub expires_at: Timestamp,
}
