//! Lets a resident run go on with the responses to its steps, without a claim (STP-10).
//!
//! A run is *resident* while its guest stays in memory. An [`Answer`] is a response that is not recorded yet.
//!
//! It executes like a claimed run, in a slot. One transaction then records the responses together with its next steps,
//! or with its result. Guests have no side effects, so it does no harm if that transaction does not apply.
//!
//! ```text
//!              an answer             a slot              the guest suspends or ends
//!   Waiting ────────────▶ Answered ─────────▶ Executing ───────────────────────────────▶ Committing
//!      ▲                     │                    │                                        │
//!      │                     │ no slot in time,   │ no answer is usable, or                │ the commit applies,
//!      │                     │ or it is ahead     │ the execution is dropped               │ fails or is skipped
//!      └─────────────────────┴────────────────────┴────────────────────────────────────────┘
//! ```
//!
//! Each [`State`] has one function that leaves it. A run that does not get through its commit drops its answers. The
//! publisher then records them (see `publisher::answer`), and the run waits for a claim. If its guest is *ahead* of the
//! journal by then, it keeps that progress, but takes no further answers until it is claimed. Such a run is `Waiting`,
//! and its `LiveRun::unconfirmed` is not empty.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::journal::{Finished, JournalUpdate};
use forebay_core::model::pack::Coalescing;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::Env;
use forebay_publisher::Answer;
use forebay_store::Disposition;
use forebay_wasm::MemoryBudget;
use tokio::time::timeout_at;
use tracing::{Instrument, Span};

use super::durable::Execution;
use super::finish::{RecordResult, Recorder, commit_delay_max};
use super::input::Input;
use super::journal::StoredJournal;
use super::metrics::{Processing, StageTimes, Tally};
use super::occupancy::{OccupiedSlot, Purpose};
use super::residents::{Cache, ResidencyOptions, Resident, ResidentGuard, RunSize};
use super::runner::{Entry, Executed, ExecutionRight, FlowRunner};
use super::span;

/// The runs that a host keeps in memory while they wait for steps. Clones share state.
#[derive(Clone)]
pub struct Residents(pub(super) Arc<Cache<LiveRun>>);

impl Residents {
    /// Creates an empty set.
    pub fn new(options: ResidencyOptions, env: Env) -> Self {
        Self(Cache::new(options, env))
    }

    /// Keeps the runs within what executing guests leave of `budget` (GST-13). Only the first call has an effect.
    pub fn share_memory(&self, budget: &Arc<MemoryBudget>) {
        self.0.share_memory(budget);
    }

    /// Lets a run go on with `answer` in the background, or drops it. Does not block.
    pub fn offer(&self, answer: Answer) {
        self.0.offer(answer);
    }

    /// Parks a suspending run in the entry that `guard` returns. Returns `false` if it is to be evicted instead.
    pub(super) fn keep<'g>(
        &self,
        run: &mut LiveRun,
        wait: Wait,
        now: Timestamp,
        guard: impl FnOnce() -> &'g ResidentGuard<LiveRun>,
    ) -> bool {
        let Some(mut cost) = run.execution.replay_cost(now) else { return false };
        if wait == Wait::InQueue && !run.execution.run().cursor.has_resumed() {
            // Any number of new runs can wait in a lane, and each is replayed from its journal only once for it.
            cost = 0;
        }
        if self.0.checks_replay(run.execution.run().cursor.started()) {
            tracing::trace!("a run is evicted to check its replay");
            return false;
        }
        let state_bytes = run.execution.seen().state.as_ref().map_or(0, |state| state.len() as u64);
        let guard = guard();
        guard.set_timer(run.execution.run().cursor.timer_delay());
        let is_kept = self.0.keep(guard, RunSize { bytes: run.execution.run().memory_bytes() + state_bytes, cost });
        if is_kept {
            run.execution.park();
        }
        is_kept
    }
}

/// What a suspending run waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// Its lanes have admitted none of its new steps.
    InQueue,
    /// Anything else, such as a request in flight.
    UnderWay,
}

/// A run between two segments.
pub(super) struct LiveRun {
    /// The latest claim.
    item: ClaimedWorkItem,
    /// Without its bodies, which only the first segment needs.
    pub(super) input: Input,
    pub(super) execution: Execution,
    /// The steps whose outcomes the guest has seen, although they may not be stored. Only a claim can find out.
    unconfirmed: Vec<u32>,
}

impl LiveRun {
    pub(super) fn new(item: ClaimedWorkItem, input: Input, execution: Execution) -> Self {
        Self { item, input: input.into_resumed(execution.seen().clone()), execution, unconfirmed: Vec::new() }
    }

    /// Catches up with the journal after `claim`. Returns `false` if the run must be replayed from it instead.
    pub(super) async fn catch_up(&mut self, claim: &ClaimedWorkItem, journal: &StoredJournal) -> bool {
        let item = &self.item;
        let cursor = self.execution.cursor_mut();
        let is_same_attempt = (item.generation, item.attempt) == (claim.generation, claim.attempt);
        if !is_same_attempt || cursor.cancellation() != claim.cancellation {
            return false;
        }
        // Every claim advances the epoch, so no other execution has changed what this one has stored or received.
        if claim.epoch == item.epoch + 1 && self.unconfirmed.is_empty() {
            journal.read_outcomes(cursor, item.epoch).await
        } else {
            journal.refresh(cursor, item.epoch, &self.unconfirmed).await
        }
    }
}

/// Returns the journal update of a suspension.
pub(super) fn journal_update(disposition: &Disposition) -> Option<JournalUpdate> {
    disposition.changes()?.journal.clone()
}

/// Returns `true` if answers are enough authority to record `disposition`. Otherwise the run must be claimed first.
fn can_commit_without_lease(disposition: &Disposition, coalescing: Coalescing) -> bool {
    match disposition {
        Disposition::Wait { .. } => true,
        // A successor is coalesced by a handoff, which needs a lease.
        Disposition::Done { .. } => coalescing != Coalescing::LatestBySource,
        Disposition::Retry { .. } | Disposition::Dead { .. } | Disposition::Release | Disposition::Postpone { .. } => {
            false
        }
    }
}

/// Where a resident run is on its way from a response to its next step.
enum State {
    /// Answers have been offered to it, and it needs a slot.
    Answered,
    /// Its guest is about to receive these answers.
    Executing { slot: OccupiedSlot, answers: Vec<Answer> },
    /// Its guest has stopped. What follows from that is recorded with the answers, if it can be.
    Committing(Box<Stopped>),
    /// It waits for further answers, or for a claim. It may also have ended, or have been evicted.
    Waiting,
}

/// A run whose guest has stopped, with the answers that it has received.
struct Stopped {
    item: ClaimedWorkItem,
    input: Input,
    executed: Executed,
    answers: Vec<Answer>,
    /// Kept until the commit has ended. If the store is the bottleneck, new runs then stay in its queue, instead of
    /// starting only to wait in a lane, which costs a message and often a replay.
    slot: OccupiedSlot,
    processing: Processing,
}

/// A resident run that is locked for going on with its answers.
struct AnsweredRun<'a> {
    runner: &'a FlowRunner,
    recorder: &'a Recorder,
    resident: &'a Resident<LiveRun>,
    guard: ResidentGuard<LiveRun>,
    /// The monotonic time at which the first answer was offered.
    answered_at: Duration,
}

/// Executes `resident` with the answers that have been offered to it, and commits what follows from them.
pub(super) async fn run(runner: &FlowRunner, recorder: &Recorder, resident: Arc<Resident<LiveRun>>) {
    let answered_at = runner.monotonic();
    let guard = resident.lock().await;
    let span = guard.run.as_ref().map_or_else(Span::none, |run| runner.log_span(&run.item));
    let mut answered = AnsweredRun { runner, recorder, resident: &resident, guard, answered_at };
    let advance = async {
        let mut state = State::Answered;
        loop {
            state = match state {
                State::Answered => answered.wait_for_slot().await,
                State::Executing { slot, answers } => answered.execute(slot, answers).await,
                State::Committing(stopped) => answered.commit(*stopped).await,
                State::Waiting => return,
            };
        }
    };
    advance.instrument(span).await;
}

impl AnsweredRun<'_> {
    async fn wait_for_slot(&mut self) -> State {
        let slot = match (self.guard.run.as_mut(), self.resident.answers_expire_at()) {
            (Some(LiveRun { item, unconfirmed, .. }), Some(expires_at)) if unconfirmed.is_empty() => {
                timeout_at(expires_at, self.runner.occupy(item, Purpose::Answer)).await.ok()
            }
            _ => None,
        };
        // This includes the answers that have arrived meanwhile. The next one starts another continuation.
        let answers = self.resident.take_answers();
        let Some(slot) = slot else {
            tracing::trace!("an answered run cannot go on without a claim");
            return State::Waiting;
        };
        State::Executing { slot, answers }
    }

    async fn execute(&mut self, slot: OccupiedSlot, mut answers: Vec<Answer>) -> State {
        let Some(run) = self.guard.run.as_mut() else { return State::Waiting };
        let cursor = run.execution.cursor_mut();
        answers.retain(|answer| !answer.is_withdrawn() && cursor.awaits(answer.number, answer.outcome.record.id));
        let journal = StoredJournal::new(self.runner.deps.service.repository.clone(), run.item.id);
        if answers.is_empty() || !journal.read_earlier_outcomes(cursor, run.item.epoch, answers.len()).await {
            return State::Waiting;
        }
        for Answer { number, outcome, .. } in &answers {
            let record = &outcome.record;
            if let Some(outcome) = record.response().cloned() {
                let finished = Finished { sent_at: Some(record.sent_at()), ..Finished::new(outcome, record.ended_at) };
                cursor.finish(*number, finished);
            }
        }
        let Some(LiveRun { item, mut input, execution, .. }) = self.guard.run.take() else { return State::Waiting };
        let entry = Entry::Resident(Box::new(execution));
        let processing = self.recorder.metrics.begin_processing(item.id);
        let right = ExecutionRight::Answers { slot: &slot, answered_at: self.answered_at };
        match self.runner.execute(right, &item, &mut input, entry).await {
            Some(executed) => State::Committing(Box::new(Stopped { item, input, executed, answers, slot, processing })),
            None => State::Waiting,
        }
    }

    async fn commit(&mut self, Stopped { item, input, executed, answers, slot, processing }: Stopped) -> State {
        let Self { runner, recorder, guard, .. } = self;
        let Executed { disposition, policy, times, span, execution } = executed;
        let delay_max = commit_delay_max(execution.as_ref());
        let can_commit =
            !answers.iter().any(Answer::is_withdrawn) && can_commit_without_lease(&disposition, policy.coalescing);
        let ends = can_commit && matches!(disposition, Disposition::Done { .. });
        let env = &runner.deps.env;
        let mut run = None;
        if let Some(execution) = execution
            && !ends
        {
            let unconfirmed = answers.iter().map(|answer| answer.number).collect();
            let mut live = LiveRun { item: item.clone(), input, execution, unconfirmed };
            if runner.deps.residents.keep(&mut live, Wait::UnderWay, env.now(), || &*guard) {
                run = Some(live);
            }
        }
        let update = if run.is_some() { journal_update(&disposition) } else { None };
        let tally = Tally::from(&disposition);
        let finish_start = runner.monotonic();
        let result = if can_commit {
            recorder.record_answered(&item, disposition, answers, delay_max).await
        } else {
            RecordResult::NotRecorded
        };
        // A guest that is ahead of its journal does not compute this segment again, so its time counts here in any case.
        let times = StageTimes { finish: runner.monotonic().saturating_sub(finish_start), ..times };
        recorder.metrics.record_stages(item.event_id, &times, runner.deps.options.stage_timing);
        match result {
            RecordResult::Applied { .. } => {
                recorder.metrics.record_outcome(tally);
                recorder.metrics.resumed_by_response.increment(1);
                recorder.metrics.progress.record_finish(env.clock.monotonic());
                if let Some(run) = &mut run {
                    run.execution.confirm(update.as_ref());
                    run.unconfirmed.clear();
                }
            }
            // The commit may have been applied, so the guest's place in the journal is unknown, and it is evicted.
            RecordResult::Abandoned => run = None,
            _ => {
                tracing::trace!("a run is ahead of its journal");
                span::discard(&span);
            }
        }
        drop((span, processing, slot));
        *guard.run = run;
        State::Waiting
    }
}
