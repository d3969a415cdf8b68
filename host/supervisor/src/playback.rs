//! Answers the steps of a previewed flow from the journal of a past run.
//!
//! Unlike a replay, the flow may make other requests. Each gets the recorded response to the same request or else to the
//! same endpoint, so that a changed body, header or query does not hide the rest of the flow. Of the steps that are
//! outstanding, the one that the past run received first completes first.
//!
//! Memory is about 200 bytes per step, plus [`HELD_BYTES_MAX`] and [`REPORTED_BYTES_MAX`].

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use forebay_api as api;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Step, StepContext, StepOutcome, operation_bytes, outcome_bytes};
use forebay_core::model::pack::GuestLimits;
use forebay_core::model::step::StepRequest;
use forebay_core::model::time::Timestamp;
use forebay_inbound::execute::simulation::{FlowTrace, StepResult};
use forebay_store::{Store, StoreError};
use forebay_wasm::{Outcome, Run, RunOutcome};

use super::Recording;

/// Total size of the outcomes that are kept in memory. Others are read when the flow needs them.
const HELD_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of steps in the report of one flow.
const REPORTED_STEPS_MAX: usize = 32;
/// A report ends with the step that makes its requests reach this size.
const REPORTED_BYTES_MAX: u64 = 256 << 10;

/// An index of the steps of a past run.
pub(super) struct Playback<'a> {
    store: &'a Store,
    run: WorkItemId,
    steps: Vec<RecordedStep>,
}

struct RecordedStep {
    request_digest: [u8; 32],
    endpoint: u64,
    position: Option<u32>,
    finished: Option<(StepResult, Timestamp)>,
    outcome: Option<Box<StepOutcome>>,
}

/// What a flow did during a playback.
pub(super) struct Played {
    /// The digest of each request.
    requests: Vec<[u8; 32]>,
    /// Number of the first step in `reported`.
    start: usize,
    reported: Vec<(StepRequest, Option<StepResult>)>,
    reported_bytes: u64,
    pub(super) outcome: Outcome,
}

impl<'a> Playback<'a> {
    /// Reads the journal of `recording` in pages.
    pub(super) async fn load(store: &'a Store, recording: &Recording) -> Result<Self, StoreError> {
        let (run, count) = (recording.run, recording.step_count as usize);
        let mut endpoints = Vec::with_capacity(count);
        while endpoints.len() < count {
            let page = store.step_summaries(run, endpoints.len() as u32).await?;
            if page.is_empty() {
                break;
            }
            endpoints.extend(page.iter().map(|step| {
                endpoint(
                    &step.target,
                    step.method.as_deref().unwrap_or_default(),
                    step.path.as_deref().unwrap_or_default(),
                )
            }));
        }
        let (mut steps, mut held_bytes) = (Vec::with_capacity(endpoints.len()), 0);
        while steps.len() < endpoints.len() {
            let (_, page) = store.journal_entries(run, &[], steps.len() as u32).await?;
            if page.is_empty() {
                break;
            }
            for (entry, &endpoint) in page.into_iter().zip(&endpoints[steps.len()..]) {
                let finished = entry.finished.as_ref().and_then(|finished| match &finished.outcome {
                    Some(Err(error)) => Some((Err(error.kind), finished.at)),
                    Some(Ok(_)) | None => Some((Ok(finished.status?), finished.at)),
                });
                let outcome = entry.finished.and_then(|finished| finished.outcome);
                held_bytes += outcome.as_ref().map_or(0, memory_bytes);
                let outcome = outcome.filter(|_| held_bytes <= HELD_BYTES_MAX).map(Box::new);
                let (request_digest, position) = (entry.digest, entry.position);
                steps.push(RecordedStep { request_digest, endpoint, position, finished, outcome });
            }
        }
        Ok(Self { store, run, steps })
    }

    /// Drives a run with an empty journal for as long as there are responses. Reports its steps from number `start` on.
    pub(super) async fn play(&self, run: &mut Run, start: usize) -> Result<Played, StoreError> {
        let mut played = Played { start, ..Played::from(Ok(RunOutcome::Unanswered)) };
        let mut unused = Unused::new(&self.steps);
        let mut outstanding = BTreeSet::new();
        // Nothing is sent, so only the messages that are discarded depend on these values.
        let now = Timestamp::from_millis(0);
        let (pack, limits) = (&"preview".parse().expect("the name is valid"), &GuestLimits::DEFAULT);
        let context =
            StepContext { work_item: self.run, pack, limits, expire_at: now, public_url: None, entropy: [0; 32], now };
        loop {
            run.advance(&Vec::<Step>::new()).await;
            while run.cursor.unsent().next().is_some() && !matches!(run.outcome(), Some(Err(_))) {
                let (update, _) = run.cursor.suspension(context);
                run.cursor.confirm(&update);
                for step in update.steps {
                    let digest = step.operation.digest();
                    let Some(request) = step.operation.request().cloned() else { continue };
                    let index = unused.take(&request, digest);
                    let finished = index.and_then(|index| self.steps[index].finished);
                    if let (Some(index), Some((_, at))) = (index, finished) {
                        outstanding.insert((self.steps[index].position.unwrap_or(u32::MAX), at, step.number, index));
                    }
                    played.push(request, digest, finished.map(|(result, _)| result));
                }
            }
            if let Some(outcome) = run.outcome() {
                return Ok(Played { outcome: outcome.clone(), ..played });
            }
            let Some((_, at, number, index)) = outstanding.pop_first() else { return Ok(played) };
            let Some(outcome) = self.outcome(index).await? else {
                let failure = Failure::new(FailureClass::Host, "the journal changed during the preview");
                return Ok(Played { outcome: Err(failure), ..played });
            };
            run.cursor.finish(number, outcome, at);
        }
    }

    async fn outcome(&self, index: usize) -> Result<Option<StepOutcome>, StoreError> {
        if let Some(outcome) = &self.steps[index].outcome {
            return Ok(Some(StepOutcome::clone(outcome)));
        }
        let number = index as u32;
        Ok(self.store.steps(self.run, number..number + 1).await?.pop().and_then(|step| Some(step.finished?.0)))
    }
}

/// The recorded steps that have not answered a request yet.
struct Unused<'a> {
    steps: &'a [RecordedStep],
    by_request: BTreeSet<([u8; 32], usize)>,
    by_endpoint: BTreeSet<(u64, usize)>,
}

impl<'a> Unused<'a> {
    fn new(steps: &'a [RecordedStep]) -> Self {
        Self {
            steps,
            by_request: steps.iter().map(|step| step.request_digest).zip(0..).collect(),
            by_endpoint: steps.iter().map(|step| step.endpoint).zip(0..).collect(),
        }
    }

    /// Removes the first step with the same request or else with the same endpoint, and returns its index.
    fn take(&mut self, request: &StepRequest, digest: [u8; 32]) -> Option<usize> {
        let key = endpoint(request.destination.as_str(), request.method.as_str(), &request.path);
        let index = first(&self.by_request, digest).or_else(|| first(&self.by_endpoint, key))?;
        self.by_request.remove(&(self.steps[index].request_digest, index));
        self.by_endpoint.remove(&(self.steps[index].endpoint, index));
        Some(index)
    }
}

impl Played {
    fn push(&mut self, request: StepRequest, digest: [u8; 32], result: Option<StepResult>) {
        let has_room = self.reported.len() < REPORTED_STEPS_MAX && self.reported_bytes < REPORTED_BYTES_MAX;
        if has_room && self.requests.len() >= self.start {
            self.reported_bytes += operation_bytes(&request.clone().into());
            self.reported.push((request, result));
        }
        self.requests.push(digest);
    }

    /// Returns the number of the first step that differs from that of `other`, or that only one of them has.
    pub(super) fn first_different_step(&self, other: &Self) -> Option<usize> {
        let common = self.requests.iter().zip(&other.requests).take_while(|(own, other)| own == other).count();
        (common < self.requests.len().max(other.requests.len())).then_some(common)
    }

    /// Returns `true` if the flow started this step, but the report leaves it out.
    pub(super) fn omits(&self, number: usize) -> bool {
        (self.start + self.reported.len()..self.requests.len()).contains(&number)
    }
}

impl From<Outcome> for Played {
    fn from(outcome: Outcome) -> Self {
        Self { requests: Vec::new(), start: 0, reported: Vec::new(), reported_bytes: 0, outcome }
    }
}

impl From<Played> for api::Outcome {
    fn from(Played { requests, start, reported, outcome, .. }: Played) -> Self {
        let earlier = start.min(requests.len());
        let later = requests.len() - earlier - reported.len();
        let count = |steps: usize| (steps > 0).then_some(steps as u32);
        let trace = FlowTrace { steps: reported, ..outcome.into() };
        Self { earlier_steps: count(earlier), later_steps: count(later), ..Self::from(&trace) }
    }
}

fn first<K: Ord + Copy>(index: &BTreeSet<(K, usize)>, key: K) -> Option<usize> {
    index.range((key, 0)..=(key, usize::MAX)).next().map(|(_, index)| *index)
}

fn endpoint(destination: &str, method: &str, path: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (destination, method, path.split('?').next()).hash(&mut hasher);
    hasher.finish()
}

fn memory_bytes(outcome: &StepOutcome) -> u64 {
    let error = outcome.as_ref().err().map_or(0, |error| error.message.len());
    outcome_bytes(outcome) + (size_of::<StepOutcome>() + error) as u64
}
