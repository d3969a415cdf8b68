//! Chooses each completion: an outcome that has arrived, or the guest's timer.
//!
//! Whatever the journal records for a position decides, so that a journal replay receives the same completions in the
//! same order and at the same times.

use std::time::Duration;

use super::limits::check_size;
use super::{Cursor, Origin, Received, Reversible, StartError, arrival};
use crate::model::cancellation::Cancellation;
use crate::model::failure::{Failure, FailureClass};
use crate::model::journal::open::{CompletionOrder, UNPLACED};
use crate::model::journal::seniority::Seniority;
use crate::model::journal::timer::{NOT_IN_FLIGHT, Timer};
use crate::model::journal::unsent::Unsent;
use crate::model::journal::{Completion, Reception, StepEntry, outcome_bytes};
use crate::model::pack::GuestLimits;
use crate::model::step::{Operation, StepKind};
use crate::model::time::Timestamp;

/// Number of outstanding requests that a timer looks at. They are the newest, which are the last to be sent.
const CHECKED_REQUESTS_MAX: usize = 64;
/// The most that a step which ends as soon as it is stored adds to the guest's timer. Such a step counts for the time
/// until the guest resumes, or a loop of them would never time out. Any longer time is due to a slow host.
const IMMEDIATE_STEP_MAX: Duration = Duration::from_millis(100);

/// The answer to a guest that asks for its next completion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// The guest continues with this.
    Completion(Completion),
    /// The outcome of this step must be read and passed to [`Cursor::load`] first.
    Load(u32),
    /// The latest start of the attempts of these requests must be passed to [`Cursor::set_sent_at`] first.
    CheckAttempts(Vec<u32>),
    /// The run must suspend.
    Suspend,
    /// An earlier execution started the step with this number before it waited.
    Diverged(u32),
    /// The flow cannot continue.
    Failed(Failure),
}

impl Cursor {
    /// Chooses the completion for a guest that waits at the time `now`, with a timer of `delay` or without one.
    ///
    /// Whatever the journal records for the next position comes first. Otherwise the guest gets the earliest available
    /// outcome, unless its timer ran out before that arrived. With neither, the run suspends.
    pub fn next(&mut self, limits: &GuestLimits, delay: Option<Duration>, now: Timestamp) -> Next {
        self.timer = None;
        self.has_timers |= delay.is_some();
        if let Some((delay, reception)) = delay.zip(self.recorded_timer()) {
            return self.fire(delay, reception.at, limits);
        }
        let first = self.open.first_available();
        // Stored steps remain that the guest has not started. The earlier execution got to them either through a
        // completion that is recorded for this position, or without waiting here. If there is no such completion, the
        // guest has diverged.
        if let Some(number) = self.replaying()
            && first.is_none_or(|first| first.position != self.received)
        {
            return Next::Diverged(number);
        }
        if self.has_nothing_to_await() {
            return Next::Failed(Failure::new(FailureClass::BadOutput, "the flow waits, but has started no step"));
        }
        let first = first.filter(|first| first.position == self.received || self.can_receive(first));
        let is_recorded = first.is_some_and(|first| first.position != UNPLACED);
        let mut timer = None;
        // A completion that has a stored position came before the timer, and must do so again.
        if !is_recorded && let Some(delay) = delay {
            match self.start_timer(delay, now) {
                Ok(started) => timer = Some(started),
                Err(unchecked) => {
                    self.clock.attempts_checked_at = now;
                    return Next::CheckAttempts(unchecked);
                }
            }
        }
        // A timer that has fired is stored before the next one can fire, so a short interval cannot occupy the
        // executor's slot forever.
        if let Some(timer) = timer
            && self.clock.timer_precedes(timer, first.map(|first| first.at), now)
            && self.unsent.is_empty()
        {
            return self.fire(timer.delay, now, limits);
        }
        let Some(first) = first else {
            // The timer counts from the guest's clock. The receptions that have set that clock must be stored, so that
            // a journal replay finds the same time.
            if timer.is_some() {
                self.settle();
            }
            self.timer = timer;
            self.clock.outstanding_sent_at = None;
            return Next::Suspend;
        };
        self.deliver(&first, limits, delay, timer, now)
    }

    /// Returns `true` if the guest has received or given up every step that it has started.
    fn has_nothing_to_await(&self) -> bool {
        self.open.entries().len() == self.aborted.len()
            && self.unsent.iter().all(|unsent| unsent.is_closed() || self.withdrawn.contains_key(&unsent.number))
    }

    /// Gives the guest the completion that [`Self::next`] has chosen, unless its outcome must be loaded first.
    fn deliver(
        &mut self,
        chosen: &CompletionOrder,
        limits: &GuestLimits,
        delay: Option<Duration>,
        timer: Option<Timer>,
        now: Timestamp,
    ) -> Next {
        let CompletionOrder { at, number, is_cancelled, .. } = *chosen;
        if self.open.entries()[&number].finished.as_ref().is_some_and(|finished| finished.outcome.is_none()) {
            return Next::Load(number);
        }
        let entry = self.open.remove(number).expect("an available step is open");
        let arrival = arrival(&entry).expect("an available step has finished");
        let is_immediate = entry.is_immediate();
        let outcome = entry.finished.and_then(|finished| finished.outcome).expect("the outcome is in memory");
        self.repeats.receive(number, &outcome);
        self.total_bytes += outcome_bytes(&outcome);
        if let Err(failure) = check_size(self.total_bytes, limits) {
            return Next::Failed(failure);
        }
        let reception = match entry.reception {
            Some(stored) => self.receive(stored.at, stored.elapsed.min(delay.unwrap_or_default())),
            None => {
                let at = self.convert(at, now);
                let end = if is_immediate { now.clamp(at, at + IMMEDIATE_STEP_MAX) } else { at };
                self.receive(now.max(at), timer.map_or(Duration::ZERO, |timer| timer.elapsed(end)))
            }
        };
        // A run that has slept or waited queues behind the runs that have started meanwhile.
        if entry.kind.has_timer() {
            self.seniority = Seniority::new(self.started, self.clock.time());
        }
        if entry.kind == StepKind::Request || !self.reversible.is_empty() {
            let Self { started, started_bytes, .. } = *self;
            self.reversible.push(Reversible { number, position: reception.position, started, started_bytes });
        }
        self.recent.push_back(Received { number, reception, stored: entry.reception, arrival });
        self.knows_cancellation |= is_cancelled && self.cancellation != Cancellation::None;
        Next::Completion(Completion {
            number,
            outcome: Some(outcome),
            at: self.clock.time(),
            elapsed: reception.elapsed,
        })
    }

    /// Returns `true` unless an available outcome has to wait for the store.
    fn can_receive(&self, first: &CompletionOrder) -> bool {
        // Signals are received in the order of their arrival, and a wait that is not stored yet may find one that has
        // arrived before this one.
        if first.signal.is_some() && self.unsent().any(|(_, operation)| operation.kind() == StepKind::Wait) {
            return false;
        }
        // The flow learns of its cancellation only after the real outcomes of what was under way, so that it knows what
        // to compensate.
        let reveals_cancellation =
            first.is_cancelled && self.cancellation == Cancellation::Requested && !self.knows_cancellation;
        if reveals_cancellation && self.open.entries().values().any(|entry| self.is_under_way(entry)) {
            return false;
        }
        // If the new steps exceed one transaction, the run stores them before it receives more. An operator's replay
        // cannot stop for that: it must reach every step that it reuses before its first commit, which discards the
        // rest.
        self.origin != Origin::Own || self.commit_len() == self.unsent.len()
    }

    /// Returns `true` if the guest awaits the outcome of this open step, and the step is not shielded.
    fn is_under_way(&self, entry: &StepEntry) -> bool {
        entry.finished.is_none() && !entry.is_shielded && !self.aborted.contains(&entry.number)
    }

    /// Returns the reception of a stored timer that is the guest's next completion.
    fn recorded_timer(&self) -> Option<Reception> {
        let entry = self.ahead.front().filter(|entry| entry.kind == StepKind::Timer)?;
        let reception = entry.reception?;
        // An inherited timer fires as recorded only if the original run went on to a successful step. Otherwise it may
        // be why that run failed, so the operator's replay waits anew.
        let is_kept = match self.origin {
            Origin::Own => !(entry.inherited && self.amendments.deferred.0.contains_key(&entry.number)),
            Origin::Inherited { handled, .. } => reception.position < handled,
        };
        (is_kept && reception.position == self.received).then_some(reception)
    }

    /// Returns the guest's timer, or else the requests whose attempts must be checked first.
    fn start_timer(&self, delay: Duration, now: Timestamp) -> Result<Timer, Vec<u32>> {
        if self.unsent.iter().any(Unsent::will_be_sent) {
            // A request that is not stored yet is not in flight, so the timer stands still.
            return Ok(self.clock.timer(delay, Some(NOT_IN_FLIGHT), now));
        }
        if let Some(sent_at) = self.clock.outstanding_sent_at {
            return Ok(self.clock.timer(delay, Some(sent_at), now));
        }
        let outstanding = self.open.outstanding().rev();
        let requests = outstanding.filter(|entry| entry.kind == StepKind::Request).map(|entry| entry.number);
        let awaited =
            Vec::from_iter(requests.filter(|number| !self.aborted.contains(number)).take(CHECKED_REQUESTS_MAX));
        if awaited.is_empty() { Ok(self.clock.timer(delay, None, now)) } else { Err(awaited) }
    }

    /// Returns the delay of the timer with which the guest has suspended, if any.
    pub fn timer_delay(&self) -> Option<Duration> {
        self.timer.map(|timer| timer.delay)
    }

    /// Supplies what [`Next::CheckAttempts`] asked for. It is [`NOT_IN_FLIGHT`] if any of the requests is not in flight.
    pub fn set_sent_at(&mut self, sent_at: Timestamp) {
        self.clock.outstanding_sent_at = Some(sent_at);
    }

    /// Sets whether the guest's timer stands still. This is for a rerun of a recorded journal, such as a verification,
    /// in which the timer [fires](Self::fire) only as recorded.
    pub fn pause_timer(&mut self, is_paused: bool) {
        self.clock.pause(is_paused);
    }

    /// Gives an outstanding step the reception that it had in a past run. This is for a rerun of a recorded journal.
    pub fn place(&mut self, number: u32, reception: Option<Reception>) {
        self.open.place(number, reception);
    }

    /// Makes a step of the guest's timer, and returns its completion.
    pub fn fire(&mut self, delay: Duration, at: Timestamp, limits: &GuestLimits) -> Next {
        let number = self.started;
        match self.start(&Operation::Timer(delay), limits) {
            Ok(()) => {}
            Err(StartError::Diverged(number)) => return Next::Diverged(number),
            Err(StartError::Limit(failure)) => return Next::Failed(failure),
        }
        let reception = self.receive(at, delay);
        self.seniority = Seniority::new(self.started, self.clock.time());
        if self.open.remove(number).is_none() {
            self.unsent.back_mut().expect("a step that is not reused is unsent").reception = Some(reception);
        }
        self.timer = None;
        Next::Completion(Completion { number, outcome: None, at: self.clock.time(), elapsed: delay })
    }

    /// Gives a completion the next position, and advances the guest's clock to `at`.
    fn receive(&mut self, at: Timestamp, elapsed: Duration) -> Reception {
        let at = self.clock.advance(at);
        self.received += 1;
        self.has_parallel_steps |= !self.open.entries().is_empty();
        Reception { position: self.received - 1, at, elapsed }
    }
}
