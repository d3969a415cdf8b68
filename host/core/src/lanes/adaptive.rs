//! A limit on requests in flight that follows its API (LAN-9).
//!
//! The limit is changed on *trial*, and each trial is judged by one *round*. A round samples the requests that start
//! until the limit has been in use for a moment, and lasts until they have ended. It cannot end earlier, because an API
//! has both quick and slow endpoints, and a queue shows last in the slow ones.
//!
//! | Observation                                             | Response                                               |
//! |---------------------------------------------------------|--------------------------------------------------------|
//! | The limit is in use                                     | Try a higher one that cannot cause timeouts            |
//! | Latency has grown with the limit, so throughput has not | Go back, and wait longer before each further trial     |
//! | Requests are refused, or time out                       | Lower the limit at once, and then grow in small steps  |
//! | Requests take more than half of their timeout           | Try half the limit, and keep it if they become quicker |
//! | Hardly any of a raised limit is in use                  | Return to the initial limit                            |
//!
//! Latencies are weighted by their own length. That gives the time for which the typical permit is held, which is what
//! a queue at the API multiplies.

use std::time::Duration;

use macro_rules_attribute::apply;

use crate::model::time::Timestamp;
use crate::named_enum;

/// Leaves room for new messages beside a doubted backlog (LAN-8).
const LIMIT_MIN: u32 = 4;
/// A round goes on sampling for this long once the limit is in use. By then, quick requests have been replaced several
/// times, and slow ones hold their share of the permits.
const SAMPLING_TIME: Duration = Duration::from_millis(250);
/// It also samples as many requests as the limit, within this range. A slow API ends only a few in that time, and their
/// mean would be mostly noise.
const SAMPLES_MIN: u32 = 16;
const SAMPLES_ENOUGH: u32 = 32;
/// A round does not wait for the last of each this many requests, which may be a long download.
const STRAGGLER_DIVISOR: u32 = 32;
/// The most and the least that one trial adds, as a multiple of the limit. Each successful trial doubles the step.
const STEP_MAX: f64 = 2.0;
const STEP_MIN: f64 = 0.125;
/// The step after a trial that has raised only the latency. A smaller one would be lost in the noise.
const STEP_AFTER_NO_GAIN: f64 = 1.0;
/// Throughput counts as following the limit if latency changes by less than this part of the limit's change.
const LATENCY_CHANGE_MAX: f64 = 0.25;
/// Latencies below this count as equal. They are mostly the host's own commits, and a queue that short harms nobody.
const HARMLESS_LATENCY: Duration = Duration::from_millis(250);
/// The part of their timeout that requests would take if all of a trial's additional ones had to queue.
const TRIAL_TIMEOUT_SHARE_MAX: f64 = 0.75;
/// The part of their timeout beyond which requests are suspected of queueing.
const TIMEOUT_SHARE_MAX: f64 = 0.5;
/// Overloads lower the limit once there are this many, and they are one in [`OVERLOAD_DIVISOR`] attempts. An API that
/// fails now and then thus keeps its limit.
const OVERLOADS_MIN: u32 = 12;
const OVERLOAD_DIVISOR: u32 = 8;
/// Older attempts count half whenever there are this many, or twice the limit.
const ATTEMPTS_REMEMBERED_MIN: u32 = 256;
/// The most rounds between two trials.
const REST_ROUNDS_MAX: u32 = 32;
/// A raised limit lapses when no more than one in this many of its permits is in use, and nothing waits.
const UNUSED_DIVISOR: u32 = 32;

/// Why the limit on a lane's requests in flight has its value.
#[apply(named_enum!)]
pub enum LimitReason {
    /// The lane is ordered, and sends one message at a time.
    Ordered,
    /// The destination sets it with `in_flight_messages`.
    Configured,
    /// The lane has not needed more.
    Initial,
    /// It was raised because all of it was in use.
    Raised,
    /// It has reached its maximum, which is 1,024 or half of `publish.in_flight_max`.
    Maximum,
    /// A higher one made requests slower without raising throughput.
    NoGain,
    /// The destination refused requests, or let them time out.
    Overload,
    /// Requests take more than half of their timeout.
    NearTimeout,
}

/// What an attempt shows about the load on its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    /// The destination answered.
    Answered {
        /// The time that it took.
        elapsed: Duration,
        /// The time that it was allowed.
        timeout: Duration,
    },
    /// The destination refused the request because it has too many, or did not answer in time.
    Overloaded,
    /// Nothing.
    Unknown,
}

/// The state of the limit at the start of an attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct LimitTicket {
    started_at: Timestamp,
    decreases: u64,
    /// The round that waits for the attempt, if any.
    sampled_in: Option<u64>,
}

/// Finds the number of requests that one API should get at once.
#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    initial: u32,
    max: u32,
    limit: u32,
    reason: LimitReason,
    /// Attempts that started before the latest decrease say nothing about the present limit.
    decreases: u64,
    round: Round,
    /// What to compare the round with, if the limit has just been changed on trial.
    trial: Option<Baseline>,
    step: f64,
    /// Rounds until the next trial, and the number that the next failure sets this to.
    rest: u32,
    next_rest: u32,
    /// Whether a lower limit has not made requests quicker. It is not tried again during the rest.
    is_api_slow: bool,
}

#[derive(Debug, Default)]
struct Round {
    number: u64,
    /// When all permits were first in use.
    full_at: Option<Timestamp>,
    /// Sampled attempts, and those of them that have not ended.
    samples: u32,
    outstanding: u32,
    /// The time for which the sampled attempts held their permits, in seconds. It includes the host's own work, so the
    /// limit also stops growing when the host is what limits throughput.
    held: SelfWeightedMean,
    /// The part of their timeouts that they took.
    timeout_share: SelfWeightedMean,
    /// All attempts that have ended during the round, and how many of them were overloads.
    attempts: u32,
    overloads: u32,
}

impl Round {
    fn is_sampling(&self, limit: u32, now: Timestamp) -> bool {
        self.samples < limit.clamp(SAMPLES_MIN, SAMPLES_ENOUGH)
            || self.full_at.is_none_or(|at| now < at + SAMPLING_TIME)
    }
}

#[derive(Debug, Clone, Copy)]
struct Baseline {
    limit: u32,
    held_seconds: f64,
}

/// A mean in which each value counts in proportion to its size.
#[derive(Debug, Default)]
struct SelfWeightedMean {
    sum: f64,
    sum_of_squares: f64,
}

impl SelfWeightedMean {
    fn add(&mut self, value: f64) {
        self.sum += value;
        self.sum_of_squares += value * value;
    }

    fn get(&self) -> Option<f64> {
        (self.sum > 0.0).then(|| self.sum_of_squares / self.sum)
    }
}

impl AdaptiveLimit {
    /// Creates a limit that starts at `initial`, and never exceeds `max`.
    pub(super) fn new(initial: u32, max: u32) -> Self {
        Self {
            initial,
            max,
            limit: initial,
            reason: LimitReason::Initial,
            decreases: 0,
            round: Round::default(),
            trial: None,
            step: STEP_MAX,
            rest: 0,
            next_rest: 1,
            is_api_slow: false,
        }
    }

    pub(super) fn get(&self) -> (u32, LimitReason) {
        (self.limit, self.reason)
    }

    /// Forgets what is known about the API, and starts at `initial` again. Attempts in flight are ignored.
    pub(super) fn restart(&mut self, initial: u32, max: u32) {
        let round = Round { number: self.round.number + 1, ..Round::default() };
        *self = Self { decreases: self.decreases + 1, round, ..Self::new(initial, max) };
    }

    /// Starts an attempt, with which `in_flight` are under way.
    pub(super) fn begin(&mut self, in_flight: u32, now: Timestamp) -> LimitTicket {
        let round = &mut self.round;
        // Light traffic says nothing about the limit, and may be hours old when the round ends.
        let is_sampled = in_flight > self.limit / 2 && round.is_sampling(self.limit, now);
        round.samples = round.samples.saturating_add(u32::from(is_sampled));
        round.outstanding += u32::from(is_sampled);
        if in_flight >= self.limit {
            round.full_at.get_or_insert(now);
        }
        LimitTicket { started_at: now, decreases: self.decreases, sampled_in: is_sampled.then_some(round.number) }
    }

    /// Ends an attempt, which may change the limit.
    pub(super) fn end(&mut self, ticket: LimitTicket, load: Load, now: Timestamp) {
        if ticket.decreases != self.decreases {
            return;
        }
        let round = &mut self.round;
        if ticket.sampled_in == Some(round.number) {
            round.outstanding -= 1;
            if let Load::Answered { elapsed, timeout } = load {
                // The clock counts whole milliseconds, and a value of zero would have no weight.
                let at_least_a_tick = |time: Duration| time.max(Duration::from_millis(1));
                round.held.add(at_least_a_tick(now.since(ticket.started_at)).as_secs_f64());
                round.timeout_share.add(at_least_a_tick(elapsed).div_duration_f64(at_least_a_tick(timeout)));
            }
        }
        round.attempts += u32::from(load != Load::Unknown);
        round.overloads += u32::from(load == Load::Overloaded);
        if round.overloads >= OVERLOADS_MIN && round.overloads * OVERLOAD_DIVISOR >= round.attempts {
            return self.relieve_overload();
        }
        if round.attempts >= ATTEMPTS_REMEMBERED_MIN.max(2 * self.limit) {
            round.attempts /= 2;
            round.overloads /= 2;
        }
        if !round.is_sampling(self.limit, now) && round.outstanding <= self.limit / STRAGGLER_DIVISOR {
            if let Some((held_seconds, timeout_share)) = round.held.get().zip(round.timeout_share.get()) {
                self.judge_round(held_seconds.max(HARMLESS_LATENCY.as_secs_f64()), timeout_share);
            }
            self.start_round();
        }
    }

    /// Notes that no message waits while `in_flight` are under way.
    ///
    /// The next burst may be for other endpoints, so it must not start with a limit that was found for this one.
    pub(super) fn note_no_backlog(&mut self, in_flight: u32) {
        let is_lowered =
            self.limit < self.initial || (self.limit == self.initial && self.reason == LimitReason::Overload);
        if !is_lowered && in_flight <= self.limit / UNUSED_DIVISOR {
            self.restart(self.initial, self.max);
        }
    }

    fn relieve_overload(&mut self) {
        let limit = match self.trial.take() {
            Some(baseline) if baseline.limit < self.limit => baseline.limit,
            Some(_) | None => {
                let accepted_share = 1.0 - f64::from(self.round.overloads) / f64::from(self.round.attempts);
                scale(self.limit, accepted_share.max(0.5))
            }
        };
        self.set(limit, LimitReason::Overload);
        self.step = STEP_MIN;
        self.start_rest();
        self.start_round();
    }

    fn judge_round(&mut self, held_seconds: f64, timeout_share: f64) {
        let current = Baseline { limit: self.limit, held_seconds };
        if let Some(baseline) = self.trial.take() {
            let was_raised = baseline.limit < self.limit;
            let limit_change = f64::from(self.limit) / f64::from(baseline.limit) - 1.0;
            let latency_change = held_seconds / baseline.held_seconds - 1.0;
            let has_throughput_followed = latency_change / limit_change < LATENCY_CHANGE_MAX;
            match (was_raised, has_throughput_followed) {
                (true, true) => self.step = STEP_MAX.min(2.0 * self.step),
                (true, false) => {
                    self.step = STEP_AFTER_NO_GAIN;
                    self.start_rest();
                    return self.set(baseline.limit, LimitReason::NoGain);
                }
                (false, true) => {
                    // The requests were not in a queue, so the lower limit has only cost throughput.
                    (self.is_api_slow, self.rest) = (true, REST_ROUNDS_MAX);
                    return self.set(baseline.limit, LimitReason::NearTimeout);
                }
                (false, false) => self.start_rest(),
            }
        }
        self.is_api_slow &= self.rest > 0;
        if timeout_share > TIMEOUT_SHARE_MAX && !self.is_api_slow {
            self.set(self.limit / 2, LimitReason::NearTimeout);
        } else if self.rest > 0 {
            self.rest -= 1;
        } else {
            if self.step >= STEP_MAX {
                self.next_rest = 1;
            }
            let factor = (1.0 + self.step).min(TRIAL_TIMEOUT_SHARE_MAX / timeout_share);
            let limit = scale(self.limit, factor).max(self.limit + 1);
            self.set(limit, if limit < self.max { LimitReason::Raised } else { LimitReason::Maximum });
        }
        if self.limit != current.limit {
            self.trial = Some(current);
        }
    }

    fn set(&mut self, limit: u32, reason: LimitReason) {
        let limit = limit.max(LIMIT_MIN).min(self.max);
        self.decreases += u64::from(limit < self.limit);
        (self.limit, self.reason) = (limit, reason);
    }

    fn start_rest(&mut self) {
        self.rest = self.next_rest;
        self.next_rest = REST_ROUNDS_MAX.min(2 * self.next_rest);
    }

    fn start_round(&mut self) {
        self.round = Round { number: self.round.number + 1, ..Round::default() };
    }
}

fn scale(limit: u32, factor: f64) -> u32 {
    (f64::from(limit) * factor) as u32
}

#[cfg(test)]
mod lane_tests;
#[cfg(test)]
mod tests;
