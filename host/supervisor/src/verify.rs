//! Verifies determinism by repeating completed runs on their original generation, and comparing each output with the
//! recorded digest. The flow must start exactly the recorded steps, and gets their recorded outcomes, so nothing is
//! sent.
//!
//! A run that cannot be compared is reported as unknown, with the reason. It never counts as a match.

use std::sync::Arc;

use forebay_api::{Execution, RunComparison, RunStatus, Verification, VerifiedRun, hex};
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::work_item::WorkState;
use forebay_executor::{FlowTrace, StoredJournal};
use forebay_platform::env;
use forebay_store::{EventDetail, StoreError};
use forebay_wasm::{LoadedGeneration, RunOutcome};

use super::Recording;
use super::dry_run::{DryRunner, GenerationCache, RecentEvents, TIMEOUT, is_inconclusive};
use super::error::RolloutError;
use super::rollout::UploadPermit;

/// Maximum number of runs reported in detail. The rest are only counted.
const REPORTED_RUNS_MAX: usize = 100;

/// Why a run cannot be compared with its recorded output.
#[derive(Debug, thiserror::Error)]
enum Unverifiable {
    #[error("the run's status is `{0}`: only successful runs have an output")]
    NotDone(RunStatus),
    #[error("the run was cancelled before its flow returned an output")]
    Cancelled,
    /// The flow never ran: another run took the event's place, or an external program that the pack is replacing has
    /// processed it.
    #[error("no output digest was recorded: the event was superseded, collected or skipped, or a legacy worker ran it")]
    NoDigest,
    /// The data that the host fetched for the flow before it began was not kept, so the flow cannot get the same input.
    #[error("the run's {count} reads were too large to record ({bytes} bytes)")]
    ReadsTooLarge { count: u32, bytes: u64 },
    /// The run's generation could not be loaded.
    #[error(transparent)]
    Generation(#[from] RolloutError),
    #[error("the host panicked during the re-run")]
    Panicked,
}

impl DryRunner {
    /// Verifies all runs of an event. Returns `None` if the event does not exist.
    ///
    /// # Errors
    ///
    /// [`RolloutError::Store`] if the event or the inputs of a run cannot be read. A run that differs is not an error.
    pub async fn verify_event(&self, id: EventId) -> Result<Option<Verification>, RolloutError> {
        let Some(detail) = self.store.queries().event(id).await? else { return Ok(None) };
        let mut verification = Verification::default();
        for run in self.verify_detail(detail, &mut GenerationCache::new(self)).await? {
            count(&mut verification, run, true);
        }
        Ok(Some(verification))
    }

    /// Verifies the runs of the `last` most recent events, optionally filtered by pack. The permit lets only one such
    /// expensive operation run at a time.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::verify_event`]. Running out of time is reported in the result instead.
    pub async fn verify_last(
        &self,
        pack: Option<PackName>,
        last: u32,
        _permit: &UploadPermit,
    ) -> Result<Verification, RolloutError> {
        let mut events = RecentEvents::new(self, pack, last);
        let mut cache = GenerationCache::new(self);
        let mut verification = Verification::default();
        while let Some(page) = events.next_page().await? {
            for detail in page {
                if events.timed_out() {
                    break;
                }
                for run in self.verify_detail(detail, &mut cache).await? {
                    count(&mut verification, run, false);
                }
            }
        }
        Ok(Verification { timed_out: events.timed_out(), ..verification })
    }

    async fn verify_detail(
        &self,
        detail: EventDetail,
        cache: &mut GenerationCache<'_>,
    ) -> Result<Vec<VerifiedRun>, StoreError> {
        if detail.signal.is_some() {
            return Ok(Vec::new());
        }
        let mut runs = Vec::new();
        for item in &detail.work_items {
            let Some(recording) =
                Recording::load(&self.store, &self.resources, &detail.event, item, self.env.now()).await?
            else {
                continue;
            };
            let result = match self.verify_run(item, recording, cache).await {
                Ok(comparison) => comparison,
                Err(reason) => RunComparison::Unknown { reason: reason.to_string() },
            };
            runs.push(VerifiedRun { event_id: item.event_id, run_id: item.id, generation: item.generation, result });
        }
        Ok(runs)
    }

    async fn verify_run(
        &self,
        item: &Execution,
        recording: Recording,
        cache: &mut GenerationCache<'_>,
    ) -> Result<RunComparison, Unverifiable> {
        let recorded = recorded_digest(item, &recording)?;
        let flow = cache.get((item.pack.clone(), item.generation)).await?;
        let runner = self.clone();
        // Guests may be CPU-bound, so each run is spawned on their dedicated runtime.
        let task =
            env::spawn_on(
                &self.guest_runtime,
                "verify",
                async move { runner.verify(&flow, recording, recorded).await },
            );
        task.await.map_err(|_| Unverifiable::Panicked)
    }

    /// Runs `flow` on the recorded steps, and compares the digest of its output with the `recorded` one.
    async fn verify(&self, flow: &Arc<LoadedGeneration>, recording: Recording, recorded: String) -> RunComparison {
        let journal = StoredJournal::new(self.store.clone(), recording.input.id);
        // This head makes the flow fail if it starts any other step than the recorded ones.
        let head = recording.own_head();
        let mut run = self.rerun(flow, recording.input).with_journal(head);
        if tokio::time::timeout(TIMEOUT, run.advance(&journal, recording.started_at)).await.is_err() {
            return RunComparison::Unknown { reason: format!("the re-run took more than {} s", TIMEOUT.as_secs()) };
        }
        let outcome = run.outcome();
        if let Some(failure) = outcome.as_ref().err().filter(|failure| is_inconclusive(failure.class)) {
            return RunComparison::Unknown { reason: format!("the re-run did not complete: {failure}") };
        }
        let actual = outcome.as_ref().ok().and_then(RunOutcome::digest).map(hex);
        if actual.as_ref() == Some(&recorded) {
            return RunComparison::Same;
        }
        RunComparison::Differs {
            recorded_sha256: recorded,
            actual_sha256: actual,
            actual: Box::new((&FlowTrace::from(outcome)).into()),
        }
    }
}

/// Returns the recorded output digest, or the reason why the run cannot be verified.
fn recorded_digest(item: &Execution, recording: &Recording) -> Result<String, Unverifiable> {
    if item.state != WorkState::Done {
        return Err(Unverifiable::NotDone(item.status));
    }
    let recorded = item.output_sha256.clone();
    // A cancelled run whose flow has returned no output has either no digest or that of an empty record.
    let lacks_output = recorded.as_ref().is_none_or(|digest| *digest == hex(RunRecord::empty().output_digest));
    if lacks_output && item.status == RunStatus::Cancelled {
        return Err(Unverifiable::Cancelled);
    }
    let recorded = recorded.ok_or(Unverifiable::NoDigest)?;
    match recording.input.reads {
        RecordedReads::Retained(_) => Ok(recorded),
        RecordedReads::TooLarge { count, bytes } => Err(Unverifiable::ReadsTooLarge { count, bytes }),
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
