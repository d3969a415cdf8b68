//! Explores every order of signals, timers, responses, cancellations and a crash around one run.
//!
//! The real [`Cursor`] decides what the guest receives and what is stored, both in a resident run and in replays. Each
//! [`Action`] of the model is one transaction of the store, whose own orders `forebay-store` checks in `run_orders`.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use super::*;
use crate::model::cancellation::Cancellation;
use crate::model::work_item::WorkState;

/// Guard against state explosion, far above the size of any flow.
const STATES_MAX: usize = 1_000_000;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Steps that a flow starts together.
#[derive(Debug, Clone, Copy, Hash)]
enum Stage {
    /// The first to complete ends the stage, and the others are withdrawn.
    Race(&'static [StepKind]),
    /// Like a race, in which a timer takes part.
    Timeout(&'static [StepKind]),
    /// The first to complete ends the stage, and the others go on.
    Any(&'static [StepKind]),
    Join(&'static [StepKind]),
}

#[derive(Debug, Clone, Copy, Hash)]
struct Flow {
    stages: &'static [Stage],
    /// What it does instead of the remaining stages once a step has been cancelled.
    compensation: Stage,
    /// The number of signals that arrive.
    signals: usize,
}

/// A step's number, and its body or error.
type Received = (u32, Result<Bytes, StepErrorKind>);

#[derive(Debug, Clone, Default, Hash)]
struct Guest {
    /// `None` once the flow has returned.
    stage: Option<Stage>,
    stages_begun: usize,
    first_of_stage: u32,
    pending: BTreeSet<u32>,
    received: Vec<Received>,
    /// The first step of its compensation.
    compensation: Option<u32>,
}

#[derive(Debug, Clone)]
struct Execution {
    flow: Flow,
    cursor: Cursor,
    guest: Guest,
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Claim,
    Commit,
    /// The host loses its memory, and its lease expires.
    Crash,
    Signal,
    Fire(u32),
    /// The run's timer runs out.
    Wake,
    Admit(u32),
    Respond(u32),
    /// The resident run receives a response, and commits it along with its next steps.
    Continue(u32),
    Cancel,
    Force,
    WindDown,
}

#[derive(Debug, Clone)]
struct World {
    flow: Flow,
    steps: Vec<Step>,
    rows: Rows,
    /// The claimed run, which has advanced but not committed.
    claimed: Option<Execution>,
    resident: Option<Execution>,
}

/// Everything but the journal that the store knows.
#[derive(Debug, Clone, Hash)]
struct Rows {
    state: WorkState,
    is_woken: bool,
    cancellation: Cancellation,
    is_forced: bool,
    /// The steps before this one are being cancelled.
    cancelled_steps: u32,
    /// Whether the resident run's epoch is the stored one.
    is_resident_current: bool,
    has_crashed: bool,
    has_timer: bool,
    /// How often the timer has run out, which moves the clock.
    wakeups: u32,
    aborted: BTreeSet<u32>,
    /// The step that has consumed each signal.
    signals: Vec<Option<u32>>,
    waits: BTreeSet<u32>,
    /// The steps whose messages are waiting to be admitted.
    queued: BTreeSet<u32>,
    in_flight: BTreeSet<u32>,
    /// The completions that something stored depends on.
    history: Vec<Received>,
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn summary(outcome: &StepOutcome) -> Result<Bytes, StepErrorKind> {
    outcome.as_ref().map(|response| response.body.clone()).map_err(|error| error.kind)
}

impl Execution {
    fn replay(world: &World) -> Self {
        let cursor = open(Origin::Own, &world.steps).with_cancellation(world.rows.cancellation);
        let mut execution = Self { flow: world.flow, cursor, guest: Guest::default() };
        execution.begin(Some(world.flow.stages[0]));
        execution.advance(world.now());
        execution
    }

    /// Each operation depends on all that the guest has received, so a replay that receives anything else diverges.
    fn begin(&mut self, stage: Option<Stage>) {
        let Self { cursor, guest, .. } = self;
        (guest.stage, guest.stages_begun, guest.first_of_stage) = (stage, guest.stages_begun + 1, cursor.started());
        let Some(Stage::Race(kinds) | Stage::Timeout(kinds) | Stage::Any(kinds) | Stage::Join(kinds)) = stage else {
            return;
        };
        let seen = hash(&guest.received) % 1_000_000;
        let due = Due::After(Duration::from_millis(seen));
        for kind in kinds {
            let operation = match kind {
                StepKind::Sleep => Operation::Sleep(due),
                StepKind::Wait => Operation::Wait { address: address("a"), timeout: Some(due) },
                StepKind::Signal => Operation::Signal { address: address(seen), body: Bytes::new() },
                _ => request(seen),
            };
            guest.pending.insert(cursor.started());
            cursor.start(&operation, &LIMITS).unwrap();
        }
    }

    fn advance(&mut self, now: Timestamp) {
        while let Some(stage) = self.guest.stage {
            let timer = matches!(stage, Stage::Timeout(_)).then_some(TIMEOUT);
            let Completion { number, outcome, .. } = match self.cursor.next(&LIMITS, timer, now) {
                Next::Completion(completion) => completion,
                Next::CheckAttempts(_) => {
                    self.cursor.set_sent_at(NOW);
                    continue;
                }
                Next::Suspend => return,
                other => panic!("{other:?}"),
            };
            let guest = &mut self.guest;
            let is_pending = guest.pending.remove(&number) || outcome.is_none();
            assert!(is_pending, "step {number} completes twice, or after its withdrawal");
            let outcome = outcome.as_ref().map_or(Err(StepErrorKind::TimedOut), summary);
            assert_ne!(outcome, Err(StepErrorKind::Withdrawn));
            let is_cancelled = outcome == Err(StepErrorKind::RunCancelled);
            guest.received.push((number, outcome));
            if is_cancelled && guest.compensation.is_none() {
                guest.compensation = Some(self.cursor.started());
                self.cursor.shield(true);
                self.begin(Some(self.flow.compensation));
            } else if is_cancelled {
                assert!(Some(number) < guest.compensation, "the compensation is cancelled");
            } else if number >= guest.first_of_stage {
                self.count_completion(stage);
            } else {
                assert!(guest.compensation.is_none(), "a real outcome follows the cancellation");
            }
        }
        assert_eq!(self.cursor.replaying(), None, "the flow ends before its journal");
    }

    fn count_completion(&mut self, stage: Stage) {
        let Self { flow, cursor, guest } = self;
        match stage {
            Stage::Join(_) if guest.pending.last() >= Some(&guest.first_of_stage) => return,
            Stage::Race(_) | Stage::Timeout(_) => guest.pending.retain(|number| !cursor.withdraw(*number)),
            Stage::Join(_) | Stage::Any(_) => {}
        }
        let next = flow.stages.get(guest.stages_begun).copied().filter(|_| guest.compensation.is_none());
        self.begin(next);
    }

    /// The guest's history determines the rest of the cursor.
    fn fingerprint(&self) -> u64 {
        let (cursor, outstanding) = (&self.cursor, Vec::from_iter(self.cursor.outstanding()));
        hash((&self.guest, outstanding, cursor.unsettled(), cursor.cancellation()))
    }
}

impl World {
    fn new(flow: Flow) -> Self {
        let rows = Rows {
            state: WorkState::Ready,
            is_woken: false,
            cancellation: Cancellation::None,
            is_forced: false,
            cancelled_steps: 0,
            is_resident_current: false,
            has_crashed: false,
            has_timer: false,
            wakeups: 0,
            aborted: BTreeSet::new(),
            signals: Vec::new(),
            waits: BTreeSet::new(),
            queued: BTreeSet::new(),
            in_flight: BTreeSet::new(),
            history: Vec::new(),
        };
        Self { flow, steps: Vec::new(), rows, claimed: None, resident: None }
    }

    fn fingerprint(&self) -> u64 {
        let end = |step: &Step| step.finished.as_ref().map(|(outcome, at)| (summary(outcome), at.as_millis()));
        let steps = Vec::from_iter(self.steps.iter().map(|step| (step.position(), end(step))));
        hash((steps, &self.rows, [&self.claimed, &self.resident].map(|run| run.as_ref().map(Execution::fingerprint))))
    }

    /// Outcomes arrive at distinct times.
    fn now(&self) -> Timestamp {
        let times = self.steps.iter().filter_map(|step| Some(step.finished.as_ref()?.1));
        times.fold(NOW + self.rows.wakeups * 2 * TIMEOUT, Timestamp::max) + Duration::from_millis(1)
    }

    fn kind(&self, number: u32) -> StepKind {
        self.steps[number as usize].operation.kind()
    }

    fn actions(&self) -> Vec<Action> {
        let rows = &self.rows;
        let is_live = rows.state != WorkState::Done;
        let conditions = [
            (Action::Claim, rows.state == WorkState::Ready),
            (Action::Commit, self.claimed.is_some()),
            (Action::Crash, !rows.has_crashed && (self.claimed.is_some() || self.resident.is_some())),
            (Action::Signal, rows.signals.len() < self.flow.signals),
            (Action::Cancel, is_live && rows.cancellation == Cancellation::None),
            (Action::Force, is_live),
            (Action::Wake, rows.has_timer && rows.state == WorkState::Waiting),
            (Action::WindDown, !is_live || rows.cancelled_steps > 0 || !rows.aborted.is_empty()),
        ];
        let mut actions = Vec::from_iter(conditions.into_iter().filter(|(_, holds)| *holds).map(|(action, _)| action));
        let send =
            |&number: &u32| if self.kind(number).has_timer() { Action::Fire(number) } else { Action::Admit(number) };
        actions.extend(rows.queued.iter().map(send));
        actions.extend(rows.in_flight.iter().copied().map(Action::Respond));
        actions.extend(rows.in_flight.iter().copied().map(Action::Continue).filter(|_| rows.is_resident_current));
        actions
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::Claim => self.claim(),
            Action::Commit => {
                let execution = self.claimed.take().unwrap();
                self.commit(execution);
            }
            Action::Crash => {
                (self.resident, self.rows.is_resident_current, self.rows.has_crashed) = (None, false, true);
                if self.claimed.take().is_some() {
                    self.rows.state = WorkState::Ready;
                }
            }
            Action::Signal => self.rows.signals.push(None),
            Action::Fire(number) => self.finish(number, timer_outcome(self.kind(number))),
            Action::Wake => {
                self.rows.wakeups += 1;
                self.rows.state = WorkState::Ready;
            }
            Action::Admit(number) if self.rows.aborted.contains(&number) => self.wind_down(),
            Action::Admit(number) => {
                self.rows.queued.remove(&number);
                self.rows.in_flight.insert(number);
            }
            Action::Respond(number) => self.finish(number, outcome(200)),
            Action::Continue(number) => {
                let mut execution = self.resident.take().unwrap();
                execution.cursor.finish(number, Finished::new(outcome(200), self.now()));
                execution.advance(self.now());
                let is_woken = self.rows.state == WorkState::Ready;
                self.finish(number, outcome(200));
                self.rows.is_woken = is_woken;
                self.commit(execution);
            }
            Action::Cancel if !self.steps.is_empty() => {
                (self.claimed, self.rows.is_resident_current) = (None, false);
                (self.rows.state, self.rows.cancellation) = (WorkState::Ready, Cancellation::Requested);
                self.rows.cancelled_steps = self.steps.len() as u32;
            }
            Action::Cancel | Action::Force => {
                self.end(Cancellation::Completed);
                self.rows.is_forced = true;
            }
            Action::WindDown => self.wind_down(),
        }
        self.pair_signals();
    }

    fn claim(&mut self) {
        let resident = self.resident.take().filter(|run| run.cursor.cancellation() == self.rows.cancellation);
        let resident = resident.and_then(|mut run| {
            let (numbers, start) = run.cursor.unsettled();
            let entries = numbers.iter().map(|number| self.steps[*number as usize].entry()).collect();
            let page = self.steps[start as usize..].iter().map(Step::entry).collect();
            run.cursor.refresh(entries, page).then_some(run)
        });
        let mut execution = resident.unwrap_or_else(|| Execution::replay(self));
        execution.advance(self.now());
        self.claimed = Some(execution);
        (self.rows.state, self.rows.is_woken, self.rows.is_resident_current) = (WorkState::Processing, false, false);
    }

    fn commit(&mut self, mut execution: Execution) {
        let Execution { cursor, guest, .. } = &mut execution;
        let context = StepContext { now: self.now(), ..context(1) };
        let completion = cursor.completion(context).filter(|_| guest.stage.is_none());
        let has_returned = completion.is_some();
        let (update, messages) = completion.unwrap_or_else(|| cursor.suspension(context));
        self.rows.has_timer = update.wake_after.is_some();
        update.apply(&mut self.steps);
        if self.rows.cancellation != Cancellation::None {
            for step in update.steps.iter().filter(|step| step.operation.kind() != StepKind::Timer) {
                let is_cancelled = step.finished.as_ref().is_some_and(|(outcome, _)| outcome.is_err());
                let is_compensation = guest.compensation.is_some_and(|first| step.number >= first);
                assert_ne!(is_cancelled, is_compensation, "step {} of a cancelled run", step.number);
            }
        }
        self.rows.queued.extend(messages.iter().map(|message| message.step.as_ref().unwrap().tag.number));
        for effect in &update.effects {
            match effect {
                Effect::Wait { number, .. } => _ = self.rows.waits.insert(*number),
                Effect::Withdraw(number) => self.withdraw(*number),
                Effect::Abort(number) => _ = self.rows.aborted.insert(*number),
                _ => {}
            }
        }
        let settled = self.steps.iter().filter(|step| step.position().is_some()).count();
        assert!(guest.received.starts_with(&self.rows.history), "the execution contradicts an earlier one");
        self.rows.history = guest.received[..settled].to_vec();
        if has_returned {
            assert_eq!(settled, guest.received.len());
            return self.end(guest.compensation.map_or(self.rows.cancellation, |_| Cancellation::Completed));
        }
        let can_continue = std::mem::take(&mut self.rows.is_woken) || update.can_continue;
        self.rows.state = if can_continue { WorkState::Ready } else { WorkState::Waiting };
        cursor.confirm(&update);
        (self.resident, self.rows.is_resident_current) = (Some(execution), true);
    }

    fn end(&mut self, cancellation: Cancellation) {
        (self.claimed, self.resident, self.rows.is_resident_current) = (None, None, false);
        (self.rows.state, self.rows.cancellation, self.rows.cancelled_steps) = (WorkState::Done, cancellation, 0);
        // These no longer matter, and would only multiply the states.
        (self.rows.is_woken, self.rows.has_crashed) = (false, true);
    }

    /// Ends an outstanding step, and wakes the run.
    fn finish(&mut self, number: u32, outcome: StepOutcome) {
        let now = self.now();
        assert!(self.steps[number as usize].finished.replace((outcome, now)).is_none(), "step {number} ends twice");
        for set in [&mut self.rows.waits, &mut self.rows.queued, &mut self.rows.in_flight] {
            set.remove(&number);
        }
        self.rows.is_woken |= self.rows.state == WorkState::Processing;
        if self.rows.state == WorkState::Waiting {
            self.rows.state = WorkState::Ready;
        }
    }

    fn withdraw(&mut self, number: u32) {
        let now = self.now();
        let step = &mut self.steps[number as usize];
        assert_eq!(step.position(), None, "step {number} is withdrawn after its completion");
        step.finished = Some((Err(StepError::withdrawn()), now));
        self.rows.signals.iter_mut().for_each(|consumer| _ = consumer.take_if(|consumer| *consumer == number));
        self.rows.waits.remove(&number);
        self.rows.queued.remove(&number);
    }

    fn pair_signals(&mut self) {
        while self.rows.state != WorkState::Done
            && let Some(&number) = self.rows.waits.first()
            && let Some(signal) = self.rows.signals.iter().position(Option::is_none)
        {
            self.rows.signals[signal] = Some(number);
            self.finish(number, Ok(StepResponse::ok(format!("signal {signal}"))));
        }
    }

    fn wind_down(&mut self) {
        let is_done = self.rows.state == WorkState::Done;
        for number in 0..self.steps.len() as u32 {
            let is_queued = self.rows.queued.contains(&number);
            let holds_signal =
                self.rows.signals.contains(&Some(number)) && self.steps[number as usize].position().is_none();
            if is_done && self.kind(number).has_timer() && (is_queued || holds_signal) {
                self.withdraw(number);
            } else if self.rows.aborted.contains(&number) && self.steps[number as usize].finished.is_none() {
                self.finish(number, Err(StepError::aborted(0)));
            } else if is_queued && (self.rows.is_forced || number < self.rows.cancelled_steps) {
                self.finish(number, Err(StepError::run_cancelled()));
            }
        }
    }

    fn check(&self) {
        if self.rows.is_forced || self.claimed.is_some() {
            return;
        }
        let Execution { cursor, guest, .. } = Execution::replay(self);
        assert!(guest.received.starts_with(&self.rows.history), "a replay receives something else");
        match self.rows.state {
            WorkState::Waiting => {
                let has_reason = guest.stage.is_some() || cursor.outstanding().any(|kind| kind == StepKind::Request);
                assert!(has_reason && !has_unsent(&cursor), "the run waits although it could go on");
            }
            WorkState::Done => assert!(guest.stage.is_none() && guest.received == self.rows.history),
            _ => {}
        }
    }

    /// Checks a state in which nothing more can happen.
    fn check_end(&self) {
        assert_eq!(self.rows.state, WorkState::Done, "the run never ends");
        assert!(self.steps.iter().all(|step| step.finished.is_some()), "a step never ends");
        for (signal, consumer) in self.rows.signals.iter().enumerate() {
            let body = Ok(Bytes::from(format!("signal {signal}")));
            let receivers = self.rows.history.iter().filter(|(_, outcome)| *outcome == body);
            let receivers = Vec::from_iter(receivers.map(|(number, _)| *number));
            assert_eq!(receivers, Vec::from_iter(*consumer), "signal {signal} is lost, or received twice");
        }
    }
}

#[derive(Default)]
struct Search {
    visited: HashSet<u64>,
    /// The actions that lead to the current state, each with the state before it.
    path: Vec<(u64, Action)>,
    /// What the first step of the run has ended with, and the run's cancellation.
    ends: HashSet<(Option<Option<StepErrorKind>>, Cancellation)>,
}

impl Search {
    fn visit(&mut self, world: &World, fingerprint: u64) {
        assert!(self.visited.len() < STATES_MAX, "the state space is too large");
        world.check();
        let mut is_end = true;
        for action in world.actions() {
            self.path.push((fingerprint, action));
            let mut next = world.clone();
            next.apply(action);
            let next_fingerprint = next.fingerprint();
            if next_fingerprint != fingerprint {
                is_end = false;
                assert!(self.path.iter().all(|(earlier, _)| *earlier != next_fingerprint), "the run can loop forever");
                if self.visited.insert(next_fingerprint) {
                    self.visit(&next, next_fingerprint);
                }
            }
            self.path.pop();
        }
        if is_end {
            world.check_end();
            let first = world.steps.first().and_then(|step| Some(summary(&step.finished.as_ref()?.0).err()));
            self.ends.insert((first, world.rows.cancellation));
        }
    }
}

impl Drop for Search {
    fn drop(&mut self) {
        println!(
            "{} states; path: {:?}",
            self.visited.len(),
            Vec::from_iter(self.path.iter().map(|(_, action)| action))
        );
    }
}

/// Explores a flow whose first step is a wait that races other steps.
fn explore(flow: Flow) {
    let (mut search, world) = (Search::default(), World::new(flow));
    search.visit(&world, world.fingerprint());
    for end in [
        (Some(None), Cancellation::None),
        (Some(None), Cancellation::Completed),
        (Some(Some(StepErrorKind::TimedOut)), Cancellation::None),
        (Some(Some(StepErrorKind::Withdrawn)), Cancellation::None),
        (Some(Some(StepErrorKind::RunCancelled)), Cancellation::Completed),
    ] {
        assert!(search.ends.contains(&end), "{end:?} is never reached");
    }
}

#[test]
fn wait_races_a_sleep_and_is_repeated() {
    let stages = &[Stage::Race(&[StepKind::Wait, StepKind::Sleep]), Stage::Join(&[StepKind::Wait])];
    explore(Flow { stages, compensation: Stage::Join(&[StepKind::Request]), signals: 2 });
}

#[test]
fn wait_races_a_request() {
    let stages = &[Stage::Race(&[StepKind::Wait, StepKind::Request]), Stage::Join(&[StepKind::Signal])];
    explore(Flow { stages, compensation: Stage::Join(&[StepKind::Wait]), signals: 1 });
}

#[test]
fn run_ends_with_a_wait_outstanding() {
    let stages = &[Stage::Any(&[StepKind::Wait, StepKind::Wait]), Stage::Join(&[StepKind::Request])];
    explore(Flow { stages, compensation: Stage::Join(&[StepKind::Sleep]), signals: 2 });
}

#[test]
fn timer_races_a_wait_and_a_request() {
    let stages = &[Stage::Timeout(&[StepKind::Wait, StepKind::Request]), Stage::Join(&[StepKind::Request])];
    explore(Flow { stages, compensation: Stage::Join(&[StepKind::Signal]), signals: 1 });
}
