//! Verifies determinism by re-running completed work items and comparing output digests. Each run uses its original
//! generation and its recorded state, settings, reads and steps.
//!
//! Invariants:
//! - Verification has no side effects: nothing is stored, sent or fetched, and guest logs are discarded.
//! - A run that cannot be compared is reported as unknown, with the reason. It never counts as a match.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::{PREVIEW_EVENTS_MAX, Run, RunComparison, Verification, VerifiedRun, hex};
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_core::model::reading::RecordedReads;
use forebay_core::model::work_item::WorkState;
use forebay_inbound::execute::simulation::FlowTrace;
use forebay_platform::env::{self, Env};
use forebay_store::{EventDetail, EventFilter, PageRequest, Store, StoreError};
use forebay_wasm::{LoadedGeneration, RunOutcome};

use super::loader::{GenerationKey, Loader};
use super::preview::{EVENTS_PER_PAGE, PREVIEW_TIMEOUT, load_for_dry_run};
use super::rollout::{RolloutError, UploadPermit};
use super::{Recording, SupervisorDeps};
use tokio::runtime::Handle;

/// Maximum number of runs reported in detail. The rest are only counted.
const REPORTED_RUNS_MAX: usize = 100;
/// Maximum number of generations cached during a verification.
const CACHED_GENERATIONS_MAX: usize = 8;

/// Lazily populated cache of generations and their load errors.
#[derive(Default)]
struct GenerationCache(BTreeMap<GenerationKey, Result<Arc<LoadedGeneration>, String>>);

/// Runs verifications.
#[derive(Clone)]
pub struct Verifier {
    store: Store,
    env: Env,
    guest_runtime: Handle,
    loader: Loader,
    deadline_max: Duration,
}

impl Verifier {
    pub(super) fn new(deps: &SupervisorDeps, loader: Loader, deadline_max: Duration) -> Self {
        Self {
            store: deps.store.clone(),
            env: deps.env.clone(),
            guest_runtime: deps.guest_runtime.clone(),
            loader,
            deadline_max,
        }
    }

    /// Verifies all runs of an event. Returns `None` if the event does not exist.
    pub async fn verify_event(&self, id: EventId) -> Result<Option<Verification>, RolloutError> {
        let Some(detail) = self.store.event(id).await? else { return Ok(None) };
        let mut verification = Verification::default();
        for run in self.verify_detail(detail, &mut GenerationCache::default()).await? {
            count(&mut verification, run, true);
        }
        Ok(Some(verification))
    }

    /// Verifies the runs of the `last` most recent events, optionally filtered by pack.
    pub async fn verify_last(
        &self,
        pack: Option<PackName>,
        last: u32,
        _permit: &UploadPermit,
    ) -> Result<Verification, RolloutError> {
        let filter = EventFilter { pack, ..EventFilter::default() };
        let deadline = self.env.clock.monotonic() + PREVIEW_TIMEOUT;
        let (mut verification, mut cache) = (Verification::default(), GenerationCache::default());
        let mut remaining = last.clamp(1, PREVIEW_EVENTS_MAX);
        let mut after = None;
        while remaining > 0 {
            let limit = remaining.min(EVENTS_PER_PAGE);
            let page = self.store.list_events(&filter, PageRequest { after, limit }).await?;
            for event in &page.items {
                let Some(detail) = self.store.event(event.id).await? else { continue };
                for run in self.verify_detail(detail, &mut cache).await? {
                    count(&mut verification, run, false);
                }
            }
            remaining -= u32::try_from(page.items.len()).unwrap_or(remaining).min(remaining);
            verification.timed_out = self.env.clock.monotonic() > deadline;
            after = page.next;
            if after.is_none() || verification.timed_out {
                break;
            }
        }
        Ok(verification)
    }

    async fn verify_detail(
        &self,
        detail: EventDetail,
        cache: &mut GenerationCache,
    ) -> Result<Vec<VerifiedRun>, StoreError> {
        let mut runs = Vec::new();
        for item in &detail.work_items {
            let Some(recording) = Recording::load(&self.store, None, &detail.event, item, self.env.now()).await? else {
                continue;
            };
            let compare = async {
                let recorded = recorded_digest(item, &recording)?;
                let (flow, verifier) =
                    (cache.get(&self.loader, (item.pack.clone(), item.generation)).await?, self.clone());
                // Guests may be CPU-bound, so each run is spawned on their dedicated runtime.
                let task = env::spawn_on(&self.guest_runtime, "verify", async move {
                    verifier.rerun(&flow, &recording, recorded).await
                });
                task.await.map_err(|_| "the host panicked during the re-run".to_owned())
            };
            let result = compare.await.unwrap_or_else(|reason| RunComparison::Unknown { reason });
            runs.push(VerifiedRun { event_id: item.event_id, run_id: item.id, generation: item.generation, result });
        }
        Ok(runs)
    }

    async fn rerun(&self, flow: &LoadedGeneration, recording: &Recording, recorded: String) -> RunComparison {
        let limit = flow.manifest().limits.deadline.min(self.deadline_max);
        let outcome = flow.dry_run(recording.invocation(), &recording.reads, env::deadline(limit)).await.outcome;
        if let Err(failure) = &outcome
            && matches!(failure.class, FailureClass::NotRun | FailureClass::Deadline | FailureClass::Host)
        {
            return RunComparison::Unknown { reason: format!("the re-run did not complete: {failure}") };
        }
        let actual = outcome.as_ref().ok().and_then(RunOutcome::digest).map(hex);
        if actual.as_ref() == Some(&recorded) {
            return RunComparison::Same;
        }
        RunComparison::Differs {
            recorded_sha256: recorded,
            actual_sha256: actual,
            actual: Box::new((&FlowTrace { steps: Vec::new(), outcome }).into()),
        }
    }
}

/// Returns the recorded output digest, or the reason why the run cannot be verified.
fn recorded_digest(item: &Run, recording: &Recording) -> Result<String, String> {
    if item.state != WorkState::Done {
        return Err(format!("the run is {}: only successful runs have an output", item.state.as_str()));
    }
    let recorded = item.output_sha256.clone().ok_or_else(|| {
        "no output digest was recorded: the event was superseded, or a legacy worker ran it".to_owned()
    })?;
    match recording.reads {
        RecordedReads::Retained(_) => Ok(recorded),
        RecordedReads::TooLarge { count, bytes } => {
            Err(format!("the run's {count} reads were too large to record ({bytes} bytes)"))
        }
    }
}

impl GenerationCache {
    async fn get(&mut self, loader: &Loader, key: GenerationKey) -> Result<Arc<LoadedGeneration>, String> {
        if !self.0.contains_key(&key) {
            if self.0.len() == CACHED_GENERATIONS_MAX {
                self.0.pop_first();
            }
            let result = load_for_dry_run(loader, &key).await.map_err(|error| error.to_string());
            self.0.insert(key.clone(), result);
        }
        self.0[&key].clone()
    }
}

fn count(verification: &mut Verification, run: VerifiedRun, report_matches: bool) {
    match run.result {
        RunComparison::Same => verification.same += 1,
        RunComparison::Differs { .. } => verification.differing += 1,
        RunComparison::Unknown { .. } => verification.unknown += 1,
    }
    if verification.runs.len() < REPORTED_RUNS_MAX && (report_matches || run.result != RunComparison::Same) {
        verification.runs.push(run);
    }
}
