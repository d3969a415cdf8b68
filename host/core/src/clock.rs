//! Decides whether to believe a wall clock that has stepped (TL-3, TL-14).
//!
//! A wall clock normally keeps a constant offset from the monotonic clock. A sudden change of that offset is a *step*. It
//! may be an error or a correction, so there are two times until the step is undone or accepted:
//!
//! - The *trusted* time continues from before the step. Everything that is stored or computed uses it, so a step that is
//!   undone leaves no trace.
//! - The *shown* time is what the clock says.
//!
//! What cannot be taken back, such as sending, expiring or deleting, must be right by both.
//!
//! ```text
//!            the clock steps                    it has lasted, a second clock agrees, or an operator accepts it
//!   steady ──────────────────▶ step pending ───────────────────────────────────────────────────────────────▶ steady
//!      ▲                            │
//!      └──── the clock returns ─────┘
//! ```

use std::time::Duration;

use macro_rules_attribute::apply;

use crate::health::Finding;
use crate::model::ids::HostId;
use crate::model::time::Timestamp;
use crate::named_enum;
use crate::watchdog::CLOCK_TOLERANCE;

/// A clock is followed through changes up to this size, which include a leap second.
pub const STEP_MIN: Duration = Duration::from_secs(2);
/// Two clocks agree if they are this close.
const AGREEMENT: Duration = Duration::from_secs(1);
/// Two clocks that have made the same step may be one and the same, so they only divide the wait by this.
const JOINT_STEP_DIVISOR: u32 = 10;
/// A clock may drift by one part in this many between two readings. That is the maximum slew rate on Linux:
/// <https://man7.org/linux/man-pages/man2/adjtimex.2.html> (`ADJ_FREQUENCY`).
const DRIFT_DIVISOR: u32 = 2_000;
/// After a longer silence, a heartbeat no longer says which of two clocks is right.
const REBOOT_MAX: Duration = Duration::from_secs(600);

/// A wall clock that a host reads.
#[apply(named_enum!)]
pub enum ClockName {
    /// The clock of the host's own machine.
    Host,
    /// The clock of the database server.
    Database,
}

/// The current time. Its two values differ only while a step is pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WallTime {
    /// The time as if the clock had not stepped.
    pub trusted: Timestamp,
    /// The time that the clock shows.
    pub shown: Timestamp,
}

/// A reading of a wall clock, which was taken between two monotonic times.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    /// What the clock showed, rounded down.
    pub shown: Timestamp,
    /// The monotonic time before the reading.
    pub before: Duration,
    /// The monotonic time after the reading.
    pub after: Duration,
}

/// A step that has been neither undone nor accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingStep {
    /// The clock that has stepped.
    pub clock: ClockName,
    /// The shown time minus the trusted time, in milliseconds.
    pub step_ms: i64,
    /// The time until the step is accepted without any confirmation.
    pub accepted_in: Duration,
}

/// What has happened to a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepEvent {
    /// The clock has stepped.
    Began,
    /// The clock shows the trusted time again.
    Undone,
    /// The shown time is trusted from now on, for the given reason.
    Accepted(&'static str),
}

/// What a host believes of its wall clocks.
#[derive(Debug)]
pub struct ClockSteps {
    accept_after: Duration,
    /// Indexed by [`ClockName`]. `None` until the clock is first read.
    clocks: [Option<WatchedClock>; 2],
    events: Vec<(ClockName, i64, StepEvent)>,
}

#[derive(Debug)]
struct WatchedClock {
    trusted: Offset,
    step: Option<Step>,
    /// The monotonic time of the latest reading.
    read_at: Duration,
    /// The monotonic time at which a step last began or ended.
    changed_at: Duration,
}

#[derive(Debug)]
struct Step {
    shown: Offset,
    /// The heartbeats of the other hosts, as they were first seen after the step.
    heartbeats: Option<Vec<(HostId, Timestamp)>>,
}

/// Bounds on a wall clock's time minus the monotonic time, in milliseconds.
#[derive(Debug, Clone, Copy)]
struct Offset {
    low: i64,
    high: i64,
}

impl WallTime {
    /// Returns the time of a clock that is `step_ms` ahead of `trusted`.
    pub fn stepped(trusted: Timestamp, step_ms: i64) -> Self {
        Self { trusted, shown: trusted.shifted(step_ms) }
    }

    /// Returns the time that has certainly been reached.
    pub fn earliest(self) -> Timestamp {
        self.trusted.min(self.shown)
    }

    /// Returns the time that may have been reached.
    pub fn latest(self) -> Timestamp {
        self.trusted.max(self.shown)
    }

    /// Returns the size of the pending step in milliseconds, or zero. A step back is negative.
    pub fn step_ms(self) -> i64 {
        self.shown.as_millis().saturating_sub(self.trusted.as_millis())
    }
}

impl From<Timestamp> for WallTime {
    fn from(now: Timestamp) -> Self {
        Self { trusted: now, shown: now }
    }
}

impl PendingStep {
    /// Describes the step for an operator.
    pub fn finding(&self) -> Finding {
        let direction = if self.step_ms > 0 { "forward" } else { "back" };
        let seconds = (self.step_ms.unsigned_abs() + 500) / 1_000;
        let detail = format!(
            "the {}'s clock has stepped {direction} by {seconds} s, so work is sent, expired and deleted only if both \
             the old and the new time allow it. The new time is accepted in at most {} s",
            self.clock,
            self.accepted_in.as_secs()
        );
        Finding::warning("clock", detail)
            .with_remedy("correct the clock before then or, if it is right, run `forebay clock --accept`")
    }
}

impl ClockSteps {
    /// Creates the state of a host that accepts any step once it has lasted for `accept_after`.
    pub fn new(accept_after: Duration) -> Self {
        Self { accept_after, clocks: [None, None], events: Vec::new() }
    }

    /// Judges a reading. The first one of each clock is believed.
    pub fn observe(&mut self, name: ClockName, reading: Reading) -> WallTime {
        let seen = Offset::of(reading);
        let clock = self.clocks[name as usize].get_or_insert_with(|| WatchedClock::new(seen, reading.after));
        // A slow query can return a reading from before the latest change, which must not reverse it.
        if reading.before >= clock.changed_at {
            self.events.extend(clock.follow(seen, reading.after).map(|(step_ms, event)| (name, step_ms, event)));
            let age = reading.after.saturating_sub(clock.changed_at);
            if let Some((wait, reason)) = self.acceptance(name)
                && age >= wait
            {
                self.accept(name, reason, reading.after);
            }
        }
        let step_ms = self.clocks[name as usize].as_ref().map_or(0, |clock| clock.step_of(seen));
        WallTime { trusted: reading.shown.shifted(-step_ms), shown: reading.shown }
    }

    /// Makes the first reading of a clock count as a step of `step_ms`, which happened before this host started.
    pub fn inherit(&mut self, name: ClockName, reading: Reading, step_ms: i64) {
        if self.clocks[name as usize].is_some() {
            return;
        }
        let before_step = Offset::of(Reading { shown: reading.shown.shifted(-step_ms), ..reading });
        self.clocks[name as usize] = Some(WatchedClock::new(before_step, reading.after));
        self.observe(name, reading);
    }

    /// Accepts a step of the database's clock if another host trusts the new time.
    ///
    /// `heartbeats` are the expiry times of the live hosts that have no step pending. One counts only if it was written
    /// since the first call after the step, because an older one says nothing about that step. One that outlasts this
    /// host's `own` was written at another time than the clock shows.
    pub fn compare_with_peers(&mut self, heartbeats: Vec<(HostId, Timestamp)>, own: Timestamp, monotonic: Duration) {
        let Some(WatchedClock { step: Some(step), .. }) = &mut self.clocks[ClockName::Database as usize] else {
            return;
        };
        let first_seen = step.heartbeats.get_or_insert_with(|| heartbeats.clone());
        if heartbeats.iter().any(|&(host, until)| until <= own + AGREEMENT && !first_seen.contains(&(host, until))) {
            self.accept(ClockName::Database, "another host trusts it", monotonic);
        }
    }

    /// Trusts the time that a clock shows, if it has a step pending.
    pub fn accept(&mut self, name: ClockName, reason: &'static str, monotonic: Duration) {
        if let Some(clock) = &mut self.clocks[name as usize]
            && let Some(step) = clock.step.take()
        {
            self.events.push((name, step.shown.low - clock.trusted.low, StepEvent::Accepted(reason)));
            clock.trusted = step.shown;
            clock.changed_at = monotonic;
        }
    }

    /// Returns the pending step of a clock, as of its latest reading.
    pub fn pending(&self, name: ClockName) -> Option<PendingStep> {
        let clock = self.clocks[name as usize].as_ref()?;
        let step_ms = clock.step.as_ref()?.shown.low - clock.trusted.low;
        let (accepted_age, _reason) = self.acceptance(name)?;
        let accepted_in = (clock.changed_at + accepted_age).saturating_sub(clock.read_at);
        Some(PendingStep { clock: name, step_ms, accepted_in })
    }

    /// Returns what has happened since the last call, with the size of each step in milliseconds.
    pub fn take_events(&mut self) -> Vec<(ClockName, i64, StepEvent)> {
        std::mem::take(&mut self.events)
    }

    /// Returns the age at which the pending step of a clock is accepted, and the reason.
    fn acceptance(&self, name: ClockName) -> Option<(Duration, &'static str)> {
        let shown = self.clocks[name as usize].as_ref()?.step.as_ref()?.shown;
        Some(match &self.clocks[1 - name as usize] {
            Some(WatchedClock { step: None, trusted, .. }) if trusted.is_near(shown, AGREEMENT) => {
                (Duration::ZERO, "a second clock agrees")
            }
            Some(WatchedClock { step: Some(step), .. }) if step.shown.is_near(shown, AGREEMENT) => {
                (self.accept_after / JOINT_STEP_DIVISOR, "both clocks have made it")
            }
            _ => (self.accept_after, "it has lasted"),
        })
    }
}

/// Returns the step that the database's clock has made before a host started, or zero if the clock is to be believed.
///
/// `own` and `shown` are the times of the host and the database. Each heartbeat is its expiry by the database's clock, and
/// the step that its host had pending. A heartbeat alone proves nothing, because its step may have been undone since.
pub fn step_before_start(own: Timestamp, shown: Timestamp, heartbeats: &[(Timestamp, i64)]) -> i64 {
    let distance = |left: Timestamp, right: Timestamp| left.since(right).max(right.since(left));
    for &(_, step_ms) in heartbeats {
        let skew = distance(own, shown.shifted(-step_ms));
        if skew < distance(own, shown) && skew <= CLOCK_TOLERANCE {
            return step_ms;
        }
    }
    // No host has recorded a step. There was one if none has seen the present time, and this host's clock continues theirs.
    let is_known = heartbeats.iter().any(|&(until, _)| distance(until, shown) <= CLOCK_TOLERANCE);
    let continues = heartbeats.iter().any(|&(until, _)| (until - CLOCK_TOLERANCE..=until + REBOOT_MAX).contains(&own));
    if continues && !is_known && distance(own, shown) > 2 * CLOCK_TOLERANCE {
        return WallTime { trusted: own, shown }.step_ms();
    }
    0
}

impl WatchedClock {
    fn new(trusted: Offset, read_at: Duration) -> Self {
        Self { trusted, step: None, read_at, changed_at: Duration::ZERO }
    }

    /// Applies a reading. Returns the step that it begins or undoes, with its size.
    fn follow(&mut self, seen: Offset, monotonic: Duration) -> Option<(i64, StepEvent)> {
        let tolerance = STEP_MIN + monotonic.saturating_sub(self.read_at) / DRIFT_DIVISOR;
        self.read_at = self.read_at.max(monotonic);
        // The step comes first, so that a reading that is too slow to tell the two times apart changes nothing.
        if let Some(step) = &mut self.step
            && step.shown.is_near(seen, tolerance)
        {
            step.shown = step.shown.within(seen);
            return None;
        }
        if self.trusted.is_near(seen, tolerance) {
            self.trusted = self.trusted.within(seen);
            let step = self.step.take()?;
            self.changed_at = monotonic;
            return Some((step.shown.low - self.trusted.low, StepEvent::Undone));
        }
        self.step = Some(Step { shown: seen, heartbeats: None });
        self.changed_at = monotonic;
        Some((seen.low - self.trusted.low, StepEvent::Began))
    }

    /// Returns the milliseconds by which a reading is ahead of the trusted time.
    fn step_of(&self, seen: Offset) -> i64 {
        match &self.step {
            Some(step) if step.shown.is_near(seen, AGREEMENT) => step.shown.low - self.trusted.low,
            _ if self.trusted.is_near(seen, STEP_MIN) => 0,
            _ => seen.low - self.trusted.low,
        }
    }
}

impl Offset {
    fn of(Reading { shown, before, after }: Reading) -> Self {
        // The subtraction rounds down, and so does the reading.
        Self { low: (shown - after).as_millis(), high: (shown - before).as_millis().saturating_add(2) }
    }

    fn is_near(self, other: Self, tolerance: Duration) -> bool {
        let distance = self.low.saturating_sub(other.high).max(other.low.saturating_sub(self.high));
        Duration::from_millis(u64::try_from(distance).unwrap_or(0)) <= tolerance
    }

    /// Moves the bounds just far enough to fit a newer reading. A slow reading thus costs no precision.
    fn within(self, newer: Self) -> Self {
        Self { low: self.low.clamp(newer.low, newer.high), high: self.high.clamp(newer.low, newer.high) }
    }
}

#[cfg(test)]
mod tests;
