//! What an adapter reports of an attempt, and what follows from that report.
//!
//! After each attempt, `batch` derives three things from the [`AttemptReport`]: the message's next state
//! ([`AttemptReport::decide`]), a health signal for the destination's circuit breaker, and a load signal that adapts
//! the lane's concurrency limit. An attempt that is *refunded* does not count against the message's retries.
//! `http::classify` and `sql` say what leads to each result.

use std::time::Duration;

use bytes::Bytes;
use forebay_core::lanes;
use forebay_core::model::connection::AccountError;
use forebay_core::model::destination::DeliveryPolicy;
use forebay_core::model::failure;
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::StepOutcome;
use forebay_core::model::message::{AfterAttempt, Outcome, UncertainPolicy, after_attempt};
use forebay_core::model::response_rule::ResponseMeaning;
use forebay_core::model::retry::{RetryPolicy, outage_wait_max};
use forebay_core::model::step::{StepError, StepErrorKind};
use forebay_core::model::time::Timestamp;
use forebay_platform::outbound::HTTP2_HINT;
use forebay_platform::semaphore::FairPermit;
use forebay_store::{AttemptTrace, Payload};
use forebay_tenants::{Access, MatchedRule};

use super::message::ClaimedMessage;

/// `505 HTTP Version Not Supported` (RFC 9110, 15.6.6).
const VERSION_NOT_SUPPORTED: u16 = 505;
/// Statuses besides `401` with which APIs answer a wrong key or signature, or one that lacks a permission.
const WRONG_KEY: [u16; 4] = [400, 402, 403, 404];
/// Statuses with which a working receiver refuses the content of a request (RFC 9110, 15.5).
const INVALID_CONTENT: [u16; 5] = [400, 409, 413, 415, 422];
/// Statuses with which a server or its gateway says that it has too many requests. Anthropic's API uses `529`.
const OVERLOAD: [u16; 4] = [429, 503, 504, 529];

/// A [waiting](AttemptReport::waiting) message is tried again after up to `2^n` seconds.
const WAIT_EXPONENT_MAX: u32 = 6;

/// What decides whether a message gets another attempt, besides its destination's policy.
#[derive(Clone, Copy)]
pub(super) struct RetryState {
    pub(super) id: MessageId,
    pub(super) expire_at: Option<Timestamp>,
    /// The number of the current attempt.
    pub(super) attempt: u32,
    /// The number of earlier attempts. Unlike `attempt`, it includes the refunded ones.
    pub(super) failed_attempts: u32,
    /// The limit that a pack has set for its step.
    pub(super) attempts_max: Option<u32>,
    /// The start of the first of the earlier attempts.
    pub(super) failing_since: Option<Timestamp>,
    /// The duration of the current attempt.
    pub(super) elapsed: Duration,
}

impl RetryState {
    /// Returns the state at the start of an attempt.
    pub(super) fn before(message: &ClaimedMessage, attempt: u32, payload: Option<&Payload>) -> Self {
        Self {
            id: message.id,
            expire_at: message.expire_at,
            attempt,
            failed_attempts: payload.map_or(0, |payload| payload.failed_attempts),
            attempts_max: payload.and_then(|payload| payload.step.as_ref()?.options.retries.attempts),
            failing_since: payload.and_then(|payload| payload.failing_since),
            elapsed: Duration::ZERO,
        }
    }
}

/// The result of an attempt, with the start of the response body for the attempt log.
pub(super) struct AttemptReport {
    pub(super) result: AttemptResult,
    pub(super) response: Bytes,
    /// What a step ends with if the attempt was accepted, or else if no attempt is left.
    pub(super) step_outcome: Option<StepOutcome>,
    /// Covers the memory of `step_outcome`, if that is large.
    pub(super) response_permit: Option<FairPermit>,
    /// Time for which the server has asked to postpone this message.
    pub(super) delay: Option<Duration>,
    /// Whether the result says nothing about the destination, because another host or the object store has caused it.
    pub(super) is_unrelated: bool,
    /// Whether the message must not be retried, even if it has attempts left.
    pub(super) is_last: bool,
    /// Whether the request is not safe to repeat, so that an unknown outcome holds it.
    pub(super) is_unrepeatable: bool,
    /// See [`AttemptTrace::is_unfinished_write`].
    pub(super) is_unfinished_write: bool,
    /// The entry in the destination's `response_rules` that has decided what the response means, in place of its
    /// status.
    pub(super) rule: Option<MatchedRule>,
    /// A hash of the credential, if the result [may be its fault](Self::may_blame_credential). Once the credential is
    /// replaced, the hash differs, and the message is retried without waiting for its backoff.
    pub(super) rejected_with: Option<u64>,
}

impl From<AttemptResult> for AttemptReport {
    fn from(result: AttemptResult) -> Self {
        Self {
            result,
            response: Bytes::new(),
            step_outcome: None,
            response_permit: None,
            delay: None,
            is_unrelated: false,
            is_last: false,
            is_unrepeatable: false,
            is_unfinished_write: false,
            rule: None,
            rejected_with: None,
        }
    }
}

impl AttemptReport {
    /// Returns the report for one message that has to wait, while the rest of its lane goes on. It loses no attempt.
    pub(super) fn waiting(reason: impl Into<String>, failed_attempts: u32) -> Self {
        // The destination's backoff goes by the attempt number, which a refund keeps low, so this needs its own delay.
        let delay = Duration::from_secs(1 << failed_attempts.min(WAIT_EXPONENT_MAX));
        Self { delay: Some(delay), ..AttemptResult::Aborted(reason.into()).into() }
    }

    /// Returns the report for a request that was not sent, because its credential is for another account at the
    /// provider than the one that the tenant had connected when the work began.
    ///
    /// If this host is only behind, and has yet to load the new connection, the message waits. If the account has been
    /// replaced, it fails for good.
    pub(super) fn for_wrong_account(error: AccountError, payload: &Payload) -> Self {
        if error == AccountError::Behind {
            return Self::waiting(error.to_string(), payload.failed_attempts);
        }
        if payload.uncertain_attempts > 0 {
            // The error `account_changed` would let the flow assume that nothing has happened. Without an outcome of
            // its own, the step ends as uncertain instead.
            return AttemptResult::invalid(format!("{error}. An earlier attempt may have taken effect")).into();
        }
        let step_outcome = payload.step.as_ref().map(|_| Err(StepError::account_changed()));
        Self { step_outcome, ..AttemptResult::invalid(error.to_string()).into() }
    }

    /// Returns the report for a step that is not sent, because an earlier step with the same request may have taken
    /// effect.
    pub(super) fn refused_repeat() -> Self {
        let message = "not sent: the same request may have taken effect earlier in this run, and is not safe to repeat";
        let error = StepError { kind: StepErrorKind::Uncertain, message: message.to_owned() };
        Self { step_outcome: Some(Err(error)), ..AttemptResult::invalid(message).into() }
    }

    /// Returns `true` if the request has had no effect, and might succeed with another credential than that of `access`.
    pub(super) fn may_blame_credential(&self, access: &Access) -> bool {
        if self.is_unrelated {
            return false;
        }
        match (&self.result, self.rule) {
            (AttemptResult::Misconfigured(_), _) => true,
            (AttemptResult::Failed { .. }, Some(rule)) => rule.means == ResponseMeaning::Unauthorized,
            (AttemptResult::Failed { status: Some(status), .. }, None) => {
                // A response that names a delay asks for patience, and not for another key.
                *status == 401 || (WRONG_KEY.contains(status) && self.delay.is_none())
            }
            // A server refuses a client certificate by ending the handshake.
            (AttemptResult::Failed { status: None, .. }, None) => access.has_certificate(),
            _ => false,
        }
    }

    /// Returns the error message, unless the attempt succeeded.
    pub(super) fn error(&self) -> Option<String> {
        let error = self.result.error()?;
        let Some(rule) = self.rule else { return Some(error) };
        Some(failure::truncate_message(format!("{error}; the response matches {rule}")))
    }

    /// Returns the error to show with the lane, unless the result is no fault of the destination or its settings.
    pub(super) fn lane_error(&self, at: Timestamp) -> Option<Box<lanes::DeliveryError>> {
        let is_refusal = match self.result {
            _ if self.is_unrelated => return None,
            AttemptResult::Failed { .. }
            | AttemptResult::Unknown { .. }
            | AttemptResult::Denied(_)
            | AttemptResult::Misconfigured(_) => false,
            // A step gives such a response to its flow, which may well expect it.
            AttemptResult::Permanent { status: Some(status), .. }
                if self.step_outcome.is_none() && !INVALID_CONTENT.contains(&status) =>
            {
                true
            }
            _ => return None,
        };
        Some(Box::new(lanes::DeliveryError { at, status: self.result.status(), message: self.error()?, is_refusal }))
    }

    /// Returns the details to store of an attempt that took this long.
    pub(super) fn trace(&self, elapsed: Duration) -> AttemptTrace {
        AttemptTrace {
            duration_ms: elapsed.as_millis() as u64,
            response: self.response.clone(),
            is_unfinished_write: self.is_unfinished_write,
        }
    }

    /// Returns `true` if the limit that a flow has set on its step's attempts can end the step with this one. That goes
    /// for a throttled attempt, although it is refunded, but not for one that has failed because of the host.
    fn counts_for_flow(&self) -> bool {
        self.result.consumes_attempt() || self.step_outcome.is_some()
    }

    /// Returns the backoff for the whole lane. See [`AttemptResult::lane_delay`].
    pub(super) fn lane_delay(&self, retry: &RetryPolicy) -> Option<Duration> {
        if self.is_unrelated { None } else { self.result.lane_delay(retry) }
    }

    /// Returns the health signal for the destination's circuit. See [`AttemptResult::health`].
    pub(super) fn health(&self, attempt: u32) -> lanes::AttemptHealth {
        if self.is_unrelated { lanes::AttemptHealth::Inconclusive } else { self.result.health(attempt) }
    }

    /// Returns the signal for the lane's limit, given the message's attempt number, and the time that it took and was
    /// allowed.
    pub(super) fn load(&self, attempt: u32, elapsed: Duration, timeout: Duration) -> lanes::Load {
        if self.is_unrelated {
            return lanes::Load::Unknown;
        }
        // A message that fails again is more likely to be the cause itself.
        let overload = if attempt == 1 { lanes::Load::Overloaded } else { lanes::Load::Unknown };
        match (&self.result, self.result.status()) {
            (AttemptResult::Busy { .. }, _) => lanes::Load::Overloaded,
            (_, Some(status)) if OVERLOAD.contains(&status) => overload,
            (AttemptResult::Accepted(_), _) | (_, Some(_)) => lanes::Load::Answered { elapsed, timeout },
            (AttemptResult::Unknown { .. }, None) if elapsed >= timeout => overload,
            (_, None) => lanes::Load::Unknown,
        }
    }

    /// Decides the transition of `message`. Afterwards, `step_outcome` is set only if the step ends with it.
    pub(super) fn decide(&mut self, message: RetryState, policy: &DeliveryPolicy, now: Timestamp) -> AfterAttempt {
        let RetryState { attempt, failed_attempts, attempts_max, .. } = message;
        self.is_last |= attempts_max.is_some_and(|max| failed_attempts + 1 >= max) && self.counts_for_flow();
        let uncertain = if self.is_unrepeatable { policy.uncertain.without_retry() } else { policy.uncertain };
        let mut retry = policy.retry;
        if self.is_last {
            retry.failures_max = 1;
        } else if !self.result.consumes_attempt() {
            // A refunded attempt must not exhaust the retry budget.
            retry.failures_max = u32::MAX;
        }
        // Refunds keep the attempt number low, but the backoff must grow if the destination names no delay.
        let is_unpaced = matches!(self.result, AttemptResult::Busy { retry_after: None, .. });
        let failures = if is_unpaced { failed_attempts + 1 } else { attempt };
        if is_unpaced || matches!(self.result, AttemptResult::Aborted(_)) {
            // Refunded attempts can follow each other quickly, so their number says little about the length of the outage.
            let failing_for = message.failing_since.map_or(Duration::ZERO, |since| now.since(since));
            retry.max = retry.max.min(outage_wait_max(failing_for).max(retry.initial));
        }
        let outcome = self.result.outcome();
        // With this policy, a flow must learn that the outcome is unknown, which passing on a response would hide.
        let reports_doubt = outcome == Outcome::Unknown && uncertain == UncertainPolicy::End;
        let mut after = after_attempt(message.id, failures, message.expire_at, &outcome, &retry, uncertain, now);
        if let AfterAttempt::RetryAt(at) = &mut after
            && (outcome == Outcome::Unknown || self.result.status().is_none())
        {
            // The time for which this attempt has hung counts towards the backoff, because the outage may have ended
            // just after it began. At least the initial delay remains.
            *at = (*at - message.elapsed).max((*at).min(now + retry.initial));
        }
        if let (AfterAttempt::RetryAt(at), Some(delay)) = (after, self.delay) {
            let at = at.max(now + delay.min(retry.max));
            let is_too_late = message.expire_at.is_some_and(|expire_at| expire_at <= at);
            after = if is_too_late { AfterAttempt::Expired } else { AfterAttempt::RetryAt(at) };
        }
        match after {
            AfterAttempt::Published => AfterAttempt::Published,
            // No retry is left, so the flow receives the last response. The message is *handed off* instead of failed,
            // because the flow now decides what happens, and an operator must not be able to send it again.
            AfterAttempt::Dead | AfterAttempt::Expired if self.step_outcome.is_some() && !reports_doubt => {
                AfterAttempt::HandedOff
            }
            after => {
                self.step_outcome = None;
                after
            }
        }
    }
}

/// Result of one attempt. Error strings are shown to operators and never contain a payload, secret or query string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AttemptResult {
    /// The destination accepted the message. Contains the HTTP status, if any.
    Accepted(Option<u16>),
    /// The message is a timer, which has fired. Recording that starts a run, or ends a flow's wait.
    HandedOff,
    /// The destination is up but cannot accept the message now. The backoff applies to all of its messages.
    Busy { status: u16, retry_after: Option<Duration> },
    /// The destination failed or was unreachable, and definitely did not accept the message.
    Failed { status: Option<u16>, error: String },
    /// The request was at least partly sent and may have been accepted.
    Unknown { status: Option<u16>, error: String },
    /// The message was rejected permanently.
    Permanent { status: Option<u16>, error: String },
    /// The host refused to connect, because the address is one that this destination may not reach.
    Denied(String),
    /// A local problem, such as a missing secret, blocks the destination until an operator fixes it.
    Misconfigured(String),
    /// The host aborted the attempt before sending, for a transient reason such as its send deadline. Any retry is made
    /// by the shard's owner at that time.
    Aborted(String),
}

impl AttemptResult {
    /// Reclassifies a failure after which the request may have taken effect.
    pub(super) fn into_unknown(self) -> Self {
        AttemptResult::Unknown { status: self.status(), error: self.error().unwrap_or_default() }
    }

    /// Returns the result for a destination that failed before the request was sent.
    pub(super) fn not_sent(error: impl Into<String>) -> Self {
        AttemptResult::Failed { status: None, error: error.into() }
    }

    /// Returns the result for a request that was at least partly sent but got no response.
    pub(super) fn no_response(error: impl Into<String>) -> Self {
        AttemptResult::Unknown { status: None, error: error.into() }
    }

    /// Returns the result for a request that can never be sent.
    pub(super) fn invalid(error: impl Into<String>) -> Self {
        AttemptResult::Permanent { status: None, error: error.into() }
    }

    /// Returns the outcome for the message.
    pub(super) fn outcome(&self) -> Outcome {
        match self {
            AttemptResult::Accepted(_) => Outcome::Published,
            AttemptResult::HandedOff => Outcome::HandedOff,
            AttemptResult::Busy { retry_after, .. } => Outcome::Retriable { retry_after: *retry_after },
            AttemptResult::Failed { .. }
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
            AttemptResult::HandedOff
            | AttemptResult::Denied(_)
            | AttemptResult::Misconfigured(_)
            | AttemptResult::Aborted(_) => None,
        }
    }

    /// Returns the truncated error message, unless the attempt succeeded.
    pub(super) fn error(&self) -> Option<String> {
        match self {
            AttemptResult::Accepted(_) | AttemptResult::HandedOff => None,
            AttemptResult::Busy { status, retry_after } => Some(match retry_after.filter(|delay| !delay.is_zero()) {
                Some(delay) => format!("{} and asks to wait {} ms", describe_failure(*status), delay.as_millis()),
                None => describe_failure(*status),
            }),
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
    ///
    /// The circuit should open for an outage, but not for a few messages that always fail. The signal therefore says
    /// whether the message can be the cause. It cannot be if there was no connection, and probably is if it has failed
    /// before, or if the status blames its content.
    pub(super) fn health(&self, attempt: u32) -> lanes::AttemptHealth {
        match self {
            AttemptResult::Accepted(_)
            | AttemptResult::HandedOff
            | AttemptResult::Permanent { status: Some(_), .. } => lanes::AttemptHealth::Healthy,
            AttemptResult::Busy { .. } => lanes::AttemptHealth::Inconclusive,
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
        !matches!(self, AttemptResult::Busy { .. } | AttemptResult::Misconfigured(_) | AttemptResult::Aborted(_))
    }
}

pub(super) fn describe_failure(status: u16) -> String {
    if status == VERSION_NOT_SUPPORTED {
        return format!("destination returned HTTP {status} ({HTTP2_HINT})");
    }
    format!("destination returned HTTP {status}")
}

#[cfg(test)]
mod tests;
