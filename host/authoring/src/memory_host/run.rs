//! Executes one run of a [`MemoryHost`], and keeps its journal.
//!
//! The guest executes until it ends or waits for a step. While it waits, it is either *parked* in memory or *evicted*.
//! Each run that ends gets one more journal replay, to check that its flow is deterministic.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use forebay_core::model::cancellation::Cancellation;
use forebay_core::model::failure::{Failure, FailureClass};
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Finished, JournalUpdate, Reception, Step, StepEntry};
use forebay_core::model::lineage::Lineage;
use forebay_core::model::message::NewMessage;
use forebay_core::model::names::RouteName;
use forebay_core::model::progress::Progress;
use forebay_core::model::run_feed::Emitted;
use forebay_core::model::run_log::LogSegment;
use forebay_core::model::signal::CALLBACK_SIGNAL;
use forebay_core::model::source_rules::SourceRules;
use forebay_core::model::step::Operation;
use forebay_core::model::tags::Tags;
use forebay_core::model::time::Timestamp;
use forebay_wasm::{JournalSource, Outcome, RunOutcome};
use futures_util::future::BoxFuture;

use super::effects::find_stub;
use super::{MemoryHost, OrderingLane, RunIndex, RunReport, StepKey};
use forebay_executor::{Commit, Ending, FlowTrace, Rerun, TracedStep};

/// One execution of a run, with what a real host would store about it.
pub(crate) struct HostedRun {
    pub(crate) rerun: Rerun,
    /// Whether its batch reads call the pack's readers, because the test has not supplied their results.
    pub(super) calls_readers: bool,
    /// The queues in which it must be first before it can begin.
    pub(super) lanes: Vec<OrderingLane>,
    pub(crate) has_begun: bool,
    /// Its `collect` and `when_running`, until it begins.
    pub(super) rules: SourceRules,
    /// Whether it is the run of a named timer that was cancelled or replaced before the run began.
    pub(super) is_obsolete: bool,
    pub(crate) journal: Vec<Step>,
    pub(crate) family: Family,
    created_at: Timestamp,
    /// The numbers of its steps in the order of sending, which includes each retry that the flow requests.
    sent: Vec<u32>,
    /// The steps that such retries have replaced in the journal.
    retried: BTreeMap<u32, VecDeque<Step>>,
    /// Time at which its timer may have run out.
    pub(super) wake_at: Option<Timestamp>,
    /// In a playback, the time at which that timer has fired, until the guest has received that.
    pub(super) fired_at: Option<Timestamp>,
    /// What it has logged, by segment. A segment that a journal replay repeats replaces its lines, as in the store.
    pub(crate) log: BTreeMap<u32, LogSegment>,
    pub(crate) tags: Tags,
    /// The progress that its flow has reported last, or else that of its predecessor.
    pub(crate) progress: Option<Progress>,
    /// The values that its flow has emitted.
    pub(crate) emitted: Vec<Emitted>,
    /// For each wait that has received a signal, that signal's time of arrival and sequence number.
    pub(super) arrivals: Arrivals,
    /// Its outstanding requests that are not in flight. Its timer stands still while there are any.
    pub(super) postponed: BTreeSet<u32>,
    /// The postponed requests for which the test has no response.
    pub(super) unstubbed: BTreeSet<u32>,
    /// Set once it has ended.
    pub(crate) outcome: Option<Outcome>,
    pub(crate) replay_difference: Option<String>,
}

type Arrivals = BTreeMap<u32, (Timestamp, i64)>;

/// A run's steps, with the arrivals by which a journal replay delivers its signals in order.
struct Journal<'a> {
    steps: &'a Vec<Step>,
    arrivals: &'a Arrivals,
}

impl JournalSource for Journal<'_> {
    fn page(&self, start: u32) -> BoxFuture<'_, Result<Vec<StepEntry>, Failure>> {
        Box::pin(async move {
            let mut page = self.steps.page(start).await?;
            for entry in &mut page {
                if let Some(finished) = &mut entry.finished {
                    finished.signal = self.arrivals.get(&entry.number).copied();
                }
            }
            Ok(page)
        })
    }

    fn step(&self, number: u32) -> BoxFuture<'_, Result<Option<Step>, Failure>> {
        self.steps.step(number)
    }

    fn sent_at(&self, numbers: Vec<u32>) -> BoxFuture<'_, Result<Timestamp, Failure>> {
        self.steps.sent_at(numbers)
    }
}

/// How a run is related to others.
pub(crate) struct Family {
    /// The ID of the first run of its chain.
    pub(crate) chain: WorkItemId,
    /// The route or flow with which its chain began.
    pub(super) flow: RouteName,
    /// The chains from which it descends.
    pub(super) ancestors: Vec<WorkItemId>,
    /// What it knows of its ancestors, by which a child that is too deep or would deadlock is refused.
    pub(super) lineage: Lineage,
    /// The run whose `size` counts this one: the nearest ancestor that is not a child, or the run itself.
    pub(super) root: RunIndex,
    /// The number of descendants, if this is the root.
    pub(super) size: u32,
    /// The first run of the whole family. Unlike `root`, a successor inherits it, so the limit on unfinished
    /// descendants applies across a chain.
    pub(super) first: RunIndex,
    /// Whether it is a child, or the successor of one.
    pub(crate) is_descendant: bool,
    /// The step that waits for this run.
    pub(super) caller: Option<StepKey>,
    /// The run that this one has continued as.
    pub(crate) successor: Option<RunIndex>,
    /// The children by the number of their step. A stubbed step has none.
    pub(crate) children: BTreeMap<u32, RunIndex>,
    /// The runs of the timers that it has set.
    pub(super) timer_runs: Vec<RunIndex>,
}

impl HostedRun {
    pub(super) fn new(
        index: RunIndex,
        rerun: Rerun,
        calls_readers: bool,
        lanes: Vec<OrderingLane>,
        now: Timestamp,
    ) -> Self {
        let chain = rerun.input.id;
        let flow = rerun.input.event.route.clone();
        Self {
            log: BTreeMap::new(),
            tags: Tags::default(),
            progress: None,
            emitted: Vec::new(),
            arrivals: Arrivals::new(),
            rerun,
            calls_readers,
            lanes,
            is_obsolete: false,
            has_begun: false,
            rules: SourceRules::NONE,
            journal: Vec::new(),
            family: Family {
                chain,
                flow,
                ancestors: Vec::new(),
                lineage: Lineage::root(chain),
                root: index,
                size: 0,
                first: index,
                is_descendant: false,
                caller: None,
                successor: None,
                children: BTreeMap::new(),
                timer_runs: Vec::new(),
            },
            created_at: now,
            sent: Vec::new(),
            retried: BTreeMap::new(),
            wake_at: None,
            fired_at: None,
            postponed: BTreeSet::new(),
            unstubbed: BTreeSet::new(),
            outcome: None,
            replay_difference: None,
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.outcome.is_some()
    }

    /// Records the end of a step. Returns `false` if it has already ended.
    pub(super) fn finish(&mut self, number: u32, finished: Finished, reception: Option<Reception>) -> bool {
        // When a flow retries a request, later steps may be deleted from the journal, so this one may no longer exist.
        let Some(step) = self.journal.get_mut(number as usize).filter(|step| step.finished.is_none()) else {
            return false;
        };
        step.finished = finished.outcome.clone().map(|outcome| (outcome, finished.at));
        step.sent_at = finished.sent_at;
        step.reception = reception;
        self.postponed.remove(&number);
        self.unstubbed.remove(&number);
        self.rerun.finish(number, Finished { signal: self.arrivals.get(&number).copied(), ..finished }, reception);
        true
    }

    /// Applies a commit to the journal. The steps that it replaces are kept for the report.
    pub(super) fn apply(&mut self, update: &JournalUpdate) {
        for undone in self.journal.iter().skip(update.truncate.unwrap_or(u32::MAX) as usize) {
            self.retried.entry(undone.number).or_default().push_back(undone.clone());
        }
        for Step { number, .. } in &update.steps {
            self.sent.push(*number);
            if let Some(replaced) = self.journal.get(*number as usize) {
                self.retried.entry(*number).or_default().push_back(replaced.clone());
            }
        }
        update.apply(&mut self.journal);
    }

    /// Performs a journal replay of a flow that has ended, and notes if the outcome differs.
    async fn check_replay(&mut self, now: Timestamp) {
        if self.journal.is_empty() {
            return;
        }
        let Some((original, replayed)) = self.rerun.replay(self.journal.clone(), now).await else { return };
        let timed_out =
            |outcome: &Outcome| outcome.as_ref().is_err_and(|failure| failure.class == FailureClass::Deadline);
        // A deadline depends on the speed of the machine, so missing it says nothing about determinism.
        if replayed == original || timed_out(&original) || timed_out(&replayed) {
            return;
        }
        let actual = match replayed {
            Err(failure) => format!("fails with {failure}"),
            Ok(RunOutcome::Unanswered) => "waits for a step that the run did not wait for".to_owned(),
            Ok(_) => "has another result".to_owned(),
        };
        self.replay_difference = Some(format!("the replay of a run from its journal {actual}"));
    }

    pub(super) fn into_report(mut self) -> RunReport {
        // An exported run that was cancelled by force never ends here, because its recording stops in the middle of its
        // steps. It counts as cancelled all the same.
        let is_cancelled = self.rerun.cancellation == Cancellation::Completed || self.rerun.input.was_cancelled;
        let waiting = (!self.has_ended()).then(|| self.describe_wait());
        let mut steps = Vec::with_capacity(self.sent.len());
        for number in &self.sent {
            // A number that was sent several times stands for the replaced steps first, and then for the final one.
            let retried = self.retried.get_mut(number).and_then(VecDeque::pop_front);
            let step = retried.unwrap_or_else(|| self.journal[*number as usize].clone());
            steps.push(TracedStep::timed(step, self.created_at));
        }
        let outcome = self.outcome.unwrap_or(Ok(RunOutcome::Unanswered));
        RunReport {
            input: self.rerun.input,
            created_at: self.created_at,
            trace: FlowTrace { steps, outcome, is_cancelled, waiting },
            replay_difference: self.replay_difference,
            emitted: self.emitted,
        }
    }

    /// Says why a run that has not ended never will.
    pub(crate) fn describe_wait(&self) -> String {
        let Some(Step { number, operation, .. }) = self.journal.iter().find(|step| step.finished.is_none()) else {
            return "it is queued behind an earlier run that never ends".to_owned();
        };
        match operation {
            Operation::Wait { address, .. } if address.name.as_str() == CALLBACK_SIGNAL => {
                format!("step {number} waits for a callback that never arrives")
            }
            Operation::Wait { address, .. } => {
                let name = &address.name;
                let key = &address.key;
                format!("step {number} waits for the signal `{name}` with the key `{key}`, which never arrives")
            }
            Operation::Child(child) => format!("step {number} waits for the child `{}`, which never ends", child.flow),
            _ => format!("step {number} has no response"),
        }
    }
}

impl MemoryHost {
    /// Executes a run for the first time, with the current state of its source.
    pub(super) async fn begin(&mut self, index: RunIndex) {
        let state = self.state(&self.runs[index].rerun.input);
        let run = &mut self.runs[index];
        run.has_begun = true;
        run.rerun.input.state = state;
        // A playback begins at the time at which the real run did.
        self.now = self.now.max(run.rerun.input.began_at.unwrap_or(self.now));
        if run.is_obsolete {
            let reason = "the timer was cancelled or replaced".to_owned();
            return self.end(index, Ok(RunOutcome::Ignored { reason }), Ending::Done(None));
        }
        if run.rerun.readings.is_none() {
            self.read(&[index]).await;
        }
        self.execute(index).await;
    }

    /// Executes a run until it ends or suspends, and applies what it commits.
    pub(super) async fn execute(&mut self, index: RunIndex) {
        let HostedRun { rerun, journal, arrivals, log, tags, progress, emitted, fired_at, outcome: None, .. } =
            &mut self.runs[index]
        else {
            return;
        };
        let journal = Journal { steps: journal, arrivals };
        self.parked.remove(&index);
        rerun.advance(&journal, self.now).await;
        if let Some(at) = fired_at.take() {
            rerun.fire_timer(at).await;
            rerun.advance(&journal, self.now).await;
        }
        log.extend(rerun.log.lines().into_segments().map(|segment| (segment.number, segment)));
        *tags = rerun.log.tags();
        let known = emitted.last().map(|last| last.index);
        emitted.extend(rerun.log.emitted().into_iter().filter(|value| Some(value.index) > known));
        if let Some(latest) = rerun.log.progress() {
            *progress = Some(latest);
        }
        let is_playback = rerun.input.began_at.is_some();
        let mut stubs = BTreeMap::new();
        // The commit asks, for each new step, whether a stub answers it. The stubs are collected for `commit_steps`.
        let answers = |step: &Step, messages: &[NewMessage]| {
            let stub = find_stub(&self.stubs, self.flow.manifest(), is_playback, step, messages, self.now);
            stubs.extend(stub.map(|stub| (step.number, stub)));
            stubs.contains_key(&step.number)
        };
        let Commit { update, messages, changes, ending } = rerun.commit(&journal, self.now, answers).await;
        let Some(ending) = ending else {
            if rerun.park() && self.parked.len() < Self::PARKED_MAX as usize {
                self.parked.insert(index);
            } else {
                rerun.evict();
            }
            self.woken.extend(update.can_continue.then_some(index));
            return self.commit_steps(index, update, stubs, &messages);
        };
        let outcome = rerun.outcome();
        let event = rerun.input.event.clone();
        self.commit_steps(index, update, stubs, &messages);
        self.commit_output(index, &event, changes, &messages);
        self.runs[index].check_replay(self.now).await;
        self.end(index, outcome, ending);
    }

    /// Takes all guests out of memory.
    pub(crate) fn evict_all(&mut self) {
        while let Some(index) = self.parked.pop_first() {
            self.evict(index);
        }
    }

    /// Takes a run's guest out of memory.
    pub(super) fn evict(&mut self, index: RunIndex) {
        self.parked.remove(&index);
        self.runs[index].rerun.evict();
    }
}
