//! Reads the response to a step.
//!
//! Unlike an ordinary message, a step needs the whole response. Any status that the host does not retry completes it,
//! and a broken body leaves its outcome unknown.

use bytes::Bytes;
use forebay_core::model::destination::Destination;
use forebay_core::model::event::Header;
use forebay_core::model::flow::is_retried_status;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::step::{StepCall, StepError, StepErrorKind, StepResponse};
use forebay_tenants::Access;
use http::header::{HeaderMap, SET_COOKIE};
use http::{Response, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use tokio::time::{Instant, timeout_at};

use super::attempt_result::{AttemptReport, AttemptResult};

/// Returns `true` if a response with this status goes to the flow.
pub(super) fn is_final(status: StatusCode, destination: &Destination) -> bool {
    !is_retried_status(status.as_u16()) || destination.permanent_statuses.contains(&status.as_u16())
}

/// Reads a response that goes to the flow.
pub(super) async fn read(
    response: Response<Incoming>,
    call: &StepCall,
    access: &Access,
    deadline: Instant,
) -> AttemptReport {
    let (head, body) = response.into_parts();
    let (status, limit) = (head.status.as_u16(), call.response_bytes_max);
    let body = Limited::new(body, usize::try_from(limit).unwrap_or(usize::MAX));
    let outcome: StepOutcome = match timeout_at(deadline, body.collect()).await {
        Ok(Ok(body)) => Ok(StepResponse::new(status, visible_headers(&head.headers), access.mask(body.to_bytes()))),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(StepError {
            kind: StepErrorKind::TooLarge,
            message: format!("the body of the HTTP {status} response exceeds `limits.response_kib` ({limit} bytes)"),
        }),
        Ok(Err(_)) | Err(_) => {
            let error = format!("the body of the HTTP {status} response was cut off or timed out");
            return AttemptResult::Unknown { status: Some(status), error }.into();
        }
    };
    AttemptReport { step_outcome: Some(outcome), ..AttemptResult::Accepted(Some(status)).into() }
}

/// Omits cookies, because a session cookie is as good as the credential that obtained it.
fn visible_headers(headers: &HeaderMap) -> Vec<Header> {
    let visible = headers.iter().filter(|(name, _)| **name != SET_COOKIE);
    visible
        .map(|(name, value)| Header { name: name.to_string(), value: Bytes::copy_from_slice(value.as_bytes()) })
        .collect()
}

/// Reclassifies the result of a step that must not be repeated blindly. A server may fail after doing the work.
pub(super) fn doubt_server_error(result: AttemptResult) -> AttemptResult {
    match result {
        AttemptResult::Failed { status: status @ Some(500..=599), error } => AttemptResult::Unknown { status, error },
        other => other,
    }
}
