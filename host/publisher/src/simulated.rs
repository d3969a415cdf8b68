//! The publisher's decisions about a step's request, without a network or a store, for the tests of packs.
//!
//! This module applies the real rules for retries, backoff and expiry to canned responses, so that a flow under test
//! sees what it would see on a host.
//!
//! The destination has the default settings and no credential. Nobody resolves a request that is held.

use std::time::Duration;

use forebay_core::http::Verdict;
use forebay_core::model::destination::DEFAULT_DELIVERY_POLICY;
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::ids::MessageId;
use forebay_core::model::journal::{StepOutcome, step_error};
use forebay_core::model::message::{
    AfterAttempt, AttemptCompletion, Lifecycle, MessageState, NewMessage, Outcome, UncertainPolicy,
};
use forebay_core::model::step::{StepCall, StepError, StepTimeouts};
use forebay_core::model::time::Timestamp;
use http::{HeaderMap, StatusCode};

use crate::attempt_result::{AttemptReport, AttemptResult, RetryState};
use crate::step::{Answer, Treatment};

/// A request, and what has become of its attempts.
pub struct SimulatedRequest {
    id: MessageId,
    call: StepCall,
    lifecycle: Lifecycle,
    failed_attempts: u32,
    repetition: Repetition,
    failing_since: Option<Timestamp>,
    last_error: Option<String>,
}

/// How an attempt ends.
pub enum SimulatedReply {
    /// With a response that has this head. The outcome is what the flow gets if the host passes it on.
    Response(StatusCode, HeaderMap, Box<StepOutcome>),
    /// Without a response within [`SimulatedRequest::timeout`].
    TimedOut,
}

/// What follows an attempt.
pub struct Decision {
    /// The end of the step, or `None` if it is [due](SimulatedRequest::due_at) again.
    pub outcome: Option<StepOutcome>,
    /// The time until which all requests to the destination must wait.
    pub backoff_until: Option<Timestamp>,
}

impl SimulatedRequest {
    /// Returns the request that `message` stands for, unless that is not the message of a step.
    pub fn new(message: &NewMessage, repetition: Repetition) -> Option<Self> {
        let lifecycle = Lifecycle {
            state: MessageState::Scheduled,
            generation: 1,
            attempt: 0,
            uncertain_attempts: 0,
            due_at: message.due_at,
            eligible_at: message.due_at,
            expire_at: message.expire_at,
            admitted_at: None,
            finished_at: None,
        };
        Some(Self {
            id: message.id,
            call: message.step.clone()?,
            lifecycle,
            failed_attempts: 0,
            repetition,
            failing_since: None,
            last_error: None,
        })
    }

    /// Returns when the request can next be sent or else expires, if its destination is `available_at` that time.
    pub fn due_at(&self, available_at: Timestamp) -> Timestamp {
        let expire_at = self.lifecycle.expire_at.unwrap_or(Timestamp::MAX);
        if self.is_held() { expire_at } else { self.lifecycle.eligible_at.max(available_at).min(expire_at) }
    }

    /// Returns `true` if the request waits for somebody to say whether it was carried out.
    pub fn is_held(&self) -> bool {
        self.lifecycle.state == MessageState::Uncertain
    }

    /// Returns how long an attempt may wait for its response.
    pub fn timeout(&self) -> Duration {
        self.call.timeout(StepTimeouts::DEFAULT)
    }

    /// Begins an attempt.
    ///
    /// # Errors
    ///
    /// Returns the step's error if the request has expired, or would repeat an earlier step's write.
    pub fn admit(&mut self, now: Timestamp) -> Result<(), StepError> {
        if self.is_held() || self.lifecycle.expire(self.lifecycle.generation, now) {
            return Err(self.error());
        }
        if self.call.options.is_repeat
            && self.repetition == Repetition::Unsafe
            && let Some(Err(error)) = AttemptReport::refused_repeat().step_outcome
        {
            return Err(error);
        }
        self.lifecycle.admit(self.lifecycle.generation, now);
        Ok(())
    }

    /// Ends the current attempt.
    pub fn conclude(&mut self, reply: SimulatedReply, now: Timestamp) -> Decision {
        let started_at = self.lifecycle.admitted_at.unwrap_or(now);
        let mut policy = DEFAULT_DELIVERY_POLICY;
        let has_lapsed = self.repetition.has_lapsed(self.failing_since.unwrap_or(started_at), now);
        if self.repetition == Repetition::Unsafe || has_lapsed {
            policy.uncertain = UncertainPolicy::Hold;
        }
        // The flow has asked to get an error, instead of a retry, if an attempt may or may not have taken effect.
        if self.call.tag.report_uncertain {
            policy.uncertain = UncertainPolicy::End;
        }
        let mut report = self.report(reply, policy.uncertain, now.since(started_at), now);
        let Lifecycle { generation, attempt, expire_at, .. } = self.lifecycle;
        let attempts_max = self.call.options.retries.attempts;
        let state = RetryState {
            id: self.id,
            expire_at,
            attempt,
            failed_attempts: self.failed_attempts,
            attempts_max,
            failing_since: self.failing_since,
            elapsed: now.since(started_at),
        };
        let after = report.decide(state, &policy, now);
        let uncertain = report.result.outcome() == Outcome::Unknown;
        // A refunded attempt, such as a throttled one, does not count against the retries.
        let refunded = !report.result.consumes_attempt();
        self.lifecycle.complete_attempt(AttemptCompletion { generation, attempt, after, uncertain, refunded }, now);
        self.failed_attempts += 1;
        self.failing_since.get_or_insert(started_at);
        self.last_error = report.error();
        let backoff_until = report.lane_delay(&policy.retry).map(|delay| now + delay);
        let outcome = match after {
            AfterAttempt::RetryAt(_) | AfterAttempt::Uncertain => None,
            _ => Some(report.step_outcome.unwrap_or_else(|| Err(self.error()))),
        };
        Decision { outcome, backoff_until }
    }

    fn report(
        &self,
        reply: SimulatedReply,
        policy: UncertainPolicy,
        elapsed: Duration,
        now: Timestamp,
    ) -> AttemptReport {
        let SimulatedReply::Response(status, headers, outcome) = reply else {
            let error = format!("no response within {} ms", self.timeout().as_millis());
            return AttemptReport::unfinished(Some(&self.call), None, error);
        };
        let verdict = Verdict::of(status, &headers, now);
        // Without a credential, no operator could correct a `401`, so the flow receives it.
        let has_authenticated = false;
        // The flow can list statuses that it wants to receive, even if the host would retry them.
        let treatment = if self.call.options.retries.allow.contains(&status.as_u16()) {
            Treatment::Deliver
        } else {
            Treatment::of(&self.call, Answer { status, verdict, is_ruled: false, elapsed }, policy, has_authenticated)
        };
        let failure = AttemptResult::from_response(status.as_u16(), verdict, &[]);
        let result = match treatment {
            Treatment::Deliver => AttemptResult::Accepted(Some(status.as_u16())),
            Treatment::Retry => failure,
            Treatment::Doubt => failure.into_unknown(),
        };
        // Even after a failure the response is kept, because the flow receives it if no attempt is left.
        AttemptReport { step_outcome: Some(*outcome), delay: verdict.delay(), ..result.into() }
    }

    fn error(&self) -> StepError {
        step_error(&self.lifecycle, self.last_error.as_deref())
    }
}

#[cfg(test)]
mod tests;
