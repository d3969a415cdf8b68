//! The stored steps that a guest has started and not received, and the order in which it will receive them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finished, Reception, StepEntry, StepOutcome};
use crate::model::step::StepErrorKind;
use crate::model::time::Timestamp;

/// Total size of the outcomes that are kept until the guest asks for them. Others are read again.
const HELD_BYTES_MAX: u64 = 4 << 20;
/// The position of an outcome that has no stored one.
pub(super) const UNPLACED: u32 = u32::MAX;

/// The open steps of one execution.
#[derive(Debug, Clone, Default)]
pub(super) struct OpenSteps {
    entries: BTreeMap<u32, StepEntry>,
    /// The finished ones among them, in the order in which the guest will receive them.
    available: BTreeSet<CompletionOrder>,
    /// Total size of the outcomes in `entries`.
    held_bytes: u64,
}

/// A stored position comes first. Other outcomes follow in the order of their arrival, but cancellations last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CompletionOrder {
    pub(super) position: u32,
    pub(super) is_cancelled: bool,
    /// For a wait, this is the arrival of its signal, which may precede the step.
    pub(super) at: Timestamp,
    pub(super) signal: Option<i64>,
    pub(super) number: u32,
}

impl OpenSteps {
    /// Returns all steps, by number.
    pub(super) fn entries(&self) -> &BTreeMap<u32, StepEntry> {
        &self.entries
    }

    /// Returns the steps that have no outcome, in order.
    pub(super) fn outstanding(&self) -> impl DoubleEndedIterator<Item = &StepEntry> {
        self.entries.values().filter(|entry| entry.finished.is_none())
    }

    pub(super) fn first_available(&self) -> Option<CompletionOrder> {
        self.available.first().copied()
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    /// Adds a step, or replaces one that is outstanding.
    pub(super) fn insert(&mut self, mut entry: StepEntry) {
        self.available.extend(completion_order(&entry));
        if let Some(finished) = entry.finished.as_mut().filter(|finished| finished.outcome.is_some()) {
            // An error always stays, because its kind determines its place in `available`.
            if finished.status.is_some() && self.held_bytes + finished.bytes > HELD_BYTES_MAX {
                finished.outcome = None;
            } else {
                self.held_bytes += finished.bytes;
            }
        }
        self.entries.insert(entry.number, entry);
    }

    pub(super) fn remove(&mut self, number: u32) -> Option<StepEntry> {
        let entry = self.entries.remove(&number)?;
        if let Some(order) = completion_order(&entry) {
            self.available.remove(&order);
        }
        let held = entry.finished.as_ref().filter(|finished| finished.outcome.is_some());
        self.held_bytes -= held.map_or(0, |finished| finished.bytes);
        Some(entry)
    }

    /// Sets the reception of an outstanding step.
    pub(super) fn place(&mut self, number: u32, reception: Option<Reception>) {
        if let Some(entry) = self.entries.get_mut(&number).filter(|entry| entry.finished.is_none()) {
            entry.reception = reception;
        }
    }

    /// Puts the outcome of a finished step in memory, whatever its size.
    pub(super) fn load(&mut self, number: u32, outcome: StepOutcome) {
        if let Some(finished) = self.entries.get_mut(&number).and_then(|entry| entry.finished.as_mut())
            && finished.outcome.replace(outcome).is_none()
        {
            self.held_bytes += finished.bytes;
        }
    }
}

fn completion_order(entry: &StepEntry) -> Option<CompletionOrder> {
    let Finished { at, signal, .. } = entry.finished.as_ref()?;
    Some(CompletionOrder {
        position: entry.position().unwrap_or(UNPLACED),
        is_cancelled: entry.error_kind() == Some(StepErrorKind::RunCancelled),
        at: signal.map_or(*at, |(arrived_at, _)| arrived_at),
        signal: signal.map(|(_, ordinal)| ordinal),
        number: entry.number,
    })
}
