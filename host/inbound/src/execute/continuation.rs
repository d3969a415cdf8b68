//! Continues a resident run with the responses to its steps, without a claim (STP-10).
//!
//! The publisher holds the outcomes back while the guest runs. One transaction then records them together with the next
//! steps, or with the run's result. Guests have no side effects, so it does no harm if that transaction does not apply.
//!
//! Anything unusual is left to the ordinary way, on which the publisher records the outcomes and the run is claimed: a
//! failure, a slow guest, no free slot, a host under pressure. The guest keeps the progress that it has made.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::journal::JournalUpdate;
use forebay_core::model::pack::Coalescing;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_platform::env::{self, Env};
use forebay_store::{Continuation, Disposition, FinishOutcome, HeldOutcome, ResidentRuns, StoreError};
use forebay_wasm::RunOutcome;
use tokio::time::{Instant, timeout_at};

use super::durable::Execution;
use super::finish::{Recorder, send_steps};
use super::input::Input;
use super::journal::StoredJournal;
use super::metrics::{StageTimes, Tally};
use super::occupancy::OccupiedSlot;
use super::outcome::RouteLanePolicy;
use super::residents::{Cache, Place, ResidencyOptions, Resident, ResidentGuard, RunSize};
use super::runner::FlowRunner;
use super::span;

/// How long outcomes are held back while their run commits something else, waits for a slot and computes. A slower
/// guest goes on in its slot, and its run is claimed meanwhile.
const HOLD_MAX: Duration = Duration::from_millis(500);

/// The runs that a host keeps in memory while they wait for steps. Clones share state.
#[derive(Clone)]
pub struct Residents(pub(super) Arc<Cache<LiveRun>>);

impl Residents {
    /// Creates an empty set.
    pub fn new(options: ResidencyOptions, env: Env) -> Self {
        Self(Cache::new(options, env))
    }

    /// Returns the handle through which the publisher offers outcomes.
    pub fn for_publisher(&self) -> Arc<dyn ResidentRuns> {
        Arc::clone(&self.0) as _
    }

    /// Parks a suspending run. Returns `false` if there is no room for it.
    pub(super) fn keep(
        &self,
        guard: &ResidentGuard<LiveRun>,
        run: &mut LiveRun,
        place: Option<Place<LiveRun>>,
    ) -> bool {
        let is_kept = run.execution.is_resumable() && self.0.keep(guard, run.size(), place);
        if is_kept {
            run.execution.park();
        }
        is_kept
    }
}

/// A run between two segments.
pub(super) struct LiveRun {
    /// The latest claim.
    pub(super) item: ClaimedWorkItem,
    /// Without its bodies, which only the first segment needs.
    pub(super) input: Input,
    pub(super) policy: RouteLanePolicy,
    pub(super) execution: Execution,
    /// Whether the guest has seen outcomes that may not be stored. Only a claim can find out.
    is_ahead: bool,
}

impl LiveRun {
    pub(super) fn new(item: ClaimedWorkItem, input: Input, policy: RouteLanePolicy, execution: Execution) -> Self {
        Self { item, input: input.into_resumed(execution.seen().clone()), policy, execution, is_ahead: false }
    }

    /// Catches up with the journal after `claim`. Returns `false` if the run must be replayed instead.
    pub(super) async fn catch_up(&mut self, claim: &ClaimedWorkItem, journal: &StoredJournal) -> bool {
        let item = &self.item;
        let cursor = self.execution.cursor_mut();
        let is_same_attempt = (item.generation, item.attempt) == (claim.generation, claim.attempt);
        if !is_same_attempt || cursor.stored_cancellation() != claim.cancellation {
            return false;
        }
        // Every claim advances the epoch, so no other execution has changed what this one has stored or received.
        if claim.epoch == item.epoch + 1 && !self.is_ahead {
            journal.read_outcomes(cursor).await
        } else {
            journal.refresh(cursor).await
        }
    }

    pub(super) fn size(&self) -> RunSize {
        let state_bytes = self.execution.seen().state.as_ref().map_or(0, |state| state.len() as u64);
        RunSize {
            bytes: self.execution.run().memory_bytes() + state_bytes,
            steps: self.execution.run().cursor.started(),
        }
    }
}

/// Returns the journal update of a suspension.
pub(super) fn journal_update(disposition: &Disposition) -> Option<JournalUpdate> {
    disposition.changes()?.journal.clone()
}

/// The parts of a pack's executors that a continuation uses.
pub(super) struct Continuer<'a> {
    pub(super) runner: &'a FlowRunner,
    pub(super) recorder: &'a Recorder,
}

impl Continuer<'_> {
    /// Continues `resident` with the outcomes that have been offered to it.
    pub(super) async fn run(&self, resident: Arc<Resident<LiveRun>>) {
        let give_up_at = env::deadline(HOLD_MAX);
        let entered = timeout_at(give_up_at, self.enter(&resident)).await;
        let mut outcomes = resident.take_outcomes();
        let Ok(Some((mut guard, slot))) = entered else { return tracing::trace!("the run cannot continue at once") };
        let Some(run) = guard.run.as_ref() else { return };
        outcomes.retain(|outcome| run.execution.run().cursor.awaits(outcome.number, outcome.record.id));
        let Some(mut run) = guard.run.take_if(|_| !outcomes.is_empty()) else { return };

        let started = self.monotonic();
        let journal = StoredJournal::new(self.recorder.store.clone(), run.item.id);
        let outcomes = advance(&mut run, slot, outcomes, &journal, give_up_at).await;
        let times = StageTimes { run: self.monotonic().saturating_sub(started), ..StageTimes::default() };
        let disposition = if outcomes.is_empty() { None } else { self.conclude(&mut run, &journal).await };
        let is_done = matches!(disposition, Some(Disposition::Done { .. }));
        let item = run.item.clone();
        let concluded = disposition.map(|disposition| (disposition, span::start(&item, &run.input.event, &times)));
        let stays = !is_done && run.execution.is_worth_keeping(self.runner.deps.env.now());
        let mut run = (stays && self.runner.deps.residents.keep(&guard, &mut run, None)).then_some(run);
        if let Some((mut disposition, mut span)) = concluded {
            span::conclude(&mut span, &mut disposition);
            let update = run.as_ref().and_then(|_| journal_update(&disposition));
            let finish_start = self.monotonic();
            match self.commit(&item, disposition, outcomes).await {
                Commit::Applied => {
                    if let Some(run) = &mut run {
                        run.execution.confirm(update.as_ref());
                        run.is_ahead = false;
                    }
                }
                Commit::NotApplied => span.set("forebay.discarded", true),
                Commit::Unknown => run = None,
            }
            span::end(span, &StageTimes { finish: self.monotonic().saturating_sub(finish_start), ..times });
        }
        *guard.run = run;
    }

    /// Waits for exclusive access to the run, and for a slot. Returns `None` if the run cannot continue without a claim.
    async fn enter(&self, resident: &Arc<Resident<LiveRun>>) -> Option<(ResidentGuard<LiveRun>, OccupiedSlot)> {
        let guard = resident.lock().await;
        // The store decides what a cancelled run receives.
        let can_continue = |run: &&LiveRun| {
            !run.is_ahead && run.execution.run().cursor.stored_cancellation() != Cancellation::Requested
        };
        let item = &guard.run.as_ref().filter(can_continue)?.item;
        let slot = self.runner.occupy(item).await;
        Some((guard, slot))
    }

    /// Returns what to commit, or `None` if the run needs a claim for that.
    async fn conclude(&self, run: &mut LiveRun, journal: &StoredJournal) -> Option<Disposition> {
        let LiveRun { item, input, policy, execution, .. } = run;
        // A retry reads the stored outcome.
        if matches!(execution.run().outcome(), Some(Ok(RunOutcome::RetryStep { .. }))) {
            return None;
        }
        let outcome = execution.conclude(item, &input.event, journal, self.runner.host()).await.ok()?;
        let mut disposition = self.runner.disposition(outcome, item, &input.event, *policy).await?;
        disposition.set_log(execution.log.lines());
        match disposition {
            // A successor is coalesced by a handoff, which needs a slot.
            Disposition::Done { .. } if policy.coalescing == Coalescing::LatestBySource => None,
            disposition @ (Disposition::Done { .. } | Disposition::Wait { .. }) => Some(disposition),
            Disposition::Retry { .. } | Disposition::Dead { .. } | Disposition::Release => None,
        }
    }

    async fn commit(&self, item: &ClaimedWorkItem, disposition: Disposition, outcomes: Vec<HeldOutcome>) -> Commit {
        let answered: Vec<_> = outcomes.iter().map(|outcome| outcome.record.id).collect();
        let (outcomes, senders): (Vec<_>, Vec<_>) =
            outcomes.into_iter().map(|outcome| ((outcome.lease, outcome.record), outcome.recorded)).unzip();
        let metrics = &self.recorder.metrics;
        let tally = Tally::from(&disposition);
        let mut finish = self.recorder.finish(item, disposition);
        finish.shortcut.continuation = Some(Continuation { generation: item.generation, outcomes });
        let claims = self.recorder.claim_steps(item, &mut finish, &answered).await;
        let result = self.recorder.store.finish(finish).await;
        if matches!(result, Err(StoreError::Unknown(_))) {
            tracing::trace!("the commit of a continuation is unconfirmed");
            return Commit::Unknown;
        }
        send_steps(claims, result.as_ref().ok());
        if matches!(result, Err(_) | Ok(FinishOutcome::LeaseLost)) {
            return Commit::NotApplied;
        }
        // The publisher has stopped if nobody receives this.
        senders.into_iter().for_each(|recorded| _ = recorded.send(()));
        if matches!(result, Ok(FinishOutcome::Overtaken)) {
            tracing::trace!("a continuation was overtaken");
            return Commit::NotApplied;
        }
        metrics.record_outcome(tally);
        metrics.resumed_by_response.increment(1);
        metrics.progress.record_finish(self.monotonic());
        Commit::Applied
    }

    fn monotonic(&self) -> Duration {
        self.runner.deps.env.clock.monotonic()
    }
}

/// Whether the run's part of a transaction took effect.
enum Commit {
    Applied,
    NotApplied,
    Unknown,
}

/// Runs the guest with `outcomes`, and returns them unless they had to go back to the publisher in the meantime.
async fn advance(
    run: &mut LiveRun,
    slot: OccupiedSlot,
    outcomes: Vec<HeldOutcome>,
    journal: &StoredJournal,
    give_up_at: Instant,
) -> Vec<HeldOutcome> {
    run.is_ahead = true;
    if !journal.read_earlier_outcomes(run.execution.cursor_mut(), outcomes.len()).await {
        return Vec::new();
    }
    for HeldOutcome { number, record, .. } in &outcomes {
        if let Some((outcome, at)) = record.step_outcome.clone() {
            run.execution.cursor_mut().finish(*number, outcome, at);
        }
    }
    let mut guest = pin!(run.execution.advance(&slot, journal));
    if timeout_at(give_up_at, &mut guest).await.is_ok() {
        return outcomes;
    }
    tracing::trace!("a slow guest has returned its outcomes");
    drop(outcomes);
    guest.await;
    Vec::new()
}
