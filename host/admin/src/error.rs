//! API errors and their JSON responses: `{"error":{"code":"…","message":"…"}}`.
//!
//! Every handler returns an [`ApiError`]. [`ApiError::code`] maps it to one of the `error_codes`, which determines the
//! HTTP status. A message never quotes a rejected value that could be a secret.

use axum::Json;
use axum::response::{IntoResponse, Response};
use forebay_admission::SendRejection;
use forebay_api::{ErrorBody, ErrorDetail};
use forebay_core::model::redact::quotable;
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
    /// An error whose code and text are given where it is returned. If the state of a message or a run is the cause,
    /// `state` names it.
    #[error("{message}")]
    Refused { code: Code, message: String, state: Option<&'static str> },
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
    /// The token lacks the role or the tenant.
    #[error("{0}")]
    Forbidden(String),
    /// The described resource does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The request body exceeds this size limit, in bytes.
    #[error("request body exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// The limit on concurrent requests or connections has been reached.
    #[error("too many concurrent requests: retry in a second")]
    Busy,
    /// The caller's unread responses have used up its share of memory.
    #[error("too many large responses are unread: read them or close their connections, then retry")]
    UnreadResponses,
    /// The request timed out.
    #[error("request timed out: narrow the request or run `forebay doctor`")]
    Timeout,
    /// The host is starting or stopping.
    #[error("the host is starting or stopping: retry when /readyz reports ready")]
    NotServing,
    /// The tenant has reached its storage quota, or the limit on its backlog.
    #[error(
        "the tenant has reached its storage quota (see `forebay tenant show`): retry once retention has freed space, or \
         ask an operator to raise the quota with `forebay tenant set`"
    )]
    QuotaExceeded,
    /// The tenant is disabled.
    #[error("the tenant is disabled: retry once an operator has run `forebay tenant set NAME --state active`")]
    TenantDisabled,
    /// An application's request to the send API was refused by the limits on incoming work.
    #[error(transparent)]
    Send(#[from] SendRejection),
    /// Installing or activating a version of a pack failed, or trying one on past runs did.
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
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self::Refused { code, message: message.into(), state: None }
    }

    /// Returns the error for a message or a run whose `state` does not allow the operation.
    pub(crate) fn in_state(code: Code, state: &'static str, message: String) -> Self {
        Self::Refused { code, message, state: Some(state) }
    }

    pub(crate) fn invalid(reason: impl std::fmt::Display) -> Self {
        Self::Invalid(reason.to_string())
    }

    /// Returns the error for the request body `json`, which a parser has refused with `error`.
    pub(crate) fn malformed_body(json: &[u8], error: impl std::fmt::Display) -> Self {
        if json.trim_ascii().is_empty() {
            return Self::invalid("the request body is empty: send a JSON object");
        }
        Self::Invalid(format!("malformed request body: {error}"))
    }

    /// Returns the error code, which determines the HTTP status.
    pub(crate) fn code(&self) -> Code {
        match self {
            ApiError::Refused { code, .. } => *code,
            ApiError::Invalid(_) => error_codes::INVALID,
            ApiError::Unauthorized | ApiError::TokenExpired => error_codes::UNAUTHORIZED,
            ApiError::Forbidden(_) => error_codes::FORBIDDEN,
            ApiError::NotFound(_) => error_codes::NOT_FOUND,
            ApiError::TooLarge(_) => error_codes::TOO_LARGE,
            ApiError::Busy | ApiError::UnreadResponses => error_codes::BUSY,
            ApiError::Rollout(RolloutError::Unapproved(_)) => error_codes::UNAPPROVED,
            ApiError::Rollout(RolloutError::Busy | RolloutError::Interrupted(_)) => error_codes::BUSY,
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
            ApiError::Unprocessable(_) => error_codes::UNPROCESSABLE,
            ApiError::Tenant(error) => tenant_code(error),
            ApiError::Timeout => error_codes::TIMEOUT,
            ApiError::Store(error) | ApiError::Rollout(RolloutError::Store(error)) => store_code(error),
        }
    }

    /// If `response` reports a failure of the store, replaces its message with a generic one. The original can name the
    /// database's address and user, which a tenant must not see.
    pub(crate) fn hide_store_details(response: Response) -> Response {
        let hidden = [error_codes::STORE_UNAVAILABLE, error_codes::STORE_UNKNOWN, error_codes::STORE_UNUSABLE];
        let Some(code) = response.extensions().get::<Code>().copied().filter(|code| hidden.contains(code)) else {
            return response;
        };
        let error =
            ErrorDetail { code: code.name.to_owned(), message: code.description.to_owned(), state: None, reason: None };
        let (mut parts, _) = response.into_parts();
        parts.headers.remove(header::CONTENT_LENGTH);
        (parts, Json(ErrorBody { error })).into_response()
    }

    /// Returns the error's JSON form.
    pub(crate) fn detail(&self) -> ErrorDetail {
        let mut message = match self {
            ApiError::Invalid(reason)
            | ApiError::Unprocessable(reason)
            | ApiError::Tenant(TenantError::Invalid(reason)) => without_rejected_value(reason),
            _ => self.to_string(),
        };
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        let state = if let ApiError::Refused { state, .. } = self { *state } else { None };
        let reason = match self {
            ApiError::Tenant(TenantError::NotConnected { reason, .. }) => Some((*reason).to_owned()),
            _ => None,
        };
        ErrorDetail { code: self.code().name.to_owned(), message, state: state.map(str::to_owned), reason }
    }
}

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
    // A name is kept if it is safe to quote. Of any other value, only its type is kept, such as `string` or `integer`.
    if prefix.ends_with('`') {
        format!("{head}{}`{tail}", quotable(value.trim_end_matches('`')))
    } else {
        let kind = value.split(['"', '`']).next().unwrap_or_default();
        format!("{}{tail}", format!("{head}{kind}").trim_end())
    }
}

fn tenant_code(error: &TenantError) -> Code {
    match error {
        TenantError::Invalid(_) => error_codes::UNPROCESSABLE,
        TenantError::Forbidden(_) => error_codes::FORBIDDEN,
        TenantError::NotFound(_) => error_codes::NOT_FOUND,
        TenantError::Conflict(_) | TenantError::Taken => error_codes::CONFLICT,
        TenantError::NotConnected { error, .. } => tenant_code(error),
        TenantError::Store(error) => store_code(error),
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
        // `hide_store_details` recognizes the error by this, without parsing the body.
        response.extensions_mut().insert(self.code());
        let headers = response.headers_mut();
        // These last until space is freed or an operator acts, so a quick retry would be of no use.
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
    ApiError::new(error_codes::METHOD_NOT_ALLOWED, "method not allowed for this path")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use forebay_api as api;
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;
    use crate::extract::parse_json;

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
            for kind in [ApiError::Invalid, ApiError::Unprocessable, |reason| TenantError::Invalid(reason).into()] {
                let message = kind(error.to_string()).detail().message;
                assert!(message.starts_with(expected) && !message.contains("hunter"), "{message}");
            }
        }
    }

    #[test]
    fn key_of_a_rejected_value_is_named_unless_it_may_be_a_secret() {
        for (body, expected) in [
            (json!({"collect": {"max_wait_ms": "5"}}), "collect.max_wait_ms: invalid type: string, expected u64"),
            (json!({"collect": {"whsec_hunter2": "5"}}), "invalid type: string, expected u64"),
        ] {
            let parsed = parse_json::<BTreeMap<String, BTreeMap<String, u64>>>(body.to_string().as_bytes());
            let message = parsed.unwrap_err().detail().message;
            assert!(message.starts_with(&format!("malformed request body: {expected}")), "{message}");
        }
    }

    /// Returns the message with which `json` is refused as a `T`.
    fn refusal<T: DeserializeOwned>(json: &str) -> String {
        parse_json::<T>(json.as_bytes()).err().expect(json).detail().message
    }

    #[test]
    fn enum_of_the_wrong_type_is_told_apart_from_a_syntax_error() {
        for (value, expected) in [
            ("5", "when_running: expected a string"),
            ("[]", "when_running: expected a string"),
            ("{}", "expected a string"),
            ("skip", "when_running: expected value"),
        ] {
            let message = refusal::<api::StartRun>(&format!(r#"{{"when_running":{value}}}"#));
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn whole_floats_of_a_resolution_leave_its_body_as_written() {
        let json = br#"{"as":"published","step":1.0,"attempt":2.0,"response":{"status":201.0,"body":[1.0]}}"#;
        let api::ResolveRun { step, attempt, response, .. } = parse_json(json).unwrap();
        let response = response.unwrap();
        assert_eq!((step, attempt, response.status), (Some(1), Some(2), Some(201)));
        assert_eq!(response.body.unwrap().get(), "[1.0]");
    }

    #[test]
    fn array_is_not_accepted_for_a_nested_object() {
        for (message, key) in [
            (refusal::<api::StartRun>(r#"{"pack":"a","flow":"b","collect":[1,2,3]}"#), "collect"),
            (refusal::<api::Resolve>(r#"{"as":"published","response":[200]}"#), "response"),
            (refusal::<api::ResolveRun>(r#"{"as":"published","response":[200]}"#), "response"),
            (refusal::<api::SendBatch>(r#"{"messages":[["crm"]]}"#), "messages[0]"),
            (refusal::<api::FormSpec>(r#"{"fields":[["a","text",null,null]],"credential":{}}"#), "fields[0]"),
        ] {
            assert!(message.contains(&format!("{key}: invalid type: sequence, expected an object")), "{message}");
        }
    }

    #[test]
    fn rejected_value_of_a_message_is_named_by_its_key() {
        for (body, expected) in [
            (json!({"ordering_key": 5}), "ordering_key: invalid type"),
            (json!({"messages": 5}), "messages: invalid type"),
            (json!({"messages": [{}, {"delay_ms": "5"}]}), "messages[1].delay_ms: invalid type"),
            (json!({"whsec_hunter2": 5}), "unknown field `<redacted>`"),
        ] {
            let error = api::SendBody::parse(body.to_string().as_bytes()).unwrap_err();
            let message = ApiError::invalid(error).detail().message;
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
