//! Decides whether to believe a wall clock that has jumped.
//!
//! A host passes every reading of its own clock and of the database's through [`ClockJumps::observe`].
//!
//! A wall clock normally keeps a constant offset from the monotonic clock. A sudden change of that offset is a *jump*. It
//! may be an error or a correction, so there are two times until the jump is undone or accepted:
//!
//! - The *trusted* time continues from before the jump. Everything that is stored or computed uses it, so a jump that is
//!   undone leaves no trace.
//! - The *shown* time is what the clock says.
//!
//! A delay is measured in the trusted time. An irreversible action at an absolute time, such as sending a scheduled
//! message, waits until both times have reached it.
//!
//! A jump of the clock that the store uses is only *approved* here. It is accepted once the store has shifted the
//! stored ends of all delays by the size of the jump, and has recorded the jump. The *store* is the host's
//! database, and its clock is the database server's if hosts share that, and otherwise the host's own.
//!
//! Hosts that share a database each keep a *heartbeat* there: an expiry time that they renew, with the size of any jump
//! that they have pending. That is how a host learns what the others believe.
//!
//! ```text
//!            the clock jumps                    it has lasted, a second clock agrees, or an operator accepts it
//!   steady ──────────────────▶ jump pending ───────────────────────────────────────────────────────────────▶ steady
//!      ▲                            │
//!      └──── the clock returns ─────┘
//! ```
//!
//! Keeping the trusted time forever would need no shift of the delays, but every time that is displayed or signed would
//! have to be converted. The monotonic clock does not survive a restart, so a host that starts alone cannot tell a
//! clock that is a day ahead from an outage of a day. It believes the clock, because it must recover without an
//! operator.

use std::time::Duration;

use macro_rules_attribute::apply;

use crate::health::Finding;
use crate::model::clock_history::{AGREEMENT, AcceptedJump, JumpHistory};
use crate::model::ids::HostId;
use crate::model::time::{CLOCK_TOLERANCE, Timestamp};
use crate::named_enum;

/// A change of up to this size, such as a leap second, is no jump. The trusted time simply follows it.
pub const JUMP_MIN: Duration = Duration::from_secs(2);
/// If both clocks make the same jump, the wait for its acceptance is divided by this. The jump is not accepted at once,
/// because the host and the database may share one clock.
const JOINT_JUMP_DIVISOR: u32 = 10;
/// A clock may drift by one part in this many between two readings. That is the maximum slew rate on Linux:
/// <https://man7.org/linux/man-pages/man2/adjtimex.2.html> (`ADJ_FREQUENCY`).
const DRIFT_DIVISOR: u32 = 2_000;
/// The longest time after the last heartbeat at which a starting host still uses that heartbeat to judge the clocks.
const REBOOT_MAX: Duration = Duration::from_secs(600);
/// The longest pause between two tries of the store to accept a jump.
const RETRY_MAX: Duration = Duration::from_secs(300);

/// A wall clock that a host reads.
#[apply(named_enum!)]
pub enum ClockName {
    /// The clock of the host's own machine.
    Host,
    /// The clock of the database server.
    Database,
}

/// The current time. Its two values differ only while a jump is pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WallTime {
    /// The time as if the clock had not jumped.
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

/// A jump that has been neither undone nor accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingJump {
    /// The clock that has jumped.
    pub clock: ClockName,
    /// The shown time minus the trusted time, in milliseconds.
    pub jump_ms: i64,
    /// The time until the jump is accepted without any confirmation.
    pub accepted_in: Duration,
}

/// What has happened to a jump.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JumpEvent {
    /// The clock has jumped.
    Began,
    /// The clock shows the trusted time again.
    Undone,
    /// The shown time is trusted from now on, for the given reason.
    Accepted(&'static str),
}

/// A [`JumpEvent`] of one clock, which the host logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JumpReport {
    /// The clock that has jumped.
    pub clock: ClockName,
    /// The size of the jump in milliseconds. A jump back is negative.
    pub jump_ms: i64,
    /// What has happened to the jump.
    pub event: JumpEvent,
}

/// What a host believes of its wall clocks.
#[derive(Debug)]
pub struct ClockJumps {
    accept_after: Duration,
    /// Indexed by [`ClockName`]. `None` until the clock is first read.
    clocks: [Option<WatchedClock>; 2],
    events: Vec<JumpReport>,
    /// The clock whose jumps the store accepts.
    store_clock: Option<ClockName>,
    history: JumpHistory,
    /// The size of a jump of the store's clock that the store may have accepted, even if the jump has been undone
    /// since. Another host can accept it at any moment, so this stays set until `follow_store` has seen the history.
    unsettled_ms: Option<i64>,
}

#[derive(Debug)]
struct WatchedClock {
    /// The offset from before the pending jump, if there is one.
    trusted: Offset,
    jump: Option<Jump>,
    /// The monotonic time of the first reading.
    watched_from: Duration,
    /// The monotonic time of the latest reading.
    read_at: Duration,
    /// The monotonic time at which a jump last began or ended.
    changed_at: Duration,
}

#[derive(Debug)]
struct Jump {
    shown: Offset,
    /// The heartbeats of the other hosts, as they were first seen after the jump.
    heartbeats: Option<Vec<(HostId, Timestamp)>>,
    approval: Option<Approval>,
}

/// The decision to accept a jump, which the store has yet to carry out. Its times are monotonic.
#[derive(Debug, Clone, Copy)]
struct Approval {
    reason: &'static str,
    given_at: Duration,
    try_at: Duration,
}

/// Bounds on a wall clock's time minus the monotonic time, in milliseconds.
#[derive(Debug, Clone, Copy)]
struct Offset {
    low: i64,
    high: i64,
}

impl WallTime {
    /// Returns the time of a clock that is `jump_ms` ahead of `trusted`.
    pub fn jumped(trusted: Timestamp, jump_ms: i64) -> Self {
        Self { trusted, shown: trusted.shifted(jump_ms) }
    }

    /// Returns the time that has certainly been reached.
    pub fn earliest(self) -> Timestamp {
        self.trusted.min(self.shown)
    }

    /// Returns the time that may have been reached.
    pub fn latest(self) -> Timestamp {
        self.trusted.max(self.shown)
    }

    /// Returns the size of the pending jump in milliseconds, or zero. A jump back is negative.
    pub fn jump_ms(self) -> i64 {
        self.shown.as_millis().saturating_sub(self.trusted.as_millis())
    }
}

impl From<Timestamp> for WallTime {
    fn from(now: Timestamp) -> Self {
        Self { trusted: now, shown: now }
    }
}

impl PendingJump {
    /// Describes the jump for an operator.
    pub fn finding(&self) -> Finding {
        let direction = if self.jump_ms > 0 { "forward" } else { "back" };
        let seconds = (self.jump_ms.unsigned_abs() + 500) / 1_000;
        let detail = format!(
            "the {}'s clock has jumped {direction} by {seconds} s, so a named time counts as reached only if both \
             the old and the new time say so. The new time is accepted in at most {} s",
            self.clock,
            self.accepted_in.as_secs()
        );
        Finding::warning("clock", detail)
            .with_remedy("correct the clock before then or, if it is right, run `forebay clock --accept`")
    }
}

impl ClockJumps {
    /// Creates the state of a host that accepts any jump once it has lasted for `accept_after`.
    pub fn new(accept_after: Duration) -> Self {
        Self {
            accept_after,
            clocks: [None, None],
            events: Vec::new(),
            store_clock: None,
            history: JumpHistory::default(),
            unsettled_ms: None,
        }
    }

    /// Judges a reading. The first one of each clock is believed.
    pub fn observe(&mut self, name: ClockName, reading: Reading) -> WallTime {
        let seen = Offset::of(reading);
        let clock = self.clocks[name as usize].get_or_insert_with(|| WatchedClock::new(seen, reading.after));
        // A slow query can return a reading from before the latest change, which must not reverse it.
        if reading.before >= clock.changed_at {
            if let Some((jump_ms, event)) = clock.follow(seen, reading.after) {
                self.events.push(JumpReport { clock: name, jump_ms, event });
            }
            if self.store_clock == Some(name) {
                self.unsettled_ms = clock.jump_ms().or(self.unsettled_ms);
            }
            let age = reading.after.saturating_sub(clock.changed_at);
            if let Some((wait, reason)) = self.acceptance(name)
                && age >= wait
            {
                self.accept(name, reason, reading.after);
            }
        }
        let jump_ms = self.clocks[name as usize].as_ref().map_or(0, |clock| clock.jump_of(seen));
        WallTime { trusted: reading.shown.shifted(-jump_ms), shown: reading.shown }
    }

    /// Makes the first reading of a clock count as a jump of `jump_ms`, which happened before this host started. The
    /// host thus distrusts the new time as its peers do, instead of believing its first reading.
    pub fn inherit(&mut self, name: ClockName, reading: Reading, jump_ms: i64) {
        if self.clocks[name as usize].is_some() {
            return;
        }
        let before_jump = Offset::of(Reading { shown: reading.shown.shifted(-jump_ms), ..reading });
        self.clocks[name as usize] = Some(WatchedClock::new(before_jump, reading.after));
        self.observe(name, reading);
    }

    /// Accepts a jump of the database's clock if another host trusts the new time.
    ///
    /// `heartbeats` are the expiry times of the live hosts that have no jump pending. A heartbeat counts only if it was
    /// written since the first call after the jump, because an older one says nothing about that jump. It also must not
    /// expire later than this host's `own`, which would show that it was written under yet another time.
    pub fn compare_with_peers(&mut self, heartbeats: Vec<(HostId, Timestamp)>, own: Timestamp, monotonic: Duration) {
        let Some(WatchedClock { jump: Some(jump), .. }) = &mut self.clocks[ClockName::Database as usize] else {
            return;
        };
        let first_seen = jump.heartbeats.get_or_insert_with(|| heartbeats.clone());
        if heartbeats.iter().any(|&(host, until)| until <= own + AGREEMENT && !first_seen.contains(&(host, until))) {
            self.accept(ClockName::Database, "another host trusts it", monotonic);
        }
    }

    /// Trusts the time that a clock shows, if it has a jump pending. For the store's clock, this only approves the jump.
    pub fn accept(&mut self, name: ClockName, reason: &'static str, monotonic: Duration) {
        if self.store_clock == Some(name) {
            if let Some(WatchedClock { jump: Some(jump), .. }) = &mut self.clocks[name as usize] {
                jump.approval.get_or_insert(Approval { reason, given_at: monotonic, try_at: monotonic });
            }
            return;
        }
        // Records expire by the host's clock. If both clocks have made the jump, the host's must therefore wait until
        // the store has accepted it, which shifts their expiry times too.
        if self.store_clock.is_some() && self.is_joint_jump() {
            return;
        }
        if let Some(clock) = &mut self.clocks[name as usize]
            && let Some(jump) = clock.jump.take()
        {
            let jump_ms = jump.shown.low - clock.trusted.low;
            self.events.push(JumpReport { clock: name, jump_ms, event: JumpEvent::Accepted(reason) });
            clock.trusted = jump.shown;
            clock.changed_at = monotonic;
        }
    }

    /// Returns the pending jump of a clock, as of its latest reading.
    pub fn pending(&self, name: ClockName) -> Option<PendingJump> {
        let clock = self.clocks[name as usize].as_ref()?;
        let jump_ms = clock.jump_ms()?;
        let (accepted_age, _reason) = self.acceptance(name)?;
        let accepted_in = (clock.changed_at + accepted_age).saturating_sub(clock.read_at);
        Some(PendingJump { clock: name, jump_ms, accepted_in })
    }

    /// Returns what has happened since the last call, with the size of each jump in milliseconds.
    pub fn take_events(&mut self) -> Vec<JumpReport> {
        std::mem::take(&mut self.events)
    }

    /// Leaves it to a store with this `history` to accept the jumps of a clock, unless every jump is trusted at once.
    /// That is so if `accept_after` is zero. No delay is then shifted, and a jump counts as time that has passed.
    pub fn attach_store(&mut self, name: ClockName, history: JumpHistory) {
        self.store_clock = (!self.accept_after.is_zero()).then_some(name);
        self.history = history;
        self.unsettled_ms = self.watched_store_clock().and_then(WatchedClock::jump_ms);
    }

    /// Returns the jumps that the store has accepted.
    pub fn history(&self) -> &JumpHistory {
        &self.history
    }

    /// Returns the latest jump that the store has accepted, and the trusted time of the store's clock.
    pub fn latest_accepted(&self, monotonic: Duration) -> Option<(AcceptedJump, Timestamp)> {
        let jump = *self.history.0.last()?;
        let clock = self.watched_store_clock().or(self.clocks[ClockName::Host as usize].as_ref())?;
        Some((jump, clock.trusted_at(monotonic)))
    }

    /// Returns `true` if the store's time may change, or may have changed without this host's knowledge. Each
    /// transaction must then look for a newly accepted jump, so that it stores no delay in the old time after the
    /// others were shifted.
    pub fn is_unsettled(&self) -> bool {
        self.unsettled_ms.is_some()
    }

    /// Returns `true` if the store should now try to accept a jump. The pause before the next try doubles each time.
    pub fn try_acceptance(&mut self, monotonic: Duration) -> bool {
        if let Some(name) = self.store_clock
            && let Some(WatchedClock { jump: Some(jump), .. }) = &mut self.clocks[name as usize]
            && let Some(approval) = &mut jump.approval
            && approval.try_at <= monotonic
        {
            approval.try_at = monotonic + monotonic.saturating_sub(approval.given_at).clamp(JUMP_MIN, RETRY_MAX);
            return true;
        }
        false
    }

    /// Returns what the store would record if it accepted the pending jump of its clock now.
    pub fn proposal(&self, monotonic: Duration) -> Option<AcceptedJump> {
        let clock = self.watched_store_clock()?;
        let jump_ms = clock.jump_ms()?;
        let accepted_at = clock.trusted_at(monotonic);
        // The host may have started with the error that a jump back corrects. A delay from before that start may then
        // have the right time, and moving it would shorten it. A delay is known to have the wrong time only if it began
        // after the host started, or at a time that the corrected clock has not reached yet.
        let moves_from = if jump_ms < 0 {
            clock.trusted_at(clock.watched_from).min(accepted_at.shifted(jump_ms))
        } else {
            Timestamp::default()
        };
        let includes_host = self.store_clock == Some(ClockName::Host) || self.is_joint_jump();
        Some(AcceptedJump { number: self.history.last_number() + 1, jump_ms, accepted_at, moves_from, includes_host })
    }

    /// Like [`Self::proposal`], if the jump has been approved.
    pub fn approved(&self, monotonic: Duration) -> Option<AcceptedJump> {
        let jump = self.watched_store_clock()?.jump.as_ref()?;
        if jump.approval.is_some() { self.proposal(monotonic) } else { None }
    }

    /// Trusts the new time if the store's `history` ends with the unsettled jump, whichever host has recorded it.
    /// `history` may be empty if nothing is new.
    pub fn follow_store(&mut self, history: JumpHistory, monotonic: Duration) {
        let Some(name) = self.store_clock else { return };
        let Some(clock) = &mut self.clocks[name as usize] else { return };
        if let Some(&AcceptedJump { number, jump_ms, .. }) = history.0.last()
            && number > self.history.last_number()
        {
            self.history = history;
            // Only a host that has seen this jump shifts its time. One that has started after the jump has had the new
            // time all along.
            if self.unsettled_ms.is_some_and(|own| Duration::from_millis(own.abs_diff(jump_ms)) <= JUMP_MIN) {
                let approval = clock.jump.take().and_then(|jump| jump.approval);
                let reason = approval.map_or("another host trusts it", |approval| approval.reason);
                self.events.push(JumpReport { clock: name, jump_ms, event: JumpEvent::Accepted(reason) });
                clock.trusted = Offset { low: clock.trusted.low + jump_ms, high: clock.trusted.high + jump_ms };
                clock.changed_at = monotonic;
            }
        }
        self.unsettled_ms = clock.jump_ms();
    }

    fn watched_store_clock(&self) -> Option<&WatchedClock> {
        self.clocks[self.store_clock? as usize].as_ref()
    }

    /// Returns `true` if both clocks have jumped to the same time.
    fn is_joint_jump(&self) -> bool {
        let [Some(WatchedClock { jump: Some(host), .. }), Some(WatchedClock { jump: Some(database), .. })] =
            &self.clocks
        else {
            return false;
        };
        host.shown.is_near(database.shown, AGREEMENT)
    }

    /// Returns the age at which the pending jump of a clock is accepted, and the reason.
    fn acceptance(&self, name: ClockName) -> Option<(Duration, &'static str)> {
        let shown = self.clocks[name as usize].as_ref()?.jump.as_ref()?.shown;
        let other_clock = &self.clocks[1 - name as usize];
        Some(match other_clock {
            Some(WatchedClock { jump: None, trusted, .. }) if trusted.is_near(shown, AGREEMENT) => {
                (Duration::ZERO, "a second clock agrees")
            }
            Some(WatchedClock { jump: Some(jump), .. }) if jump.shown.is_near(shown, AGREEMENT) => {
                (self.accept_after / JOINT_JUMP_DIVISOR, "both clocks have made it")
            }
            _ => (self.accept_after, "it has lasted"),
        })
    }
}

/// Returns the jump that the database's clock has made before a host started, or zero if the clock is to be believed.
///
/// `own` and `shown` are the times of the host and the database. Each heartbeat is its expiry by the database's clock, and
/// the jump that its host had pending. A heartbeat alone proves nothing, because its jump may have been undone since.
pub fn jump_before_start(own: Timestamp, shown: Timestamp, heartbeats: &[(Timestamp, i64)]) -> i64 {
    // A peer's jump is still in effect if taking it back brings the database's clock closer to this host's, and within
    // `CLOCK_TOLERANCE`, by which clocks may normally differ.
    for &(_, jump_ms) in heartbeats {
        let skew = distance(own, shown.shifted(-jump_ms));
        if skew < distance(own, shown) && skew <= CLOCK_TOLERANCE {
            return jump_ms;
        }
    }
    // No host has recorded a jump. The database's clock has still made one if no heartbeat is near the time that it
    // shows, while this host's clock is shortly after a heartbeat. The host's clock then looks like a quick restart,
    // and the database's is the odd one. Each clock may be off by the tolerance, so they must differ by twice that.
    let is_known = heartbeats.iter().any(|&(until, _)| distance(until, shown) <= CLOCK_TOLERANCE);
    let continues = heartbeats.iter().any(|&(until, _)| (until - CLOCK_TOLERANCE..=until + REBOOT_MAX).contains(&own));
    if continues && !is_known && distance(own, shown) > 2 * CLOCK_TOLERANCE {
        return WallTime { trusted: own, shown }.jump_ms();
    }
    0
}

fn distance(left: Timestamp, right: Timestamp) -> Duration {
    left.since(right).max(right.since(left))
}

impl WatchedClock {
    fn new(trusted: Offset, read_at: Duration) -> Self {
        Self { trusted, jump: None, watched_from: read_at, read_at, changed_at: Duration::ZERO }
    }

    fn trusted_at(&self, monotonic: Duration) -> Timestamp {
        Timestamp::from_millis(self.trusted.low) + monotonic
    }

    fn jump_ms(&self) -> Option<i64> {
        Some(self.jump.as_ref()?.shown.low - self.trusted.low)
    }

    /// Applies a reading. Returns the jump that it begins or undoes, with its size.
    fn follow(&mut self, seen: Offset, monotonic: Duration) -> Option<(i64, JumpEvent)> {
        let tolerance = JUMP_MIN + monotonic.saturating_sub(self.read_at) / DRIFT_DIVISOR;
        self.read_at = self.read_at.max(monotonic);
        // The pending jump is tested first, so that a reading that is too slow to tell the two times apart changes
        // nothing.
        if let Some(jump) = &mut self.jump
            && jump.shown.is_near(seen, tolerance)
        {
            jump.shown = jump.shown.within(seen);
            return None;
        }
        if self.trusted.is_near(seen, tolerance) {
            self.trusted = self.trusted.within(seen);
            let jump = self.jump.take()?;
            self.changed_at = monotonic;
            return Some((jump.shown.low - self.trusted.low, JumpEvent::Undone));
        }
        self.jump = Some(Jump { shown: seen, heartbeats: None, approval: None });
        self.changed_at = monotonic;
        Some((seen.low - self.trusted.low, JumpEvent::Began))
    }

    /// Returns the milliseconds by which a reading is ahead of the trusted time.
    fn jump_of(&self, seen: Offset) -> i64 {
        match &self.jump {
            Some(jump) if jump.shown.is_near(seen, AGREEMENT) => jump.shown.low - self.trusted.low,
            _ if self.trusted.is_near(seen, JUMP_MIN) => 0,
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
        let gap = self.low.saturating_sub(other.high).max(other.low.saturating_sub(self.high));
        Duration::from_millis(u64::try_from(gap).unwrap_or(0)) <= tolerance
    }

    /// Moves the bounds just far enough to fit a newer reading. A slow reading thus costs no precision.
    fn within(self, newer: Self) -> Self {
        Self { low: self.low.clamp(newer.low, newer.high), high: self.high.clamp(newer.low, newer.high) }
    }
}

#[cfg(test)]
mod tests;
