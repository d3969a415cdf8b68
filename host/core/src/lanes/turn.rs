//! Turns: bounded batches of scheduling work.
//!
//! One task does all the work of a shard. It chooses messages to send for only one turn at a time, so that a backlog
//! cannot keep it from its other work, such as recording outcomes.
//!
//! The caller passes a [`Turn`] to the deficit round robin ([`Drr`](super::Drr)), which spends it on the items that it
//! serves. A *visit* is the period in which the round robin serves one key, until that key's credit is spent. Reaching
//! a limit ends the turn but not the visit. The next turn resumes the visit without granting or losing credit.

use crate::model::message::MESSAGE_BYTES_MAX;

/// Minimum cost of a message, in bytes. Accounts for the fixed overhead of a request.
pub(super) const MESSAGE_COST_MIN: u64 = 256;
/// Maximum cost of a message, in bytes.
pub const MESSAGE_COST_MAX: u64 = MESSAGE_BYTES_MAX as u64;

/// Returns the scheduling cost of a message of size `bytes`.
pub fn message_cost(bytes: u32) -> u64 {
    u64::from(bytes).clamp(MESSAGE_COST_MIN, MESSAGE_COST_MAX)
}

/// Limits of one turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TurnLimits {
    /// Maximum number of items served.
    pub items_max: u32,
    /// Maximum total cost. Must be at least the cost of the largest item.
    pub cost_max: u64,
    /// Maximum number of visits started. Bounds the time spent accumulating credit for large items.
    pub visits_max: u32,
}

/// The remaining budget of a turn.
#[derive(Debug)]
pub struct Turn {
    limits: TurnLimits,
    items: u32,
    cost: u64,
    visits: u32,
}

/// Result of offering the current key's head item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offer {
    /// The item may be served.
    Accepted,
    /// The key's credit does not cover the item, and the round robin has moved on to the next key.
    VisitOver,
    /// The turn's budget is spent. The next turn resumes at this item.
    TurnOver,
}

impl TurnLimits {
    /// Starts a turn.
    ///
    /// # Panics
    ///
    /// Panics if any limit is zero.
    pub fn begin(self) -> Turn {
        assert!(self.items_max > 0 && self.cost_max > 0 && self.visits_max > 0, "turn limits must be positive");
        Turn { limits: self, items: self.items_max, cost: self.cost_max, visits: self.visits_max }
    }
}

impl Turn {
    /// Ends the turn early.
    pub fn end(&mut self) {
        self.items = 0;
    }

    /// Returns `true` if the turn can serve no more items.
    pub fn is_over(&self) -> bool {
        self.items == 0
    }

    /// Counts a new visit. At the visit limit, ends the turn and returns `false`.
    pub(super) fn begin_visit(&mut self) -> bool {
        match self.visits.checked_sub(1) {
            Some(remaining) => {
                self.visits = remaining;
                true
            }
            None => {
                self.end();
                false
            }
        }
    }

    /// Returns `true` if an item of `cost` fits the remaining budget; otherwise ends the turn.
    pub(super) fn check_budget(&mut self, cost: u64) -> bool {
        assert!(cost <= self.limits.cost_max, "item cost exceeds the turn's cost limit");
        let fits = self.items > 0 && cost <= self.cost;
        if !fits {
            self.end();
        }
        fits
    }

    /// Deducts one item of `cost`, which must fit the remaining budget.
    pub(super) fn spend(&mut self, cost: u64) {
        self.items -= 1;
        self.cost -= cost;
    }
}
