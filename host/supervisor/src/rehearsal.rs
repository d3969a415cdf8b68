//! Predicts what a generation would do with the journal of a run, before a replay or a drain (RPL-6).
//!
//! The flow runs on the stored steps, up to its first commit. That is the point at which the executor decides, so the
//! two agree as long as the state and the settings stay the same.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{RequestedStep, StepConflict};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step::Operation;
use forebay_executor::{Rerun, StoredJournal, TracedStep};
use forebay_platform::env;
use forebay_store::{Replay, ReplayCheck, ReplayOutcome, Store, StoreError};
use forebay_wasm::LoadedGeneration;

use super::Recording;
use super::dry_run::{DryRunner, GenerationCache, TIMEOUT, is_inconclusive};
use super::error::RolloutError;

/// Time after which the rehearsal of one run is given up.
const RUN_TIME_MAX: Duration = Duration::from_secs(45);
/// A number that follows the steps of any journal.
const ALL_STEPS: u32 = u32::MAX;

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
    /// It would go on where the run is.
    Continues,
    /// It starts other steps, but a replay on it could go on, unless it has this conflict.
    Diverges(Option<Box<StepConflict>>),
    /// It fails before it has come as far as the run.
    Fails(Box<StepConflict>),
    /// The flow could not be run, or the run cannot be replayed at the moment.
    Unknown,
}

/// Where a flow stands when it has used up a journal.
enum Rehearsal {
    /// It would commit its new steps or its output.
    Proceeds,
    /// It could repeat the write with this number, and has started this step instead.
    Repeats(u32, Option<Box<Operation>>),
    /// It fails before it has started the stored step with this number.
    FallsShort(u32, FailureClass),
    /// The host could not run it.
    Unknown,
}

impl DryRunner {
    /// Predicts the outcomes of replays without creating them. Those for which the time does not suffice are unknown.
    pub async fn forecast_replays(&self, batch: Vec<Replay>) -> Result<Vec<ReplayForecast>, RolloutError> {
        let deadline = self.env.clock.monotonic() + TIMEOUT;
        let mut cache = GenerationCache::new(self);
        let parents =
            Vec::from_iter(batch.iter().map(|request| (request.parent, request.from_step.unwrap_or(ALL_STEPS))));
        let mut forecasts = Vec::with_capacity(batch.len());
        for ((id, end), check) in parents.into_iter().zip(self.store.work().check_replays(batch).await?) {
            forecasts.push(match check {
                ReplayCheck::Refused(outcome) => ReplayForecast::Decided(outcome),
                ReplayCheck::Unguarded => ReplayForecast::Clear,
                ReplayCheck::Guarded(_) if self.env.clock.monotonic() > deadline => ReplayForecast::Unknown,
                ReplayCheck::Guarded(generation) => self.forecast_replay(id, end, generation, &mut cache).await?,
            });
        }
        Ok(forecasts)
    }

    async fn forecast_replay(
        &self,
        id: WorkItemId,
        end: u32,
        generation: GenerationNumber,
        cache: &mut GenerationCache<'_>,
    ) -> Result<ReplayForecast, RolloutError> {
        let Some(recording) = self.recording(id).await? else { return Ok(ReplayForecast::Unknown) };
        let flow = match cache.get((recording.input.event.pack.clone(), generation)).await {
            Ok(flow) => flow,
            Err(RolloutError::Rejected(_)) => return Ok(ReplayForecast::Unknown),
            Err(error) => return Err(error),
        };
        Ok(self.rehearse_replay(&flow, recording, end).await?)
    }

    /// Predicts what `flow` would do if the run `id` were moved to it.
    pub(super) async fn forecast_drain(
        &self,
        flow: &Arc<LoadedGeneration>,
        id: WorkItemId,
    ) -> Result<DrainForecast, StoreError> {
        let Some(recording) = self.recording(id).await? else { return Ok(DrainForecast::Unknown) };
        let Some(basis) = self.store.journals().replay_basis(id, ALL_STEPS).await? else {
            return Ok(DrainForecast::Unknown);
        };
        Ok(match self.rehearse(flow, recording.clone(), ALL_STEPS).await {
            Rehearsal::Proceeds => DrainForecast::Continues,
            Rehearsal::Unknown => DrainForecast::Unknown,
            // A request in flight may turn out to be a write, and a replay would forget a cancellation.
            _ if !basis.is_settled => DrainForecast::Unknown,
            Rehearsal::Repeats(..) | Rehearsal::FallsShort(_, FailureClass::NonDeterministic) => {
                match self.rehearse_replay(flow, recording, ALL_STEPS).await? {
                    ReplayForecast::Clear => DrainForecast::Diverges(None),
                    ReplayForecast::Stops(conflict) => DrainForecast::Diverges(Some(conflict)),
                    ReplayForecast::Unknown | ReplayForecast::Decided(_) => DrainForecast::Unknown,
                }
            }
            Rehearsal::FallsShort(step, class) => {
                let what = format!("is not reached, because the flow fails before it ({class})");
                DrainForecast::Fails(Box::new(conflict(&self.store, id, step, &what, None).await?))
            }
        })
    }

    /// Rehearses a replay that takes over the steps before `end`.
    async fn rehearse_replay(
        &self,
        flow: &Arc<LoadedGeneration>,
        recording: Recording,
        end: u32,
    ) -> Result<ReplayForecast, StoreError> {
        let id = recording.input.id;
        let Some(mut replay) = recording.for_replay(self, end).await? else { return Ok(ReplayForecast::Unknown) };
        Ok(match self.rehearse(flow, replay.clone(), end).await {
            Rehearsal::Proceeds | Rehearsal::FallsShort(..) => ReplayForecast::Clear,
            Rehearsal::Unknown => ReplayForecast::Unknown,
            Rehearsal::Repeats(step, _) => {
                let what = "has taken effect, and the flow now changes it or goes on without it";
                // The new step may contain values that the run has yet to draw, so it is shown with others (RND-3).
                replay.conceal_seed();
                let instead = match self.rehearse(flow, replay, end).await {
                    Rehearsal::Repeats(same, Some(operation)) if same == step => Some(*operation),
                    _ => None,
                };
                ReplayForecast::Stops(Box::new(conflict(&self.store, id, step, what, instead).await?))
            }
        })
    }

    async fn recording(&self, id: WorkItemId) -> Result<Option<Recording>, StoreError> {
        let Some(item) = self.store.queries().work_item(id).await? else { return Ok(None) };
        let Some(event) = self.store.work().load_events(&[item.event_id]).await?.pop() else { return Ok(None) };
        Recording::load(&self.store, self.resources.as_deref(), &event, &item, self.env.now()).await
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
        task.await.ok().flatten().unwrap_or(Rehearsal::Unknown)
    }
}

impl Rehearsal {
    fn of(run: &Rerun) -> Self {
        let Err(Failure { class, .. }) = run.outcome() else { return Self::Proceeds };
        // A replay makes its own batch reads, which a rehearsal cannot.
        if is_inconclusive(class) || class == FailureClass::ReadRejected {
            return Self::Unknown;
        }
        let Some(cursor) = run.cursor() else { return Self::Proceeds };
        match (class, cursor.forgotten_write(), cursor.replaying()) {
            (FailureClass::RepeatedWrite, Some(step), _) => {
                let instead = cursor.unsent().find(|(number, _)| *number == step).or_else(|| cursor.unsent().next());
                Self::Repeats(step, instead.map(|(_, operation)| Box::new(operation.clone())))
            }
            (FailureClass::NonDeterministic, ..) => Self::FallsShort(cursor.started(), class),
            (_, _, Some(step)) => Self::FallsShort(step, class),
            (_, _, None) => Self::Proceeds,
        }
    }
}

/// Describes the write that a replay would repeat because it takes over no step from number `start` on.
pub async fn repeated_anew(store: &Store, run: WorkItemId, step: u32, start: u32) -> Result<StepConflict, StoreError> {
    let place = if start == 0 { String::new() } else { format!(" from step {start}") };
    conflict(store, run, step, &format!("has taken effect, and the replay starts over{place}"), None).await
}

async fn conflict(
    store: &Store,
    run_id: WorkItemId,
    step: u32,
    what: &str,
    instead: Option<Operation>,
) -> Result<StepConflict, StoreError> {
    let recorded = store.journals().steps(run_id, step..step + 1).await?.pop().map(TracedStep::from);
    Ok(StepConflict {
        run_id,
        step,
        reason: format!("step {step} {what}"),
        recorded: recorded.as_ref().map(RequestedStep::from),
        requested: instead.map(|operation| RequestedStep::from(&TracedStep::new(operation, None))),
    })
}
