//! Queue classes, which are the priorities of runs.
//!
//! Each executor accepts a set of classes, and claims only runs of those. A run gets its class when it is enqueued, and
//! the class never changes.

use macro_rules_attribute::apply;

use crate::named_enum;
/// Priority of a run.
#[apply(named_enum!)]
#[derive(schemars::JsonSchema)]
pub enum QueueClass {
    /// Latency-sensitive work.
    Interactive,
    /// Work without an explicit class.
    Default,
    /// Lowest priority, but never starved.
    Bulk,
}

/// A set of queue classes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueClasses(u8);

impl QueueClasses {
    /// The empty set.
    pub const NONE: QueueClasses = QueueClasses(0);
    /// The set of all classes.
    pub const ALL: QueueClasses = QueueClasses::from_slice(&QueueClass::ALL);

    /// Creates a set from a slice.
    pub const fn from_slice(classes: &[QueueClass]) -> Self {
        let mut set = QueueClasses::NONE;
        let mut index = 0;
        while index < classes.len() {
            set.0 |= bit(classes[index]);
            index += 1;
        }
        set
    }

    /// Returns `true` if the set contains `class`.
    pub const fn contains(self, class: QueueClass) -> bool {
        self.0 & bit(class) != 0
    }

    /// Returns `true` if the set contains every class in `other`.
    pub const fn is_superset(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the union of both sets.
    pub const fn union(self, other: Self) -> Self {
        QueueClasses(self.0 | other.0)
    }
}

const fn bit(class: QueueClass) -> u8 {
    1 << class as u8
}
