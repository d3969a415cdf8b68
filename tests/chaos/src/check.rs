//! The checker, which gives the verdict on a chaos test or a simulation. It compares the history (the log of what the
//! test's clients and its receiver observed) with `docs/guarantees.md`. It shares no code with the host and never
//! queries one.
//!
//! An *operation* is a client's request, such as a webhook, and a *stream* is one client's sequence of them. An
//! *effect* is a request that an operation makes a host send to the receiver: a message, a step, or the *report* that a
//! test flow emits at its end.
//!
//! Delivery is at least once, so the checker acts like a receiver that deduplicates: an effect takes place when it is
//! first accepted, and a repetition must be identical. The exception is a [write that is not safe to repeat](writes).
//!
//! Only an asynchronous failover may lose anything. The driver records what the standby lacks before it promotes it.
//! The checker judges the history without those parts, and relaxes no rule for what happens afterwards.

mod compensation;
mod excuses;
mod expiry;
mod families;
mod liveness;
mod rollback;
mod steps;
mod writes;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use serde::{Deserialize, Serialize};

use self::rollback::{HELD_OPERATIONS, Restored, Window};
use self::steps::FaultTimes;
pub(crate) use self::writes::ANSWERED_WRITES;
use self::writes::{Allowances, RETRIED_WRITES};
use crate::history::{
    Answer, Campaign, Cause, Effect, Engine, Entry, FaultKind, Feature, Language, Operation, OperationId, Receipt,
    Record, Response, Stage,
};

/// Number of violations of each kind that a report shows.
const EXAMPLES_MAX: usize = 5;

/// Time for which work may be overdue while all hosts are ready and no fault is active.
const SILENT_STALL_MS: i64 = 60_000;

/// A test proves nothing about a feature that it did not exercise, so each of these counts must be positive.
const REQUIRED_COUNTS: [&str; 23] = [
    "flows",
    "steps",
    "joins",
    "races",
    "aborts",
    ENDED_HANGS,
    "children",
    "successors",
    "increments",
    "sleeps",
    "timeouts",
    "signals",
    "compensations",
    "timers fired",
    "timers cancelled or replaced",
    "ticks",
    "forwarded webhooks",
    "ordered messages",
    "delayed messages",
    "tenant messages",
    "cancellations",
    "postponements",
    "retries",
];

/// The further counts of a chaos test and of a simulation.
const FAULT_COUNTS: [&str; 2] = [ANSWERED_WRITES, RETRIED_WRITES];

/// The further counts of a soak.
const SOAK_COUNTS: [&str; 9] = [
    "TypeScript operations",
    "rate-limited messages",
    "slow messages",
    "messages to a flaky destination",
    "answered webhooks",
    "copied blobs",
    "flows with batch reads",
    "flows with OAuth2",
    "events of apps",
];

/// The further counts of an upgrade.
const UPGRADE_COUNTS: [&str; 1] = ["runs that waited across a replacement"];

/// The only counts of a deploy, whose workload is small.
const DEPLOY_COUNTS: [&str; 6] = [
    "canaries with direct steps",
    "canaries with queued steps",
    "canaries with ordered messages",
    "canaries with SQL writes",
    "canaries with sleeps",
    "long calls",
];

/// The further counts of a simulation, over all of its seeds.
const SIMULATION_COUNTS: [&str; 13] = [
    families::MOVED_ROUNDS,
    families::STAYING_CHILDREN,
    families::DRAINED_CHILDREN,
    KEPT_KEYS,
    HELD_OPERATIONS,
    OUTLASTED_TIMEOUTS,
    "bulk flows",
    "flows without steps",
    "coalesced flows",
    "superseded webhooks",
    "replays",
    "flows with batch reads",
    "acknowledged operations that a failover lost",
];

/// The count of requests that a rewind has lost, and that were made again with the same key.
pub(crate) const KEPT_KEYS: &str = "requests repeated with their key after a rewind";
const ENDED_HANGS: &str = "hanging requests that a timeout has ended";
const OUTLASTED_TIMEOUTS: &str = "steps that took longer than their timeout without timing out";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Violation {
    /// An acknowledged operation or signal, a step, a compensation, a timer or the next tick never took effect, or a
    /// counter skipped a value.
    Lost,
    /// A message, timer or tick arrived before it was due, or a sleep or timeout ended early.
    Early,
    /// An effect overtook an earlier one of its stream, or a step arrived after a request of a later run.
    OutOfOrder,
    /// A cancelled message or timer was sent, or a cancelled run made a request outside its compensation.
    SentAfterCancel,
    /// An effect was repeated with another key or body, or two effects shared a key. That includes a signal that was
    /// consumed twice, a child, successor or replay that ran twice, and a value of a counter that two runs wrote.
    Duplicated,
    /// After a rewind, a run made the same request with another key.
    KeyChanged,
    /// A source's state skipped or repeated a flow.
    WrongState,
    /// A flow did not see the responses to its own steps.
    WrongAnswer,
    /// A round of a chain started on code that had been replaced, or a child left its parent's code without a drain.
    WrongCode,
    /// A timeout fired although no attempt took as long, or did not fire on a request that hung.
    WrongTimeout,
    /// Two requests of a run derive from different responses, or from different orders of them.
    Diverged,
    /// A step was sent again after the run had acted on its response.
    Resent,
    /// A write that is not safe to repeat was sent again, although it may have been carried out.
    UnsafeRepeat,
    /// Work that a rewind has brought back had an effect before the operator released it.
    NotHeld,
    /// An effect that no client asked for.
    Phantom,
    /// Work stalled while all hosts were ready.
    SilentStall,
    /// No operational event reported a failover that lost commits, or one reported a loss that did not happen.
    WrongReport,
    /// A host crashed, panicked, responded wrongly or did not recover.
    Malfunction,
    /// In a soak, memory, descriptors or latency grew, or throughput fell.
    Degraded,
    /// A simulated host exceeded a limit.
    OverLimit,
    /// An acknowledgement or a request left a simulated host before its cause was durable.
    NotDurable,
    /// A canary stood still for longer than the registered bounds and the faults allow.
    Stalled,
    /// Work was not tried again soon after an outage of its API.
    LateRetry,
    /// A run failed, although no outage lasted for over an hour.
    FailedRun,
    /// A request was accepted and then sent again, and no fault explains that.
    Repeated,
    /// A ready host did not accept a webhook or a message, and no fault explains that.
    TurnedAway,
}

/// An effect's identity.
type EffectId = (OperationId, Cause);

/// Consumes the records of a history in order.
#[derive(Default)]
pub(crate) struct Checker {
    /// Number of records consumed.
    line: usize,
    requirements: Option<Requirements>,
    is_finished: bool,
    clock: TrustedClock,
    fault_times: FaultTimes,
    liveness: liveness::Liveness,
    deploys: families::Deploys,
    allowances: Allowances,
    progress: Progress,
    window: Option<Window>,
    restored: Restored,
    rollbacks: usize,
    rewind_reports: BTreeSet<String>,
    /// Since when every probe has found all hosts ready.
    ready_since: Option<i64>,
    /// The body that was sent with each key. A receiver remembers a key even if the database has lost it.
    keys: HashMap<String, Effect>,
    /// The key with which each step or report of a flow was first sent, even if the database has lost it.
    first_keys: HashMap<Effect, String>,
    /// When each operation or tick first appeared.
    first_seen: HashMap<OperationId, i64>,
    counts: BTreeMap<String, usize>,
    faults: BTreeMap<FaultKind, usize>,
    violations: BTreeMap<Violation, Vec<String>>,
}

/// The state that goes back in time with the database.
#[derive(Default, Clone)]
struct Progress {
    operations: HashMap<OperationId, Operation>,
    /// Acknowledged operations that a failover has lost.
    lost: BTreeSet<OperationId>,
    cancelled: BTreeSet<OperationId>,
    /// Runs that a client has tried to cancel.
    cancelling_runs: BTreeSet<OperationId>,
    /// Runs whose cancellation a host has acknowledged.
    cancelled_runs: BTreeSet<OperationId>,
    /// Runs that a client has tried to replay.
    replaying: BTreeSet<OperationId>,
    /// Operations that the database knows to have possibly been processed, so that it must refuse to cancel them.
    attempted: BTreeSet<OperationId>,
    effects: HashMap<EffectId, Attempts>,
    /// The longest sequence of answers that each run has shown. It must be durable.
    journals: HashMap<OperationId, Vec<Answer>>,
    /// Effects that must still take place, and since when.
    outstanding: BTreeMap<EffectId, i64>,
    streams: HashMap<String, Stream>,
    family_writes: families::Writes,
    latest_tick: i64,
}

struct Requirements {
    kinds: Vec<FaultKind>,
    counts: Vec<&'static str>,
}

impl Requirements {
    fn of(campaign: Campaign, engine: Engine) -> Self {
        match campaign {
            Campaign::Chaos => {
                Self { kinds: engine.required_faults(), counts: [&REQUIRED_COUNTS[..], &FAULT_COUNTS[..]].concat() }
            }
            Campaign::Soak => Self { kinds: Vec::new(), counts: [&REQUIRED_COUNTS[..], &SOAK_COUNTS[..]].concat() },
            Campaign::Upgrade => {
                Self { kinds: Vec::new(), counts: [&REQUIRED_COUNTS[..], &UPGRADE_COUNTS[..]].concat() }
            }
            Campaign::Deploy => Self {
                kinds: vec![
                    FaultKind::RollingRestart,
                    FaultKind::HostLeaves,
                    FaultKind::HostJoins,
                    FaultKind::DatabaseOutage,
                ],
                counts: DEPLOY_COUNTS.to_vec(),
            },
            Campaign::Simulation => Self {
                kinds: Vec::new(),
                counts: [&REQUIRED_COUNTS[..], &FAULT_COUNTS[..], &SIMULATION_COUNTS[..]].concat(),
            },
        }
    }
}

/// The clock that decides when something is due. Hosts follow a small change of it, and also a large one during which
/// they start.
#[derive(Default)]
struct TrustedClock {
    jumped_by: Option<FaultKind>,
    /// Whether every host runs from before each large step until after it, so that those excuse nothing.
    is_guarded: bool,
    lead_ms: i64,
    /// The latest time that it can have shown so far.
    reached: i64,
}

#[derive(Clone)]
struct Attempts {
    first: Receipt,
    since: i64,
    /// When the last one arrived.
    latest: i64,
    responses: Vec<Response>,
}

#[derive(Default, Clone)]
struct Stream {
    count: u64,
    /// The operation that ran last, if the stream is coalesced.
    latest: Option<u64>,
    /// The highest operation that has made a request, and when it first did.
    newest: Option<(u64, i64)>,
    /// The operation that set each pending timer.
    timers: HashMap<String, OperationId>,
}

impl Checker {
    /// Returns the position of the next record to consume.
    pub(crate) fn position(&self) -> usize {
        self.line
    }

    /// Consumes the next records.
    pub(crate) fn update(&mut self, records: &[Record]) -> &Self {
        for record in records {
            self.line += 1;
            self.clock.reached = self.clock.reached.max(record.at + self.clock.lead_ms);
            if let Some(window) = &mut self.window {
                window.records.push(record.clone());
            }
            self.apply(record);
        }
        self
    }

    /// Returns the kinds of violations so far.
    pub(crate) fn violations(&self) -> Vec<Violation> {
        self.violations.keys().copied().collect()
    }

    /// Returns whether nothing that happened before `since` is still waiting for its effect or its report.
    pub(crate) fn is_settled(&self, since: i64) -> bool {
        !self.is_behind(since) && self.rewind_reports.len() >= self.rollbacks
    }

    /// Returns the number of effects of a stream that must still take place.
    pub(crate) fn backlog(&self, stream: &str) -> usize {
        self.progress.outstanding.keys().filter(|(id, _)| id.stream == stream).count()
    }

    pub(crate) fn acknowledged_operations(&self) -> usize {
        self.counts.get("acknowledged operations").copied().unwrap_or(0)
    }

    pub(crate) fn confirmed_faults(&self) -> usize {
        self.faults.values().sum()
    }

    /// Returns the kinds of faults that have yet to be confirmed.
    pub(crate) fn missing_faults(&self) -> Vec<FaultKind> {
        let kinds = self.requirements.iter().flat_map(|required| &required.kinds);
        kinds.copied().filter(|kind| !self.faults.contains_key(kind)).collect()
    }

    /// Returns how often each thing that the run must exercise has happened, and what else was counted.
    pub(crate) fn counts(&self) -> BTreeMap<String, usize> {
        let required = self.requirements.iter().flat_map(|required| &required.counts);
        required.map(|name| ((*name).to_owned(), 0)).chain(self.counts.clone()).collect()
    }

    /// Returns the reasons why the run has not exercised enough to prove anything.
    pub(crate) fn gaps(&self) -> Vec<String> {
        if self.requirements.is_none() {
            return vec!["the run did not start".to_owned()];
        }
        let missing = self.counts().into_iter().filter(|(_, count)| *count == 0);
        let mut gaps: Vec<_> = missing.map(|(name, _)| format!("no {name}")).collect();
        gaps.extend(self.missing_faults().iter().map(|kind| format!("no confirmed {kind:?}")));
        gaps
    }

    /// Describes each kind of violation, with its first examples.
    pub(crate) fn findings(&self) -> BTreeMap<Violation, String> {
        let describe = |(violation, examples): (&Violation, &Vec<String>)| {
            let heading = format!("violation: {violation:?} ({})", examples.len());
            let examples = examples.iter().take(EXAMPLES_MAX);
            (*violation, examples.fold(heading, |text, example| format!("{text}\n  {example}")))
        };
        self.violations.iter().map(describe).collect()
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.is_finished && self.violations().is_empty() && self.gaps().is_empty()
    }

    fn apply(&mut self, Record { at, entry }: &Record) {
        let is_ignored_jump = self.clock.is_guarded
            && matches!(entry, Entry::FaultStarted(fault) | Entry::FaultEnded { fault, .. } if fault.is_large_step());
        if !is_ignored_jump {
            self.fault_times.observe(entry, *at);
            self.check_liveness(entry, *at);
        }
        match entry {
            Entry::Started { engine, campaign, .. } => {
                self.requirements = Some(Requirements::of(*campaign, *engine));
                self.clock.jumped_by = Some(engine.trusted_clock_jump());
                self.clock.is_guarded = matches!(campaign, Campaign::Simulation);
            }
            Entry::Submitted(_)
            | Entry::Acknowledged(_)
            | Entry::Cancelling(_)
            | Entry::NotCancelled(_)
            | Entry::Cancelled { .. }
            | Entry::CancellingRun(_)
            | Entry::RunCancelled(_)
            | Entry::Replaying(_)
            | Entry::Replayed(_)
            | Entry::Postponed { .. }
            | Entry::NotFound(_) => self.apply_request(entry, *at),
            Entry::Received(receipt) => {
                if receipt.effect.cause == Cause::Request && receipt.response != Response::Refused {
                    self.progress.attempted.insert(receipt.effect.id.clone());
                }
                self.check_hold(receipt);
                self.check_write(receipt);
                self.receive(receipt, *at);
            }
            Entry::Resolving { effect, answer } => self.resolve_write(effect, *answer),
            Entry::FamilyRequest(request) => self.receive_from_family(request),
            Entry::Deploying(deploy) => self.deploys.begin(*deploy),
            Entry::Deployed { was_retried } => self.deploys.acknowledge(self.line, *was_retried),
            Entry::CuttingReplication {} => {
                self.window = Some(Window { before: self.progress.clone(), records: Vec::new() });
            }
            Entry::RolledBack(loss) => self.roll_back(loss),
            Entry::Holding {} => self.begin_hold(),
            Entry::Releasing {} => self.restored = Restored::default(),
            Entry::RewindReported { key } => self.check_report(key),
            Entry::Probed { are_ready } => self.check_readiness(*are_ready, *at),
            Entry::FaultStarted(fault) if Some(fault.kind) == self.clock.jumped_by && !is_ignored_jump => {
                self.clock.lead_ms = fault.jump_ms.max(0);
            }
            Entry::FaultStarted(_) | Entry::Read { .. } | Entry::TurnedAway(_) => {}
            Entry::Watching(_)
            | Entry::Waited {}
            | Entry::RunsFailed(_)
            | Entry::OutageBegan(_)
            | Entry::OutageEnded(_) => {}
            Entry::FaultEnded { fault, evidence } => {
                self.ready_since = None;
                if Some(fault.kind) == self.clock.jumped_by {
                    self.clock.lead_ms = 0;
                }
                match evidence {
                    Some(_) => *self.faults.entry(fault.kind).or_default() += 1,
                    None => self.count("faults without effect"),
                }
            }
            Entry::Malfunction(description) => self.report(Violation::Malfunction, description.clone()),
            Entry::OverLimit(description) => self.report(Violation::OverLimit, description.clone()),
            Entry::NotDurable(description) => self.report(Violation::NotDurable, description.clone()),
            Entry::Counted { name, count } => *self.counts.entry(name.clone()).or_default() += count,
            Entry::Degraded(description) => self.report(Violation::Degraded, description.clone()),
            Entry::Expired { before } => self.expire(*before),
            Entry::Settled { since } => {
                self.report_lost(*since);
                if self.progress.latest_tick < *since {
                    self.report(Violation::Lost, "the schedule has stopped".to_owned());
                }
            }
            Entry::Finished {} => {
                self.is_finished = true;
                self.report_lost(i64::MAX);
            }
        }
    }

    fn check_readiness(&mut self, are_ready: bool, at: i64) {
        self.ready_since = are_ready.then(|| self.ready_since.unwrap_or(at));
        let limit = at - SILENT_STALL_MS;
        if self.ready_since.is_some_and(|since| since < limit) && self.is_behind(limit) {
            self.report(Violation::SilentStall, "all hosts are ready, but work does not arrive".to_owned());
        }
    }

    /// Applies what a client did or was told. Ignores other entries.
    fn apply_request(&mut self, entry: &Entry, at: i64) {
        match entry {
            Entry::Submitted(operation) => {
                self.first_seen.insert(operation.id.clone(), at);
                self.progress.operations.insert(operation.id.clone(), operation.clone());
            }
            Entry::Acknowledged(id) => {
                self.count("acknowledged operations");
                match self.progress.operations.get(id).map(|operation| operation.feature) {
                    // Such a run may be cancelled before it has done anything.
                    Some(Feature::Cancellable) => {}
                    // The call can take longer than a recovery, so only the end of the run requires it.
                    Some(Feature::LongCall) => self.require(id, Cause::Request, i64::MAX - 1),
                    _ => self.require(id, Cause::Request, at),
                }
            }
            Entry::Cancelling(id) => _ = self.progress.outstanding.remove(&(id.clone(), Cause::Request)),
            Entry::NotCancelled(id) if !self.progress.lost.contains(id) => self.require(id, Cause::Request, at),
            Entry::Cancelled { id, .. } => {
                self.count("cancellations");
                self.progress.cancelled.insert(id.clone());
                if self.progress.attempted.contains(id) {
                    self.report(Violation::SentAfterCancel, format!("{id} was cancelled although it had arrived"));
                }
            }
            Entry::CancellingRun(id) => _ = self.progress.cancelling_runs.insert(id.clone()),
            Entry::RunCancelled(id) => {
                self.progress.cancelled_runs.insert(id.clone());
                self.require_compensation(id, at);
            }
            Entry::Replaying(id) => _ = self.progress.replaying.insert(id.clone()),
            Entry::Replayed(id) => self.require(id, Cause::Replay, at),
            Entry::Postponed { id, due } => {
                self.count("postponements");
                self.progress.operations.entry(id.clone()).and_modify(|operation| operation.due = Some(*due));
            }
            Entry::NotFound(id) if !self.progress.lost.contains(id) => {
                self.report(Violation::Lost, format!("a host did not find {id}"));
            }
            _ => {}
        }
    }

    fn receive(&mut self, receipt: &Receipt, at: i64) {
        let receipt = &self.recognize_replay(receipt);
        let Effect { id, cause, .. } = &receipt.effect;
        self.first_seen.entry(id.clone()).or_insert(at);
        let is_first = !self.is_accepted(id, *cause);
        self.record_attempt(receipt, at);
        let takes_place = is_first && self.is_accepted(id, *cause);
        if takes_place {
            self.check_state(&receipt.effect);
        }
        if *cause == Cause::Tick {
            self.check_due(&receipt.effect, Some(id.seq.cast_signed()));
            if takes_place {
                self.count("ticks");
                self.progress.latest_tick = self.progress.latest_tick.max(id.seq.cast_signed());
            }
            return;
        }
        if *cause == Cause::Increment {
            // Each value must be reported once. A second report has another key, and a gap stays outstanding.
            if takes_place {
                self.count("increments");
                self.progress.outstanding.remove(&(id.clone(), *cause));
                if id.seq > 1 {
                    self.require(&OperationId { seq: id.seq - 1, ..id.clone() }, *cause, at);
                }
            }
            return;
        }
        let Some(operation) = self.progress.operations.get(id).cloned() else {
            return self.report(Violation::Phantom, format!("{id} was never submitted"));
        };
        if operation.feature == Feature::Cancellable {
            return self.receive_from_cancellable(&receipt.effect, takes_place, at);
        }
        self.check_attempt(&receipt.effect, &operation, at);
        if takes_place {
            self.complete(*cause, operation, at);
        }
    }

    /// Gives the report of a replay its own cause. It has another key than that of the original run.
    fn recognize_replay(&self, receipt: &Receipt) -> Receipt {
        let mut receipt = receipt.clone();
        let Effect { id, cause, count, .. } = &mut receipt.effect;
        let original = self.progress.effects.get(&(id.clone(), Cause::Request));
        if *cause == Cause::Request
            && self.progress.replaying.contains(id)
            && original.is_some_and(|original| original.first.key != receipt.key)
        {
            *cause = Cause::Replay;
            *count = None;
        }
        receipt
    }

    fn record_attempt(&mut self, receipt: &Receipt, at: i64) {
        let Effect { id, cause, .. } = &receipt.effect;
        let is_reused =
            *self.keys.entry(receipt.key.clone()).or_insert_with(|| receipt.effect.clone()) != receipt.effect;
        let first_key = self.first_keys.get(&receipt.effect).cloned();
        if first_key.is_none() && (cause.is_step() || receipt.effect.count.is_some()) {
            self.first_keys.insert(receipt.effect.clone(), receipt.key.clone());
        }
        let attempts = self.progress.effects.entry((id.clone(), *cause));
        let attempts = attempts.or_insert_with(|| Attempts {
            first: receipt.clone(),
            since: at,
            latest: at,
            responses: Vec::new(),
        });
        let is_retry = !attempts.responses.is_empty();
        attempts.responses.push(receipt.response);
        attempts.latest = at;
        if (&attempts.first.key, &attempts.first.effect) != (&receipt.key, &receipt.effect) {
            self.report(Violation::Duplicated, format!("{id} ({cause:?}) was repeated with another key or body"));
        } else if is_retry {
            self.count("retries");
        } else if is_reused {
            self.report(Violation::Duplicated, format!("{id} ({cause:?}) has the key of another effect"));
        } else if first_key.as_ref() == Some(&receipt.key) {
            self.count(KEPT_KEYS);
        } else if first_key.is_some() {
            self.report(Violation::KeyChanged, format!("{id} ({cause:?}) had another key before the rewind"));
        }
    }

    /// Checks what must hold for every request, even one that the receiver refuses.
    fn check_attempt(&mut self, effect: &Effect, operation: &Operation, at: i64) {
        let id = &effect.id;
        if matches!(effect.cause, Cause::Timer | Cause::Tick) {
            return self.check_due(effect, operation.timer.as_ref().and_then(|timer| timer.due));
        }
        self.check_steps(effect, operation, at);
        self.check_due(effect, operation.due);
        if self.progress.cancelled.contains(id) {
            self.report(Violation::SentAfterCancel, format!("{id} arrived after its cancellation"));
        }
        let mut earlier = (0..id.seq).rev().map(|seq| OperationId { seq, ..id.clone() });
        if effect.cause == Cause::Request
            && operation.feature.is_ordered()
            && let Some(previous) = earlier.find(|previous| !self.progress.lost.contains(previous))
            && !self.is_accepted(&previous, Cause::Request)
        {
            self.report(Violation::OutOfOrder, format!("{id} arrived before {previous} was accepted"));
        }
    }

    fn check_due(&mut self, Effect { id, cause, .. }: &Effect, due: Option<i64>) {
        if let Some(early @ 1..) = due.map(|due| due - self.clock.reached) {
            self.report(Violation::Early, format!("{id} ({cause:?}) arrived {early} ms early"));
        }
    }

    fn check_state(&mut self, Effect { id, count, .. }: &Effect) {
        let Some(count) = *count else { return };
        let previous = std::mem::replace(&mut self.progress.streams.entry(id.stream.clone()).or_default().count, count);
        if count != previous + 1 {
            self.report(Violation::WrongState, format!("{id} counted {count} after {previous}"));
        }
    }

    /// Applies an effect. A source's flows report in commit order, so this replays the changes to its timers.
    fn complete(&mut self, cause: Cause, operation: Operation, at: i64) {
        let Operation { id, feature, language, due, takes_signals, stages, timer, .. } = operation;
        let since = self.progress.outstanding.remove(&(id.clone(), cause)).unwrap_or(at);
        if cause == Cause::Request {
            for stage in stages {
                match stage {
                    Stage::Single | Stage::Timeout | Stage::Increments | Stage::Sql => {}
                    Stage::Join => self.count("joins"),
                    Stage::Race => self.count("races"),
                    Stage::Children => self.count("children"),
                    Stage::Abort => self.count("aborts"),
                    Stage::Continue => self.count("successors"),
                    Stage::Hold => self.count("runs that waited across a replacement"),
                }
            }
            if feature == Feature::Coalesced {
                self.supersede(&id);
            }
            if language == Some(Language::TypeScript) {
                self.count("TypeScript operations");
            }
            if feature == Feature::Flow && due.is_some() {
                self.count(if takes_signals { "timeouts" } else { "sleeps" });
            }
        }
        self.count(match (cause, feature) {
            (Cause::Step(_), _) => "steps",
            (Cause::Timer, _) => "timers fired",
            (Cause::Replay, _) => "replays",
            (_, Feature::Flow | Feature::Cancellable | Feature::Replayed) => "flows",
            (_, Feature::Bulk) => "bulk flows",
            (_, Feature::Plain) => "flows without steps",
            (_, Feature::Coalesced) => "coalesced flows",
            (_, Feature::Signal) => "signals",
            (_, Feature::Forward) => "forwarded webhooks",
            (_, Feature::Send) => "ordered messages",
            (_, Feature::Delayed) => "delayed messages",
            (_, Feature::Tenant) => "tenant messages",
            (_, Feature::Limited) => "rate-limited messages",
            (_, Feature::Slow) => "slow messages",
            (_, Feature::Flaky) => "messages to a flaky destination",
            (_, Feature::Answer) => "answered webhooks",
            (_, Feature::Blob) => "copied blobs",
            (_, Feature::Read) => "flows with batch reads",
            (_, Feature::Authorized) => "flows with OAuth2",
            (_, Feature::App) => "events of apps",
            (_, Feature::DirectCanary) => "canaries with direct steps",
            (_, Feature::QueuedCanary) => "canaries with queued steps",
            (_, Feature::OrderedCanary) => "canaries with ordered messages",
            (_, Feature::SqlCanary) => "canaries with SQL writes",
            (_, Feature::SleepCanary) => "canaries with sleeps",
            (_, Feature::LongCall) => "long calls",
            (_, Feature::Patient) => "calls of an API with outages",
            (_, Feature::Mail) => "flows with writes that are not safe to repeat",
        });
        let timers = &mut self.progress.streams.entry(id.stream.clone()).or_default().timers;
        if cause == Cause::Timer {
            if timers.extract_if(|_, setter| *setter == id).count() == 0 {
                self.report(Violation::SentAfterCancel, format!("the timer of {id} fired although it was not set"));
            }
        } else if let (Cause::Request, Some(timer)) = (cause, timer) {
            let replaced = timers.remove(&timer.name);
            if timer.due.is_some() {
                timers.insert(timer.name, id.clone());
                self.require(&id, Cause::Timer, since);
            }
            if let Some(replaced) = replaced {
                self.count("timers cancelled or replaced");
                self.progress.outstanding.remove(&(replaced, Cause::Timer));
            }
        }
    }

    /// Stops expecting the earlier operations of a coalesced stream, because its route runs only the latest that waits.
    fn supersede(&mut self, id: &OperationId) {
        let previous = self.progress.streams.entry(id.stream.clone()).or_default().latest.replace(id.seq);
        if previous > Some(id.seq) {
            self.report(Violation::OutOfOrder, format!("{id} ran after a later operation"));
        }
        let is_earlier = |(other, _): &EffectId, _: &mut i64| other.stream == id.stream && other.seq < id.seq;
        for _ in 0..self.progress.outstanding.extract_if(.., is_earlier).count() {
            self.count("superseded webhooks");
        }
    }

    fn require(&mut self, id: &OperationId, cause: Cause, since: i64) {
        if !self.is_accepted(id, cause) {
            self.progress.outstanding.insert((id.clone(), cause), since);
        }
    }

    fn report_lost(&mut self, since: i64) {
        let lost: Vec<_> = self.progress.outstanding.extract_if(.., |_, at| *at < since).collect();
        for ((id, cause), _) in lost {
            self.report(Violation::Lost, format!("{id} ({cause:?}) did not arrive"));
        }
        if self.rewind_reports.len() < self.rollbacks {
            self.report(Violation::WrongReport, "no operational event reported the lost commits".to_owned());
        }
    }

    /// Returns whether an effect has been outstanding, or the schedule silent, since before `time`.
    fn is_behind(&self, time: i64) -> bool {
        self.progress.latest_tick < time || self.progress.outstanding.values().any(|since| *since < time)
    }

    fn responses(&self, id: &OperationId, cause: Cause) -> &[Response] {
        self.progress.effects.get(&(id.clone(), cause)).map_or(&[], |attempts| &attempts.responses)
    }

    fn is_accepted(&self, id: &OperationId, cause: Cause) -> bool {
        self.responses(id, cause).iter().any(|response| response.is_accepted())
    }

    fn count(&mut self, name: &str) {
        *self.counts.entry(name.to_owned()).or_default() += 1;
    }

    fn report(&mut self, violation: Violation, description: String) {
        self.violations.entry(violation).or_default().push(format!("line {}: {description}", self.line));
    }
}

impl fmt::Display for Checker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.faults.is_empty() {
            writeln!(f, "{:8} confirmed faults: {:?}", self.confirmed_faults(), self.faults)?;
        }
        for (name, count) in &self.counts {
            writeln!(f, "{count:8} {name}")?;
        }
        write!(f, "{}", self.liveness)?;
        self.findings().values().try_for_each(|finding| writeln!(f, "{finding}"))?;
        self.gaps().iter().try_for_each(|gap| writeln!(f, "inconclusive: {gap}"))?;
        if !self.is_finished {
            writeln!(f, "inconclusive: the run did not finish")?;
        }
        writeln!(f, "{}", if self.has_passed() { "passed" } else { "FAILED" })
    }
}

#[cfg(test)]
mod tests;
