//! Response types for steps, journals and source state.

use std::collections::BTreeMap;

use forebay_core::model::flow::{SourceId, SourceState};
use forebay_core::model::{journal, step};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Body, HeaderValue, rfc3339};

/// A request that a flow has awaited.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Step {
    /// Position in the journal, starting at 0.
    pub number: u32,
    /// Destination name.
    pub destination: String,
    /// HTTP method.
    pub method: String,
    /// Path and query, relative to the destination's URL.
    pub path: String,
    /// ID of the latest message that carried the request. Cancelling it resumes the flow with an error.
    pub message_id: String,
    /// Whether the step was taken over from the work item that this one replays.
    pub reused: bool,
    /// Number of responses that the flow has declared retryable.
    pub retries: u32,
    /// HTTP status of the response, or null if there is none.
    #[schema(required = true)]
    pub status: Option<u16>,
    /// The error that the flow received instead of a response.
    #[schema(required = true)]
    pub error: Option<StepError>,
    /// When the outcome was recorded.
    #[schema(required = true)]
    pub finished_at: Option<String>,
    /// Delivery progress, or null if the step has finished.
    #[schema(required = true)]
    pub waiting: Option<StepProgress>,
}

/// Delivery progress of an unfinished step.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StepProgress {
    /// State of the step's message.
    pub state: String,
    /// Earliest time of the next attempt.
    pub eligible_at: String,
    /// Error of the last attempt.
    #[schema(required = true)]
    pub last_error: Option<String>,
}

/// The reason why a step has no response.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StepError {
    /// `uncertain`, `failed`, `expired`, `cancelled` or `too_large`.
    pub kind: String,
    /// Human-readable description.
    pub message: String,
}

/// The recorded inputs of a work item. Bodies are not truncated.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Journal {
    /// State of the source as the flow saw it, or null if there was none.
    #[schema(required = true)]
    pub state: Option<Body>,
    /// The tenant's overrides of the pack's settings, as the flow saw them.
    pub settings: BTreeMap<String, String>,
    /// Steps in the order in which the flow requested them.
    pub steps: Vec<JournalStep>,
}

/// A step with its complete request and response.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct JournalStep {
    /// Destination name.
    pub destination: String,
    /// HTTP method.
    pub method: String,
    /// Path and query, relative to the destination's URL.
    pub path: String,
    /// Content type of the request, empty if it has none.
    pub content_type: String,
    /// Request headers set by the flow.
    pub headers: Vec<HeaderValue>,
    /// Request body.
    pub body: Body,
    /// The response, or null if the step failed or has not finished.
    #[schema(required = true)]
    pub response: Option<StepResponse>,
    /// The error that the flow received instead of a response.
    #[schema(required = true)]
    pub error: Option<StepError>,
    /// When the outcome was recorded.
    #[schema(required = true)]
    pub finished_at: Option<String>,
}

/// The response to a step.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StepResponse {
    /// HTTP status.
    pub status: u16,
    /// Response headers.
    pub headers: Vec<HeaderValue>,
    /// Response body.
    pub body: Body,
}

/// The state of a source in a listing.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StateSummary {
    /// Source key.
    pub key: String,
    /// Size in bytes.
    pub bytes: u64,
    /// When the state was last written.
    pub updated_at: String,
    /// When the state expires, or null if it does not.
    #[schema(required = true)]
    pub expire_at: Option<String>,
}

/// The state of a source.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StateDetail {
    /// Tenant name.
    pub tenant: String,
    /// Pack name.
    pub pack: String,
    /// Source key.
    pub key: String,
    /// When the state was last written.
    pub updated_at: String,
    /// When the state expires, or null if it does not.
    #[schema(required = true)]
    pub expire_at: Option<String>,
    /// The complete document.
    pub value: Body,
}

impl From<forebay_store::StepSummary> for Step {
    fn from(step: forebay_store::StepSummary) -> Self {
        Self {
            number: step.number,
            destination: step.destination.to_string(),
            method: step.method,
            path: step.path,
            message_id: step.message.to_string(),
            reused: step.inherited,
            retries: step.retries,
            status: step.status,
            error: step.error.map(Into::into),
            finished_at: step.finished_at.map(rfc3339),
            waiting: step.message_state.zip(step.eligible_at).map(|(state, eligible_at)| StepProgress {
                state: state.as_str().to_owned(),
                eligible_at: rfc3339(eligible_at),
                last_error: step.attempt_error,
            }),
        }
    }
}

impl From<step::StepError> for StepError {
    fn from(error: step::StepError) -> Self {
        Self { kind: <&str>::from(error.kind).to_owned(), message: error.message }
    }
}

impl From<journal::Journal> for Journal {
    fn from(journal: journal::Journal) -> Self {
        let (state, settings) = journal.input.map_or((None, None), |input| (input.state, input.settings));
        Self {
            state: state.as_deref().map(Body::complete),
            settings: settings.as_deref().cloned().unwrap_or_default(),
            steps: journal.steps.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<journal::Step> for JournalStep {
    fn from(step: journal::Step) -> Self {
        let response = step.response().map(|response| StepResponse {
            status: response.status,
            headers: response.headers.iter().cloned().map(Into::into).collect(),
            body: Body::complete(&response.body),
        });
        let (request, (outcome, finished_at)) = (step.request, step.finished.unzip());
        Self {
            destination: request.destination.to_string(),
            method: request.method.to_string(),
            path: request.path,
            content_type: request.content_type,
            headers: request.headers.into_iter().map(Into::into).collect(),
            body: Body::complete(&request.body),
            response,
            error: outcome.and_then(Result::err).map(Into::into),
            finished_at: finished_at.map(rfc3339),
        }
    }
}

impl From<forebay_store::StateSummary> for StateSummary {
    fn from(state: forebay_store::StateSummary) -> Self {
        let (updated_at, expire_at) = (rfc3339(state.updated_at), state.expire_at.map(rfc3339));
        Self { key: state.key, bytes: state.bytes, updated_at, expire_at }
    }
}

impl StateDetail {
    pub(crate) fn new(source: &SourceId, state: &SourceState) -> Self {
        Self {
            tenant: source.tenant.to_string(),
            pack: source.pack.to_string(),
            key: source.key.clone(),
            updated_at: rfc3339(state.updated_at),
            expire_at: state.expire_at.map(rfc3339),
            value: Body::complete(&state.value),
        }
    }
}
