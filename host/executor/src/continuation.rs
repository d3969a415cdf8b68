//! Lets a resident run go on with the responses to its steps, without a claim (STP-10).
//!
//! It executes like a claimed run, in a slot. One transaction then records the responses together with its next steps,
//! or with its result. Guests have no side effects, so it does no harm if that transaction does not apply.
//!
//! If the run cannot go on at once, or ends in anything but a suspension or a success, it drops its answers. The
//! publisher then records them, and the run waits for a claim. Its guest keeps the progress that it has made.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use forebay_core::model::journal::{Finished, JournalUpdate};
use forebay_core::model::pack::Coalescing;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::Env;
use forebay_publisher::Answer;
use forebay_store::Disposition;
use futures_util::FutureExt;
use tracing::{Instrument, Span};

use super::durable::Execution;
use super::finish::{RecordResult, Recorder};
use super::input::Input;
use super::journal::StoredJournal;
use super::metrics::Tally;
use super::residents::{Cache, ResidencyOptions, Resident, ResidentGuard, RunSize};
use super::runner::{Entry, Executed, FlowRunner, Warrant};
use super::span;

/// Number of times that a guest may be preempted or have to wait before its answers are recorded without it. A long
/// computation must not keep them from the disk, nor their permits from the lane.
const INTERRUPTIONS_MAX: usize = 64;

/// The runs that a host keeps in memory while they wait for steps. Clones share state.
#[derive(Clone)]
pub struct Residents(pub(super) Arc<Cache<LiveRun>>);

impl Residents {
    /// Creates an empty set.
    pub fn new(options: ResidencyOptions, env: Env) -> Self {
        Self(Cache::new(options, env))
    }

    /// Lets a run go on with `answer` in the background, or drops it. Does not block.
    pub fn offer(&self, answer: Answer) {
        self.0.offer(answer);
    }

    /// Parks a suspending run in the entry that `guard` returns. Returns `false` if it is to be evicted instead.
    pub(super) fn keep<'g>(
        &self,
        run: &mut LiveRun,
        now: Timestamp,
        guard: impl FnOnce() -> &'g ResidentGuard<LiveRun>,
    ) -> bool {
        let Some(cost) = run.execution.replay_cost(now) else { return false };
        if self.0.checks_replay(run.execution.run().cursor.started()) {
            tracing::trace!("a run is evicted to check its replay");
            return false;
        }
        let state_bytes = run.execution.seen().state.as_ref().map_or(0, |state| state.len() as u64);
        let is_kept = self.0.keep(guard(), RunSize { bytes: run.execution.run().memory_bytes() + state_bytes, cost });
        if is_kept {
            run.execution.park();
        }
        is_kept
    }
}

/// A run between two segments.
pub(super) struct LiveRun {
    /// The latest claim.
    item: ClaimedWorkItem,
    /// Without its bodies, which only the first segment needs.
    pub(super) input: Input,
    pub(super) execution: Execution,
    /// Whether the guest has seen outcomes that may not be stored. Only a claim can find out.
    is_ahead: bool,
}

impl LiveRun {
    pub(super) fn new(item: ClaimedWorkItem, input: Input, execution: Execution) -> Self {
        Self { item, input: input.into_resumed(execution.seen().clone()), execution, is_ahead: false }
    }

    /// Catches up with the journal after `claim`. Returns `false` if the run must be replayed instead.
    pub(super) async fn catch_up(&mut self, claim: &ClaimedWorkItem, journal: &StoredJournal) -> bool {
        let item = &self.item;
        let cursor = self.execution.cursor_mut();
        let is_same_attempt = (item.generation, item.attempt) == (claim.generation, claim.attempt);
        if !is_same_attempt || cursor.cancellation() != claim.cancellation {
            return false;
        }
        // Every claim advances the epoch, so no other execution has changed what this one has stored or received.
        if claim.epoch == item.epoch + 1 && !self.is_ahead {
            journal.read_outcomes(cursor).await
        } else {
            journal.refresh(cursor).await
        }
    }
}

/// Returns the journal update of a suspension.
pub(super) fn journal_update(disposition: &Disposition) -> Option<JournalUpdate> {
    disposition.changes()?.journal.clone()
}

/// Executes `resident` with the answers that have been offered to it, and commits what follows from them.
pub(super) async fn run(runner: &FlowRunner, recorder: &Recorder, resident: Arc<Resident<LiveRun>>) {
    let guard = resident.lock().await;
    let span = guard.run.as_ref().map_or_else(Span::none, |run| runner.log_span(&run.item));
    run_locked(runner, recorder, &resident, guard).instrument(span).await;
}

async fn run_locked(
    runner: &FlowRunner,
    recorder: &Recorder,
    resident: &Resident<LiveRun>,
    mut guard: ResidentGuard<LiveRun>,
) {
    let mut answers = resident.take_answers();
    let Some(run) = guard.run.as_mut().filter(|run| !run.is_ahead) else { return };
    let cursor = run.execution.cursor_mut();
    answers.retain(|answer| cursor.awaits(answer.number, answer.outcome.record.id));
    let journal = StoredJournal::new(runner.deps.service.repository.clone(), run.item.id);
    if answers.is_empty() || !journal.read_earlier_outcomes(cursor, answers.len()).await {
        return;
    }
    let Some(slot) = runner.occupy(&run.item).now_or_never() else {
        return tracing::trace!("an answered run has no free slot");
    };
    for Answer { number, outcome, .. } in &answers {
        let record = &outcome.record;
        if let Some(outcome) = record.response().cloned() {
            cursor.finish(
                *number,
                Finished { sent_at: Some(record.sent_at()), ..Finished::new(outcome, record.ended_at) },
            );
        }
    }
    let Some(LiveRun { item, mut input, execution, .. }) = guard.run.take() else { return };
    let execution = runner.execute(Warrant::Answers(slot), &item, &mut input, Entry::Resident(Box::new(execution)));
    let executed = hold_while_brief(execution, &mut answers, resident).await;
    let Some(Executed { disposition, policy, span, execution, .. }) = executed else { return };

    let can_commit = !answers.is_empty()
        && match disposition {
            Disposition::Wait { .. } => true,
            // A successor is coalesced by a handoff, which needs a lease.
            Disposition::Done { .. } => policy.coalescing != Coalescing::LatestBySource,
            Disposition::Retry { .. } | Disposition::Dead { .. } | Disposition::Release => false,
        };
    let ends = can_commit && matches!(disposition, Disposition::Done { .. });
    let env = &runner.deps.env;
    let mut run =
        execution.filter(|_| !ends).map(|execution| LiveRun { item: item.clone(), input, execution, is_ahead: true });
    run.take_if(|run| !runner.deps.residents.keep(run, env.now(), || &guard));
    let update = run.as_ref().and_then(|_| journal_update(&disposition));
    let tally = Tally::from(&disposition);
    let result =
        if can_commit { recorder.record_answered(&item, disposition, answers).await } else { RecordResult::LeaseLost };
    match result {
        RecordResult::Applied { .. } => {
            recorder.metrics.record_outcome(tally);
            recorder.metrics.resumed_by_response.increment(1);
            recorder.metrics.progress.record_finish(env.clock.monotonic());
            if let Some(run) = &mut run {
                run.execution.confirm(update.as_ref());
                run.is_ahead = false;
            }
        }
        // The commit may have been applied.
        RecordResult::Abandoned => run = None,
        _ => {
            tracing::trace!("a run is ahead of its journal");
            span::discard(&span);
        }
    }
    drop(span);
    *guard.run = run;
}

/// Awaits `execution`. If it turns out to be long, this drops `answers` and those that follow.
async fn hold_while_brief<T>(
    execution: impl Future<Output = T>,
    answers: &mut Vec<Answer>,
    resident: &Resident<LiveRun>,
) -> T {
    let mut execution = pin!(execution);
    // The segment for each answer may have to wait for a core.
    let mut polls_left = INTERRUPTIONS_MAX + answers.len();
    poll_fn(|context| {
        if polls_left == 1 {
            tracing::trace!("a slow guest has returned its answers");
            answers.clear();
            resident.refuse_answers();
        }
        polls_left = polls_left.saturating_sub(1);
        execution.as_mut().poll(context)
    })
    .await
}
