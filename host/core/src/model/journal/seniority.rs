//! The seniority of a run: the time by which a Destination Lane orders the run's waiting requests.
//!
//! If a lane served its requests in the order of their arrival, it would advance all runs of a backlog together, and
//! finish none until the end. It serves the run with the oldest seniority first instead. The cursor tracks the
//! seniority, and gives it to each new request.
//!
//! A run's seniority is reset when the run has slept or waited, or has started a number of steps, so that a long run
//! cannot keep new ones out of the lane. The run then goes to the back of the lane. It may be evicted from memory
//! there, and then needs a journal replay. The number of steps between two resets therefore grows with the run, which
//! keeps the total length of its journal replays linear.
//!
//! A request carries the seniority as a duration, its head start, which means the same on the clocks of the host and of
//! the database.

use crate::model::time::Timestamp;

/// The smallest number of steps for which a run keeps its seniority.
pub const SENIORITY_STEPS_MIN: u32 = 16;
/// A long run keeps its seniority for the number of its earlier steps divided by this.
const SENIORITY_DIVISOR: u32 = 4;

/// A run's present seniority. It follows from the guest's steps and clock, so a journal replay finds it again.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Seniority {
    pub(super) began_at: Timestamp,
    /// The number of the step at which the seniority is reset.
    end: u32,
}

impl Seniority {
    /// Returns the seniority that begins at the time `at`, with the step `number`.
    pub(super) fn new(number: u32, at: Timestamp) -> Self {
        Self { began_at: at, end: number.saturating_add(SENIORITY_STEPS_MIN.max(number / SENIORITY_DIVISOR)) }
    }

    /// Returns the seniority of the step `number`, which starts at the time `at`.
    pub(super) fn of_step(self, number: u32, at: Timestamp) -> Self {
        if number < self.end { self } else { Self::new(number, at) }
    }
}
