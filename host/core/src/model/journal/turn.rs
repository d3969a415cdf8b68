//! The turns of a run, by which a lane orders the steps that wait in it (STP-16).
//!
//! A lane that served steps in the order of their arrival would advance all runs of a backlog together, and finish none
//! until the end. It serves the run whose *turn* began first instead. A turn ends when the run has slept or waited, or
//! has started a number of steps. The run then goes to the back, and may be evicted there. Turns therefore grow with
//! the run, which keeps the total length of its replays linear.

use crate::model::time::Timestamp;

/// The number of steps in a run's first turns.
pub const TURN_STEPS_MIN: u32 = 16;
/// A later turn has the number of steps before it, divided by this.
const TURN_DIVISOR: u32 = 4;

/// A run's present turn. It follows from the guest's steps and clock, so a replay finds it again.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Turn {
    pub(super) began_at: Timestamp,
    /// The number of the first step of the next turn.
    end: u32,
}

impl Turn {
    /// Returns the turn that begins at the time `at`, with the step `number`.
    pub(super) fn new(number: u32, at: Timestamp) -> Self {
        Self { began_at: at, end: number.saturating_add(TURN_STEPS_MIN.max(number / TURN_DIVISOR)) }
    }

    /// Returns the turn of the step `number`, which starts at the time `at`.
    pub(super) fn of_step(self, number: u32, at: Timestamp) -> Self {
        if number < self.end { self } else { Self::new(number, at) }
    }
}
