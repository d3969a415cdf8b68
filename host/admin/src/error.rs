//! API errors and their JSON responses: `{"error":{"code":"…","message":"…"}}`.

use axum::Json;
use axum::response::{IntoResponse, Response};
use forebay_api::RunStatus;
use forebay_api::{ErrorBody, ErrorDetail};
use forebay_core::model::destination::{API_DESTINATIONS_MAX, OWNED_DESTINATIONS_MAX};
use forebay_core::model::message::{MessageState, TooLate};
use forebay_core::model::names::{PackName, RouteName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::redact::quotable;
use forebay_core::model::time::Timestamp;
use forebay_inbound::intake::SendRejection;
use forebay_store::StoreError;
use forebay_supervisor::RolloutError;
use forebay_tenants::TenantError;
use http::{HeaderValue, StatusCode, header};

use crate::error_codes::{self, Code};

/// Maximum length of a message, which may quote any part of the request.
const MESSAGE_BYTES_MAX: usize = 8 * 1_024;

/// Error returned by an admin API handler.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// The request does not match its OpenAPI schema. The message names the offending parameter.
    #[error("{0}")]
    Invalid(String),
    /// The request fails a check that goes beyond its schema, such as a rule between two fields.
    #[error("{0}")]
    Unprocessable(String),
    /// The bearer token is missing or invalid.
    #[error("the token is missing, unknown or revoked: send `Authorization: Bearer <token>`")]
    Unauthorized,
    /// The bearer token is genuine, but past its expiry.
    #[error("the token has expired: create a new one with `forebay token create`")]
    TokenExpired,
    /// The bearer token is invalid or expired, and many others have been too.
    #[error("the token is unknown, revoked or expired, and too many requests have had such a token: use a valid one")]
    TooManyFailures,
    /// No token is configured, and the request is cross-origin or not addressed to a loopback name.
    #[error(
        "no admin token is configured, so only same-origin requests to localhost or a loopback address are allowed"
    )]
    ForbiddenOrigin,
    /// The token lacks the role or the tenant.
    #[error("{0}")]
    Forbidden(String),
    /// The described resource does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The resource does not exist, and may have been deleted by retention.
    #[error("{resource} not found: it never existed or was deleted after the retention period of {days} days ({key})")]
    NotFoundOrDeleted {
        /// Description of the requested resource.
        resource: String,
        /// Retention period for this kind of resource.
        days: u64,
        /// Configuration key that sets the retention period.
        key: &'static str,
    },
    /// The tenant cannot give work to the pack.
    #[error("tenant `{tenant}` has no active pack `{pack}`: see `forebay pack show` and `forebay tenant show`")]
    InactivePack { tenant: TenantName, pack: PackName },
    /// The manifest does not declare the flow.
    #[error("pack `{pack}` has no flow `{flow}`: the `flows` of its manifest are [{declared}]")]
    UnknownFlow { pack: PackName, flow: RouteName, declared: String },
    /// The path does not support the request method.
    #[error("method not allowed for this path")]
    MethodNotAllowed,
    /// The request body exceeds this size limit, in bytes.
    #[error("request body exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// The body of a signal exceeds this size limit, in bytes.
    #[error("the signal exceeds {0} bytes: send less, or raise the pack's `limits.response_kib`")]
    SignalTooLarge(u64),
    /// The message is being published, is terminal, or may have been delivered by an earlier attempt.
    #[error("too late to cancel or reschedule: {}", describe_too_late(.0))]
    TooLate(TooLate),
    /// Only a failed message can be redriven.
    #[error("only a failed message can be redriven, and this one's state is `{0}`")]
    NotFailed(MessageState),
    /// The message has expired.
    #[error("the message expired at {0} and cannot be redriven")]
    Expired(Timestamp),
    /// Only an uncertain message can be resolved.
    #[error("the message is {0} and has no uncertain attempt to resolve")]
    NotUncertain(MessageState),
    /// Only a failed run at the head of a lane can be skipped.
    #[error("only a failed run that blocks its lane can be skipped, and this one's status is `{0}`")]
    NotSkippable(RunStatus),
    /// Only a run that has ended can be replayed.
    #[error("the run has not ended, so it cannot be replayed")]
    NotFinished,
    /// Only a run that has not ended can be cancelled.
    #[error("too late to cancel: the run has ended")]
    AlreadyEnded,
    /// A legacy worker owns the WorkItem's Event.
    #[error("a legacy worker holds the run's event, or has finished it: see `forebay cutover`")]
    HeldByLegacy,
    /// A replay could repeat the step with this number.
    #[error(
        "the replay could repeat step {0}, a write that has succeeded, and every later step: if that is safe, pass `allow_repeats` \
         (--allow-repeats)"
    )]
    WouldRepeat(u32),
    /// A signal has no flow.
    #[error("the event is a signal, which has no flow to replay: send a new one with `forebay run signal`")]
    NotReplayable,
    /// The WorkItem cannot currently be claimed.
    #[error("the run is {status} and cannot be claimed now: {reason}")]
    NotClaimable {
        /// Current status of the run.
        status: RunStatus,
        /// The condition that prevents the claim.
        reason: String,
    },
    /// The WorkItem is claimable, but this host could not claim it. The request can be retried.
    #[error("failed to claim the run: {0}; retry later")]
    ClaimUnavailable(String),
    /// The Event was replayed in place under the legacy protocol, so its WorkItems cannot be replayed.
    #[error("the event was replayed under the legacy protocol at {0}, so its runs cannot be replayed again")]
    LegacyReplay(Timestamp),
    /// A legacy worker does not hold the Event that it tried to update.
    #[error("this worker does not hold the event: stop working on it")]
    LeaseLost,
    /// A replay names no generation, and its pack is inactive.
    #[error("the pack has no active generation: activate one, or name the generation to replay on")]
    NoActiveGeneration,
    /// A replay names a generation that its pack does not have.
    #[error("the pack has no generation {0}: see `forebay pack show`")]
    UnknownGeneration(GenerationNumber),
    /// The change would strand or reorder pending messages.
    #[error("{0}")]
    MessagesPending(String),
    /// The destination's version does not match.
    #[error("update rejected: {0}")]
    VersionConflict(String),
    /// The limit on destinations has been reached.
    #[error(
        "the limit of {API_DESTINATIONS_MAX} shared destinations, or {OWNED_DESTINATIONS_MAX} per tenant, has been \
         reached: remove an unused one first"
    )]
    TooManyDestinations,
    /// The destination is defined in the configuration file and is read-only through the API.
    #[error("destination `{0}` is defined in this host's configuration file: edit the file and restart")]
    Configured(String),
    /// The limit on concurrent requests or connections has been reached.
    #[error("too many concurrent requests: retry in a second")]
    Busy,
    /// The limit on requests that wait for runs has been reached.
    #[error("too many requests are waiting for runs: retry in a second, or leave out `wait_ms`")]
    TooManyWaits,
    /// The caller's unread responses have used up its share of memory.
    #[error("too many large responses are unread: read them or close their connections, then retry")]
    UnreadResponses,
    /// The request timed out.
    #[error("request timed out: narrow the request or run `forebay doctor`")]
    Timeout,
    /// The host is starting or stopping.
    #[error("the host is starting or stopping: retry when /readyz reports ready")]
    NotServing,
    /// The idempotency key of the message at this position stands for other content.
    #[error("messages[{0}]: the idempotency key was already used for a different message; use a new key")]
    IdempotencyConflict(usize),
    /// The idempotency key of a flow or a signal stands for other content.
    #[error("the idempotency key was already used for a different request: use a new key")]
    KeyReused,
    /// The tenant has reached its storage quota, or the limit on its backlog.
    #[error(
        "the tenant has reached its storage quota (see `forebay tenant show`): retry once retention has freed space, or \
         ask an operator to raise the quota with `forebay tenant set`"
    )]
    QuotaExceeded,
    /// The tenant is disabled.
    #[error("the tenant is disabled: retry once an operator has run `forebay tenant set NAME --state active`")]
    TenantDisabled,
    /// A send was not admitted.
    #[error(transparent)]
    Send(#[from] SendRejection),
    /// A rollout, preview or verification failed.
    #[error(transparent)]
    Rollout(#[from] RolloutError),
    /// An operation on a credential, binding or setting failed.
    #[error(transparent)]
    Tenant(#[from] TenantError),
    /// A store operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl ApiError {
    pub(crate) fn invalid(reason: impl std::fmt::Display) -> Self {
        Self::Invalid(reason.to_string())
    }

    /// Returns the error code, which determines the HTTP status.
    pub(crate) fn code(&self) -> Code {
        match self {
            ApiError::Invalid(_) => error_codes::INVALID,
            ApiError::Unauthorized | ApiError::TokenExpired => error_codes::UNAUTHORIZED,
            ApiError::TooManyFailures => error_codes::TOO_MANY_FAILURES,
            ApiError::ForbiddenOrigin => error_codes::FORBIDDEN_ORIGIN,
            ApiError::Forbidden(_) | ApiError::Tenant(TenantError::Forbidden(_)) => error_codes::FORBIDDEN,
            ApiError::NotFound(_) | ApiError::NotFoundOrDeleted { .. } => error_codes::NOT_FOUND,
            ApiError::InactivePack { .. } | ApiError::UnknownFlow { .. } => error_codes::NOT_FOUND,
            ApiError::MethodNotAllowed => error_codes::METHOD_NOT_ALLOWED,
            ApiError::TooLarge(_) | ApiError::SignalTooLarge(_) => error_codes::TOO_LARGE,
            ApiError::TooLate(_) => error_codes::TOO_LATE,
            ApiError::NotFailed(_) => error_codes::NOT_FAILED,
            ApiError::Expired(_) => error_codes::EXPIRED,
            ApiError::NotUncertain(_) => error_codes::NOT_UNCERTAIN,
            ApiError::NotSkippable(_) => error_codes::NOT_SKIPPABLE,
            ApiError::NotFinished => error_codes::NOT_FINISHED,
            ApiError::WouldRepeat(_) => error_codes::WOULD_REPEAT,
            ApiError::NotReplayable => error_codes::NOT_REPLAYABLE,
            ApiError::NotClaimable { .. } => error_codes::NOT_CLAIMABLE,
            ApiError::AlreadyEnded => error_codes::ALREADY_ENDED,
            ApiError::HeldByLegacy => error_codes::CONFLICT,
            ApiError::ClaimUnavailable(_) => error_codes::CLAIM_UNAVAILABLE,
            ApiError::LeaseLost => error_codes::LEASE_LOST,
            ApiError::LegacyReplay(_) => error_codes::LEGACY_REPLAY,
            ApiError::MessagesPending(_) => error_codes::MESSAGES_PENDING,
            ApiError::VersionConflict(_) => error_codes::VERSION_CONFLICT,
            ApiError::TooManyDestinations => error_codes::TOO_MANY_DESTINATIONS,
            ApiError::NoActiveGeneration | ApiError::UnknownGeneration(_) => error_codes::NO_GENERATION,
            ApiError::Configured(_) => error_codes::CONFIGURED,
            ApiError::Busy
            | ApiError::TooManyWaits
            | ApiError::UnreadResponses
            | ApiError::Rollout(RolloutError::Busy | RolloutError::Interrupted(_)) => error_codes::BUSY,
            ApiError::IdempotencyConflict(_) | ApiError::KeyReused => error_codes::IDEMPOTENCY_CONFLICT,
            ApiError::QuotaExceeded => error_codes::QUOTA_EXCEEDED,
            ApiError::TenantDisabled => error_codes::TENANT_DISABLED,
            ApiError::Send(SendRejection::Busy) => error_codes::BUSY,
            ApiError::Send(SendRejection::TenantBusy) => error_codes::TENANT_BUSY,
            ApiError::Send(SendRejection::TooLarge(_)) => error_codes::TOO_LARGE,
            ApiError::Send(SendRejection::Incomplete) => error_codes::INCOMPLETE_BODY,
            ApiError::Send(SendRejection::Store(error)) => store_code(error),
            ApiError::NotServing => error_codes::NOT_SERVING,
            ApiError::Rollout(RolloutError::Rejected(_)) => error_codes::PACK_REJECTED,
            ApiError::Rollout(RolloutError::NotFound(_)) => error_codes::NOT_FOUND,
            ApiError::Rollout(RolloutError::Conflict(_)) => error_codes::CONFLICT,
            ApiError::Unprocessable(_) | ApiError::Tenant(TenantError::Invalid(_)) => error_codes::UNPROCESSABLE,
            ApiError::Tenant(TenantError::NotFound(_)) => error_codes::NOT_FOUND,
            ApiError::Tenant(TenantError::Conflict(_) | TenantError::Taken) => error_codes::CONFLICT,
            ApiError::Tenant(TenantError::Store(error)) => store_code(error),
            ApiError::Timeout => error_codes::TIMEOUT,
            ApiError::Store(error) | ApiError::Rollout(RolloutError::Store(error)) => store_code(error),
        }
    }

    /// Replaces the message of a failure of the store, which can name the database's address and user (ACC-11).
    pub(crate) fn hide_store_details(response: Response) -> Response {
        let hidden = [error_codes::STORE_UNAVAILABLE, error_codes::STORE_UNKNOWN, error_codes::STORE_UNUSABLE];
        let Some(code) = response.extensions().get::<Code>().copied().filter(|code| hidden.contains(code)) else {
            return response;
        };
        let error = ErrorDetail { code: code.name.to_owned(), message: code.description.to_owned(), state: None };
        let (mut parts, _) = response.into_parts();
        parts.headers.remove(header::CONTENT_LENGTH);
        (parts, Json(ErrorBody { error })).into_response()
    }

    /// Returns the error's JSON form.
    pub(crate) fn detail(&self) -> ErrorDetail {
        let mut message = match self {
            ApiError::Invalid(reason) | ApiError::Unprocessable(reason) => without_rejected_value(reason),
            _ => self.to_string(),
        };
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        ErrorDetail { code: self.code().name.to_owned(), message, state: self.state().map(str::to_owned) }
    }

    fn state(&self) -> Option<&'static str> {
        match self {
            ApiError::TooLate(too_late) => Some(too_late.state().as_str()),
            ApiError::NotFailed(state) | ApiError::NotUncertain(state) => Some(state.as_str()),
            ApiError::NotSkippable(status) | ApiError::NotClaimable { status, .. } => Some(status.as_str()),
            _ => None,
        }
    }
}

/// Explains why a message can no longer be changed.
/// Removes the value that a deserialization error quotes, because it may be a secret of the wrong type or in the wrong
/// place. A number that is out of range stays, and so does a misspelled name that does not look like a credential.
fn without_rejected_value(message: &str) -> String {
    let prefixes = ["invalid type: ", "invalid value: string ", "unknown variant `", "unknown field `"];
    let Some((at, prefix)) = prefixes.iter().filter_map(|prefix| Some((message.find(prefix)?, prefix))).min() else {
        return message.to_owned();
    };
    let (head, rest) = message.split_at(at + prefix.len());
    // Search from the end, because the value can contain anything.
    let end = rest.rfind(", expected ").or_else(|| rest.rfind(", there are no ")).unwrap_or(rest.len());
    let (value, tail) = rest.split_at(end);
    if prefix.ends_with('`') {
        format!("{head}{}`{tail}", quotable(value.trim_end_matches('`')))
    } else {
        let kind = value.split(['"', '`']).next().unwrap_or_default();
        format!("{}{tail}", format!("{head}{kind}").trim_end())
    }
}

fn describe_too_late(too_late: &TooLate) -> String {
    match too_late {
        TooLate::NotPending(MessageState::Uncertain) => {
            "the outcome of its last attempt is unknown: check with the receiver, then run `forebay message resolve ID --as retry|published|failed`"
                .to_owned()
        }
        TooLate::NotPending(state) => format!("the message is {state}"),
        TooLate::MayHaveArrived(state) => format!(
            "the message is {state}, and the outcome of an earlier attempt is unknown: check with the receiver, then run `forebay message resolve ID --as retry|published|failed`"
        ),
    }
}

fn store_code(error: &StoreError) -> Code {
    match error {
        StoreError::Busy { .. } => error_codes::STORE_BUSY,
        StoreError::Unavailable(_) => error_codes::STORE_UNAVAILABLE,
        StoreError::Unknown(_) => error_codes::STORE_UNKNOWN,
        StoreError::Rejected(_) => error_codes::REJECTED,
        StoreError::Unstorable(_) => error_codes::UNSTORABLE,
        StoreError::InvalidState(_) => error_codes::STORE_UNUSABLE,
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = self.code().status_code();
        let body = ErrorBody { error: self.detail() };
        let mut response = (status, Json(body)).into_response();
        response.extensions_mut().insert(self.code());
        let headers = response.headers_mut();
        if matches!(self, ApiError::QuotaExceeded | ApiError::TenantDisabled) {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("30"));
        } else if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if status == StatusCode::UNAUTHORIZED {
            headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

pub(crate) async fn path_not_found() -> ApiError {
    ApiError::NotFound("path".to_owned())
}

pub(crate) async fn method_not_allowed() -> ApiError {
    ApiError::MethodNotAllowed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejected_values_are_not_quoted() {
        let oauth2 = |key: &str| json!({"type": "oauth2", key: "hunter2\", expected `a`"});
        for (body, expected) in [
            (oauth2("webhook_secrets"), "invalid type: string, expected a sequence"),
            (json!({"type": "bearer", "token": 2222}), "invalid type: integer, expected a string"),
            (json!({"type": "whsec_hunter2"}), "unknown variant `<redacted>`, expected one of `bearer`"),
            (json!({"type": "bearer", "whsec_hunter2": ""}), "unknown field `<redacted>`, expected"),
            (json!({"type": "bearer", "tokne": ""}), "unknown field `tokne`, expected"),
        ] {
            let Err(error) = serde_json::from_value::<forebay_api::CredentialSpec>(body) else { panic!("{expected}") };
            for kind in [ApiError::Invalid, ApiError::Unprocessable] {
                let message = kind(error.to_string()).detail().message;
                assert!(message.starts_with(expected) && !message.contains("hunter"), "{message}");
            }
        }
    }
}
