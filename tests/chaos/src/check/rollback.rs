//! Makes the checker forget what the database lost in a failover to a replica that was behind.
//!
//! The test first cuts replication, and later kills the primary. It then records in the history which of the clients'
//! operations and the hosts' messages the replica lacks. That record is the *rollback*.
//!
//! The checker has no lenient mode for the time around a failover. It goes back to the cut of replication, as the
//! database does, and replays the records since then without those that depend on a lost commit. All rules then apply
//! as before. This permits exactly the following, and only for what was observed between the cut and the rollback:
//!
//! - An operation that the new primary lacks need not arrive, and does not hold back its successors.
//! - A lost cancellation or postponement does not bind the message, which must then arrive. A run whose
//!   cancellation was lost need not compensate.
//! - A message that the new primary lacks was never sent. Its flow must run again, from the state that survived, so its
//!   count, steps and timers can repeat or differ. Its key can never stand for another body.
//! - The new primary may not know of an attempt, and can then still cancel the message.
//! - A write that is not safe to repeat may be sent once more.
//! - A replay need not run.
//! - A family makes its writes again, possibly with other code.
//!
//! None of that may happen to an operation that was unfinished at the cut until the operator has released it.

use std::collections::BTreeSet;

use super::{Checker, Progress, Violation};
use crate::history::{Effect, Entry, Feature, Loss, OperationId, Receipt, Record};

pub(super) const HELD_OPERATIONS: &str = "operations that were held after a rewind";

/// The operations that were unfinished in the data that a rewind has brought back, until they are released.
#[derive(Default)]
pub(super) struct Restored {
    operations: BTreeSet<OperationId>,
    is_held: bool,
}

/// The time since replication was cut.
pub(super) struct Window {
    /// The checker's state at the cut.
    pub(super) before: Progress,
    pub(super) records: Vec<Record>,
}

impl Checker {
    pub(super) fn roll_back(&mut self, loss: &Loss) {
        let Some(Window { before, records }) = self.window.take() else {
            return self.report(Violation::Malfunction, "commits were lost without a cut of replication".to_owned());
        };
        self.rollbacks += 1;
        self.forget_writes(&records);
        // A signal, or an event that is parked, can have its effect in a run that starts later.
        let has_own_work = |id: &&OperationId| {
            before
                .operations
                .get(id)
                .is_some_and(|operation| !matches!(operation.feature, Feature::Signal | Feature::App))
        };
        let operations = before.outstanding.keys().map(|(id, _)| id).filter(has_own_work).cloned().collect();
        self.restored = Restored { operations, is_held: false };
        self.progress = before;
        // These records have already been judged and counted.
        let judged = (self.violations.clone(), self.counts.clone());
        let mut lost = 0;
        for Record { at, entry } in records {
            let entry = match entry {
                Entry::Acknowledged(id) if loss.operations.contains(&id) => {
                    lost += 1;
                    self.progress.lost.insert(id);
                    continue;
                }
                // The replay may be lost, and the client does not ask again.
                Entry::Replayed(_) => continue,
                // An abandoned attempt may still reach the new primary.
                Entry::Cancelled { id, was_retried: true } if loss.changes.contains(&id) => continue,
                Entry::Cancelled { id, .. } if loss.changes.contains(&id) => Entry::NotCancelled(id),
                Entry::Postponed { id, .. } | Entry::RunCancelled(id) if loss.changes.contains(&id) => continue,
                Entry::Received(receipt) if loss.keys.contains(&receipt.key) => continue,
                Entry::Received(receipt) => {
                    self.receive(&receipt, at);
                    continue;
                }
                entry => entry,
            };
            self.apply_request(&entry, at);
        }
        (self.violations, self.counts) = judged;
        *self.counts.entry("acknowledged operations that a failover lost".to_owned()).or_default() += lost;
    }

    pub(super) fn check_report(&mut self, key: &str) {
        if self.rewind_reports.insert(key.to_owned()) && self.rewind_reports.len() > self.rollbacks {
            self.report(Violation::WrongReport, format!("{key} reported a loss that did not happen"));
        }
    }

    pub(super) fn begin_hold(&mut self) {
        self.restored.is_held = true;
        *self.counts.entry(HELD_OPERATIONS.to_owned()).or_default() += self.restored.operations.len();
    }

    pub(super) fn check_hold(&mut self, Receipt { effect: Effect { id, cause, .. }, .. }: &Receipt) {
        // A replay is new work.
        if self.restored.is_held && self.restored.operations.contains(id) && !self.progress.replaying.contains(id) {
            self.report(Violation::NotHeld, format!("{id} ({cause:?}) arrived before it was released"));
        }
    }
}
