//! Predicts what a generation would do with the journal of a run, before an operator replays the run or drains it to
//! that generation.
//!
//! If the new code of a drain starts other steps, the drain cuts the journal off where they begin to differ.
//!
//! A *rehearsal* runs the flow on the stored steps up to its first commit, and stores nothing. It shows whether the
//! flow would start other steps than the recorded ones, and so could repeat a write. The executor decides that at the
//! same point, so the two agree as long as the state and the settings stay the same.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{RequestedStep, StepConflict};
use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::JournalPrefix;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step::Operation;
use forebay_executor::{Rerun, StoredJournal, TracedStep};
use forebay_platform::env;
use forebay_store::{Replay, ReplayCheck, ReplayOutcome, Store, StoreError, UnfinishedRun};
use forebay_wasm::LoadedGeneration;

use super::Recording;
use super::dry_run::{DryRunner, GenerationCache, TIMEOUT, is_inconclusive};
use super::error::RolloutError;

/// Time after which the rehearsal of one run is given up.
const RUN_TIME_MAX: Duration = Duration::from_secs(45);
/// A number that follows the steps of any journal.
const ALL_STEPS: u32 = u32::MAX;
/// What is wrong with a write that a flow no longer makes as it was.
const REPEATED: &str = "may have taken effect, and the flow now changes it or goes on without it";

/// What would become of a request to replay a run.
#[derive(Debug, Clone, PartialEq)]
pub enum ReplayForecast {
    /// The replay would repeat no write, or is allowed to.
    Clear,
    /// The replay would be created, and then stop because it could repeat a write.
    Stops(Box<StepConflict>),
    /// The replay would be created, but the flow could not be run to see whether it stops.
    Unknown,
    /// The outcome does not depend on the flow.
    Decided(ReplayOutcome),
}

/// What a generation would do with the journal of an unfinished run.
pub(super) enum DrainForecast {
    /// It can take over.
    Continues {
        /// The part of the journal that it matches, unless that is all of it.
        keep: Option<JournalPrefix>,
        /// A write that it could then repeat.
        repeated: Option<Box<StepConflict>>,
    },
    /// It cannot take over.
    Fails(Box<StepConflict>),
    /// The flow could not be run.
    Unknown,
}

/// Where a flow stands when it has used up a journal.
enum Rehearsal {
    /// It would commit its new steps or its output.
    Proceeds,
    /// It could repeat the write with this number, and has started this step instead.
    Repeats(u32, Option<Box<Operation>>),
    /// It does not match the run's own journal.
    Diverges {
        /// The part from which it could go on. That ends before `step` if an earlier step has lost a race.
        keep: JournalPrefix,
        /// The first step that differs.
        step: u32,
        /// What it has started in that place, if anything.
        instead: Option<Box<Operation>>,
    },
    /// It fails before it has started the stored step with this number.
    FallsShort(u32, FailureClass),
    /// The host could not run it.
    Unknown,
}

impl DryRunner {
    /// Predicts the outcomes of replays without creating them. Those for which the time does not suffice are unknown.
    ///
    /// # Errors
    ///
    /// [`RolloutError::Store`] if a read fails, and [`RolloutError::Interrupted`] if a compilation is interrupted. A
    /// generation that cannot be run only makes its forecasts unknown.
    pub async fn forecast_replays(&self, batch: Vec<Replay>) -> Result<Vec<ReplayForecast>, RolloutError> {
        let deadline = self.env.clock.monotonic() + TIMEOUT;
        let mut cache = GenerationCache::new(self);
        let mut forecasts = Vec::with_capacity(batch.len());
        for (request, check) in batch.iter().zip(self.store.work().check_replays(batch.clone()).await?) {
            forecasts.push(match check {
                ReplayCheck::Refused(outcome) => ReplayForecast::Decided(outcome),
                // A replay is *guarded* if it inherits writes that it must not repeat. Only then does the flow matter.
                ReplayCheck::Unguarded => ReplayForecast::Clear,
                ReplayCheck::Guarded(_) if self.env.clock.monotonic() > deadline => ReplayForecast::Unknown,
                ReplayCheck::Guarded(generation) => self.forecast_replay(request, generation, &mut cache).await?,
            });
        }
        Ok(forecasts)
    }

    async fn forecast_replay(
        &self,
        request: &Replay,
        generation: GenerationNumber,
        cache: &mut GenerationCache<'_>,
    ) -> Result<ReplayForecast, RolloutError> {
        let Some(recording) = self.recording(request.parent, request.same_writes).await? else {
            return Ok(ReplayForecast::Unknown);
        };
        let flow = match cache.get((recording.input.event.pack.clone(), generation)).await {
            Ok(flow) => flow,
            Err(RolloutError::Rejected(_)) => return Ok(ReplayForecast::Unknown),
            Err(error) => return Err(error),
        };
        Ok(self.rehearse_replay(&flow, recording, request.from_step.unwrap_or(ALL_STEPS)).await?)
    }

    /// Predicts what `flow` would do if `run` were moved to it.
    pub(super) async fn forecast_drain(
        &self,
        flow: &Arc<LoadedGeneration>,
        run: &UnfinishedRun,
        same_writes: bool,
    ) -> Result<DrainForecast, StoreError> {
        let id = run.id();
        let Some(recording) = self.recording(id, same_writes).await? else { return Ok(DrainForecast::Unknown) };
        let (keep, step) = match self.rehearse(flow, recording.clone(), ALL_STEPS).await {
            Rehearsal::Proceeds => return Ok(DrainForecast::Continues { keep: None, repeated: None }),
            Rehearsal::Unknown => return Ok(DrainForecast::Unknown),
            // Only a replay that has not started gets this result. It discards the inherited steps that do not match by
            // itself, so the drain need not cut its journal.
            Rehearsal::Repeats(step, _) => {
                let repeated = self.drain_conflict(flow, &recording, id, step, REPEATED).await?;
                return Ok(DrainForecast::Continues { keep: None, repeated: Some(repeated) });
            }
            Rehearsal::FallsShort(step, class) => {
                let what = format!("is not reached, because the flow fails before it ({class})");
                return Ok(DrainForecast::Fails(Box::new(conflict(&self.store, id, step, &what, None).await?)));
            }
            Rehearsal::Diverges { keep, step, .. } => (keep, step),
        };
        // The run would have to repeat the steps after `keep`, but new steps of a run that is being cancelled are
        // refused.
        if run.cancellation() != Cancellation::None {
            let what = "differs, and the run is being cancelled";
            return Ok(DrainForecast::Fails(self.drain_conflict(flow, &recording, id, step, what).await?));
        }
        // The tail is the steps after `keep`. The drain has to delete them in one transaction, which bounds their size.
        let tail = self.store.journals().tail(id, keep).await?;
        if tail.is_too_long() {
            let what = "differs, and too much follows it";
            return Ok(DrainForecast::Fails(self.drain_conflict(flow, &recording, id, step, what).await?));
        }
        // Even a tail without writes can be unsafe to repeat: time has passed, so a sleep or wait could now end in
        // another way, or win a race that it has lost.
        let what = match tail.first_write {
            None => match self.store.journals().endangered_race(id, keep, self.env.now()).await? {
                Some(timer) => {
                    format!("differs, and the sleep or wait of step {timer} could have another outcome by now")
                }
                None => return Ok(DrainForecast::Continues { keep: Some(keep), repeated: None }),
            },
            Some(write) if write == step => REPEATED.to_owned(),
            Some(write) => format!("differs, so the flow could repeat step {write}, which may have taken effect"),
        };
        let repeated = self.drain_conflict(flow, &recording, id, step, &what).await?;
        Ok(DrainForecast::Continues { keep: Some(keep), repeated: Some(repeated) })
    }

    /// Describes `what` is wrong with the stored `step` of the run `id`, and what `flow` would start in its place.
    async fn drain_conflict(
        &self,
        flow: &Arc<LoadedGeneration>,
        recording: &Recording,
        id: WorkItemId,
        step: u32,
        what: &str,
    ) -> Result<Box<StepConflict>, StoreError> {
        let instead = self.replacement(flow, recording.clone(), ALL_STEPS, step).await;
        Ok(Box::new(conflict(&self.store, id, step, what, instead).await?))
    }

    /// Rehearses a replay that takes over the steps before `end`.
    async fn rehearse_replay(
        &self,
        flow: &Arc<LoadedGeneration>,
        recording: Recording,
        end: u32,
    ) -> Result<ReplayForecast, StoreError> {
        let id = recording.input.id;
        let Some(replay) = recording.for_replay(self, end).await? else { return Ok(ReplayForecast::Unknown) };
        Ok(match self.rehearse(flow, replay.clone(), end).await {
            // The forecast is only about repeated writes. A replay that fails for another reason repeats none.
            Rehearsal::Proceeds | Rehearsal::Diverges { .. } | Rehearsal::FallsShort(..) => ReplayForecast::Clear,
            Rehearsal::Unknown => ReplayForecast::Unknown,
            Rehearsal::Repeats(step, _) => {
                let instead = self.replacement(flow, replay, end, step).await;
                ReplayForecast::Stops(Box::new(conflict(&self.store, id, step, REPEATED, instead).await?))
            }
        })
    }

    /// Returns what `flow` starts in place of the stored `step`, for an operator to see.
    ///
    /// That step may contain secret random values which the real run has yet to use. The flow therefore runs with a
    /// public seed, from which other values derive.
    async fn replacement(
        &self,
        flow: &Arc<LoadedGeneration>,
        mut recording: Recording,
        end: u32,
        step: u32,
    ) -> Option<Box<Operation>> {
        recording.conceal_seed();
        match self.rehearse(flow, recording, end).await {
            Rehearsal::Repeats(same, operation) if same == step => operation,
            Rehearsal::Diverges { step: same, instead, .. } if same == step => instead,
            _ => None,
        }
    }

    /// Loads the recording of a run. With `same_writes`, a request counts as the recorded one even if its headers,
    /// query or body differ.
    async fn recording(&self, id: WorkItemId, same_writes: bool) -> Result<Option<Recording>, StoreError> {
        let Some(item) = self.store.queries().work_item(id).await? else { return Ok(None) };
        let Some(event) = self.store.work().load_events(&[item.event_id]).await?.pop() else { return Ok(None) };
        let mut recording = Recording::load(&self.store, &self.resources, &event, &item, self.env.now()).await?;
        if same_writes && let Some(recording) = &mut recording {
            recording.head.amendments.same_writes_below = ALL_STEPS;
        }
        Ok(recording)
    }

    /// Runs a flow on the steps of `recording` before `end`. Guests may be CPU-bound, so this happens on their runtime.
    async fn rehearse(&self, flow: &Arc<LoadedGeneration>, recording: Recording, end: u32) -> Rehearsal {
        let Recording { input, head, .. } = recording;
        let permit = self.rehearsals.acquire(Some(&input.event.tenant), 1).await;
        let journal = StoredJournal::new(self.store.clone(), input.id).before(end);
        let mut run = self.rerun(flow, input).with_journal(head);
        let now = self.env.now();
        let rehearsal = async move {
            let _permit = permit;
            run.advance(&journal, now).await;
            run.commit(&journal, now, |_, _| false).await;
            Rehearsal::of(&run)
        };
        let task = env::spawn_on(&self.guest_runtime, "rehearsal", async move {
            tokio::time::timeout(RUN_TIME_MAX, rehearsal).await.ok()
        });
        match task.await {
            Ok(Some(rehearsal)) => rehearsal,
            // The flow has timed out, or its task has panicked.
            Ok(None) | Err(_) => Rehearsal::Unknown,
        }
    }
}

impl Rehearsal {
    /// Classifies a flow that has run up to its first commit.
    fn of(run: &Rerun) -> Self {
        let Err(Failure { class, .. }) = run.outcome() else { return Self::Proceeds };
        // Before a flow begins, the host fetches the data that it asks for. A real replay fetches that anew, but a
        // rehearsal has only the recorded data, so a rejected read says nothing about the replay.
        if is_inconclusive(class) || class == FailureClass::ReadRejected {
            return Self::Unknown;
        }
        // The cursor is the flow's position in the journal. `forgotten_write` is a recorded write that the flow has
        // changed or skipped, and `replaying` is the next recorded step if the flow has not reached them all.
        let Some(cursor) = run.cursor() else { return Self::Proceeds };
        match (class, cursor.forgotten_write(), cursor.replaying()) {
            (FailureClass::RepeatedWrite, Some(step), _) => {
                let instead = cursor.unsent().find(|(number, _)| *number == step).or_else(|| cursor.unsent().next());
                Self::Repeats(step, instead.map(|(_, operation)| Box::new(operation.clone())))
            }
            (FailureClass::NonDeterministic, ..) => {
                let instead = run.diverging().cloned().map(Box::new);
                Self::Diverges { keep: cursor.matching_prefix(), step: cursor.started(), instead }
            }
            (_, _, Some(step)) => Self::FallsShort(step, class),
            (_, _, None) => Self::Proceeds,
        }
    }
}

/// Describes the write `step`, which a replay would repeat because the operator has asked it to start over from step
/// `start`.
///
/// # Errors
///
/// Fails if the step cannot be read from the store.
pub async fn repeated_anew(store: &Store, run: WorkItemId, step: u32, start: u32) -> Result<StepConflict, StoreError> {
    let place = if start == 0 { String::new() } else { format!(" from step {start}") };
    conflict(store, run, step, &format!("may have taken effect, and the replay starts over{place}"), None).await
}

async fn conflict(
    store: &Store,
    run_id: WorkItemId,
    step: u32,
    what: &str,
    instead: Option<Box<Operation>>,
) -> Result<StepConflict, StoreError> {
    let recorded = store.journals().steps(run_id, step..step + 1).await?.pop().map(TracedStep::from);
    Ok(StepConflict {
        run_id,
        step,
        reason: format!("step {step} {what}"),
        recorded: recorded.as_ref().map(RequestedStep::from),
        requested: instead.map(|operation| RequestedStep::from(&TracedStep::new(*operation, None))),
    })
}
