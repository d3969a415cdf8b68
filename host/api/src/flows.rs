//! Response types for steps, journals and records.
//!
//! [`Step`] summarizes a step, and [`JournalStep`] has its complete request and response.
//!
//! The host queues a step as a *message* if it has to wait: a request that cannot be sent at once or is retried, or the
//! timer that ends a sleep or a wait. That is why steps have the states and IDs of messages.

use std::collections::BTreeMap;

use forebay_core::model::blob::{Attachment, Blob};
use forebay_core::model::ids::{EventId, MessageId};
use forebay_core::model::journal;
use forebay_core::model::message::MessageState;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{Record, RecordId, RecordKind};
use forebay_core::model::step::{self, StepError, StepKind};
use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;

use crate::{Attempt, Body, Child, HeaderValue};

/// An operation that a flow has started.
#[apply(response!)]
pub struct Step {
    /// Order in which the flow started the step, from 0.
    pub number: u32,
    /// What the step does.
    pub kind: StepKind,
    /// How the step has ended, if it has.
    pub state: StepState,
    /// Name of the destination, signal or flow, or `get`, `list` or `write` for records. Empty if the step has none.
    pub target: String,
    /// HTTP method of a request.
    pub method: Option<String>,
    /// Path and query of a request, key of a signal or source key of a child. The query of an absolute URL is often a
    /// signature, so it is shortened to `?…`. A token that may not read gets only the origin of such a URL.
    pub path: Option<String>,
    /// ID of the request's latest message, if it had to wait or was retried. Cancelling that resumes the flow with an error.
    pub message_id: Option<MessageId>,
    /// The key that the host has sent with the request, as `webhook-id`. Null for other steps.
    pub idempotency_key: Option<String>,
    /// Whether the step was taken over from the run that this one replays.
    // A replay can keep recorded results instead of repeating steps.
    pub reused: bool,
    /// Number of attempts to send the request. Null for other steps, and once retention has deleted the message.
    pub attempts: Option<u32>,
    /// The first five attempts of the latest message that failed. The message lists more.
    pub failed_attempts: Vec<Attempt>,
    /// Number of responses that the flow has declared retryable.
    pub retries: u32,
    /// HTTP status that a request has received, or that a `respond` step gives. 409 for a conflict between records.
    pub status: Option<u16>,
    /// Size of the response, signal or result that ended the step.
    pub response_bytes: u64,
    /// The first 512 bytes of the response body if its status is 400 or more, and the token may see it.
    pub excerpt: Option<String>,
    /// The response body, if it is in the object store.
    pub blob: Option<Blob>,
    /// Target of the last redirect that the host followed, shortened like `path`.
    pub redirected_to: Option<String>,
    /// The error that the flow received if the step has failed or was cancelled. That of an aborted request says whether
    /// it may have taken effect.
    pub error: Option<StepError>,
    /// Whether the step was not carried out, because the flow started it after a cancellation and outside `compensate`.
    // `compensate` is the block in which a cancelled flow undoes its earlier steps.
    pub refused: bool,
    /// When the step was stored.
    pub started_at: Timestamp,
    /// When the outcome was recorded.
    pub finished_at: Option<Timestamp>,
    /// Progress of the request or timer, or null if the step has finished.
    pub waiting: Option<StepProgress>,
    /// The run that the step has started, while that is retained.
    pub child: Option<Child>,
    /// ID of the event whose signal ended the wait.
    pub signal_id: Option<EventId>,
}

/// State of a step.
#[apply(named_enum!)]
pub enum StepState {
    /// It has no outcome yet.
    Pending,
    /// It has its outcome. For a request, that is a response with any status.
    Completed,
    /// The wait ended without a signal.
    TimedOut,
    /// The flow stopped waiting for it, for example because it lost a race. A request was aborted.
    Withdrawn,
    /// It, its run or its child was cancelled.
    Cancelled,
    /// It ended with any other error.
    Failed,
}

/// Progress of an unfinished step.
#[apply(response!)]
pub struct StepProgress {
    /// State of the step's message.
    pub state: MessageState,
    /// Earliest time of a request's next attempt, the end of a sleep, or the timeout of a wait or call.
    pub eligible_at: Timestamp,
    /// Error of the last attempt.
    pub last_error: Option<String>,
}

/// Something that a run waits for.
#[apply(response!)]
pub struct Wait {
    /// Number of the step.
    pub step: u32,
    /// What the step does.
    pub kind: StepKind,
    /// Name of the destination, signal or flow. Empty for a sleep.
    pub target: String,
    /// Key of the signal, or null for other steps.
    pub key: Option<String>,
    /// The end of a sleep, the timeout of a wait or call, or the time at which a request is sent again.
    pub until: Option<Timestamp>,
}

impl Wait {
    /// Describes `step`, unless it has finished.
    pub fn of(step: &Step) -> Option<Self> {
        if step.state != StepState::Pending {
            return None;
        }
        let until = match &step.waiting {
            // A timer's due time ends the step. A request has a meaningful time only while it waits for a retry.
            Some(waiting) if step.kind.has_timer() || waiting.state == MessageState::RetryWait => {
                Some(waiting.eligible_at)
            }
            _ => None,
        };
        Some(Self {
            step: step.number,
            kind: step.kind,
            target: step.target.clone(),
            key: if step.kind == StepKind::Wait { step.path.clone() } else { None },
            until,
        })
    }
}

/// The recorded inputs of a run. Bodies are not truncated.
#[apply(response!)]
pub struct Journal {
    /// State of the source as the flow saw it, or null if there was none.
    pub state: Option<Body>,
    /// The tenant's overrides of the pack's settings, as the flow saw them.
    pub settings: BTreeMap<String, String>,
    /// Up to 100 steps, in the order in which the flow started them. A page of large steps has fewer.
    pub steps: Vec<JournalStep>,
    /// The `from_step` of the next page, or null on the last page.
    pub next_step: Option<u32>,
}

/// A step with its complete request and response.
#[apply(response!)]
pub struct JournalStep {
    /// Order in which the flow started the step, from 0.
    pub number: u32,
    /// Order in which the flow received the outcome, from 0. Null until a later step or the result depends on it.
    pub position: Option<u32>,
    /// What the step does.
    pub kind: StepKind,
    /// Name of the destination, signal or flow, or `get`, `list` or `write` for records. Empty if the step has none.
    pub target: String,
    /// HTTP method of a request.
    pub method: Option<String>,
    /// Path and query or absolute URL of a request, key of a signal or source key of a child.
    pub path: Option<String>,
    /// Content type of the request, empty if it has none.
    pub content_type: String,
    /// Request headers set by the flow.
    pub headers: Vec<HeaderValue>,
    /// Request body.
    pub body: Body,
    /// Ranges of blobs that the host inserts into the request body.
    pub attachments: Vec<Attachment>,
    /// Whether the request declares itself safe to repeat.
    pub idempotent: bool,
    /// Whether the flow handles an uncertain attempt of the request itself.
    pub report_uncertain: bool,
    /// The response, or null if the step failed or has not finished.
    pub response: Option<StepResponse>,
    /// The error that the flow received instead of a response.
    pub error: Option<StepError>,
    /// When the outcome was recorded.
    pub finished_at: Option<Timestamp>,
}

/// An HTTP response, or the outcome of another step. Of a shared destination, a tenant's token gets only the status and the size.
#[apply(response!)]
pub struct StepResponse {
    /// HTTP status.
    pub status: u16,
    /// Response headers.
    pub headers: Vec<HeaderValue>,
    /// Response body. Empty if it is in `blob`.
    pub body: Body,
    /// The body, if it is in the object store.
    pub blob: Option<Blob>,
    /// Target of the last redirect that the host followed: a path below the base URL, or else an absolute URL.
    pub redirected_to: Option<String>,
}

/// A record in a listing.
#[apply(response!)]
pub struct RecordSummary {
    /// Key of the record. For a state, this is the source key.
    pub key: String,
    /// Differs after every write. It is 0 for a state.
    pub version: u64,
    /// Size in bytes.
    pub bytes: u64,
    /// When the value last changed.
    pub updated_at: Timestamp,
    /// When a state expires, or null if the record does not.
    pub expire_at: Option<Timestamp>,
    /// The value. Null for a tombstone, and for a state that is not JSON.
    #[schema(value_type = Option<serde_json::Value>)]
    pub value: Option<crate::RawJson>,
}

/// A page of the feed of changes to records.
#[apply(response!)]
pub struct RecordChanges {
    /// The latest change of each key, oldest first. With a prefix, it can be empty although more follow.
    pub items: Vec<RecordChange>,
    /// Store this together with the changes, and pass it to get the next ones, also after the end of the feed.
    pub cursor: String,
    /// Whether further changes exist already.
    pub has_more: bool,
}

/// The latest change of a record.
#[apply(response!)]
pub struct RecordChange {
    /// Key of the record.
    pub key: String,
    /// What has happened to it.
    pub change: RecordChangeKind,
    /// Its value, or null if it was deleted.
    #[schema(value_type = Option<serde_json::Value>)]
    pub value: Option<crate::RawJson>,
    /// When that happened.
    pub at: Timestamp,
}

/// What has happened to a record since a reader last reached the end of the feed.
#[apply(forebay_core::named_enum!)]
pub enum RecordChangeKind {
    /// It was created, perhaps after a deletion. Insert or replace it.
    Added,
    /// Its value is another.
    Changed,
    /// It no longer exists. The reader may never have had it.
    Deleted,
}

/// Response to `DELETE /api/v1/records`.
#[apply(response!)]
pub struct RecordsDeleted {
    /// Number of records that the request has deleted.
    pub deleted: u64,
    /// Whether more may remain, so that the request should be repeated.
    pub has_more: bool,
}

/// A record with its value.
#[apply(response!)]
pub struct RecordDetail {
    /// Tenant name.
    pub tenant: TenantName,
    /// Pack name.
    pub pack: PackName,
    /// Whether it is the state of a source.
    pub kind: RecordKind,
    /// Key of the record. For a state, this is the source key.
    pub key: String,
    /// Differs after every write. It is 0 for a state.
    pub version: u64,
    /// When the value last changed.
    pub updated_at: Timestamp,
    /// When a state expires, or null if the record does not.
    pub expire_at: Option<Timestamp>,
    /// The complete value.
    pub value: Body,
}

impl Journal {
    /// Describes the input that a run recorded, and a page of its `step_count` steps.
    pub fn new(input: Option<journal::RecordedInput>, steps: Vec<journal::Step>, step_count: u32) -> Self {
        let (state, settings) = input.map_or((None, None), |input| (input.state, input.settings));
        Self {
            state: state.as_deref().map(Body::complete),
            settings: settings.as_deref().cloned().unwrap_or_default(),
            next_step: steps.last().map(|step| step.number + 1).filter(|next| *next < step_count),
            steps: steps.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<journal::Step> for JournalStep {
    fn from(step: journal::Step) -> Self {
        let response = step.response().map(StepResponse::from);
        let position = step.position();
        let operation = step.operation;
        let (outcome, finished_at) = step.finished.unzip();
        let request = operation.request();
        Self {
            number: step.number,
            position,
            kind: operation.kind(),
            target: operation.target().to_owned(),
            method: request.map(|request| request.method.to_string()),
            path: operation.key().map(str::to_owned),
            content_type: request.map(|request| request.content_type.clone()).unwrap_or_default(),
            headers: operation.headers().iter().cloned().map(Into::into).collect(),
            body: Body::complete(operation.body()),
            attachments: request.map(|request| request.options.attachments.clone()).unwrap_or_default(),
            idempotent: request.is_some_and(|request| request.options.is_idempotent),
            report_uncertain: request.is_some_and(|request| request.report_uncertain),
            response,
            error: outcome.and_then(Result::err),
            finished_at,
        }
    }
}

impl From<&step::StepResponse> for StepResponse {
    fn from(response: &step::StepResponse) -> Self {
        Self {
            status: response.status,
            headers: response.headers.iter().cloned().map(Into::into).collect(),
            body: Body::complete(&response.body),
            blob: response.blob,
            redirected_to: response.redirected_to.clone(),
        }
    }
}

impl RecordDetail {
    /// Describes the record `id`.
    pub fn new(RecordId { tenant, pack, kind, key, .. }: RecordId, record: Record) -> Self {
        let Record { value, version, updated_at, expire_at } = record;
        Self { tenant, pack, kind, key, version, updated_at, expire_at, value: Body::complete(&value) }
    }
}
