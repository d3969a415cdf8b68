//! Previews a generation by running past events through it and through a baseline, and comparing the outcomes.
//!
//! The number of reported differences and of concurrent flows is bounded. Only one preview runs at a time.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{Cost, Difference, Preview};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step::{JournalEntry, StepRequest};
use forebay_inbound::execute::simulation::FlowTrace;
use forebay_platform::env;
use forebay_store::{EventDetail, StoreError};
use forebay_wasm::{DryRunResult, Invocation, LoadedGeneration, RunOutcome};
use futures_util::{StreamExt, stream};

use super::Recording;
use super::dry_run::{DryRunner, GenerationCache, RecentEvents};
use super::rollout::{RolloutError, UploadPermit, parse_pack_file, require_generation};

/// Maximum number of differences reported in detail. The rest are only counted.
pub const REPORTED_DIFFERENCES_MAX: usize = 100;
/// Maximum number of concurrent flows. Kept low to leave capacity for live events.
const CONCURRENT_FLOWS_MAX: usize = 2;

/// Selects the generation that a preview compares against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreviewBaseline {
    /// The active generation.
    Active,
    /// The generation that admitted each event.
    Recorded,
    /// A specific generation.
    Generation(GenerationNumber),
}

impl DryRunner {
    /// Previews an installed generation on the `last` most recent events of its pack.
    pub async fn preview_generation(
        &self,
        pack: &PackName,
        number: GenerationNumber,
        against: PreviewBaseline,
        last: u32,
        permit: &UploadPermit,
    ) -> Result<Preview, RolloutError> {
        require_generation(&self.store, pack, number).await?;
        let candidate = GenerationCache::new(self).get((pack.clone(), number)).await?;
        self.preview(candidate, against, last, permit).await
    }

    /// Previews a pack file on the `last` most recent events of its pack, without installing it.
    pub async fn preview_file(
        &self,
        bytes: bytes::Bytes,
        against: PreviewBaseline,
        last: u32,
        permit: &UploadPermit,
    ) -> Result<Preview, RolloutError> {
        let file = parse_pack_file(bytes).await?;
        let candidate = self.loader.load_file(&file).await?;
        self.preview(candidate, against, last, permit).await
    }

    async fn preview(
        &self,
        candidate: Arc<LoadedGeneration>,
        against: PreviewBaseline,
        last: u32,
        _permit: &UploadPermit,
    ) -> Result<Preview, RolloutError> {
        let pack = candidate.manifest().name.clone();
        let baseline = self.resolve(&pack, against).await?;
        let mut preview = Preview {
            pack: pack.clone(),
            events: 0,
            changed: 0,
            differences: Vec::new(),
            before: Cost::default(),
            after: Cost::default(),
            timed_out: false,
        };
        let (mut events, mut baselines) =
            (RecentEvents::new(self, Some(pack.clone()), last), GenerationCache::new(self));
        while let Some(page) = events.next_page().await? {
            let mut pairs = Vec::with_capacity(page.len());
            for detail in page {
                let number = baseline.unwrap_or(detail.event.generation);
                pairs.push((baselines.get((pack.clone(), number)).await?, detail));
            }
            self.compare_page(&candidate, pairs, events.deadline, &mut preview).await?;
        }
        Ok(Preview { timed_out: events.timed_out(), ..preview })
    }

    /// Returns the baseline's generation, or `None` if it depends on the event.
    async fn resolve(
        &self,
        pack: &PackName,
        against: PreviewBaseline,
    ) -> Result<Option<GenerationNumber>, RolloutError> {
        match against {
            PreviewBaseline::Recorded => return Ok(None),
            PreviewBaseline::Generation(number) => return Ok(Some(number)),
            PreviewBaseline::Active => {}
        }
        let serving = self.store.serving_generations().await?;
        match serving.into_iter().find(|serving| serving.active && serving.pack == *pack) {
            Some(active) => Ok(Some(active.number)),
            None => Err(RolloutError::Conflict(format!(
                "pack `{pack}` has no active generation: use against=recorded (--against recorded) to compare with the \
                 generations that admitted the events"
            ))),
        }
    }

    async fn compare_page(
        &self,
        candidate: &Arc<LoadedGeneration>,
        pairs: Vec<(Arc<LoadedGeneration>, EventDetail)>,
        deadline: Duration,
        preview: &mut Preview,
    ) -> Result<(), StoreError> {
        let flows = pairs.into_iter().map(|(baseline, detail)| {
            let (runner, candidate) = (self.clone(), Arc::clone(candidate));
            let remaining = deadline.saturating_sub(self.env.clock.monotonic());
            // Guests may be CPU-bound, so run them on their dedicated runtime.
            env::spawn_on(&self.guest_runtime, "preview", async move {
                tokio::time::timeout(remaining, runner.compare(&baseline, &candidate, &detail)).await
            })
        });
        let mut results = stream::iter(flows).buffered(CONCURRENT_FLOWS_MAX);
        while let Some(flow) = results.next().await {
            // A panic has already been logged, and the caller reports a timeout. Neither counts the event.
            if let Ok(Ok(comparison)) = flow {
                comparison?.add_to(preview);
            }
        }
        Ok(())
    }

    /// Runs an event, and then the timers that it has fired, up to the first difference.
    async fn compare(
        &self,
        baseline: &LoadedGeneration,
        candidate: &LoadedGeneration,
        detail: &EventDetail,
    ) -> Result<Comparison, StoreError> {
        let (mut comparison, event) = (Comparison::default(), &detail.event);
        for item in &detail.work_items {
            if item.replayed_at.is_some() {
                continue;
            }
            let recording =
                Recording::load(&self.store, self.resources.as_deref(), event, item, self.env.now()).await?;
            let Some(recording) = recording else { continue };
            let before = self.dry_run(baseline, &recording, &mut comparison.before).await;
            let after = self.dry_run(candidate, &recording, &mut comparison.after).await;
            if before != after {
                let timer = recording.timer.map(|timer| timer.name);
                comparison.difference = Some(Difference {
                    event_id: event.id,
                    route: event.route.clone(),
                    timer,
                    before: (&before).into(),
                    after: (&after).into(),
                });
                break;
            }
        }
        Ok(comparison)
    }

    /// Resumes a flow for as long as the recording has responses to its steps.
    async fn dry_run(&self, generation: &LoadedGeneration, recording: &Recording, cost: &mut Cost) -> FlowTrace {
        let (manifest, route) = (generation.manifest(), &recording.event.route);
        if manifest.schedule(route).is_none() && manifest.routes.iter().all(|declared| declared.path != *route) {
            cost.failures += 1;
            let reason = format!("the pack does not declare the route `{route}`");
            return FlowTrace { steps: Vec::new(), outcome: Err(Failure::new(FailureClass::Host, reason)) };
        }
        let (mut unused, mut journal, mut steps) = (recording.journal.clone(), Vec::new(), Vec::new());
        let state = recording.state.as_deref().filter(|_| manifest.state.is_some());
        loop {
            let (start, deadline) =
                (self.env.clock.monotonic(), env::deadline(manifest.limits.deadline.min(self.deadline_max)));
            let invocation = Invocation { state, journal: &journal, ..recording.invocation() };
            let DryRunResult { outcome, fuel } = generation.dry_run(invocation, &recording.reads, deadline).await;
            let micros = self.env.clock.monotonic().saturating_sub(start).as_micros();
            *cost += Cost { fuel, time_us: micros.try_into().unwrap_or(u64::MAX), failures: outcome.is_err().into() };
            let Ok(RunOutcome::Suspended { steps: requests, .. }) = &outcome else {
                return FlowTrace { steps, outcome };
            };
            for request in requests {
                let entry = take_response(&mut unused, request);
                steps.push((request.clone(), entry.as_ref().map(|entry| entry.outcome.clone())));
                journal.extend(entry);
            }
            if journal.len() < steps.len() {
                return FlowTrace { steps, outcome };
            }
        }
    }
}

/// Takes the recorded response to the same request or else to the same endpoint, so that a changed body, header or query
/// does not hide the rest of the flow.
fn take_response(recorded: &mut Vec<JournalEntry>, request: &StepRequest) -> Option<JournalEntry> {
    let is_same_endpoint = |JournalEntry { request: old, .. }: &JournalEntry| {
        (&old.destination, &old.method) == (&request.destination, &request.method)
            && old.path.split('?').next() == request.path.split('?').next()
    };
    let index = recorded
        .iter()
        .position(|entry| entry.request == *request)
        .or_else(|| recorded.iter().position(is_same_endpoint))?;
    Some(JournalEntry { request: request.clone(), inherited: false, ..recorded.remove(index) })
}

/// Result for one event.
#[derive(Default)]
struct Comparison {
    before: Cost,
    after: Cost,
    difference: Option<Difference>,
}

impl Comparison {
    fn add_to(self, preview: &mut Preview) {
        preview.events += 1;
        preview.before += self.before;
        preview.after += self.after;
        preview.changed += u64::from(self.difference.is_some());
        if preview.differences.len() < REPORTED_DIFFERENCES_MAX {
            preview.differences.extend(self.difference);
        }
    }
}
