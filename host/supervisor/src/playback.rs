//! Answers the steps of a previewed flow from the journal of a past run, so that `preview` can run new code without
//! calling a provider.
//!
//! A flow's *timer* is a timeout in its own code, with which it awaits other steps. It is recorded as a step only if it
//! fires.
//!
//! The flow may start other steps than the past run did, because its code has changed. Each step gets the recorded
//! outcome of the identical operation, or else of one with the same *target*: the same kind, destination, method and
//! path. A changed body, header, query, key or duration therefore does not hide the rest of the flow.
//!
//! Of the outstanding steps, the one whose outcome the past run received first completes first. A new step that needs
//! no response, such as a sleep, completes once no recorded step can.
//!
//! Memory is about 200 bytes per step, plus [`CACHED_BYTES_MAX`] and [`REPORTED_BYTES_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use forebay_api as api;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{
    Effect, Finished, Reception, Step, StepOutcome, operation_bytes, outcome_bytes, timer_outcome,
};
use forebay_core::model::step::{Operation, Relation, StepError, StepErrorKind, StepKind, StepResponse};
use forebay_core::model::time::Timestamp;
use forebay_executor::{Commit, FlowTrace, Rerun, RunInput, StepResult, TracedStep};
use forebay_store::{Store, StoreError};
use forebay_wasm::{Outcome, RunOutcome};

use super::Recording;

/// Total size of the outcomes that are kept in memory. Others are read when the flow needs them.
const CACHED_BYTES_MAX: u64 = 8 << 20;
/// Maximum number of steps in the report of one flow.
const REPORTED_STEPS_MAX: usize = 32;
/// A report ends with the step that makes its requests reach this size.
const REPORTED_BYTES_MAX: u64 = 256 << 10;

/// The result of a step that its flow has given up, such as a wait that has lost a race, or an aborted request.
const WITHDRAWN: StepResult = StepResult::Error(StepErrorKind::Withdrawn);

/// The position of an outcome that the past run never received. It sorts after all that were received.
const UNRECEIVED: u32 = u32::MAX;

/// An index of the steps of a past run.
pub(super) struct Playback<'a> {
    store: &'a Store,
    run: WorkItemId,
    started_at: Timestamp,
    is_cancelled: bool,
    steps: Vec<RecordedStep>,
    /// When the past run's timers fired. A timer of the previewed flow fires only at these points, since no real time
    /// passes.
    timers: Vec<Arrival>,
}

struct RecordedStep {
    /// The digest of the whole operation.
    digest: [u8; 32],
    /// The hash of its target.
    endpoint: u64,
    /// When and in which order the flow received the outcome, if it did.
    reception: Option<Reception>,
    sent_at: Option<Timestamp>,
    finished: Option<(StepResult, Timestamp)>,
    /// `None` if the step has no outcome, or if that did not fit into [`CACHED_BYTES_MAX`].
    outcome: Option<Box<StepOutcome>>,
}

/// When the outcome of an outstanding step reaches the flow. Outcomes are delivered in the order of these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Arrival {
    /// The place of the outcome among those that the past run received, or [`UNRECEIVED`].
    position: u32,
    at: Timestamp,
    /// The number of the step.
    number: u32,
}

/// How a step that the flow has just started will be answered.
struct Answer {
    /// What the report shows for the step, unless the flow receives an outcome.
    result: Option<StepResult>,
    /// The outcome to deliver later, if there is one.
    pending: Option<(Arrival, Source)>,
}

/// Where the outcome of an outstanding step comes from.
enum Source {
    /// The recorded step with this index.
    Recorded(usize),
    /// The past run had no such step, and the outcome needs no response.
    New(StepOutcome),
    /// The flow's timer fires, if it has one.
    Timer,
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
    /// Whether the run ends as cancelled, like the past one.
    is_cancelled: bool,
}

impl<'a> Playback<'a> {
    /// Reads the journal of `recording` in pages.
    pub(super) async fn load(store: &'a Store, recording: &Recording) -> Result<Self, StoreError> {
        let RunInput { id: run, was_cancelled: is_cancelled, began_at, .. } = recording.input;
        let count = recording.step_count as usize;
        let mut endpoints = Vec::with_capacity(count);
        while endpoints.len() < count {
            let page = store.journals().step_summaries(run, endpoints.len() as u32).await?;
            if page.is_empty() {
                break;
            }
            endpoints.extend(
                page.iter()
                    .map(|step| endpoint(step.kind, &step.target, step.method.as_deref().zip(step.path.as_deref()))),
            );
        }
        let mut steps = Vec::with_capacity(endpoints.len());
        let mut timers = Vec::new();
        let mut cached_bytes = 0;
        while steps.len() < endpoints.len() {
            let (_, page) = store.journals().entries(run, &[], steps.len() as u32).await?;
            if page.is_empty() {
                break;
            }
            for (entry, &endpoint) in page.into_iter().zip(&endpoints[steps.len()..]) {
                let reception = entry.reception;
                if let (StepKind::Timer, Some(Reception { position, at, .. })) = (entry.kind, reception) {
                    timers.push(Arrival { position, at, number: entry.number });
                }
                // A forced cancellation ends a run without telling its flow. Outcomes that the flow had not received by
                // then were never seen, so the previewed flow must not get them either.
                let end = if recording.was_forced && reception.is_none() { None } else { entry.finished };
                let finished = end.as_ref().and_then(|end| {
                    let result = end.outcome.as_ref().map(StepResult::from).or(end.status.map(StepResult::Status))?;
                    Some((result, reception.map_or(end.at, |reception| reception.at)))
                });
                let sent_at = end.as_ref().and_then(|end| end.sent_at);
                let outcome = end.and_then(|end| end.outcome);
                cached_bytes += outcome.as_ref().map_or(0, memory_bytes);
                let outcome = if cached_bytes <= CACHED_BYTES_MAX { outcome.map(Box::new) } else { None };
                steps.push(RecordedStep { digest: entry.digest, endpoint, reception, sent_at, finished, outcome });
            }
        }
        let started_at = began_at.unwrap_or(recording.started_at);
        Ok(Self { store, run, started_at, is_cancelled, steps, timers })
    }

    /// Drives a run with an empty journal for as long as there are outcomes. Reports its steps from number `start` on.
    pub(super) async fn play(&self, run: &mut Rerun, start: usize) -> Result<Played, StoreError> {
        let mut played = Played { start, ..Played::from(Ok(RunOutcome::Unanswered)) };
        let mut unused = Unused::new(&self.steps);
        let mut outstanding = BTreeMap::from_iter(self.timers.iter().map(|arrival| (*arrival, Source::Timer)));
        let mut withdrawn = BTreeSet::new();
        let mut now = self.started_at;
        // The guest stays in memory, so nothing needs its steps again.
        let journal = Vec::<Step>::new();
        played.outcome = loop {
            run.advance(&journal, now).await;
            // Only the last response to a request is recorded, so a retry would have no answer.
            if let retry @ Ok(RunOutcome::RetryStep { .. }) = run.outcome() {
                break retry;
            }
            // This stores nothing. It passes each new step to the closure, whose `true` keeps the step outstanding
            // until `run.finish` is called below.
            let commit = run.commit(&journal, now, |step, _| {
                let digest = step.operation.digest();
                let Answer { result, pending } = self.answer(step, unused.take(&step.operation, digest));
                played.push(step.operation.clone(), digest, result);
                outstanding.extend(pending);
                true
            });
            let Commit { update, ending, .. } = commit.await;
            if ending.is_some() || matches!(run.outcome(), Err(_) | Ok(RunOutcome::Cancelled { .. })) {
                break run.outcome();
            }
            let mut can_continue = update.can_continue;
            // Effects are what the store would do in this commit. Only giving up a step matters here, because its
            // outcome must no longer be delivered. An aborted request also ends at once, so the flow can go on.
            for effect in update.effects {
                let (Effect::Withdraw(number) | Effect::Abort(number)) = effect else { continue };
                withdrawn.insert(number);
                if effect == Effect::Abort(number) {
                    played.set_result(number, WITHDRAWN);
                    run.finish(number, Finished::new(Err(StepError::aborted(0)), now), None);
                    can_continue = true;
                }
            }
            if can_continue {
                continue;
            }
            // The flow is waiting, so it gets the next outcome. Without one, the playback ends here.
            let Some((Arrival { at, number, .. }, source)) = outstanding.pop_first() else { break run.outcome() };
            let (outcome, sent_at, reception) = match source {
                Source::Timer => {
                    now = now.max(at);
                    run.fire_timer(at).await;
                    continue;
                }
                _ if withdrawn.remove(&number) => continue,
                Source::Recorded(index) => {
                    let RecordedStep { sent_at, reception, .. } = self.steps[index];
                    (self.outcome(index).await?, sent_at, reception)
                }
                Source::New(outcome) => (Some(outcome), None, None),
            };
            let Some(outcome) = outcome else {
                break Err(Failure::new(FailureClass::Host, "the journal changed during the preview"));
            };
            played.set_result(number, StepResult::from(&outcome));
            now = now.max(at);
            run.finish(number, Finished { sent_at, ..Finished::new(outcome, at) }, reception);
        };
        Ok(Played { is_cancelled: self.is_cancelled && played.outcome.is_ok(), ..played })
    }

    /// Decides how to answer `step`. `recorded` is the index of the past run's step that matches it.
    fn answer(&self, step: &Step, recorded: Option<usize>) -> Answer {
        // A step already has a result if the host has decided it by itself.
        let own = step.finished.as_ref().map(|(outcome, _)| StepResult::from(outcome));
        // The flow does not wait for a timer that has fired, or for a request that it has aborted.
        if step.operation.kind() == StepKind::Timer || own == Some(WITHDRAWN) {
            return Answer { result: own, pending: None };
        }
        // The host refuses a request to a URL that the previewed pack's manifest does not allow. That refusal stands
        // even if the past run got a response.
        let is_refused = step.operation.request().is_some() && own.is_some();
        if let Some(index) = recorded {
            let recorded_result = self.steps[index].finished.map(|(result, _)| result);
            if !is_refused || recorded_result == own {
                return self.recorded_answer(step.number, index);
            }
        }
        let Some((outcome, at)) = step.finished.clone().or_else(|| unrecorded_outcome(step)) else {
            return Answer { result: None, pending: None };
        };
        // A new sleep is reported as withdrawn if the flow ends without waiting for it.
        let result = if step.operation.kind() == StepKind::Sleep { WITHDRAWN } else { StepResult::from(&outcome) };
        let arrival = Arrival { position: UNRECEIVED, at, number: step.number };
        Answer { result: Some(result), pending: Some((arrival, Source::New(outcome))) }
    }

    /// Answers the flow's step `number` with the outcome of the recorded step `index`.
    fn recorded_answer(&self, number: u32, index: usize) -> Answer {
        let RecordedStep { reception, finished, .. } = self.steps[index];
        let Some((result, at)) = finished else { return Answer { result: None, pending: None } };
        if result == WITHDRAWN {
            return Answer { result: Some(result), pending: None };
        }
        let position = reception.map_or(UNRECEIVED, |reception| reception.position);
        Answer { result: Some(result), pending: Some((Arrival { position, at, number }, Source::Recorded(index))) }
    }

    /// Returns the outcome of a recorded step, from memory or else from the store.
    async fn outcome(&self, index: usize) -> Result<Option<StepOutcome>, StoreError> {
        if let Some(outcome) = &self.steps[index].outcome {
            return Ok(Some(StepOutcome::clone(outcome)));
        }
        let number = index as u32;
        let step = self.store.journals().steps(self.run, number..number + 1).await?.pop();
        let Some(Step { finished: Some((outcome, _)), .. }) = step else { return Ok(None) };
        Ok(Some(outcome))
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

    /// Removes the first step with the same operation or else with the same target, and returns its index.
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

    fn set_result(&mut self, number: u32, result: StepResult) {
        if let Some(step) = (number as usize).checked_sub(self.start).and_then(|index| self.reported.get_mut(index)) {
            step.result = Some(result);
        }
    }

    /// Returns the number of the first step that differs from that of `other`, or that only one of them has.
    pub(super) fn first_different_step(&self, other: &Self) -> Option<usize> {
        let common = self.digests.iter().zip(&other.digests).take_while(|(own, other)| own == other).count();
        (common < self.digests.len().max(other.digests.len())).then_some(common)
    }

    /// Returns `true` if the flow has stopped without an output, because the past run was cancelled.
    pub(super) fn was_stopped(&self) -> bool {
        self.is_cancelled && matches!(self.outcome, Ok(RunOutcome::Unanswered | RunOutcome::Cancelled { .. }))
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
///
/// A *detached* child is a run that the flow starts without waiting for it, so its outcome is only the child's ID.
fn unrecorded_outcome(step: &Step) -> Option<(StepOutcome, Timestamp)> {
    match (&step.operation, step.child()) {
        (Operation::Sleep(due), _) => Some((timer_outcome(StepKind::Sleep), due.at(step.started_at))),
        (Operation::Child(child), Some(id)) if child.relation == Relation::Detached => {
            Some((Ok(StepResponse::ok(id.to_string())), step.started_at))
        }
        _ => None,
    }
}

/// Returns the lowest step index that is stored under `key`.
fn first<K: Ord + Copy>(index: &BTreeSet<(K, usize)>, key: K) -> Option<usize> {
    index.range((key, 0)..=(key, usize::MAX)).next().map(|(_, index)| *index)
}

/// Hashes the target of a step, which ignores the query. `request` is the method and the path of a step that is a
/// request.
fn endpoint(kind: StepKind, target: &str, request: Option<(&str, &str)>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (kind.as_str(), target, request.map(|(method, path)| (method, path.split('?').next()))).hash(&mut hasher);
    hasher.finish()
}

fn memory_bytes(outcome: &StepOutcome) -> u64 {
    let error = outcome.as_ref().err().map_or(0, |error| error.message.len());
    outcome_bytes(outcome) + (size_of::<StepOutcome>() + error) as u64
}
