//! What the requests of a run reveal about its journal.
//!
//! Each step, and the report at the end, lists the responses that the run has seen, in order. Responses are unique. If
//! nothing is sent before it is durable, all of these lists are therefore prefixes of the final journal, and a step that
//! appears in one of them has been recorded.

use super::{Checker, Violation};
use crate::history::{Answer, Cause, Effect, Entry, FaultKind, Operation, Response};

/// The faults during which a host can lose a lease without noticing. An attempt that it has begun can then arrive after
/// the repetition by another host.
#[derive(Default)]
pub(super) struct LeaseFaults {
    active: usize,
    ended_at: Option<i64>,
}

impl LeaseFaults {
    pub(super) fn observe(&mut self, entry: &Entry, at: i64) {
        let counts = |kind| matches!(kind, FaultKind::Pause | FaultKind::Stall | FaultKind::DatabaseClockStep);
        match entry {
            Entry::FaultStarted(fault) if counts(fault.kind) => self.active += 1,
            Entry::FaultEnded { fault, .. } if counts(fault.kind) => {
                (self.active, self.ended_at) = (self.active.saturating_sub(1), Some(at));
            }
            _ => {}
        }
    }

    fn occurred_since(&self, time: i64) -> bool {
        self.active > 0 || self.ended_at >= Some(time)
    }
}

impl Checker {
    /// Checks a step, or the report of a run.
    pub(super) fn check_steps(&mut self, effect: &Effect, operation: &Operation) {
        let Effect { id, cause, answers, .. } = effect;
        let stages = operation.steps();
        let stage = match cause {
            Cause::Step(step) => stages.get(*step).copied(),
            Cause::Undo(_) => None,
            _ => Some(operation.stages.len()),
        };
        let Some(stage) = stage else { return self.report(Violation::Phantom, format!("{id} has no {cause:?}")) };
        let stage_if_given = |(index, &(step, answer)): (usize, &Answer)| {
            let was_given = self.responses(id, Cause::Step(step)).contains(&Response::Accepted(answer));
            let is_new = answers[..index].iter().all(|(earlier, _)| *earlier != step);
            stages.get(step).copied().filter(|_| was_given && is_new)
        };
        let answered: Option<Vec<_>> = answers.iter().enumerate().map(stage_if_given).collect();
        if answered != Some(operation.answers_before(stage)) {
            return self.report(Violation::WrongAnswer, format!("{id} ({cause:?}) saw the answers {answers:?}"));
        }

        let journal = self.progress.journals.entry(id.clone()).or_default();
        let is_recorded = journal.iter().any(|(step, _)| Cause::Step(*step) == *cause);
        if answers.starts_with(journal) {
            journal.clone_from(answers);
        } else if !journal.starts_with(answers) {
            let description = format!("{id} ({cause:?}) saw {answers:?}, but an earlier request saw {journal:?}");
            self.report(Violation::Diverged, description);
        }
        if is_recorded && !self.lease_faults.occurred_since(self.progress.effects[&(id.clone(), *cause)].since) {
            self.report(Violation::Resent, format!("{id} ({cause:?}) was sent again after it had been recorded"));
        }
    }
}
