//! Keeps a flow from repeating a write that has, or may have, been carried out although it got no response (HLD-2).
//!
//! Such a step ends with an error or is aborted, and client libraries then try again. Their retry is a new step with a
//! new idempotency key, so no API could recognize it. [`Repeats`] does, by the request's [identity](write_identity). A
//! request with `report_uncertain` is left to its flow.
//!
//! A step is *held* while it waits for a person to say whether it was carried out. The errors that matter here are told
//! from others by the beginning of their stored messages, which must therefore never change.

use std::collections::BTreeMap;

use super::StepOutcome;
use crate::model::same_request::write_identity;
use crate::model::step::{Operation, StepError, StepErrorKind};

/// The error of a held step that was resolved as carried out, without a response.
pub(super) const CONFIRMED: &str = "an operator confirmed delivery, but the response is lost";
/// The error of a request that was aborted after an attempt with an unknown outcome. The SQL of `has_written` repeats it.
const ABORTED_IN_FLIGHT: &str = "the flow aborted the request, which may have taken effect";
/// Begins the error of a held step that has expired, or was cancelled or aborted. The SQL repeats it too.
const UNRESOLVED: &str = "nobody resolved the held request";

/// Approximate size of an entry of [`Repeats`].
const ENTRY_BYTES: u64 = 64;

type Identity = [u8; 32];

impl StepError {
    /// Marks the error of a held step that has ended without a decision.
    pub fn unresolved(self) -> Self {
        Self { kind: self.kind, message: format!("{UNRESOLVED}: {}", self.message) }
    }

    pub(super) fn is_unresolved(&self) -> bool {
        self.message.starts_with(UNRESOLVED)
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.message.starts_with(CONFIRMED)
    }

    /// Returns `true` if the request that has ended with this error may have been carried out. A response that was too
    /// large to record still shows that it arrived.
    pub(super) fn may_have_written(&self) -> bool {
        match self.kind {
            StepErrorKind::Uncertain | StepErrorKind::TooLarge => true,
            StepErrorKind::Withdrawn if self.message.starts_with(ABORTED_IN_FLIGHT) => true,
            _ => self.is_unresolved(),
        }
    }
}

/// What is known about an earlier write that is identical to a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Precedent {
    /// It was resolved as carried out.
    Confirmed,
    /// It was held until it ended.
    Unresolved,
    /// The step with this number was aborted, or its response was lost. Only the publisher knows whether the request is
    /// safe to repeat, so the new one is marked for it.
    Unknown(u32),
}

impl Precedent {
    /// Returns the error with which the new write ends without being sent, if that is certain.
    pub(super) fn refusal(self) -> Option<StepError> {
        let cause = match self {
            Self::Confirmed => CONFIRMED,
            Self::Unresolved => UNRESOLVED,
            Self::Unknown(_) => return None,
        };
        let message = format!("{cause}, so the same request was not sent again");
        Some(StepError { kind: StepErrorKind::Uncertain, message })
    }
}

/// The writes of one execution that must not simply be sent again. The limit on steps bounds its size.
#[derive(Debug, Clone, Default)]
pub(super) struct Repeats {
    /// The writes whose outcomes the guest has not received, by their numbers.
    open: BTreeMap<u32, Identity>,
    precedents: BTreeMap<Identity, Precedent>,
}

impl Repeats {
    /// Notes that the guest has started a step, and returns the precedent that it repeats, if any.
    pub(super) fn start(&mut self, number: u32, operation: &Operation) -> Option<Precedent> {
        let request = operation.request().filter(|request| operation.is_write() && !request.report_uncertain)?;
        let identity = write_identity(request);
        self.open.insert(number, identity);
        self.precedents.get(&identity).copied()
    }

    /// Notes that the guest has received the outcome of a step.
    pub(super) fn receive(&mut self, number: u32, outcome: &StepOutcome) {
        let (Some(identity), Err(error)) = (self.open.remove(&number), outcome) else { return };
        if error.is_confirmed() {
            self.precedents.insert(identity, Precedent::Confirmed);
        } else if error.is_unresolved() {
            self.precedents.insert(identity, Precedent::Unresolved);
        } else if error.may_have_written() {
            self.precedents.entry(identity).or_insert(Precedent::Unknown(number));
        }
    }

    /// Notes that the guest has aborted a stored request, which may be in flight.
    pub(super) fn abort(&mut self, number: u32) {
        if let Some(&identity) = self.open.get(&number) {
            self.precedents.entry(identity).or_insert(Precedent::Unknown(number));
        }
    }

    /// Notes how an aborted request has ended. It sets no precedent if it was certainly not carried out.
    pub(super) fn end_aborted(&mut self, number: u32, error: Option<&StepError>) {
        if let Some(identity) = self.open.remove(&number)
            && error.is_some_and(|error| !error.may_have_written())
            && self.precedents.get(&identity) == Some(&Precedent::Unknown(number))
        {
            self.precedents.remove(&identity);
        }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        (self.open.len() + self.precedents.len()) as u64 * ENTRY_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_abort_after_an_uncertain_attempt_may_have_written() {
        let errors =
            [StepError::aborted(0), StepError::withdrawn(), StepError::aborted(1), StepError::aborted(0).unresolved()];
        assert_eq!(errors.map(|error| error.may_have_written()), [false, false, true, true]);
    }
}
