//! The steps that a guest no longer waits for.
//!
//! A withdrawn sleep, wait or call ends at once. An aborted request stays open until it has ended, because it may be
//! in flight and the run must not end before it.

use super::Cursor;
use crate::model::journal::Effect;
use crate::model::step::{StepError, StepErrorKind, StepKind};

/// A withdrawal that has yet to be stored.
#[derive(Debug, Clone)]
pub(super) struct Withdrawal {
    /// The number of completions that preceded it.
    pub(super) received: u32,
    pub(super) effect: Effect,
}

impl Cursor {
    /// Records that the guest no longer waits for a step. Returns `false` and does nothing if the step has completed, or
    /// is of a kind that cannot be withdrawn.
    pub fn withdraw(&mut self, number: u32) -> bool {
        let unsent = self.unsent.binary_search_by_key(&number, |unsent| unsent.number).ok();
        let unsent_kind = unsent.map(|index| self.unsent[index].operation.kind());
        match self.open.entries().get(&number).map(|entry| entry.kind).or(unsent_kind) {
            Some(StepKind::Request) => self.abort(number, unsent),
            // These are sleeps, waits for a signal and calls of a child. Other kinds end as soon as they are stored.
            Some(kind) if kind.has_timer() => {
                let removed = self.open.remove(number);
                if removed.is_some_and(|entry| entry.error_kind() == Some(StepErrorKind::Withdrawn)) {
                    // The store has this withdrawal already, so what preceded it cannot be taken back.
                    self.settle();
                    self.reversible.clear();
                } else {
                    self.withdrawn
                        .entry(number)
                        .or_insert(Withdrawal { received: self.received, effect: Effect::Withdraw(number) });
                }
            }
            _ => return false,
        }
        true
    }

    /// Withdraws a request, which is either open or has the index `unsent`.
    fn abort(&mut self, number: u32, unsent: Option<usize>) {
        // The timer no longer depends on this request, so the attempts of the others must be checked again.
        self.clock.outstanding_sent_at = None;
        if let Some(index) = unsent {
            // The request is never sent, but is still stored, because it has taken a number.
            self.unsent[index].error = Some(StepError::aborted(0));
            self.settle();
        } else if self.open.entries()[&number].finished.is_some() {
            self.repeats.abort(number);
            self.repeats.end_aborted(number, self.open.entries()[&number].error());
            self.open.remove(number);
        } else if self.aborted.insert(number) {
            self.repeats.abort(number);
            self.withdrawn.insert(number, Withdrawal { received: self.received, effect: Effect::Abort(number) });
        }
    }

    /// Returns the steps whose withdrawals are not stored.
    pub fn withdrawn_numbers(&self) -> Vec<u32> {
        self.withdrawn.keys().copied().collect()
    }

    /// Returns `true` if the guest has aborted a request, and the store does not know yet.
    pub fn has_new_aborts(&self) -> bool {
        self.withdrawn.keys().any(|number| self.aborted.contains(number))
    }
}
