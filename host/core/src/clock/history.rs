//! The steps that a store has accepted, by which a time from before them is converted (TL-15).
//!
//! An acceptance moves the stored ends of delays. This module is for the times that it cannot move: those that a replay
//! must find unchanged, and those that are in a host's memory at that moment.

use std::time::Duration;

use super::AGREEMENT;
use crate::model::time::Timestamp;

/// An attempt goes by the time with which it began, so the old time lives on for up to the longest timeout.
const OVERRUN_MAX: Duration = Duration::from_mins(15);

/// A step by which a store has moved its delays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcceptedStep {
    /// Counts the store's steps from one.
    pub number: u64,
    /// The new time minus the old one, in milliseconds.
    pub step_ms: i64,
    /// The moment of the acceptance, in the old time.
    pub accepted_at: Timestamp,
    /// Delays that began earlier are not moved, because they may date from before the error that the step corrects.
    pub moves_from: Timestamp,
    /// Whether the hosts' clocks have made the step, and not only the database's.
    pub includes_host: bool,
}

/// Accepted steps, oldest first.
#[derive(Debug, Clone, Default)]
pub struct StepHistory(pub Vec<AcceptedStep>);

impl AcceptedStep {
    /// Returns the milliseconds to add to a time that was read a moment before `now`: the step, if it is an old time.
    pub fn correction(self, recent: Timestamp, now: Timestamp) -> i64 {
        if recent > self.accepted_at + OVERRUN_MAX {
            return 0;
        }
        let distance = |time: Timestamp| time.as_millis().abs_diff(now.as_millis());
        if distance(recent.shifted(self.step_ms)) < distance(recent) { self.step_ms } else { 0 }
    }
}

impl StepHistory {
    /// Returns what the clock would have shown at a `past` time if it had always been set as it is `now`.
    ///
    /// A time that the clock has shown twice is taken for the later moment, so that no delay ends early.
    pub fn convert(&self, past: Timestamp, now: Timestamp) -> Timestamp {
        let mut first_later = self.0.len();
        let mut end = now + AGREEMENT;
        for step in self.0.iter().rev() {
            let start = step.accepted_at.shifted(step.step_ms) - AGREEMENT;
            if (start..=end).contains(&past) {
                break;
            }
            first_later -= 1;
            end = step.accepted_at + OVERRUN_MAX;
        }
        if past > end {
            return past;
        }
        let mut converted = past;
        for step in &self.0[first_later..] {
            if converted >= step.moves_from {
                converted = converted.shifted(step.step_ms);
            }
        }
        converted
    }

    /// Returns the number of the latest step, or zero.
    pub fn last_number(&self) -> u64 {
        self.0.last().map_or(0, |step| step.number)
    }
}
