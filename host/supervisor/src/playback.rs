//! Answers the steps of a previewed flow from the journal of a past run.
//!
//! Unlike a replay, the flow may start other steps. Each gets the recorded outcome of the same operation or else of one
//! with the same endpoint, so that a changed body, header, query, key or duration does not hide the rest of the flow. Of the
//! steps that are outstanding, the one that the past run received first completes first. A new step that needs nobody's
//! answer, such as a sleep, completes once no recorded one can.
//!
//! Memory is about 200 bytes per step, plus [`HELD_BYTES_MAX`] and [`REPORTED_BYTES_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use forebay_api as api;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Step, StepContext, StepOutcome, operation_bytes, outcome_bytes, timer_outcome};
use forebay_core::model::pack::Manifest;
use forebay_core::model::step::{Operation, StepErrorKind, StepKind, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_core::model::url_mapping::BaseUrls;
use forebay_inbound::execute::{FlowTrace, StepResult, TracedStep};
use forebay_store::{Store, StoreError};
use forebay_wasm::{Outcome, Run, RunOutcome};

use super::Recording;

/// Total size of the outcomes that are kept in memory. Others are read when the flow needs them.
const HELD_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of steps in the report of one flow.
const REPORTED_STEPS_MAX: usize = 32;
/// A report ends with the step that makes its requests reach this size.
const REPORTED_BYTES_MAX: u64 = 256 << 10;

/// The beginning of the callback URLs that the past run did not have.
const PUBLIC_URL: &str = "https://forebay.test";

/// An index of the steps of a past run.
pub(super) struct Playback<'a> {
    store: &'a Store,
    run: WorkItemId,
    started_at: Timestamp,
    is_cancelled: bool,
    steps: Vec<RecordedStep>,
}

struct RecordedStep {
    digest: [u8; 32],
    endpoint: u64,
    position: Option<u32>,
    finished: Option<(StepResult, Timestamp)>,
    outcome: Option<Box<StepOutcome>>,
}

/// Where the outcome of an outstanding step comes from.
enum Source {
    /// The recorded step with this index.
    Recorded(usize),
    New(StepOutcome),
}

/// What a flow did during a playback.
pub(super) struct Played {
    /// The digest of each step.
    digests: Vec<[u8; 32]>,
    /// Number of the first step in `reported`.
    start: usize,
    reported: Vec<TracedStep>,
    reported_bytes: u64,
    pub(super) outcome: Outcome,
    /// Whether the flow has stopped because the past run was cancelled.
    pub(super) is_cancelled: bool,
}

impl<'a> Playback<'a> {
    /// Reads the journal of `recording` in pages.
    pub(super) async fn load(store: &'a Store, recording: &Recording) -> Result<Self, StoreError> {
        let run = recording.run;
        let count = recording.step_count as usize;
        let mut endpoints = Vec::with_capacity(count);
        while endpoints.len() < count {
            let page = store.step_summaries(run, endpoints.len() as u32).await?;
            if page.is_empty() {
                break;
            }
            endpoints.extend(
                page.iter()
                    .map(|step| endpoint(step.kind, &step.target, step.method.as_deref().zip(step.path.as_deref()))),
            );
        }
        let mut steps = Vec::with_capacity(endpoints.len());
        let mut held_bytes = 0;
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
                // A run that was cancelled by force must stop where it did.
                let finished = finished.filter(|_| entry.position.is_some() || !recording.is_cancelled);
                let outcome = entry.finished.and_then(|finished| finished.outcome);
                held_bytes += outcome.as_ref().map_or(0, memory_bytes);
                let outcome = outcome.filter(|_| held_bytes <= HELD_BYTES_MAX).map(Box::new);
                steps.push(RecordedStep {
                    digest: entry.digest,
                    endpoint,
                    position: entry.position,
                    finished,
                    outcome,
                });
            }
        }
        let started_at = recording.timer.as_ref().map_or(recording.event.received_at, |timer| timer.due_at);
        Ok(Self { store, run, started_at, is_cancelled: recording.is_cancelled, steps })
    }

    /// Drives a run with an empty journal for as long as there are outcomes. Reports its steps from number `start` on.
    pub(super) async fn play(
        &self,
        run: &mut Run,
        manifest: &Manifest,
        base_urls: &BaseUrls,
        start: usize,
    ) -> Result<Played, StoreError> {
        let mut played = Played { start, ..Played::from(Ok(RunOutcome::Unanswered)) };
        let mut unused = Unused::new(&self.steps);
        let mut outstanding = BTreeMap::new();
        let mut context =
            StepContext { base_urls, ..StepContext::unstored(self.run, manifest, Some(PUBLIC_URL), self.started_at) };
        played.outcome = loop {
            run.advance(&Vec::<Step>::new()).await;
            while run.cursor.unsent().next().is_some() && !matches!(run.outcome(), Some(Err(_))) {
                let (mut update, _) = run.cursor.suspension(context);
                let immediate = Vec::from_iter(update.steps.iter_mut().map(|step| step.finished.take()));
                run.cursor.confirm(&update);
                for (step, immediate) in update.steps.into_iter().zip(immediate) {
                    let digest = step.operation.digest();
                    // A URL that this manifest does not cover is refused, even if the past run got a response.
                    let is_refused = step.operation.request().is_some() && immediate.is_some();
                    let is_comparable = |index: &usize| {
                        !is_refused || matches!(self.steps[*index].finished, Some((Err(StepErrorKind::Refused), _)))
                    };
                    let result = match unused.take(&step.operation, digest).filter(is_comparable) {
                        Some(index) => {
                            let RecordedStep { position, finished, .. } = self.steps[index];
                            let arrival = finished.filter(|(result, _)| *result != Err(StepErrorKind::Withdrawn));
                            let key = arrival.map(|(_, at)| (position.unwrap_or(u32::MAX), at, step.number));
                            outstanding.extend(key.map(|key| (key, Source::Recorded(index))));
                            finished.map(|(result, _)| result)
                        }
                        None => immediate.or_else(|| unrecorded_outcome(&step)).map(|(outcome, at)| {
                            let result = outcome.as_ref().map(|response| response.status).map_err(|error| error.kind);
                            outstanding.insert((u32::MAX, at, step.number), Source::New(outcome));
                            result
                        }),
                    };
                    played.push(step.operation, digest, result);
                }
            }
            if let Some(outcome) = run.outcome() {
                break outcome.clone();
            }
            let Some(((_, at, number), source)) = outstanding.pop_first() else { break Ok(RunOutcome::Unanswered) };
            let outcome = match source {
                Source::Recorded(index) => self.outcome(index).await?,
                Source::New(outcome) => Some(outcome),
            };
            let Some(outcome) = outcome else {
                break Err(Failure::new(FailureClass::Host, "the journal changed during the preview"));
            };
            context.now = context.now.max(at);
            run.cursor.finish(number, outcome, at);
        };
        let has_stopped = matches!(played.outcome, Ok(RunOutcome::Unanswered | RunOutcome::Cancelled { .. }));
        Ok(Played { is_cancelled: self.is_cancelled && has_stopped, ..played })
    }

    async fn outcome(&self, index: usize) -> Result<Option<StepOutcome>, StoreError> {
        if let Some(outcome) = &self.steps[index].outcome {
            return Ok(Some(StepOutcome::clone(outcome)));
        }
        let number = index as u32;
        Ok(self.store.steps(self.run, number..number + 1).await?.pop().and_then(|step| Some(step.finished?.0)))
    }
}

/// The recorded steps that have not been matched yet.
struct Unused<'a> {
    steps: &'a [RecordedStep],
    by_digest: BTreeSet<([u8; 32], usize)>,
    by_endpoint: BTreeSet<(u64, usize)>,
}

impl<'a> Unused<'a> {
    fn new(steps: &'a [RecordedStep]) -> Self {
        Self {
            steps,
            by_digest: steps.iter().map(|step| step.digest).zip(0..).collect(),
            by_endpoint: steps.iter().map(|step| step.endpoint).zip(0..).collect(),
        }
    }

    /// Removes the first step with the same operation or else with the same endpoint, and returns its index.
    fn take(&mut self, operation: &Operation, digest: [u8; 32]) -> Option<usize> {
        let request = operation.request().map(|request| (request.method.as_str(), request.path.as_str()));
        let key = endpoint(operation.kind(), operation.target(), request);
        let index = first(&self.by_digest, digest).or_else(|| first(&self.by_endpoint, key))?;
        self.by_digest.remove(&(self.steps[index].digest, index));
        self.by_endpoint.remove(&(self.steps[index].endpoint, index));
        Some(index)
    }
}

impl Played {
    fn push(&mut self, operation: Operation, digest: [u8; 32], result: Option<StepResult>) {
        let has_room = self.reported.len() < REPORTED_STEPS_MAX && self.reported_bytes < REPORTED_BYTES_MAX;
        if has_room && self.digests.len() >= self.start {
            self.reported_bytes += operation_bytes(&operation);
            self.reported.push(TracedStep::new(operation, result));
        }
        self.digests.push(digest);
    }

    /// Returns the number of the first step that differs from that of `other`, or that only one of them has.
    pub(super) fn first_different_step(&self, other: &Self) -> Option<usize> {
        let common = self.digests.iter().zip(&other.digests).take_while(|(own, other)| own == other).count();
        (common < self.digests.len().max(other.digests.len())).then_some(common)
    }

    /// Returns `true` if the flow started this step, but the report leaves it out.
    pub(super) fn omits(&self, number: usize) -> bool {
        (self.start + self.reported.len()..self.digests.len()).contains(&number)
    }
}

impl From<Outcome> for Played {
    fn from(outcome: Outcome) -> Self {
        Self { digests: Vec::new(), start: 0, reported: Vec::new(), reported_bytes: 0, outcome, is_cancelled: false }
    }
}

impl From<Played> for api::Outcome {
    fn from(Played { digests, start, reported, outcome, is_cancelled, .. }: Played) -> Self {
        let earlier = start.min(digests.len());
        let later = digests.len() - earlier - reported.len();
        let count = |steps: usize| (steps > 0).then_some(steps as u32);
        let trace = FlowTrace { steps: reported, is_cancelled, ..outcome.into() };
        Self { earlier_steps: count(earlier), later_steps: count(later), ..Self::from(&trace) }
    }
}

/// Returns the outcome of a sleep or of a detached child that the past run did not have, and its time.
fn unrecorded_outcome(step: &Step) -> Option<(StepOutcome, Timestamp)> {
    match (&step.operation, step.child()) {
        (Operation::Sleep(due), _) => Some((timer_outcome(StepKind::Sleep), due.at(step.started_at))),
        (Operation::Child(child), Some(id)) if !child.is_awaited => {
            Some((Ok(StepResponse::ok(id.to_string())), step.started_at))
        }
        _ => None,
    }
}

fn first<K: Ord + Copy>(index: &BTreeSet<(K, usize)>, key: K) -> Option<usize> {
    index.range((key, 0)..=(key, usize::MAX)).next().map(|(_, index)| *index)
}

/// `request` is the method and the path of a step that is a request.
fn endpoint(kind: StepKind, target: &str, request: Option<(&str, &str)>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (kind.as_str(), target, request.map(|(method, path)| (method, path.split('?').next()))).hash(&mut hasher);
    hasher.finish()
}

fn memory_bytes(outcome: &StepOutcome) -> u64 {
    let error = outcome.as_ref().err().map_or(0, |error| error.message.len());
    outcome_bytes(outcome) + (size_of::<StepOutcome>() + error) as u64
}
