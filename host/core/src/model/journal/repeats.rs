//! Keeps a flow from repeating a write that has, or may have, been carried out although it got no response.
//!
//! Such a step ends with an error or is aborted, and client libraries then try again. Their retry is a new step with a
//! new idempotency key, so no API could recognize it. [`Repeats`] does, by the request's [identity](write_identity). A
//! request with `report_uncertain` is left to its flow. A successor begins with an empty journal, so it gets the
//! precedents of its run in a header of its Event.
//!
//! A step is *held* while it waits for a person to say whether it was carried out. The errors that matter here are told
//! from others by the beginning of their stored messages, which must therefore never change.

use std::collections::BTreeMap;

use super::StepOutcome;
use crate::model::header::Header;
use crate::model::same_request::write_identity;
use crate::model::step::{Operation, StepError, StepErrorKind, StepKind};

/// The error of a held step that was resolved as carried out, without a response.
pub(super) const CONFIRMED: &str = "an operator confirmed delivery, but the response is lost";
/// The error of a request that was aborted after an attempt with an unknown outcome. The SQL of `has_written` repeats it.
const ABORTED_IN_FLIGHT: &str = "the flow aborted the request, which may have taken effect";
/// Begins the error of a held step that has expired, or was cancelled or aborted. The SQL repeats it too.
const UNRESOLVED: &str = "nobody resolved the held request";

/// Approximate size of an entry of [`Repeats`].
const ENTRY_BYTES: u64 = 64;
/// The header with a successor's precedents. Each is a letter for its kind, followed by its identity in hexadecimal.
const HEADER: &str = "forebay-doubtful-writes";
/// Number of precedents that pass to a successor. Those that a person has dealt with come first.
const PASSED_ON_MAX: usize = 256;
/// Stands for the number of a step of an earlier execution.
const EARLIER_STEP: u32 = u32::MAX;

/// Identifies a write across attempts and executions, whose keys differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteIdentity([u8; 32]);

impl WriteIdentity {
    /// Returns the identity of a request with effects, a signal or the start of a child.
    pub fn of(operation: &Operation) -> Option<Self> {
        match (operation.request(), operation.kind()) {
            (Some(request), _) => operation.is_write().then(|| Self(write_identity(request))),
            (None, StepKind::Start | StepKind::Call | StepKind::Signal) => Some(Self(operation.digest())),
            (None, _) => None,
        }
    }

    fn to_hex(self) -> String {
        self.0.map(|byte| format!("{byte:02x}")).concat()
    }

    fn from_hex(text: &str) -> Option<Self> {
        let mut bytes = [0; 32];
        for (index, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(text.get(2 * index..2 * index + 2)?, 16).ok()?;
        }
        Some(Self(bytes))
    }
}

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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
    open: BTreeMap<u32, WriteIdentity>,
    precedents: BTreeMap<WriteIdentity, Precedent>,
}

impl Repeats {
    /// Reads what [`Self::to_headers`] has returned for a predecessor.
    pub(super) fn from_headers(headers: &[Header]) -> Self {
        let Some(header) = headers.iter().find(|header| header.name == HEADER) else { return Self::default() };
        let mut precedents = BTreeMap::new();
        for entry in String::from_utf8_lossy(&header.value).split(',') {
            let Some((kind, identity)) = entry.split_at_checked(1) else { continue };
            let precedent = match kind {
                "c" => Precedent::Confirmed,
                "u" => Precedent::Unresolved,
                _ => Precedent::Unknown(EARLIER_STEP),
            };
            precedents.extend(WriteIdentity::from_hex(identity).map(|identity| (identity, precedent)));
        }
        Self { open: BTreeMap::new(), precedents }
    }

    /// Returns the headers for the Event of a successor. Without precedents, there are none.
    pub(super) fn to_headers(&self) -> Vec<Header> {
        if self.precedents.is_empty() {
            return Vec::new();
        }
        let mut precedents = Vec::from_iter(self.precedents.iter().map(|(identity, precedent)| (precedent, identity)));
        precedents.sort_unstable();
        let mut entries = Vec::new();
        for (precedent, identity) in precedents.into_iter().take(PASSED_ON_MAX) {
            let kind = match precedent {
                Precedent::Confirmed => 'c',
                Precedent::Unresolved => 'u',
                Precedent::Unknown(_) => 'm',
            };
            entries.push(format!("{kind}{}", identity.to_hex()));
        }
        vec![Header { name: HEADER.to_owned(), value: entries.join(",").into() }]
    }

    /// Notes that the guest has started a step, and returns the precedent that it repeats, if any.
    pub(super) fn start(&mut self, number: u32, operation: &Operation) -> Option<Precedent> {
        let request = operation.request().filter(|request| operation.is_write() && !request.report_uncertain)?;
        let identity = WriteIdentity(write_identity(request));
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
    fn precedents_pass_to_a_successor() {
        let kinds = [Precedent::Confirmed, Precedent::Unresolved, Precedent::Unknown(EARLIER_STEP)];
        let precedents = BTreeMap::from_iter([0, 7, 255].map(|byte| WriteIdentity([byte; 32])).into_iter().zip(kinds));
        let repeats = Repeats { open: BTreeMap::new(), precedents };
        assert_eq!(Repeats::from_headers(&repeats.to_headers()).precedents, repeats.precedents);
        assert_eq!(Repeats::default().to_headers(), []);
    }

    #[test]
    fn only_an_abort_after_an_uncertain_attempt_may_have_written() {
        let errors =
            [StepError::aborted(0), StepError::withdrawn(), StepError::aborted(1), StepError::aborted(0).unresolved()];
        assert_eq!(errors.map(|error| error.may_have_written()), [false, false, true, true]);
    }
}
