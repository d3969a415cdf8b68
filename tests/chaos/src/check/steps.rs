//! The checker's rules for steps, which infer a run's journal from the requests that reach the test's receiver.
//!
//! Each step of a test flow, and the report, lists the responses that the run has seen, in order. Responses are unique.
//! If nothing is sent before it is durable, all of these lists are therefore prefixes of the final journal, and a step
//! that appears in one of them has been recorded.

use std::collections::BTreeMap;

use super::{Checker, ENDED_HANGS, OUTLASTED_TIMEOUTS, Violation};
use crate::history::{Answer, Cause, Effect, Entry, FaultKind, HANG_MS, Operation, Response, Stage, TIMED_OUT};

/// The faults during which a host can lose a lease without noticing. An attempt that it has begun can then arrive after
/// the repetition by another host.
const LEASE_FAULTS: [FaultKind; 3] = [FaultKind::Pause, FaultKind::Stall, FaultKind::DatabaseClockJump];
/// The faults that can make a timer early or late.
const CLOCK_FAULTS: [FaultKind; 2] = [FaultKind::ClockJump, FaultKind::DatabaseClockJump];
/// The faults that prolong a single attempt. A timer must stand still during all others, except those of a clock.
const SLOWING_FAULTS: [FaultKind; 5] = [
    FaultKind::Pause,
    FaultKind::Stall,
    FaultKind::SlowReceiver,
    FaultKind::SilentReceiver,
    FaultKind::QueueingReceiver,
];
/// Time for which an attempt that a host has dropped can still be on the network.
const IN_TRANSIT_MS: i64 = 20;

/// For each kind of fault, how many are active and when the last one has ended.
#[derive(Default)]
pub(super) struct FaultTimes(BTreeMap<FaultKind, (usize, Option<i64>)>);

impl FaultTimes {
    pub(super) fn observe(&mut self, entry: &Entry, at: i64) {
        match entry {
            Entry::FaultStarted(fault) => self.0.entry(fault.kind).or_default().0 += 1,
            Entry::FaultEnded { fault, .. } => {
                let times = self.0.entry(fault.kind).or_default();
                *times = (times.0.saturating_sub(1), Some(at));
            }
            _ => {}
        }
    }

    fn occurred_since(&self, kinds: &[FaultKind], time: i64) -> bool {
        let mut times = kinds.iter().filter_map(|kind| self.0.get(kind));
        times.any(|&(active, ended_at)| active > 0 || ended_at >= Some(time))
    }
}

impl Checker {
    /// Checks a step, or the report of a run.
    pub(super) fn check_steps(&mut self, effect: &Effect, operation: &Operation, at: i64) {
        let Effect { id, cause, answers, .. } = effect;
        let stages = operation.steps();
        let stage = match cause {
            Cause::Step(step) => stages.get(*step).copied(),
            Cause::Undo(_) => None,
            _ => Some(operation.stages.len()),
        };
        let Some(stage) = stage else { return self.report(Violation::Phantom, format!("{id} has no {cause:?}")) };
        let stage_if_given = |(index, &(step, answer)): (usize, &Answer)| {
            let was_given =
                answer == TIMED_OUT || self.responses(id, Cause::Step(step)).contains(&Response::Accepted(answer));
            let is_new = answers[..index].iter().all(|(earlier, _)| *earlier != step);
            stages.get(step).copied().filter(|_| was_given && is_new)
        };
        let answered: Option<Vec<_>> = answers.iter().enumerate().map(stage_if_given).collect();
        if answered != Some(operation.answers_before(stage)) {
            return self.report(Violation::WrongAnswer, format!("{id} ({cause:?}) saw the answers {answers:?}"));
        }

        let journal = self.progress.journals.entry(id.clone()).or_default();
        let is_recorded = journal.iter().any(|&(step, answer)| Cause::Step(step) == *cause && answer != TIMED_OUT);
        if answers.starts_with(journal) {
            let known = std::mem::replace(journal, answers.clone()).len();
            answers[known..].iter().for_each(|answer| self.check_timeout(*answer, operation, at));
        } else if !journal.starts_with(answers) {
            let description = format!("{id} ({cause:?}) saw {answers:?}, but an earlier request saw {journal:?}");
            self.report(Violation::Diverged, description);
        }
        let since = self.progress.effects[&(id.clone(), *cause)].since;
        let may_be_late = self.fault_times.occurred_since(&LEASE_FAULTS, since);
        if is_recorded && !may_be_late {
            self.report(Violation::Resent, format!("{id} ({cause:?}) was sent again after it had been recorded"));
        }
        if operation.feature.is_ordered() && self.is_overtaken(effect, at) && cause.is_step() && !may_be_late {
            self.report(Violation::OutOfOrder, format!("{id} ({cause:?}) arrived after a request of a later run"));
        }
        let is_raced = |step: &usize| operation.stages[stages[*step]] == Stage::Race;
        if *cause == Cause::Request
            && let Some(step) =
                (0..stages.len()).filter(is_raced).find(|step| !self.is_accepted(id, Cause::Step(*step)))
        {
            self.report(Violation::Lost, format!("{id} ended without its step {step}, which had lost a race"));
        }
    }

    /// Notes a request of an ordered source, and returns whether one of its later runs has already made one.
    fn is_overtaken(&mut self, Effect { id, .. }: &Effect, at: i64) -> bool {
        let newest = &mut self.progress.streams.entry(id.stream.clone()).or_default().newest;
        newest.take_if(|(seq, _)| *seq < id.seq);
        let (seq, since) = *newest.get_or_insert((id.seq, at));
        seq > id.seq && at > since + IN_TRANSIT_MS && !self.progress.lost.contains(id)
    }

    /// Checks that a step has timed out if and only if it hung.
    fn check_timeout(&mut self, (step, answer): Answer, operation: &Operation, at: i64) {
        let id = &operation.id;
        let stage = operation.stages[operation.steps()[step]];
        let attempts = self.progress.effects.get(&(id.clone(), Cause::Step(step)));
        let duration = attempts.map(|attempts| at - attempts.since);
        let occurred = |kinds: &[_]| self.fault_times.occurred_since(kinds, self.first_seen[id]);
        match (stage, answer) {
            _ if occurred(&CLOCK_FAULTS) => {}
            (Stage::Timeout, TIMED_OUT) if duration.is_some_and(|duration| duration < HANG_MS) => {
                self.count(ENDED_HANGS)
            }
            (Stage::Timeout, TIMED_OUT) => {}
            (Stage::Timeout, _) => {
                self.report(Violation::WrongTimeout, format!("{id} waited for step {step}, which hung"))
            }
            _ if occurred(&SLOWING_FAULTS) => {}
            (_, TIMED_OUT) => self.report(Violation::WrongTimeout, format!("step {step} of {id} has timed out")),
            (Stage::Single, _) if operation.timeout_ms.is_some() && duration > operation.timeout_ms => {
                self.count(OUTLASTED_TIMEOUTS);
            }
            _ => {}
        }
    }
}
