//! Classifies responses and errors into an [`Outcome`] for the message and a health signal for the circuit.
//!
//! | result                                 | outcome             | circuit      |
//! |----------------------------------------|---------------------|--------------|
//! | 2xx                                    | published           | healthy      |
//! | one of `permanent_statuses`            | permanent           | healthy      |
//! | 429, or 403 or 503 with `Retry-After`  | retriable, refunded | inconclusive |
//! | 410 (also pauses the lane)             | retriable, refunded | inconclusive |
//! | 502, 504                               | unknown             | rejected*    |
//! | no response after sending              | unknown             | rejected*    |
//! | 400, 409, 413, 415, 422                | retriable           | invalid*     |
//! | any other status, including redirects  | retriable           | rejected*    |
//! | DNS, connect, proxy or TLS failure     | retriable           | failed       |
//! | address denied by the guard            | retriable           | failed       |
//! | invalid message                        | permanent           | not called   |
//! | missing or invalid secret              | retriable, refunded | failed       |
//! | aborted by the host before sending     | retriable, refunded | not called   |
//!
//! The message itself may cause the results marked `*`, so after its first attempt they count as `repeated`.
//! Otherwise the retries of a few poison messages would open the circuit of a healthy destination.
//!
//! Only the response head matters. A slow, truncated or endless body does not change the result. Steps differ; see
//! `step`.

use std::time::Duration;

use bytes::Bytes;
use forebay_core::lanes;
use forebay_core::model::failure;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::message::Outcome;
use forebay_core::model::retry::RetryPolicy;
use forebay_core::model::time::Timestamp;
use forebay_platform::outbound::{ConnectError, parse_retry_after};
use http::StatusCode;
use http::header::HeaderMap;

use super::request::BuildRequestError;
use super::send_deadline::DeadlineExceeded;

/// `410 Gone` (RFC 9110, 15.5.11).
const GONE: u16 = 410;
/// Statuses with which a working receiver refuses the content of a request (RFC 9110, 15.5).
const INVALID_CONTENT: [u16; 5] = [400, 409, 413, 415, 422];

/// The result of an attempt, with the start of the response body for the attempt log.
pub(super) struct AttemptReport {
    pub(super) result: AttemptResult,
    pub(super) response: Bytes,
    /// Set if the attempt completed a step.
    pub(super) step_outcome: Option<StepOutcome>,
}

impl From<AttemptResult> for AttemptReport {
    fn from(result: AttemptResult) -> Self {
        Self { result, response: Bytes::new(), step_outcome: None }
    }
}

/// Result of one attempt. Error strings are shown to operators and never contain a payload, secret or query string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AttemptResult {
    /// The destination accepted the message. Contains the HTTP status, if any.
    Accepted(Option<u16>),
    /// The message is an action and becomes a WorkItem.
    HandedOff,
    /// The destination is up but cannot accept the message now. The backoff applies to all of its messages.
    Busy { status: u16, retry_after: Option<Duration> },
    /// The destination failed or was unreachable, and definitely did not accept the message.
    Failed { status: Option<u16>, error: String },
    /// The request was at least partly sent and may have been accepted.
    Unknown { status: Option<u16>, error: String },
    /// The destination returned `410 Gone`.
    Gone,
    /// The message was rejected permanently.
    Permanent { status: Option<u16>, error: String },
    /// The address guard denied the connection.
    Denied(String),
    /// A local problem, such as a missing secret, blocks the destination until an operator fixes it.
    Misconfigured(String),
    /// The host aborted the attempt before sending, for a transient reason.
    Aborted(String),
}

impl AttemptResult {
    /// Classifies an HTTP response.
    pub(super) fn from_response(
        status: StatusCode,
        headers: &HeaderMap,
        permanent_statuses: &[u16],
        now: Timestamp,
    ) -> Self {
        let status = status.as_u16();
        let retry_after = || parse_retry_after(headers, now);
        let error = || format!("destination returned HTTP {status}");
        match status {
            200..=299 => AttemptResult::Accepted(Some(status)),
            _ if permanent_statuses.contains(&status) => {
                AttemptResult::Permanent { status: Some(status), error: error() }
            }
            300..=399 => AttemptResult::Failed {
                status: Some(status),
                error: format!("destination returned HTTP {status}: redirects are not followed"),
            },
            403 | 503 if retry_after().is_some() => AttemptResult::Busy { status, retry_after: retry_after() },
            429 => AttemptResult::Busy { status, retry_after: retry_after() },
            // A gateway error does not reveal whether the upstream server accepted the message.
            502 | 504 => AttemptResult::Unknown { status: Some(status), error: error() },
            GONE => AttemptResult::Gone,
            // Includes non-standard status codes.
            _ => AttemptResult::Failed { status: Some(status), error: error() },
        }
    }

    /// Classifies a connection failure.
    pub(super) fn from_connect_error(error: &ConnectError) -> Self {
        let text = failure::truncate_message(error.to_string());
        match error {
            ConnectError::Denied(_) => AttemptResult::Denied(text),
            _ => AttemptResult::not_sent(text),
        }
    }

    /// Returns the result for a destination that failed before the request was sent.
    pub(super) fn not_sent(error: impl Into<String>) -> Self {
        AttemptResult::Failed { status: None, error: failure::truncate_message(error.into()) }
    }

    /// Returns the result for a request that was at least partly sent but got no response.
    pub(super) fn no_response(error: impl Into<String>) -> Self {
        AttemptResult::Unknown { status: None, error: failure::truncate_message(error.into()) }
    }

    /// Classifies a failure to build the request.
    pub(super) fn from_build_error(error: &BuildRequestError) -> Self {
        match error {
            BuildRequestError::Message(_) => {
                AttemptResult::Permanent { status: None, error: failure::truncate_message(error.to_string()) }
            }
            BuildRequestError::Secret(_) => AttemptResult::misconfigured(error.to_string()),
        }
    }

    /// Returns the result for a send deadline that passed before sending. Any retry is made by the shard's owner at
    /// that time.
    pub(super) fn deadline_exceeded(reason: DeadlineExceeded) -> Self {
        AttemptResult::Aborted(reason.to_string())
    }

    /// Creates [`AttemptResult::Misconfigured`], truncating the error.
    pub(super) fn misconfigured(error: impl Into<String>) -> Self {
        AttemptResult::Misconfigured(failure::truncate_message(error.into()))
    }

    /// Creates [`AttemptResult::Aborted`], truncating the error.
    pub(super) fn aborted(error: impl Into<String>) -> Self {
        AttemptResult::Aborted(failure::truncate_message(error.into()))
    }

    /// Returns the outcome for the message.
    pub(super) fn outcome(&self) -> Outcome {
        match self {
            AttemptResult::Accepted(_) => Outcome::Published,
            AttemptResult::HandedOff => Outcome::HandedOff,
            AttemptResult::Busy { retry_after, .. } => Outcome::Retriable { retry_after: *retry_after },
            AttemptResult::Failed { .. }
            | AttemptResult::Gone
            | AttemptResult::Denied(_)
            | AttemptResult::Misconfigured(_)
            | AttemptResult::Aborted(_) => Outcome::Retriable { retry_after: None },
            AttemptResult::Unknown { .. } => Outcome::Unknown,
            AttemptResult::Permanent { .. } => Outcome::Permanent,
        }
    }

    /// Returns the HTTP status, if there was a response.
    pub(super) fn status(&self) -> Option<u16> {
        match self {
            AttemptResult::Accepted(status)
            | AttemptResult::Failed { status, .. }
            | AttemptResult::Unknown { status, .. }
            | AttemptResult::Permanent { status, .. } => *status,
            AttemptResult::Busy { status, .. } => Some(*status),
            AttemptResult::Gone => Some(GONE),
            AttemptResult::HandedOff
            | AttemptResult::Denied(_)
            | AttemptResult::Misconfigured(_)
            | AttemptResult::Aborted(_) => None,
        }
    }

    /// Returns the error message, unless the attempt succeeded.
    pub(super) fn error(&self) -> Option<String> {
        match self {
            AttemptResult::Accepted(_) | AttemptResult::HandedOff => None,
            AttemptResult::Busy { status, .. } => Some(format!("destination returned HTTP {status}")),
            AttemptResult::Gone => Some(format!("destination returned HTTP {GONE} Gone; lane paused")),
            AttemptResult::Failed { error, .. }
            | AttemptResult::Unknown { error, .. }
            | AttemptResult::Permanent { error, .. }
            | AttemptResult::Denied(error)
            | AttemptResult::Misconfigured(error)
            | AttemptResult::Aborted(error) => Some(failure::truncate_message(error.clone())),
        }
    }

    /// Returns the backoff for the whole lane, capped at `retry.max`.
    ///
    /// A busy response without `Retry-After` backs off for `retry.initial`, since other messages would get the same
    /// response.
    pub(super) fn lane_delay(&self, retry: &RetryPolicy) -> Option<Duration> {
        match self {
            AttemptResult::Busy { retry_after, .. } => Some(retry_after.unwrap_or(retry.initial).min(retry.max)),
            _ => None,
        }
    }

    /// Returns the health signal for the destination's circuit, given the message's attempt number.
    pub(super) fn health(&self, attempt: u32) -> lanes::AttemptHealth {
        match self {
            AttemptResult::Accepted(_)
            | AttemptResult::HandedOff
            | AttemptResult::Permanent { status: Some(_), .. } => lanes::AttemptHealth::Healthy,
            AttemptResult::Busy { .. } | AttemptResult::Gone => lanes::AttemptHealth::Inconclusive,
            AttemptResult::Failed { status: None, .. } => lanes::AttemptHealth::Failed,
            AttemptResult::Failed { .. } | AttemptResult::Unknown { .. } if attempt > 1 => {
                lanes::AttemptHealth::Repeated
            }
            AttemptResult::Failed { status: Some(status), .. } if INVALID_CONTENT.contains(status) => {
                lanes::AttemptHealth::Invalid
            }
            AttemptResult::Failed { .. } | AttemptResult::Unknown { .. } => lanes::AttemptHealth::Rejected,
            // No request was sent, but every message would fail the same way, so let the circuit open.
            AttemptResult::Misconfigured(_) | AttemptResult::Denied(_) => lanes::AttemptHealth::Failed,
            AttemptResult::Permanent { status: None, .. } | AttemptResult::Aborted(_) => {
                lanes::AttemptHealth::NotCalled
            }
        }
    }

    /// Returns `true` if the attempt counts against the retry budget. Throttled and aborted attempts and those that
    /// need operator action are refunded.
    pub(super) fn consumes_attempt(&self) -> bool {
        !matches!(
            self,
            AttemptResult::Busy { .. }
                | AttemptResult::Gone
                | AttemptResult::Misconfigured(_)
                | AttemptResult::Aborted(_)
        )
    }
}

#[cfg(test)]
mod tests;
