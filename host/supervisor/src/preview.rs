//! Previews a generation: shows an operator how new code would have handled recent events, before it is activated.
//!
//! Each past run is executed twice, by the *candidate* generation and by a *baseline*, and their steps and outcomes are
//! compared. Steps are answered from the past run's journal (see `playback`), so nothing is sent or stored. The number
//! of reported differences and of concurrent flows is bounded. The `UploadPermit` lets only one preview run at a time.

use std::sync::Arc;
use std::time::Duration;

use forebay_api::{Cost, Difference, Preview};
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::{GenerationNumber, Route};
use forebay_executor::RunInput;
use forebay_platform::env;
use forebay_store::{EventDetail, StoreError};
use forebay_wasm::LoadedGeneration;
use futures_util::{StreamExt, stream};

use super::Recording;
use super::dry_run::{DryRunner, GenerationCache, RecentEvents};
use super::error::RolloutError;
use super::playback::{Playback, Played};
use super::rollout::{UploadPermit, parse_pack_file, require_generation};

/// Maximum number of differences reported in detail. The rest are only counted.
const REPORTED_DIFFERENCES_MAX: usize = 100;
/// Maximum number of concurrent flows. Kept low to leave capacity for live events.
const CONCURRENT_FLOWS_MAX: usize = 2;

/// Selects the generation that a preview compares against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreviewBaseline {
    /// The active generation.
    Active,
    /// The generation that was active when each event was stored.
    Recorded,
    /// A specific generation.
    Generation(GenerationNumber),
}

impl DryRunner {
    /// Previews an installed generation on the `last` most recent events of its pack.
    ///
    /// # Errors
    ///
    /// [`RolloutError::NotFound`] for an unknown generation, [`RolloutError::Rejected`] if it or a baseline cannot be
    /// run, and [`RolloutError::Store`] if a read fails.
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
    ///
    /// # Errors
    ///
    /// [`RolloutError::Rejected`] if the file is not a valid pack. Otherwise like [`Self::preview_generation`].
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
            withheld: false,
        };
        let mut events = RecentEvents::new(self, Some(pack.clone()), last);
        let mut baselines = GenerationCache::new(self);
        while let Some(page) = events.next_page().await? {
            let mut pairs = Vec::with_capacity(page.len());
            // A signal starts no flow that could be compared.
            for detail in page.into_iter().filter(|detail| detail.signal.is_none()) {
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
        let serving = self.store.packs().serving_generations().await?;
        match serving.into_iter().find(|serving| serving.active && serving.pack == *pack) {
            Some(active) => Ok(Some(active.number)),
            None => Err(RolloutError::Conflict(format!(
                "pack `{pack}` has no active generation: use against=recorded (--against recorded) to compare with the \
                 generations that admitted the events"
            ))),
        }
    }

    /// Compares each event of `pairs` under its baseline and under `candidate`, and adds the results to `preview`.
    async fn compare_page(
        &self,
        candidate: &Arc<LoadedGeneration>,
        pairs: Vec<(Arc<LoadedGeneration>, EventDetail)>,
        deadline: Duration,
        preview: &mut Preview,
    ) -> Result<(), StoreError> {
        let flows = pairs.into_iter().map(|(baseline, detail)| {
            let runner = self.clone();
            let candidate = Arc::clone(candidate);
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

    /// Compares the runs of an event, up to the first difference. These are its own run, and those of the timers that
    /// its flow has set.
    async fn compare(
        &self,
        baseline: &Arc<LoadedGeneration>,
        candidate: &Arc<LoadedGeneration>,
        detail: &EventDetail,
    ) -> Result<Comparison, StoreError> {
        let mut comparison = Comparison::default();
        let event = &detail.event;
        for item in &detail.work_items {
            // An operator has executed this run again. That replay is in the list too, and is compared instead.
            if item.replayed_at.is_some() {
                continue;
            }
            let recording = Recording::load(&self.store, &self.resources, event, item, self.env.now()).await?;
            let Some(mut recording) = recording else { continue };
            // A flow's random values derive from a secret seed. If the real run can still draw more of them, the
            // preview's output could reveal those in advance, so it runs with a seed that is no secret.
            if !Recording::is_seed_spent(item, &detail.work_items) {
                recording.conceal_seed();
            }
            let playback = Playback::load(&self.store, &recording).await?;
            let mut before = self.play(baseline, &recording, &playback, 0, &mut comparison.before).await?;
            let mut after = self.play(candidate, &recording, &playback, 0, &mut comparison.after).await?;
            let step = before.first_different_step(&after);
            // If the past run was cancelled, neither flow may reach an output. How each one stops is no difference.
            let are_cancelled = before.was_stopped() && after.was_stopped();
            if step.is_none() && (before.outcome == after.outcome || are_cancelled) {
                continue;
            }
            // Flows are deterministic, so running them again is a way to report a late step without keeping them all.
            if let Some(step) = step.filter(|step| before.omits(*step) || after.omits(*step)) {
                before = self.play(baseline, &recording, &playback, step, &mut Cost::default()).await?;
                after = self.play(candidate, &recording, &playback, step, &mut Cost::default()).await?;
            }
            comparison.difference = Some(Difference {
                event_id: event.id,
                route: event.route.clone(),
                timer: recording.input.timer.map(|timer| timer.name),
                before: before.into(),
                after: after.into(),
            });
            break;
        }
        Ok(comparison)
    }

    /// Runs a flow for as long as `playback` has responses to its steps, and reports those from number `start` on.
    async fn play(
        &self,
        generation: &Arc<LoadedGeneration>,
        recording: &Recording,
        playback: &Playback<'_>,
        start: usize,
        cost: &mut Cost,
    ) -> Result<Played, StoreError> {
        let RunInput { event, timer, .. } = &recording.input;
        // The events of a route that now sends signals would no longer start a flow.
        let is_signal = |route: &Route| route.path == event.route && route.signal.is_some();
        if timer.is_none() && generation.manifest().routes.iter().any(is_signal) {
            cost.failures += 1;
            let reason = format!("the route `{}` sends signals, and starts no flow", event.route);
            return Ok(Played::from(Err(Failure::new(FailureClass::Host, reason))));
        }
        let started_at = self.env.clock.monotonic();
        let mut run = self.rerun(generation, recording.input.clone());
        let played = playback.play(&mut run, start).await?;
        let time_us = self.env.clock.monotonic().saturating_sub(started_at).as_micros().try_into().unwrap_or(u64::MAX);
        *cost += Cost { fuel: run.fuel(), time_us, failures: played.outcome.is_err().into() };
        Ok(played)
    }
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
