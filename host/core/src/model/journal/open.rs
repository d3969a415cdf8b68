//! The stored steps that a guest has started and not received, and the order in which it will receive them.
//!
//! The guest is a flow's code, and a step is an operation that it awaits, such as a request. The cursor keeps these
//! *open* steps here. An open step is *outstanding* until it has an outcome, and *available* from then on. A step that
//! an earlier execution has received has a stored *position* in the order of completions. A guest that is rebuilt by
//! executing it again must receive it at that position, or it might take another path. Large responses are dropped from
//! memory, and are read again when the guest needs them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finished, Reception, StepEntry, StepOutcome};
use crate::model::step::StepErrorKind;
use crate::model::time::Timestamp;

/// Total size of the outcomes that are kept until the guest asks for them. Others are read again.
const CACHED_BYTES_MAX: u64 = 4 << 20;
/// The position of an outcome that has no stored one.
pub(super) const UNPLACED: u32 = u32::MAX;

/// The open steps of one execution.
#[derive(Debug, Clone, Default)]
pub(super) struct OpenSteps {
    entries: BTreeMap<u32, StepEntry>,
    /// The finished ones among them, in the order in which the guest will receive them.
    available: BTreeSet<CompletionOrder>,
    /// Total size of the outcomes in `entries`.
    cached_bytes: u64,
}

/// The sort key of an available step. The derived `Ord` compares the fields in this order, so steps with a stored
/// position come first. Other outcomes follow in the order of their arrival, but cancellations last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CompletionOrder {
    pub(super) position: u32,
    /// Whether the run's cancellation has ended the step. The flow gets the real outcomes first, so that it knows what
    /// it has to undo.
    pub(super) is_cancelled: bool,
    /// When the outcome arrived. For a step that waits for a signal, this is the arrival of the signal, which may have
    /// been queued before the step began.
    pub(super) at: Timestamp,
    /// For a wait, the place of its signal among the signals of the same millisecond.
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

    pub(super) fn cached_bytes(&self) -> u64 {
        self.cached_bytes
    }

    /// Adds a step, or replaces one that is outstanding.
    pub(super) fn insert(&mut self, mut entry: StepEntry) {
        self.available.extend(completion_order(&entry));
        if let Some(finished) = entry.finished.as_mut().filter(|finished| finished.outcome.is_some()) {
            // An error always stays, because its kind determines its place in `available`.
            if finished.status.is_some() && self.cached_bytes + finished.bytes > CACHED_BYTES_MAX {
                finished.outcome = None;
            } else {
                self.cached_bytes += finished.bytes;
            }
        }
        self.entries.insert(entry.number, entry);
    }

    pub(super) fn remove(&mut self, number: u32) -> Option<StepEntry> {
        let entry = self.entries.remove(&number)?;
        if let Some(order) = completion_order(&entry) {
            self.available.remove(&order);
        }
        if let Some(finished) = &entry.finished
            && finished.outcome.is_some()
        {
            self.cached_bytes -= finished.bytes;
        }
        Some(entry)
    }

    /// Gives an outstanding step the position and times that it had in a past run, for a rerun of a recorded journal.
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
            self.cached_bytes += finished.bytes;
        }
    }
}

pub(super) fn completion_order(entry: &StepEntry) -> Option<CompletionOrder> {
    let Finished { at, signal, .. } = entry.finished.as_ref()?;
    Some(CompletionOrder {
        position: entry.position().unwrap_or(UNPLACED),
        is_cancelled: entry.error_kind() == Some(StepErrorKind::RunCancelled),
        at: signal.map_or(*at, |(arrived_at, _)| arrived_at),
        signal: signal.map(|(_, ordinal)| ordinal),
        number: entry.number,
    })
}
