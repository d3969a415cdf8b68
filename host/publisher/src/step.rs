//! Reads the response to a flow's step, and decides whether the flow receives it or the request is retried.
//!
//! `http` calls [`conclude`] once the head of the final response has arrived, after any redirects. The `Verdict` says
//! what its status and the destination's rules mean.
//!
//! Unlike an ordinary message, a step needs the whole response. Any response that the host does not retry completes it,
//! and a broken body leaves its outcome unknown.

use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::Verdict;
use forebay_core::model::blob::Blob;
use forebay_core::model::header::Header;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::message::UncertainPolicy;
use forebay_core::model::step::{StepCall, StepError, StepErrorKind, StepResponse};
use forebay_platform::outbound::BodyError;
use forebay_tenants::Reply;
use http::StatusCode;
use http::header::SET_COOKIE;

use super::attempt::{Attempt, SMALL_RESPONSE_BYTES};
use super::attempt_result::{AttemptReport, AttemptResult};
use super::download::{ReadError, read_body};

/// A `503` within this time has refused the request. A later one may come from a gateway that gave up waiting for it.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(2);

/// What the head of a step's response says.
#[derive(Clone, Copy)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) verdict: Verdict,
    /// Whether one of the destination's rules has given the verdict.
    pub(super) is_ruled: bool,
    /// Time from the start of the attempt until the head arrived.
    pub(super) elapsed: Duration,
}

impl Answer {
    /// Returns `true` if the request has failed in a way that leaves open whether it was carried out.
    fn is_in_doubt(self, policy: UncertainPolicy) -> bool {
        match self.verdict {
            Verdict::Uncertain(_) => {
                self.is_ruled || self.status != StatusCode::SERVICE_UNAVAILABLE || self.elapsed > REFUSAL_TIME_MAX
            }
            // The host would not repeat it, but a client library that receives the response might.
            Verdict::Refused => policy != UncertainPolicy::Retry && !self.is_ruled && self.status.is_server_error(),
            _ => false,
        }
    }
}

/// What the host does with a step's response, unless the pack or the operator has declared its status final.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    /// The flow receives it.
    Deliver,
    /// The request is repeated. The flow receives the response only if no attempt is left.
    Retry,
    /// The request may have taken effect, so the policy for uncertain attempts decides.
    Doubt,
}

impl Treatment {
    pub(super) fn of(call: &StepCall, answer: Answer, policy: UncertainPolicy, has_authenticated: bool) -> Self {
        let may_have_effect = !call.method.is_safe() || call.tag.report_uncertain;
        match answer.verdict {
            _ if may_have_effect && answer.is_in_doubt(policy) => Self::Doubt,
            // If the host has added a credential, an operator can correct it, so a retry may succeed. Otherwise the
            // refusal is for the flow to handle.
            Verdict::Unauthorized(_) if !has_authenticated => Self::Deliver,
            verdict if verdict.is_retried() => Self::Retry,
            _ => Self::Deliver,
        }
    }
}

/// Returns the report for the final response of an attempt.
pub(super) async fn conclude(
    attempt: &Attempt<'_>,
    call: &StepCall,
    mut reply: Reply<'_>,
    answer: Answer,
) -> AttemptReport {
    let Answer { status, verdict, .. } = answer;
    let treatment = Treatment::of(call, answer, attempt.uncertain_policy(), attempt.has_authenticated(&reply.hop));
    let is_final = attempt.allows(status) || attempt.target.permanent_statuses.contains(&status.as_u16());
    // `unfollowed` is set for a redirect that the host could not follow. That is a failure, and no response for the
    // flow, unless the status is final.
    if is_final || treatment == Treatment::Deliver && reply.unfollowed.is_none() {
        return read(attempt, call, reply, verdict).await;
    }
    // Buffer the body for the attempt log, and for the flow in case no attempt is left. Its first bytes need no permit
    // for memory, so the read has two parts. An error or a timeout in the first recurs in the second.
    let _ = attempt.timer.limit(reply.body.fill(SMALL_RESPONSE_BYTES.min(call.response_bytes_max))).await;
    attempt.reserve_response(&mut reply.body, call.response_bytes_max).await;
    let body = attempt.timer.limit(reply.body.fill(call.response_bytes_max)).await;
    let mut report = attempt.report(&reply, verdict);
    // A redirect to a `GET` says that the write has already happened, whether or not the host has followed it. Only its
    // result could not be fetched, so it must not be repeated.
    if reply.hop.is_retrieval || reply.unfollowed.is_some() && reply.hop.becomes_get(status) {
        return report.after_write();
    }
    if treatment == Treatment::Doubt {
        report.result = report.result.into_unknown();
    }
    if treatment != Treatment::Deliver && body == Ok(Ok(true)) {
        report.step_outcome = Some(Ok(into_response(attempt, reply, verdict, None).await));
    }
    report
}

/// Reads a response that goes to the flow.
async fn read(attempt: &Attempt<'_>, call: &StepCall, mut reply: Reply<'_>, verdict: Verdict) -> AttemptReport {
    let status = reply.status.as_u16();
    // A compressed body needs memory for the decoder's window.
    let body = match attempt.reserve_window(&mut reply).await {
        Ok(()) => read_body(attempt, call, &mut reply).await,
        Err(cause) => Err(ReadError::Unavailable(cause)),
    };
    // If the flow fails because of this response, its author needs the explanation.
    let response = if status >= 400 { attempt.excerpt(&reply) } else { Bytes::new() };
    let outcome: StepOutcome = match body {
        Ok(blob) => Ok(into_response(attempt, reply, verdict, blob).await),
        Err(ReadError::TooLarge(limit)) => Err(StepError {
            kind: StepErrorKind::TooLarge,
            message: format!("the body of the HTTP {status} response exceeds {limit}"),
        }),
        // The host lacks memory or its object store has failed. A read is sent again later, and loses no attempt.
        Err(ReadError::Unavailable(cause)) if call.method.is_safe() => return *attempt.postponed(cause),
        // Another attempt would repeat the write.
        Err(ReadError::Unavailable(cause)) => Err(StepError {
            kind: StepErrorKind::Uncertain,
            message: format!("destination returned HTTP {status}, but its body was not stored: {cause}"),
        }),
        // The body cannot be decoded, or contains a secret that cannot be masked. A retry would not help, so the step
        // ends. A write may have taken effect nevertheless.
        Err(ReadError::Body(
            error @ (BodyError::Corrupt(_)
            | BodyError::Unsupported
            | BodyError::UnsupportedTransfer
            | BodyError::Withheld),
        )) => Err(StepError {
            kind: if call.method.is_safe() { StepErrorKind::Failed } else { StepErrorKind::Uncertain },
            message: format!("destination returned HTTP {status}, but {error}"),
        }),
        Err(ReadError::Body(error @ BodyError::Interrupted(_))) => {
            let error = format!("destination returned HTTP {status}, but {error}");
            return attempt.unfinished(Some(status), error).at(&reply.hop);
        }
        Err(ReadError::TimedOut) => return attempt.timed_out(Some(status)).at(&reply.hop),
    };
    // A client library would retry an error that is thrown, and so repeat the write.
    if let Err(StepError { kind: StepErrorKind::Uncertain, message }) = &outcome
        && attempt.uncertain_policy() == UncertainPolicy::Hold
    {
        let result = AttemptResult::Unknown { status: Some(status), error: message.clone() };
        return AttemptReport { response, is_unrelated: true, ..result.into() };
    }
    AttemptReport { response, step_outcome: Some(outcome), ..AttemptResult::Accepted(Some(status)).into() }
}

/// Converts a reply whose whole body has been buffered, or is in `blob`.
async fn into_response(attempt: &Attempt<'_>, reply: Reply<'_>, verdict: Verdict, blob: Option<Blob>) -> StepResponse {
    // A session cookie is as good as the credential that obtained it, also at the end of a redirect.
    let hides_cookies = attempt.access.has_credential() && (!reply.hop.is_outside || reply.hop.redirects > 0);
    let visible = reply.headers.iter().filter(|(name, _)| !hides_cookies || **name != SET_COOKIE);
    let headers = visible
        .map(|(name, value)| Header { name: name.to_string(), value: Bytes::copy_from_slice(value.as_bytes()) })
        .collect();
    let is_retrieval = reply.hop.is_retrieval;
    let body = if blob.is_some() { Bytes::new() } else { reply.body.into_bytes().await };
    // The memory was reserved before the body's size was certain.
    if let Some(permit) = &mut *attempt.response_permit.lock() {
        permit.shrink_to(body.len() as u64);
    }
    // A blob may hold a partial result, and a redirect to a `GET` says that the write has happened.
    let counts_as = verdict.counts_as(reply.status, &body).filter(|_| blob.is_none() && !is_retrieval);
    StepResponse { status: reply.status.as_u16(), headers, body, blob, redirected_to: reply.redirected_to, counts_as }
}
