//! Retries that a flow requests, because it has found an error in a response that the host took for an answer.
//!
//! An example is a rate limit that an API reports in the body of a `200`. The guest ends when it asks for the retry.
//! The journal goes back to the point before the guest received the response, and the step is sent again with the same
//! idempotency key. A journal replay later brings a new guest to that point. This is possible only while the response
//! is [`Reversible`]: nothing with an effect has been stored since the guest received it.

use std::time::Duration;

use super::{Cursor, FLOW_RETRY, FLOW_RETRY_DELAY_MAX, Reversal, Reversible};
use crate::model::cancellation::Cancellation;
use crate::model::journal::unsent::{Key, Pacing, Unsent};
use crate::model::journal::{Step, operation_bytes, outcome_bytes};
use crate::model::step::{StepError, StepErrorKind};

impl Cursor {
    /// Returns `true` if the flow may have this step sent again, because only finished sleeps and steps that are not
    /// stored depend on its outcome.
    pub fn can_retry(&self, number: u32) -> bool {
        let response = self.reversible.iter().find(|completion| completion.number == number);
        // `reversible` still has the response if only sleeps and timeouts have been stored since. None of those may be
        // open, which means that the guest has yet to receive it.
        response.is_some_and(|response| self.open.entries().range(response.started..).next().is_none())
    }

    /// Sends a step again, because the flow found its response retryable. A `delay` is taken for a rate limit, and
    /// pauses the whole queue of the tenant's requests to that destination. If the retries are exhausted, the step
    /// fails instead. Whatever followed the response is undone.
    ///
    /// The guest has ended, so the cursor can only [suspend](Self::suspension) afterwards.
    ///
    /// # Panics
    ///
    /// May panic if [`Self::can_retry`] is `false` for the step.
    pub fn retry(&mut self, step: Step, delay: Option<Duration>, reason: &str) {
        let retries = step.retries + 1;
        // This is `None` once the retries are exhausted. The key only seeds the jitter.
        let backoff = FLOW_RETRY.outage_delay_after(retries, step.idempotency_key.as_bytes());
        let throttle = delay.filter(|delay| !delay.is_zero());
        let delay = throttle.or(backoff).unwrap_or_default().min(FLOW_RETRY_DELAY_MAX);
        // A cancelled run sends nothing more, except the shielded steps with which it undoes its work.
        let error = if self.cancellation == Cancellation::Requested && !step.is_shielded {
            Some(StepError::after_cancellation())
        } else if backoff.is_none() {
            let message = format!("the flow found {retries} responses retryable: {reason}");
            Some(StepError { kind: StepErrorKind::Failed, message })
        } else {
            None
        };
        // The step's row is replaced and counted again when it is stored, so its old size is taken off the journal's.
        let bytes = operation_bytes(&step.operation);
        let outcome = step.finished.as_ref().map_or(0, |(outcome, _)| outcome_bytes(outcome));
        self.size_change -= (bytes + outcome).cast_signed();
        self.reverse(step.number);
        self.unsent.push_front(Unsent {
            number: step.number,
            started_after: step.started_after,
            operation: step.operation,
            key: Key::Kept(step.idempotency_key),
            retries,
            pacing: Pacing::Delayed { delay, throttles_lane: throttle.is_some() },
            is_shielded: step.is_shielded,
            error,
            reception: None,
            read_bytes_max: 0,
            replaces_row: false,
            is_unanswered: false,
            first_started_at: None,
        });
    }

    /// Goes back to the point before the guest received the step `number`.
    fn reverse(&mut self, number: u32) {
        // `undone` yields the response itself, and then every completion that followed it.
        let mut undone = std::mem::take(&mut self.reversible).into_iter().skip_while(|later| later.number != number);
        let Reversible { position, started, started_bytes, .. } = undone.next().expect("the step can be retried");
        // The steps that the guest started after the response are dropped. Only the stored ones have added to the size.
        let unsent = self.unsent.split_off(self.unsent.partition_point(|unsent| unsent.number < started));
        let unsent_bytes: u64 = unsent.iter().map(|unsent| operation_bytes(&unsent.operation)).sum();
        self.size_change -= (self.started_bytes - started_bytes - unsent_bytes).cast_signed();
        self.withdrawn.retain(|_, withdrawal| withdrawal.received <= position);
        self.recent.retain(|received| received.reception.position < position);
        // Steps that were started before the response, and received after it, keep their outcomes. They only lose their
        // place in the order of completions.
        let unreceived = undone.map(|later| later.number).filter(|later| *later < started).collect();
        self.reversal = Some(Reversal { steps_kept: started, unreceived });
        self.settled = self.settled.min(position);
    }
}
