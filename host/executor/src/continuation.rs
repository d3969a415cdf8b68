//! Lets a resident run go on with the responses to its steps, without being claimed from the queue.
//!
//! A guest executes only while it has one of the pack's slots.
//!
//! An [`Answer`] is a response, or the end of a sleep, that is not recorded yet. The first answer that the publisher
//! offers starts a task here, which waits for a slot and executes the guest. One transaction then records the answers
//! together with the run's next steps, or with its result. Guests have no side effects, so it does no harm if that
//! transaction does not apply.
//!
//! Whenever the run cannot get that far, it calls [`Answer::record_without_run`] and waits for a claim.
//! `publisher::step_path` lists these cases. A guest that has already seen such an answer is *ahead* of its journal. It
//! keeps that progress, but takes no further answers until the run is claimed.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::model::pack::Coalescing;
use forebay_publisher::Answer;
use forebay_store::Disposition;
use tokio::time::timeout_at;
use tracing::{Instrument, Span};

use super::finish::{Authority, Committed, RecordResult, Recorder, commit_delay_max};
use super::journal::{StoredJournal, finished_by};
use super::live_run::LiveRun;
use super::metrics::{StageTimes, Tally};
use super::occupancy::{OccupiedSlot, Purpose};
use super::residents::{Resident, ResidentGuard};
use super::runner::{Entry, Executed, ExecutionRight, FlowRunner, MonotonicTime};
use super::span;

/// A resident run that is locked for going on with its answers.
struct AnsweredRun<'a> {
    runner: &'a FlowRunner,
    recorder: &'a Recorder,
    resident: &'a Resident<LiveRun>,
    guard: ResidentGuard<LiveRun>,
    /// When the first answer was offered.
    answered_at: MonotonicTime,
}

/// Executes `resident` with the answers that have been offered to it, and commits what follows from them.
pub(super) async fn run(runner: &FlowRunner, recorder: &Recorder, resident: Arc<Resident<LiveRun>>) {
    let answered_at = runner.now();
    let guard = resident.lock().await;
    let span = guard.run.as_ref().map_or_else(Span::none, |run| runner.log_span(&run.item));
    AnsweredRun { runner, recorder, resident: &resident, guard, answered_at }.advance().instrument(span).await;
}

impl AnsweredRun<'_> {
    async fn advance(mut self) {
        let slot = self.wait_for_slot().await;
        // This includes the answers that have arrived meanwhile. The next one starts another continuation.
        let mut answers = self.resident.take_answers();
        let Some(slot) = slot else {
            tracing::trace!("an answered run cannot go on without a claim");
            answers.into_iter().for_each(Answer::record_without_run);
            return;
        };
        if self.deliver(&mut answers).await {
            self.execute(slot, answers).await;
        } else {
            drop(slot);
            answers.into_iter().for_each(Answer::record_without_run);
        }
    }

    /// Returns `None` if the run has been evicted or is ahead, or if its first answer expires before it gets a slot.
    ///
    /// An answer expires because a response must not stay unrecorded for long. The publisher then *withdraws* it, and
    /// records it itself.
    async fn wait_for_slot(&mut self) -> Option<OccupiedSlot> {
        let run = self.guard.run.as_mut()?;
        if run.is_ahead() {
            return None;
        }
        let expires_at = self.resident.answers_expire_at()?;
        timeout_at(expires_at, self.runner.occupy(&run.item, Purpose::Answer)).await.ok()
    }

    /// Gives the run the answers that it awaits, and returns the others to the publisher.
    ///
    /// Returns `false` if the run cannot go on.
    async fn deliver(&mut self, answers: &mut Vec<Answer>) -> bool {
        let Some(run) = self.guard.run.as_mut() else { return false };
        let cursor = run.execution.cursor_mut();
        answers
            .extract_if(.., |answer| answer.is_withdrawn() || !cursor.awaits(answer.number, answer.outcome.record.id))
            .for_each(Answer::record_without_run);
        let journal = StoredJournal::new(self.runner.deps.service.repository.clone(), run.item.id);
        // Outcomes of the run's other steps may have been recorded meanwhile, and the guest must receive those first.
        if answers.is_empty() || !journal.read_earlier_outcomes(cursor, run.item.epoch, answers.len()).await {
            return false;
        }
        for Answer { number, outcome, .. } in answers.iter() {
            if let Some(finished) = finished_by(&outcome.record) {
                // Only a claim reads the journal's size from the store, so it is kept up to date here. If these answers
                // are not recorded, the run is claimed before it goes on, which corrects the size.
                run.item.journal_bytes += finished.bytes;
                cursor.finish(*number, finished);
            }
        }
        true
    }

    /// Executes the run, and records its outcome together with `answers` if they allow that.
    async fn execute(self, slot: OccupiedSlot, answers: Vec<Answer>) {
        let Self { runner, recorder, mut guard, answered_at, .. } = self;
        let Some(LiveRun { item, mut input, execution, .. }) = guard.run.take() else { return };
        let processing = recorder.metrics.begin_processing(item.id);
        let right = ExecutionRight::Answers { slot: &slot, answered_at };
        let Some(Executed { disposition, policy, times, span, execution }) =
            runner.execute(right, &item, &mut input, Entry::Resident(execution)).await
        else {
            return;
        };

        let delay_max = commit_delay_max(execution.as_deref());
        let can_commit =
            !answers.iter().any(Answer::is_withdrawn) && can_commit_without_lease(&disposition, policy.coalescing);
        let run =
            execution.map(|execution| LiveRun { item: item.clone(), input, execution, unconfirmed: BTreeMap::new() });
        let authority = if can_commit {
            Authority::Answers { item: &item, answers: &answers, delay_max }
        } else {
            Authority::NeedsClaim { answers: &answers }
        };
        let tally = Tally::from(&disposition);
        let mut guard = Some(guard);
        let Committed { result, finish } = recorder.keep_and_commit(run, &mut guard, disposition, authority).await;
        if matches!(result, RecordResult::Applied { .. }) {
            answers.into_iter().for_each(Answer::confirm);
        } else {
            answers.into_iter().for_each(Answer::record_without_run);
        }

        // A guest that is ahead of its journal does not repeat what it has just executed, so that time counts here even
        // if nothing was recorded.
        recorder.metrics.record_stages(
            item.event_id,
            &StageTimes { finish, ..times },
            runner.deps.options.stage_timing,
        );
        match result {
            RecordResult::Applied { .. } => {
                recorder.metrics.record_outcome(result.tally(0, tally));
                recorder.metrics.resumed_by_response.increment(1);
                recorder.metrics.progress.record_finish(runner.monotonic());
            }
            // The commit may have been applied, so the span is not marked as discarded.
            RecordResult::Abandoned => {}
            _ => {
                tracing::trace!("a run is ahead of its journal");
                span::discard(&span);
            }
        }
        // The slot is held until here. If the store is the bottleneck, new runs then stay in its queue. Otherwise they
        // would start, only for their first request to wait behind others. That costs a message row, and often a
        // journal replay, which rebuilds an evicted guest.
        drop((span, processing, slot, guard));
    }
}

/// Returns `true` if answers are enough authority to record `disposition`. Otherwise the run must be claimed first.
fn can_commit_without_lease(disposition: &Disposition, coalescing: Coalescing) -> bool {
    match disposition {
        Disposition::Wait { .. } => true,
        // On a route with `LatestBySource`, a finished run is followed by the latest waiting event about the same
        // object, and those in between are superseded. The commit does that by claiming that event's row for the same
        // slot, which needs a lease.
        Disposition::Done { .. } => coalescing != Coalescing::LatestBySource,
        Disposition::Retry { .. } | Disposition::Dead { .. } | Disposition::Release | Disposition::Postpone { .. } => {
            false
        }
    }
}
