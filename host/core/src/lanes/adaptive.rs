//! An adaptive limit on the number of requests in flight to one API, for destinations that configure none.
//!
//! `SharedLimits` calls [`AdaptiveLimit::begin`] and [`AdaptiveLimit::end`] around every attempt. Like TCP's congestion
//! window, the limit grows while that raises throughput, and shrinks on an *overload*, which is an attempt that the API
//! refuses because of load, or lets time out. A [`Lowering`] is such a reduction until it has been confirmed or undone.
//! Overloads are measured as *odds*: their number for each other attempt.
//!
//! The limit is changed on *trial*, and each trial is judged by one *round*. A round samples the requests that start
//! until the limit has been in use for a moment, and lasts until they have ended. It cannot end earlier, because an API
//! has both quick and slow endpoints, and a queue shows last in the slow ones.
//!
//! | Observation                                             | Response                                               |
//! |---------------------------------------------------------|--------------------------------------------------------|
//! | A burst fills the initial limit                         | Double it by the clock, up to the API's [`Record`]     |
//! | The limit is in use                                     | Try a higher one that cannot cause timeouts            |
//! | Latency has grown with the limit, so throughput has not | Go back, and wait longer before each further trial     |
//! | Requests are refused, or time out                       | Try half the limit, and then grow slowly               |
//! | As large a share is refused at the lower limit          | Go back, and put up with that share                    |
//! | The API answers again after an outage                   | Go back                                                |
//! | Requests take more than half of their timeout           | Try half the limit, and keep it if they become quicker |
//! | Hardly any of a raised limit is in use                  | Return to the initial limit, and keep the record       |
//!
//! Latencies are weighted by their own length. That gives the time for which the typical permit is held, which is what
//! a queue at the API multiplies. A *permit* is one of the places that the limit allows, which an attempt holds.
//!
//! A *rest* is a number of rounds without a trial. An *outage* is a time in which the API fails whatever the load, so a
//! lower limit is no remedy for it. After a series of failures, a circuit breaker outside this file stops all attempts
//! but one or two *probes*, until those succeed.
//!
//! A round's latency includes the host's own work, so the limit also stops growing when the host is the bottleneck. The
//! minimum latency would say little, because one API has both quick and slow endpoints.

mod fast_start;

use std::time::Duration;

use macro_rules_attribute::apply;

use self::fast_start::{FastStart, Record};
use crate::model::time::Timestamp;
use crate::named_enum;

/// The lowest limit. It leaves room for new messages beside a backlog that may consist of poison messages, whose
/// attempts may hang.
const LIMIT_MIN: u32 = 4;
/// A round goes on sampling for this long once the limit is in use. By then, quick requests have been replaced several
/// times, and slow ones hold their share of the permits.
const SAMPLING_TIME: Duration = Duration::from_millis(250);
/// A round also samples as many requests as the limit, within this range. A slow API ends only a few within
/// [`SAMPLING_TIME`], and their mean would be mostly noise.
const SAMPLES_MIN: u32 = 16;
const SAMPLES_ENOUGH: u32 = 32;
/// A round may end with one sampled request outstanding for each this many permits, because that may be a long
/// download.
const STRAGGLER_DIVISOR: u32 = 32;
/// The most and the least that one trial adds, as a multiple of the limit. Each successful trial doubles the growth.
const GROWTH_MAX: f64 = 2.0;
const GROWTH_MIN: f64 = 0.125;
/// The growth after a trial that has raised only the latency. A smaller one would be lost in the noise.
const GROWTH_AFTER_NO_GAIN: f64 = 1.0;
/// Throughput counts as following the limit if latency changes by less than this part of the limit's change.
const LATENCY_CHANGE_MAX: f64 = 0.25;
/// Latencies below this count as equal. They are mostly the host's own commits, and a queue that short harms nobody.
const HARMLESS_LATENCY: Duration = Duration::from_millis(250);
/// A trial is so small that requests would take at most this part of their timeout if all additional ones had to queue.
const TRIAL_TIMEOUT_SHARE_MAX: f64 = 0.75;
/// The same bound for the estimate from the rate of answers. It is looser, because that rate is too low until the first
/// requests have all ended.
const TRIAL_RATE_SHARE_MAX: f64 = 0.875;
/// The part of their timeout beyond which requests are suspected of queueing.
const TIMEOUT_SHARE_MAX: f64 = 0.5;
/// Overloads lower the limit once there are this many, and they are one in [`OVERLOAD_DIVISOR`] attempts. An API that
/// fails now and then thus keeps its limit.
const OVERLOADS_MIN: u32 = 12;
const OVERLOAD_DIVISOR: u32 = 8;
/// Older attempts count half whenever there are this many, or twice the limit.
const ATTEMPTS_REMEMBERED_MIN: u32 = 256;
/// A [`Lowering`] is judged by as many attempts as would have brought this many overloads before, up to a maximum.
const EXPECTED_OVERLOADS: u32 = 20;
const LOWERING_SAMPLES_MAX: u32 = EXPECTED_OVERLOADS * OVERLOAD_DIVISOR;
/// With this many overloads for each answer, a [`Lowering`] halves the limit again without waiting for its round.
const URGENT_ODDS: f64 = 1.0;
/// If an API refuses what exceeds its capacity, twice the limit brings more than twice the overloads for each answer.
const ODDS_FACTOR: f64 = 2.0;
/// With more overloads than this for each answer, too few attempts are answered to compare two limits.
const COMPARABLE_ODDS_MAX: f64 = 9.0;
/// An API has had an outage if the first attempt that it answers has started this long after it began to fail.
const OUTAGE_MIN: Duration = Duration::from_secs(1);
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
        /// The duration of the attempt.
        elapsed: Duration,
        /// The timeout of the attempt.
        timeout: Duration,
    },
    /// The destination refused the request because it has too many, or did not answer in time.
    Overloaded,
    /// The attempt shows nothing about the load.
    Unknown,
}

/// The state of the limit at the start of an attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct LimitTicket {
    started_at: Timestamp,
    epoch: u64,
    /// The number of answers that had arrived when the attempt started.
    answers: u64,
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
    /// Counts the changes of the limit. Attempts that started before the latest say nothing about the present limit.
    epoch: u64,
    record: Record,
    /// The first epoch with the present API. Earlier attempts do not count towards its record.
    first_epoch: u64,
    fast_start: Option<FastStart>,
    /// The recent attempts of this epoch. They count from their start, because refusals end long before answers do.
    recent: Tally,
    /// The overloads for each answer that a lower limit has not removed.
    tolerated_odds: f64,
    lowering: Option<Lowering>,
    /// A lowering that was blamed on a queue. It is undone only if the failures turn out to be an outage.
    queue_lowering: Option<Lowering>,
    /// The number of attempts that have been answered, in total and since the last failure.
    answers: u64,
    answers_in_a_row: u32,
    /// Whether the API has kept up with its traffic since a queue was last blamed. Only then is `queue_lowering` set. A
    /// long queue fails the circuit's probes too, so it would otherwise pass for an outage and get its limit back again
    /// and again.
    has_kept_up: bool,
    /// The timeout of the latest attempt that was answered.
    timeout: Duration,
    /// When the latest answer arrived, and the part of its timeout that it took.
    last_answer: Option<(Timestamp, f64)>,
    /// Set from a failure until the next answer.
    failing_since: Option<Timestamp>,
    round: Round,
    /// What to compare the round with, if the limit has just been changed on trial.
    trial: Option<Baseline>,
    /// What the next trial adds to the limit, as a multiple of the limit.
    growth: f64,
    /// The number of rounds until the next trial.
    rest: u32,
    /// The value of `rest` after the next trial that fails. It doubles each time.
    next_rest: u32,
    /// Whether a lower limit has failed to make requests quicker. If so, none is tried during the rest, or below
    /// `initial`.
    is_api_slow: bool,
}

/// The measurements of the present round.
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
    latency: SelfWeightedMean,
    /// The part of their timeouts that they took.
    timeout_share: SelfWeightedMean,
    /// The answers that the API gives in the time of one timeout, at its rate during the latest of them.
    answers_per_timeout: f64,
    /// During a [`Lowering`], the sampled attempts that have ended with an answer or an overload.
    ended: Tally,
}

impl Round {
    fn is_sampling(&self, limit: u32, now: Timestamp) -> bool {
        self.samples < limit.clamp(SAMPLES_MIN, SAMPLES_ENOUGH)
            || self.full_at.is_none_or(|at| now < at + SAMPLING_TIME)
    }
}

/// The limit before a trial, and the latency that was measured under it.
#[derive(Debug, Clone, Copy)]
struct Baseline {
    limit: u32,
    latency_seconds: f64,
}

/// The trial of a lower limit after overloads. It may halve the limit several times before it is judged.
#[derive(Debug, Clone, Copy)]
struct Lowering {
    /// The limit to go back to, with its reason, its epoch and its attempts.
    limit: u32,
    reason: LimitReason,
    epoch: u64,
    before: Tally,
}

impl Lowering {
    /// Returns the number of attempts by which the lower limit is judged.
    fn samples(&self) -> u32 {
        (EXPECTED_OVERLOADS * self.before.attempts / self.before.overloads).clamp(SAMPLES_ENOUGH, LOWERING_SAMPLES_MAX)
    }
}

/// A number of attempts, and how many of them were overloads.
#[derive(Debug, Default, Clone, Copy)]
struct Tally {
    attempts: u32,
    overloads: u32,
}

impl Tally {
    /// Records the end of an attempt that has been counted.
    fn end(&mut self, load: Load) {
        match load {
            Load::Answered { .. } => {}
            Load::Overloaded => self.overloads += 1,
            Load::Unknown => self.attempts = self.attempts.saturating_sub(1),
        }
    }

    /// Returns the overloads for each other attempt. Unlike their share, that still follows the limit when most fail.
    fn odds(self) -> f64 {
        f64::from(self.overloads) / f64::from(self.attempts.saturating_sub(self.overloads).max(1))
    }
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
            epoch: 0,
            record: Record::default(),
            first_epoch: 0,
            fast_start: None,
            recent: Tally::default(),
            tolerated_odds: 0.0,
            lowering: None,
            queue_lowering: None,
            answers: 0,
            answers_in_a_row: 0,
            has_kept_up: false,
            timeout: Duration::ZERO,
            last_answer: None,
            failing_since: None,
            round: Round::default(),
            trial: None,
            growth: GROWTH_MAX,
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
        let epoch = self.epoch + 1;
        *self = Self { epoch, first_epoch: epoch, round, ..Self::new(initial, max) };
    }

    /// Returns when [`Self::grow`] will raise the limit, if a fast start waits only for the clock.
    pub(super) fn grows_at(&self) -> Option<Timestamp> {
        self.fast_start.as_ref()?.doubles_at(self.limit, self.round.full_at?)
    }

    /// Doubles the limit if that is due. Returns `true` if it has.
    pub(super) fn grow(&mut self, now: Timestamp) -> bool {
        if self.grows_at().is_none_or(|at| at > now) {
            return false;
        }
        let Some(start) = &mut self.fast_start else { return false };
        // The epoch stays, because the overloads of the whole start count against the limit that it has reached.
        self.limit = start.double(&mut self.record, self.limit, now);
        self.reason = self.raised_reason(self.limit);
        self.start_round();
        true
    }

    /// Clears the API's record, and stops the clock.
    pub(super) fn forfeit_record(&mut self) {
        self.record.clear();
        if let Some(start) = &mut self.fast_start {
            start.stop();
        }
    }

    /// Starts an attempt, with which `in_flight` are under way.
    pub(super) fn begin(&mut self, in_flight: u32, now: Timestamp) -> LimitTicket {
        self.recent.attempts += 1;
        let round = &mut self.round;
        if in_flight >= self.limit && round.full_at.is_none() {
            round.full_at = Some(now);
            if self.reason == LimitReason::Initial {
                self.fast_start = FastStart::new(&mut self.record, self.limit, self.max, now);
            }
        }
        // Light traffic says nothing about the limit, and may be hours old when the round ends. A lowering is therefore
        // sampled once its limit has been reached, and any other round while more than half of the limit is in use.
        let is_sampled = match self.lowering {
            Some(lowering) => round.full_at.is_some() && round.ended.attempts + round.outstanding < lowering.samples(),
            None => in_flight > self.limit / 2 && round.is_sampling(self.limit, now),
        };
        round.samples = round.samples.saturating_add(u32::from(is_sampled));
        round.outstanding += u32::from(is_sampled);
        LimitTicket {
            started_at: now,
            epoch: self.epoch,
            answers: self.answers,
            sampled_in: is_sampled.then_some(round.number),
        }
    }

    /// Notes that an attempt has taken the last place that the circuit breaker and backoff allow for its kind of
    /// message.
    ///
    /// That counts as full use of a lowered limit. A backlog that may be poison gets only a part of the limit, so the
    /// limit restricts it without ever being reached. No round could otherwise end, and the limit would not be judged.
    pub(super) fn note_saturated(&mut self, now: Timestamp) {
        if self.lowering.is_some() || self.limit < self.initial {
            self.round.full_at.get_or_insert(now);
        }
    }

    /// Ends an attempt, which may change the limit.
    pub(super) fn end(&mut self, ticket: LimitTicket, load: Load, now: Timestamp) {
        match load {
            Load::Answered { elapsed, timeout } => self.note_answer(ticket, elapsed, timeout, now),
            Load::Overloaded => self.note_failure(ticket),
            Load::Unknown => {}
        }
        if ticket.epoch >= self.first_epoch {
            self.update_record(ticket.started_at, load, now);
        }
        if ticket.epoch != self.epoch {
            // The attempt started under another limit. It can only complete the figures that a lowering is compared to.
            if let Some(lowering) = self.lowering.as_mut().filter(|lowering| lowering.epoch == ticket.epoch) {
                lowering.before.end(load);
            }
            return;
        }
        self.recent.end(load);
        let round = &mut self.round;
        if ticket.sampled_in == Some(round.number) {
            round.outstanding -= 1;
            if self.lowering.is_some() {
                round.ended.attempts += 1;
                round.ended.end(load);
            } else if let Load::Answered { elapsed, timeout } = load {
                round.latency.add(at_least_a_tick(now.since(ticket.started_at)).as_secs_f64());
                round.timeout_share.add(share_of(elapsed, timeout));
                round.answers_per_timeout = (self.answers - ticket.answers) as f64 / share_of(elapsed, timeout);
            }
        }
        if self.is_overloaded() {
            return self.relieve_overload(now.since(ticket.started_at) >= self.timeout);
        }
        let round = &self.round;
        if let Some(lowering) = self.lowering {
            self.judge_lowering(lowering);
        } else if !round.is_sampling(self.limit, now) && round.outstanding <= self.limit / STRAGGLER_DIVISOR {
            if let Some((latency_seconds, timeout_share)) = round.latency.get().zip(round.timeout_share.get()) {
                self.judge_round(latency_seconds.max(HARMLESS_LATENCY.as_secs_f64()), timeout_share);
            }
            self.start_round();
        }
        self.decay_recent();
    }

    /// Adds an attempt to the API's record, and ends a fast start that it shows to be a mistake.
    fn update_record(&mut self, started_at: Timestamp, load: Load, now: Timestamp) {
        match load {
            Load::Answered { timeout, .. } => {
                self.record.note_answer(timeout, now);
                let Some(start) = &mut self.fast_start else { return };
                start.note_answer(started_at, now);
                // The round would end only with the API's queue, and meanwhile each answer would add a request to that.
                if start.is_stuck(now) && self.limit > self.initial {
                    self.record.clear();
                    self.fast_start = None;
                    self.give_up_growth(self.initial);
                    self.start_round();
                }
            }
            Load::Overloaded => {
                self.record.note_overload(started_at);
                if let Some(start) = &mut self.fast_start {
                    start.note_overload(started_at);
                }
                self.forfeit_record();
            }
            Load::Unknown => {}
        }
    }

    /// Halves the counts of recent attempts once they are large, so that old overloads lose their weight.
    fn decay_recent(&mut self) {
        if self.recent.attempts >= ATTEMPTS_REMEMBERED_MIN.max(2 * self.limit) {
            // The tolerance falls when the overloads do, so that it does not hide a later, real overload.
            self.tolerated_odds = self.tolerated_odds.min(ODDS_FACTOR * self.recent.odds());
            self.recent.attempts /= 2;
            self.recent.overloads /= 2;
        }
    }

    /// Ends a probe of the circuit. Only one or two are in flight, so a failure shows an outage and no overload.
    pub(super) fn end_probe(&mut self, ticket: LimitTicket, load: Load, now: Timestamp) {
        if matches!(load, Load::Answered { .. }) {
            return self.end(ticket, load, now);
        }
        self.note_failure(ticket);
        // What was blamed on a queue was an outage after all. As an open lowering, it is undone when the outage ends.
        self.lowering = self.queue_lowering.take().or(self.lowering);
        self.end(ticket, Load::Unknown, now);
    }

    /// Notes that no message waits while `in_flight` are under way.
    ///
    /// The next burst may call other paths of the API, so it does not get a raised limit all at once. It regains that
    /// in a fast start, which the first refusal stops.
    pub(super) fn note_no_backlog(&mut self, in_flight: u32) {
        if in_flight > self.limit / UNUSED_DIVISOR {
            return;
        }
        let is_lowered =
            self.limit < self.initial || (self.limit == self.initial && self.reason == LimitReason::Overload);
        if !is_lowered {
            let record = std::mem::take(&mut self.record);
            let first_epoch = self.first_epoch;
            self.restart(self.initial, self.max);
            (self.record, self.first_epoch) = (record, first_epoch);
        } else if let Some(lowering) = self.lowering.as_mut().filter(|lowering| lowering.limit > self.initial) {
            // A lowered limit stays, but undoing it must not bring back a raised one.
            lowering.limit = self.initial;
            lowering.reason = LimitReason::Initial;
        }
    }

    /// Records when a possible outage began: at the start of the first failed attempt, but not before the last answer.
    fn note_failure(&mut self, ticket: LimitTicket) {
        let since = self.last_answer.map_or(ticket.started_at, |(at, _)| at.max(ticket.started_at));
        self.failing_since.get_or_insert(since);
        self.answers_in_a_row = 0;
    }

    fn note_answer(&mut self, ticket: LimitTicket, elapsed: Duration, timeout: Duration, now: Timestamp) {
        self.last_answer = Some((now, share_of(elapsed, timeout)));
        self.timeout = timeout;
        self.answers += 1;
        self.answers_in_a_row = self.answers_in_a_row.saturating_add(1);
        // The API has kept up if the traffic is light, or if it has answered twice the limit without a failure. Any
        // overload reduces the growth, so the maximum shows that there has been none lately.
        let is_light = self.growth >= GROWTH_MAX && self.round.full_at.is_none();
        self.has_kept_up |= is_light || self.answers_in_a_row >= 2 * self.limit;
        self.queue_lowering = None;
        let ends_outage = self.failing_since.take().is_some_and(|since| ticket.started_at >= since + OUTAGE_MIN);
        if ends_outage && let Some(lowering) = self.lowering {
            self.undo(lowering);
        }
    }

    /// Returns `true` if the recent overloads call for a lower limit. While a lowering is being sampled, only urgent
    /// ones do. Overloads at a level that a lower limit has failed to remove before are tolerated.
    fn is_overloaded(&self) -> bool {
        let Tally { attempts, overloads } = self.recent;
        let is_on_trial = self.lowering.is_some() && self.round.full_at.is_some();
        self.limit > LIMIT_MIN
            && overloads >= OVERLOADS_MIN
            && overloads * OVERLOAD_DIVISOR >= attempts
            && (!is_on_trial || self.recent.odds() >= URGENT_ODDS)
            && self.recent.odds() >= ODDS_FACTOR * self.tolerated_odds
    }

    /// Lowers the limit. `is_timeout` says whether the latest attempt has timed out, rather than been refused.
    fn relieve_overload(&mut self, is_timeout: bool) {
        let start = self.fast_start.take();
        if start.as_ref().is_some_and(FastStart::is_first_wave_overloaded) {
            // Going back to the initial limit is no remedy, so that is the one to lower.
            (self.limit, self.reason) = (self.initial, LimitReason::Initial);
        }
        let Self { limit, reason, epoch, recent, .. } = *self;
        let lowering = self.lowering.unwrap_or(Lowering { limit, reason, epoch, before: recent });
        self.is_api_slow = false;
        if self.lowering.is_none() {
            self.growth = GROWTH_MIN;
            self.start_rest();
        }
        let before_trial = self.trial.take().map(|baseline| baseline.limit);
        match start.map(|_| self.initial).or(before_trial) {
            // The limit has just been raised, so the previous one is the obvious remedy.
            Some(previous) if previous < self.limit => self.set(previous, LimitReason::Overload),
            // Answers were already close to the timeout, so the cause is a queue at the API. The lower limit needs no
            // trial, in which the queue would pass for an outage.
            _ if is_timeout && self.last_answer.is_some_and(|(_, share)| share > TRIAL_TIMEOUT_SHARE_MAX) => {
                // The old limit is remembered in case a failed probe shows that this is an outage after all.
                if std::mem::take(&mut self.has_kept_up) {
                    self.queue_lowering = Some(lowering);
                }
                self.lowering = None;
                self.set(self.limit / 2, LimitReason::Overload);
            }
            Some(_) | None => {
                self.lowering = Some(self.queue_lowering.take().unwrap_or(lowering));
                self.set(limit / 2, LimitReason::Overload);
            }
        }
        self.start_round();
    }

    /// Keeps or undoes a lowering, if there is enough to judge it by.
    fn judge_lowering(&mut self, lowering: Lowering) {
        if self.round.full_at.is_none() && self.recent.attempts >= ATTEMPTS_REMEMBERED_MIN {
            // The lower limit has never been reached, so it has not helped.
            self.tolerated_odds = self.recent.odds().min(COMPARABLE_ODDS_MAX);
            return self.undo(lowering);
        }
        if self.round.ended.attempts < lowering.samples() - lowering.samples() / STRAGGLER_DIVISOR {
            return;
        }
        let odds = self.round.ended.odds();
        self.start_round();
        if odds > COMPARABLE_ODDS_MAX {
            // Too few were answered to compare. The lower limit stays, and another round follows.
            return;
        }
        // Overloads that are due to load fall at least as steeply as the limit. If these have not, they have another
        // cause, and the lower limit only costs throughput.
        if odds * f64::from(lowering.limit) / f64::from(self.limit) >= lowering.before.odds() {
            self.tolerated_odds = odds;
            self.undo(lowering);
        } else {
            self.tolerated_odds = 0.0;
            self.lowering = None;
        }
    }

    /// Goes back to the limit from before overloads that load has not caused.
    fn undo(&mut self, lowering: Lowering) {
        self.lowering = None;
        self.growth = GROWTH_AFTER_NO_GAIN;
        self.rest = 0;
        self.next_rest = 1;
        self.set(lowering.limit, lowering.reason);
        self.start_round();
    }

    /// Ends a round that has its samples: keeps or reverts the limit on trial, and then decides on the next trial.
    ///
    /// Throughput is the limit divided by the latency, so it has followed the limit if the latency has hardly changed.
    fn judge_round(&mut self, latency_seconds: f64, timeout_share: f64) {
        if let Some(start) = self.fast_start.take()
            && self.limit > self.initial
            && let Some(capacity) = start.capacity(self.limit, latency_seconds)
        {
            return self.give_up_growth(capacity.max(self.initial));
        }
        let current = Baseline { limit: self.limit, latency_seconds };
        if let Some(baseline) = self.trial.take() {
            let was_raised = baseline.limit < self.limit;
            let limit_change = f64::from(self.limit) / f64::from(baseline.limit) - 1.0;
            let latency_change = latency_seconds / baseline.latency_seconds - 1.0;
            let has_throughput_followed = latency_change / limit_change < LATENCY_CHANGE_MAX;
            match (was_raised, has_throughput_followed) {
                (true, true) => {
                    self.record.confirm(self.limit);
                    self.growth = GROWTH_MAX.min(2.0 * self.growth);
                }
                (true, false) => return self.give_up_growth(baseline.limit),
                (false, true) => {
                    // The requests were not in a queue, so the lower limit has only cost throughput.
                    self.is_api_slow = true;
                    self.rest = if baseline.limit < self.initial { 0 } else { REST_ROUNDS_MAX };
                    return self.set(baseline.limit, LimitReason::NearTimeout);
                }
                (false, false) => self.start_rest(),
            }
        }
        // `is_api_slow` prevents the halving below. It lapses when the rest is over, but not below the initial limit,
        // where a slow API must get trials of a higher one too. At the minimum there is no lower limit to try, so slow
        // requests count as a slow API at once.
        self.is_api_slow &= self.rest > 0 || self.limit < self.initial;
        self.is_api_slow |= self.limit == LIMIT_MIN && self.limit < self.initial && timeout_share > TIMEOUT_SHARE_MAX;
        if timeout_share > TIMEOUT_SHARE_MAX && !self.is_api_slow {
            self.set(self.limit / 2, LimitReason::NearTimeout);
        } else if self.rest > 0 {
            self.rest -= 1;
        } else {
            // Trials have succeeded until the growth is at its maximum, so earlier failures no longer lengthen the
            // rest.
            if self.growth >= GROWTH_MAX {
                self.next_rest = 1;
            }
            let limit = self.raised_limit(timeout_share);
            self.set(limit, self.raised_reason(limit));
        }
        if self.limit != current.limit {
            self.trial = Some(current);
        }
    }

    /// Goes back to `limit`, because a higher one has raised only the latency.
    fn give_up_growth(&mut self, limit: u32) {
        self.is_api_slow = false;
        self.growth = GROWTH_AFTER_NO_GAIN;
        self.start_rest();
        self.set(limit, LimitReason::NoGain);
    }

    fn raised_reason(&self, limit: u32) -> LimitReason {
        if limit < self.max { LimitReason::Raised } else { LimitReason::Maximum }
    }

    /// Returns the next higher limit to try. It is small enough that requests would not time out if they all queued.
    fn raised_limit(&self, timeout_share: f64) -> u32 {
        let factor = (1.0 + self.growth).min(TRIAL_TIMEOUT_SHARE_MAX / timeout_share);
        // The first requests of a burst find the API's queue empty, so their latency understates the queue. The rate of
        // answers does not, in whatever order they arrive.
        let answerable = (TRIAL_RATE_SHARE_MAX * self.round.answers_per_timeout) as u32;
        scale(self.limit, factor).min(answerable).max(self.limit + 1)
    }

    fn set(&mut self, limit: u32, reason: LimitReason) {
        let limit = limit.max(LIMIT_MIN).min(self.max);
        if limit != self.limit {
            self.epoch += 1;
            self.recent = Tally::default();
        }
        self.limit = limit;
        self.reason = reason;
    }

    /// Postpones the next trial, for twice as many rounds as the last time.
    fn start_rest(&mut self) {
        self.rest = self.next_rest;
        self.next_rest = REST_ROUNDS_MAX.min(2 * self.next_rest);
    }

    fn start_round(&mut self) {
        self.round = Round { number: self.round.number + 1, ..Round::default() };
    }
}

/// The clock counts whole milliseconds, and a value of zero would have no weight.
fn at_least_a_tick(time: Duration) -> Duration {
    time.max(Duration::from_millis(1))
}

fn share_of(elapsed: Duration, timeout: Duration) -> f64 {
    at_least_a_tick(elapsed).div_duration_f64(at_least_a_tick(timeout))
}

fn scale(limit: u32, factor: f64) -> u32 {
    (f64::from(limit) * factor) as u32
}

#[cfg(test)]
mod lane_tests;
#[cfg(test)]
mod tests;
