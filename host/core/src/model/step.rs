//! Steps: HTTP requests that a flow awaits, and their outcomes.

use bytes::Bytes;
use http::Method;
use macro_rules_attribute::apply;
use sha2::{Digest, Sha256};

use super::event::Header;
use super::names::DestinationName;
use crate::named_enum;

/// A validated request of a flow. It contains no credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepRequest {
    /// Destination that supplies the base URL and the credential.
    pub destination: DestinationName,
    /// HTTP method.
    pub method: Method,
    /// Path and query to append to the base URL: empty, or starting with `/` or `?`. Has no dot segments.
    pub path: String,
    /// Value of the `content-type` header, empty if there is none.
    pub content_type: String,
    /// Additional request headers.
    pub headers: Vec<Header>,
    /// Request body.
    pub body: Bytes,
    /// Whether an uncertain attempt ends the step with [`StepErrorKind::Uncertain`] instead of being repeated.
    pub report_uncertain: bool,
}

impl StepRequest {
    /// Returns the digest by which a replay recognizes the request. Journals store it, so it must never change.
    pub fn digest(&self) -> [u8; 32] {
        let Self { destination, method, path, content_type, headers, body, report_uncertain } = self;
        let fixed = [destination.as_str(), method.as_str(), path, content_type].map(str::as_bytes);
        let headers = headers.iter().flat_map(|header| [header.name.as_bytes(), &header.value]);
        let mut digest = Sha256::new_with_prefix([u8::from(*report_uncertain)]);
        for part in fixed.into_iter().chain([&body[..]]).chain(headers) {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        digest.finalize().into()
    }
}

/// Marks a message as a step. Holds what the timeline needs to know about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StepTag {
    /// Position in the journal of the message's WorkItem.
    pub number: u32,
    /// See [`StepRequest::report_uncertain`].
    pub report_uncertain: bool,
    /// Whether the Destination Lane must back off until the message is due.
    pub throttles_lane: bool,
}

/// The step-specific fields of a message's payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepCall {
    /// Link to the journal, and delivery options.
    pub tag: StepTag,
    /// HTTP method.
    pub method: Method,
    /// Path and query to append to the destination's URL.
    pub path: String,
    /// Maximum size of the response body.
    pub response_bytes_max: u64,
}

/// The response to a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepResponse {
    /// HTTP status code.
    pub status: u16,
    /// Response headers.
    pub headers: Vec<Header>,
    /// Response body.
    pub body: Bytes,
}

/// A step that ended without a response for the flow.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
pub struct StepError {
    /// Classification.
    pub kind: StepErrorKind,
    /// Human-readable description.
    pub message: String,
}

/// Classification of a [`StepError`].
#[apply(named_enum!)]
pub enum StepErrorKind {
    /// The request may or may not have taken effect.
    Uncertain,
    /// The attempts are exhausted, or the request cannot be sent.
    Failed,
    /// The flow reached its maximum age.
    Expired,
    /// An operator cancelled the step.
    Cancelled,
    /// The response exceeds the pack's limit.
    TooLarge,
}
