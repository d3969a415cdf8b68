//! Brings the [`Cursor`] of a run that stayed in memory up to date with the store. If the two conflict, it is replayed.

use std::collections::BTreeMap;

use super::{Cursor, arrival};
use crate::model::journal::StepEntry;

impl Cursor {
    /// Catches up with a journal in which only [outstanding](Self::outstanding) steps can have changed.
    pub fn add_finished(&mut self, entries: Vec<StepEntry>) {
        for entry in entries {
            if entry.finished.is_some() && self.awaits(entry.number, entry.message) {
                self.insert(entry);
            }
        }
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
        unsettled.len() == self.recent.len() + self.open.entries().len() && self.refresh_changed(unsettled, page)
    }

    /// Like [`Self::refresh`], if only the given ones of the unsettled steps can have changed.
    pub fn refresh_changed(&mut self, changed: Vec<StepEntry>, page: Vec<StepEntry>) -> bool {
        // Another execution may have received a step that this one has withdrawn, or replaced an inherited one.
        if !self.withdrawn.is_empty() || self.unsent.iter().any(|unsent| unsent.replaces_row) {
            return false;
        }
        let mut entries: BTreeMap<u32, StepEntry> = changed.into_iter().map(|entry| (entry.number, entry)).collect();
        for received in &mut self.recent {
            let Some(entry) = entries.remove(&received.number) else { continue };
            let is_same_outcome = arrival(&entry) == Some(received.arrival);
            if !is_same_outcome || entry.reception.is_some_and(|stored| stored != received.reception) {
                return false;
            }
            received.stored = entry.reception;
        }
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
            let is_same = !unsent.is_closed() && entry.digest == unsent.operation.digest();
            if !is_same || entry.position().is_some_and(|position| position < self.received) {
                return false;
            }
            self.forget_reversible(entry.number, entry.kind);
            self.insert(entry);
        }
        self.unsent.is_empty() || !self.has_more
    }
}
