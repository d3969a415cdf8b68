//! Brings the [`Cursor`] of a run whose guest has stayed in memory up to date with the store.
//!
//! While the run was suspended, its steps may have finished, and another host may even have executed it further. The
//! caller reads the steps that can have changed, and passes them in before the guest resumes. If the guest has seen
//! anything that contradicts the store, the caller must drop it, and rebuild it by a journal replay.
//!
//! Of the steps that the guest has started, the unsent ones are not stored yet, the open ones are stored and not
//! received, and the *recent* ones are received, but the store may lack their position.

use std::collections::BTreeMap;

use super::{Cursor, arrival};
use crate::model::journal::StepEntry;
use crate::model::journal::open::{CompletionOrder, UNPLACED, completion_order};

impl Cursor {
    /// Catches up with a journal in which only [outstanding](Self::outstanding) steps, which had no outcome, can have
    /// changed. That is the case if no other host has executed the run.
    pub fn add_finished(&mut self, entries: Vec<StepEntry>) {
        for entry in entries {
            if entry.finished.is_some() && self.awaits(entry.number, entry.message) {
                self.insert(entry);
            }
        }
    }

    /// Returns `true` if the guest has received the response of the step `number` while it still awaited one of the
    /// stored steps `given_up`, which a journal replay would receive first.
    pub fn has_overtaken(&self, number: u32, given_up: &[StepEntry]) -> bool {
        let Some(response) = self.recent.iter().rfind(|received| received.number == number) else { return false };
        let at = response.arrival.at;
        let order = CompletionOrder { position: UNPLACED, is_cancelled: false, at, signal: None, number };
        given_up.iter().any(|entry| {
            let was_awaited = match self.withdrawn.get(&entry.number) {
                Some(withdrawal) => response.reception.position < withdrawal.received,
                None => !self.aborted.contains(&entry.number),
            };
            was_awaited && completion_order(entry).is_some_and(|ended| ended < order)
        })
    }

    /// Returns what [`Self::refresh`] needs: the numbers of stored steps that can still change, and the first step of
    /// the page that follows all stored steps.
    pub fn unsettled(&self) -> (Vec<u32>, u32) {
        let numbers = self.recent.iter().map(|received| received.number).chain(self.open.entries().keys().copied());
        (numbers.collect(), self.unsent.front().map_or(self.started, |unsent| unsent.number))
    }

    /// Catches up with a journal that other hosts may have changed.
    ///
    /// Returns `false` if the guest has seen something that contradicts it. The cursor is then unusable.
    pub fn refresh(&mut self, unsettled: Vec<StepEntry>, page: Vec<StepEntry>) -> bool {
        // A missing step has been deleted from the journal.
        unsettled.len() == self.recent.len() + self.open.entries().len() && self.refresh_changed(unsettled, page)
    }

    /// Like [`Self::refresh`], if only the given ones of the unsettled steps can have changed.
    pub fn refresh_changed(&mut self, changed: Vec<StepEntry>, page: Vec<StepEntry>) -> bool {
        // Two changes that are not stored yet cannot be checked against the store. The guest may have stopped waiting
        // for a step that another execution has received. Or, in an operator's replay, it may be replacing a step
        // copied from the original run, which another execution may have replaced too.
        if !self.withdrawn.is_empty() || self.unsent.iter().any(|unsent| unsent.replaces_row) {
            return false;
        }
        let mut entries: BTreeMap<u32, StepEntry> = changed.into_iter().map(|entry| (entry.number, entry)).collect();
        // What the guest has received must match the store, both in its outcome and in its order and times.
        for received in &mut self.recent {
            let Some(entry) = entries.remove(&received.number) else { continue };
            let is_same_outcome = arrival(&entry) == Some(received.arrival);
            if !is_same_outcome || entry.reception.is_some_and(|stored| stored != received.reception) {
                return false;
            }
            received.stored = entry.reception;
        }
        // The remaining steps must be open, and must not have a position that this guest has given to another step.
        for (number, entry) in entries {
            if self.open.remove(number).is_none() || entry.position().is_some_and(|position| position < self.received) {
                return false;
            }
            self.insert(entry);
        }
        self.ahead.clear();
        self.add_page(page);
        // Another execution may have stored the steps that this one has started in the meantime.
        let count = self.unsent.len().min(self.ahead.len());
        let pairs: Vec<_> = self.unsent.drain(..count).zip(self.ahead.drain(..count)).collect();
        for (unsent, entry) in pairs {
            // A closed step is a timeout that has fired or a request that the guest has aborted. The guest has already
            // acted on that, and the other execution may have decided differently.
            let is_same = !unsent.is_closed() && entry.digest == unsent.operation.digest();
            if !is_same || entry.position().is_some_and(|position| position < self.received) {
                return false;
            }
            self.forget_reversible(entry.number, entry.kind);
            self.insert(entry);
        }
        // The guest's timer may have fired in another execution, at a position that this one has given to a response.
        if self.ahead.iter().any(|entry| entry.position().is_some_and(|position| position < self.received)) {
            return false;
        }
        // Unsent steps beyond this page cannot be compared with the store.
        self.unsent.is_empty() || !self.has_more
    }
}
