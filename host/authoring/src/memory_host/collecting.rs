//! Applies `collect` and `when_running` to the runs of a [`MemoryHost`], as `forebay_store` does in SQL. The decisions
//! are those of [`forebay_core::model::source_rules`].

use forebay_core::model::source_rules::{
    Contender, Displacement, Fate, Gathered, Gathering, SourceRules, resolve, unshared_bindings,
};
use forebay_core::model::step::StepError;
use forebay_executor::Ending;
use forebay_store::CancelMode;
use forebay_wasm::RunOutcome;

use super::{AgendaKey, HostedRun, MemoryHost, RunIndex, Scheduled, TIMER};

impl HostedRun {
    fn gathered(&self) -> Gathered {
        let event = &self.rerun.input.event;
        let header_bytes: usize = event.headers.iter().map(|header| header.name.len() + header.value.len()).sum();
        Gathered { at: event.received_at, bytes: (event.body.len() + header_bytes) as u64 }
    }
}

impl MemoryHost {
    /// Gives a new run its rules, and applies them to the earlier runs of its source.
    pub(super) fn arrive(&mut self, new: RunIndex, rules: SourceRules) {
        if rules == SourceRules::NONE {
            return;
        }
        let Some(lane) = self.runs[new].lanes.first().cloned() else { return };
        self.runs[new].rules = rules;
        let runs = self.lanes[&lane].iter().copied().filter(|run| self.runs[*run].rerun.input.timer.is_none());
        let runs = Vec::from_iter(runs);
        let contenders = Vec::from_iter(runs.iter().map(|&index| {
            let HostedRun { family, rules, rerun, .. } = &self.runs[index];
            let ancestors = family.ancestors.clone();
            let accounts = rerun.input.accounts.clone();
            let flow = family.flow.clone();
            Contender {
                chain: family.chain,
                ancestors,
                accounts,
                may_use_ended_connection: false,
                flow,
                rules: *rules,
                is_new: index == new,
            }
        }));
        let mut stale = unshared_bindings(&contenders);
        stale.retain(|binding| {
            self.stubs.connections.lock().entry(binding.connection()).is_some_and(|entry| binding.is_stale(entry))
        });
        for Displacement { run, fate, by } in resolve(&contenders, &stale) {
            match fate {
                Fate::Cancelled => self.replace(runs[run]),
                _ => self.give_way(runs[run], fate, runs[by]),
            }
        }
        // The batch of the first run may be full now.
        if let Some(&head) = self.lanes[&lane].front() {
            self.promote(head);
        }
    }

    /// Fixes the batch of a run that is first in its lane. Returns `false` if it goes on gathering instead.
    pub(super) fn gather(&mut self, index: RunIndex) -> bool {
        let head = &self.runs[index];
        if let Some(collect) = head.rules.collect {
            let may_take = |other: &HostedRun| {
                other.rules.collect.is_some()
                    && other.family.flow == head.family.flow
                    && other.rerun.input.accounts == head.rerun.input.accounts
            };
            let behind = self.lanes[&head.lanes[0]].iter().copied().skip(1);
            let behind = Vec::from_iter(behind.take_while(|other| may_take(&self.runs[*other])));
            let rest = Vec::from_iter(behind.iter().map(|other| self.runs[*other].gathered()));
            match collect.decide(head.gathered(), &rest, self.now) {
                Gathering::Until(at) => {
                    self.agenda.insert(AgendaKey::unplaced(at, (index, TIMER)), Scheduled::Gather);
                    return false;
                }
                Gathering::Start(events) => {
                    for &taken in &behind[..events - 1] {
                        let event = self.runs[taken].rerun.input.event.clone();
                        self.runs[index].rerun.input.event.collected.push(event);
                        self.give_way(taken, Fate::Collected, index);
                    }
                }
            }
        }
        self.runs[index].rules = SourceRules::NONE;
        self.startable.remove(&index);
        true
    }

    fn give_way(&mut self, index: RunIndex, fate: Fate, other: RunIndex) {
        let reason = fate.note(self.runs[other].family.chain);
        self.end(index, Ok(RunOutcome::Ignored { reason }), Ending::Done(None));
    }

    /// Cancels the chain of a run, and drops those of its requests in flight that are safe to repeat.
    fn replace(&mut self, index: RunIndex) {
        let chain = self.runs[index].family.chain;
        let first = self.runs.iter().position(|run| run.family.chain == chain).unwrap_or(index);
        self.cancel(first, CancelMode::Compensate);
        let mut dropped = Vec::new();
        for (AgendaKey { step, .. }, scheduled) in &self.agenda {
            if let Scheduled::Reply(request, _) = scheduled
                && step.0 == index
                && request.is_safe_to_repeat
                && self.runs[index]
                    .journal
                    .get(step.1 as usize)
                    .is_some_and(|it| !it.is_shielded && it.finished.is_none())
            {
                dropped.push(*step);
            }
        }
        for step in dropped {
            self.stubs.abort(step);
            self.end_step(step, Err(StepError::run_cancelled()));
        }
    }
}
