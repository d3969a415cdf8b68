//! Previews a generation by running past events through it and through a baseline, and comparing the outcomes.
//!
//! Invariants:
//! - A preview has no side effects: nothing is stored or sent, and guest logs are discarded. Guests are pure functions,
//!   so re-running them is safe.
//! - State, settings, reads and step responses come from the recording of the original run. No provider is called.
//! - Event count, duration, reported differences and flow concurrency are bounded. Only one preview runs at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{Cost, Difference, PREVIEW_EVENTS_MAX, Preview};
use forebay_core::model::event::Event;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::step::{JournalEntry, StepRequest};
use forebay_inbound::execute::simulation::FlowTrace;
use forebay_platform::env::{self, Env};
use forebay_store::{EventDetail, EventFilter, PageRequest, Store, StoreError};
use forebay_tenants::ResourceCache;
use forebay_wasm::{DryRunResult, Invocation, LoadedGeneration, RunOutcome};
use futures_util::{StreamExt, stream};

use super::loader::{GenerationKey, GenerationLoadError, Loader};
use super::rollout::{RolloutError, UploadPermit, parse_pack_file, require_generation};
use super::{Recording, SupervisorDeps};
use tokio::runtime::Handle;

/// Maximum number of differences reported in detail. The rest are only counted.
pub const REPORTED_DIFFERENCES_MAX: usize = 100;
/// Time limit for a preview. A partial result is returned when it is exceeded.
pub(super) const PREVIEW_TIMEOUT: Duration = Duration::from_secs(240);
/// Number of events loaded into memory at a time.
pub(super) const EVENTS_PER_PAGE: u32 = 50;
/// Maximum number of concurrent flows. Kept low to leave capacity for live events.
pub(super) const CONCURRENT_FLOWS_MAX: usize = 2;
/// Maximum number of baseline generations cached during a preview.
const BASELINES_MAX: usize = 8;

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

/// Runs previews.
#[derive(Clone)]
pub struct Previewer {
    store: Store,
    resources: Option<Arc<ResourceCache>>,
    env: Env,
    guest_runtime: Handle,
    loader: Loader,
    deadline_max: Duration,
}

impl Previewer {
    pub(super) fn new(deps: &SupervisorDeps, loader: Loader, deadline_max: Duration) -> Self {
        Self {
            store: deps.store.clone(),
            resources: deps.resources.clone(),
            env: deps.env.clone(),
            guest_runtime: deps.guest_runtime.clone(),
            loader,
            deadline_max,
        }
    }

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
        let candidate = load_for_dry_run(&self.loader, &(pack.clone(), number)).await?;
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
        let mut baselines = BaselineCache { previewer: self, against, loaded: BTreeMap::new(), active: None };
        baselines.resolve_active(&pack).await?;
        let deadline = self.env.clock.monotonic() + PREVIEW_TIMEOUT;
        let mut preview = Preview {
            pack: pack.clone(),
            events: 0,
            changed: 0,
            differences: Vec::new(),
            before: Cost::default(),
            after: Cost::default(),
            timed_out: false,
        };
        let filter = EventFilter { pack: Some(pack), ..EventFilter::default() };
        let mut remaining = last.clamp(1, PREVIEW_EVENTS_MAX);
        let mut after = None;
        while remaining > 0 {
            let limit = remaining.min(EVENTS_PER_PAGE);
            let page = self.store.list_events(&filter, PageRequest { after, limit }).await?;
            let mut pairs = Vec::with_capacity(page.items.len());
            for event in &page.items {
                if let Some(detail) = self.store.event(event.id).await? {
                    pairs.push((baselines.for_event(&detail.event).await?, detail));
                }
            }
            remaining -= u32::try_from(pairs.len()).unwrap_or(remaining).min(remaining);
            self.compare_page(&candidate, pairs, deadline, &mut preview).await?;
            preview.timed_out = self.env.clock.monotonic() > deadline;
            after = page.next;
            if after.is_none() || preview.timed_out {
                break;
            }
        }
        Ok(preview)
    }

    async fn compare_page(
        &self,
        candidate: &Arc<LoadedGeneration>,
        pairs: Vec<(Arc<LoadedGeneration>, EventDetail)>,
        deadline: Duration,
        preview: &mut Preview,
    ) -> Result<(), StoreError> {
        let flows = pairs.into_iter().map(|(baseline, detail)| {
            let (previewer, candidate) = (self.clone(), Arc::clone(candidate));
            let remaining = deadline.saturating_sub(self.env.clock.monotonic());
            // Guests may be CPU-bound, so run them on their dedicated runtime.
            env::spawn_on(&self.guest_runtime, "preview", async move {
                tokio::time::timeout(remaining, previewer.compare(&baseline, &candidate, &detail)).await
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

/// Loads a generation for a dry run, without registering it for execution.
pub(super) async fn load_for_dry_run(
    loader: &Loader,
    key: &GenerationKey,
) -> Result<Arc<LoadedGeneration>, RolloutError> {
    loader.load_stored(key).await.map_err(|error| match error {
        GenerationLoadError::Store(error) => error.into(),
        GenerationLoadError::Permanent(reason) => {
            RolloutError::Rejected(format!("generation {} of pack `{}` cannot be run: {reason}", key.1, key.0))
        }
    })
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

/// Lazily populated cache of baseline generations.
struct BaselineCache<'s> {
    previewer: &'s Previewer,
    against: PreviewBaseline,
    active: Option<GenerationNumber>,
    loaded: BTreeMap<GenerationNumber, Arc<LoadedGeneration>>,
}

impl BaselineCache<'_> {
    /// Looks up the active generation if it is the selected baseline.
    async fn resolve_active(&mut self, pack: &PackName) -> Result<(), RolloutError> {
        if self.against != PreviewBaseline::Active {
            return Ok(());
        }
        let serving = self.previewer.store.serving_generations().await?;
        let active = serving.into_iter().find(|serving| serving.active && serving.pack == *pack);
        let active = active.ok_or_else(|| {
            RolloutError::Conflict(format!(
                "pack `{pack}` has no active generation: use against=recorded (--against recorded) to compare with the generations that admitted the events"
            ))
        })?;
        self.active = Some(active.number);
        Ok(())
    }

    async fn for_event(&mut self, event: &Event) -> Result<Arc<LoadedGeneration>, RolloutError> {
        let number = match self.against {
            PreviewBaseline::Active => self.active.unwrap_or(event.generation),
            PreviewBaseline::Recorded => event.generation,
            PreviewBaseline::Generation(number) => number,
        };
        if let Some(loaded) = self.loaded.get(&number) {
            return Ok(Arc::clone(loaded));
        }
        if self.loaded.len() == BASELINES_MAX {
            self.loaded.pop_first();
        }
        let loaded = load_for_dry_run(&self.previewer.loader, &(event.pack.clone(), number)).await?;
        self.loaded.insert(number, Arc::clone(&loaded));
        Ok(loaded)
    }
}
