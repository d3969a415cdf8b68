//! The clock jumps that a store has accepted, by which a time from before them is converted.
//!
//! When the store accepts a sudden change of the wall clock as the new time, it shifts the stored ends of delays by the
//! same amount. This module is for the times that it cannot shift: those in the journal of a run's steps, which must
//! be unchanged when the flow is executed again from it, and those that are in a host's memory at that moment. The *old
//! time* is the clock's scale before a jump, and the *new time* its scale afterwards.

use std::time::Duration;

use super::time::Timestamp;

/// Two clocks agree if they are this close.
pub(crate) const AGREEMENT: Duration = Duration::from_secs(1);
/// How long after an acceptance the old time can still be in use. An outgoing request that is in flight keeps the time
/// with which it began, for up to the longest timeout.
const OVERRUN_MAX: Duration = Duration::from_mins(15);

/// A jump by which a store has moved its delays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcceptedJump {
    /// Counts the store's jumps from one.
    pub number: u64,
    /// The new time minus the old one, in milliseconds.
    pub jump_ms: i64,
    /// The moment of the acceptance, in the old time.
    pub accepted_at: Timestamp,
    /// Delays that began earlier are not moved, because they may date from before the error that the jump corrects.
    /// Such a delay was computed from the right time, and a jump back would shorten it.
    pub moves_from: Timestamp,
    /// Whether the hosts' clocks have made the jump, and not only the database's. Only then does it concern times that
    /// are measured by a host's clock, such as the expiry of a pack's records.
    pub includes_host: bool,
}

/// Accepted jumps, oldest first.
#[derive(Debug, Clone, Default)]
pub struct JumpHistory(pub Vec<AcceptedJump>);

impl AcceptedJump {
    /// Returns the milliseconds to add to a time that was read a moment before `now`. That is the size of the jump if
    /// `recent` is in the old time, and zero otherwise.
    pub fn correction(self, recent: Timestamp, now: Timestamp) -> i64 {
        if recent > self.accepted_at + OVERRUN_MAX {
            return 0;
        }
        // `recent` was read only a moment ago, so it is in whichever time puts it closer to `now`.
        let distance = |time: Timestamp| time.as_millis().abs_diff(now.as_millis());
        if distance(recent.shifted(self.jump_ms)) < distance(recent) { self.jump_ms } else { 0 }
    }
}

impl JumpHistory {
    /// Returns what the clock would have shown at a `past` time if it had always been set as it is `now`.
    ///
    /// A time that the clock has shown twice is taken for the later moment, so that no delay ends early.
    pub fn convert(&self, past: Timestamp, now: Timestamp) -> Timestamp {
        // Walk back through the periods between the jumps, until one contains `past`. Only the jumps after it apply.
        // Each period is widened by `AGREEMENT`, by which two clocks may differ, and a past one ends `OVERRUN_MAX`
        // late.
        let mut first_later = self.0.len();
        let mut end = now + AGREEMENT;
        for jump in self.0.iter().rev() {
            let start = jump.accepted_at.shifted(jump.jump_ms) - AGREEMENT;
            if (start..=end).contains(&past) {
                break;
            }
            first_later -= 1;
            end = jump.accepted_at + OVERRUN_MAX;
        }
        // A time that fits into no period cannot be converted.
        if past > end {
            return past;
        }
        let mut converted = past;
        for jump in &self.0[first_later..] {
            if converted >= jump.moves_from {
                converted = converted.shifted(jump.jump_ms);
            }
        }
        converted
    }

    /// Returns the number of the latest jump, or zero.
    pub fn last_number(&self) -> u64 {
        self.0.last().map_or(0, |jump| jump.number)
    }
}
