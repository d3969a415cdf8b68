//! Executor shapes: the queue classes that an executor serves, the division of a pack's executors into shapes, and the
//! order in which shapes claim.
//!
//! An *executor* runs one flow at a time, of the [queue classes](crate::model::queue) that its shape allows. A pack's
//! claim scheduler uses the shapes so that a bulk backlog cannot delay other runs, and is not starved by them either.
//!
//! | shape | serves | prefers |
//! |---|---|---|
//! | latency | interactive, default | |
//! | shared | all | |
//! | bulk | bulk | |
//! | bulk first | all | bulk |
//!
//! Invariants:
//! - Every layout has an executor that serves all classes, so any ready item can be claimed.
//! - A shape waits for at most one claim of each other shape ([`Rotation`]).

use macro_rules_attribute::apply;

use crate::model::queue::{QueueClass, QueueClasses};
use crate::named_enum;

const LATENCY_CLASSES: QueueClasses = QueueClasses::from_slice(&[QueueClass::Interactive, QueueClass::Default]);
const BULK_CLASSES: QueueClasses = QueueClasses::from_slice(&[QueueClass::Bulk]);

/// Each dedicated shape gets `1 / RESERVED_DIVISOR` of the executors.
const RESERVED_DIVISOR: u32 = 4;

/// The queue classes that an executor serves and prefers. The variants are in rotation order.
#[apply(named_enum!)]
pub enum Shape {
    /// Interactive and default work only, so that a bulk backlog cannot delay it.
    Latency,
    /// Bulk work only, so that other work cannot starve it.
    Bulk,
    /// All classes, preferring bulk.
    BulkFirst,
    /// All classes, oldest first.
    Shared,
}

impl Shape {
    /// Number of variants.
    pub const COUNT: usize = Self::ALL.len();

    /// Returns the classes that this shape may claim.
    pub const fn classes(self) -> QueueClasses {
        match self {
            Shape::Latency => LATENCY_CLASSES,
            Shape::Bulk => BULK_CLASSES,
            Shape::BulkFirst | Shape::Shared => QueueClasses::ALL,
        }
    }

    /// Returns the classes that this shape claims first.
    pub const fn preference(self) -> QueueClasses {
        match self {
            Shape::BulkFirst => BULK_CLASSES,
            Shape::Latency | Shape::Bulk | Shape::Shared => QueueClasses::NONE,
        }
    }

    /// Returns the index in [`Shape::ALL`].
    pub const fn index(self) -> usize {
        self as usize
    }
}

/// Allocation of a pack's executors to queue classes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Profile {
    /// Reserves a quarter for latency-sensitive work and a quarter for bulk work. The rest is shared.
    #[default]
    Reserved,
    /// Reserves a quarter for latency-sensitive work. The rest is shared, but one quarter prefers bulk work.
    DefaultHeavy,
}

/// Number of a pack's executors per shape.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout([u32; Shape::COUNT]);

impl Layout {
    /// Creates a layout in which all executors are shared.
    pub const fn all_shared(executors: u32) -> Self {
        let mut counts = [0; Shape::COUNT];
        counts[Shape::Shared.index()] = executors;
        Layout(counts)
    }

    /// Returns `true` if a pack mixes bulk with other work. `admitted` are the classes that its runs can have.
    pub fn is_divided(admitted: QueueClasses) -> bool {
        admitted.contains(QueueClass::Bulk) && !BULK_CLASSES.is_superset(admitted)
    }

    /// Divides `executors` according to `profile`, for a pack that uses the `admitted` classes.
    ///
    /// All executors are shared unless the pack mixes bulk with other work. A single executor is always shared; with
    /// two, the latency reservation takes priority.
    pub fn new(profile: Profile, executors: u32, admitted: QueueClasses) -> Self {
        if !Self::is_divided(admitted) || executors < 2 {
            return Self::all_shared(executors);
        }
        let reserved = (executors / RESERVED_DIVISOR).max(1);
        let (bulk_shape, bulk_count) = match profile {
            // At least one executor must serve all classes.
            Profile::Reserved if executors < 3 => (Shape::Bulk, 0),
            Profile::Reserved => (Shape::Bulk, reserved),
            Profile::DefaultHeavy => (Shape::BulkFirst, reserved),
        };
        let mut counts = [0; Shape::COUNT];
        counts[Shape::Latency.index()] = reserved;
        counts[bulk_shape.index()] = bulk_count;
        counts[Shape::Shared.index()] = executors - reserved - bulk_count;
        Layout(counts)
    }

    /// Returns the number of executors with `shape`.
    pub const fn count(&self, shape: Shape) -> u32 {
        self.0[shape.index()]
    }
}

/// Round robin over shapes. A pack may be allowed to claim fewer runs than it has idle executors, and the shape that
/// asked first would then always get them all.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rotation {
    next: usize,
}

impl Rotation {
    /// Returns the next shape in rotation order that satisfies `can_claim`.
    pub fn next_shape(&self, can_claim: impl Fn(Shape) -> bool) -> Option<Shape> {
        let order = Shape::ALL.into_iter().cycle().skip(self.next).take(Shape::COUNT);
        order.into_iter().find(|shape| can_claim(*shape))
    }

    /// Advances the rotation past `shape`.
    pub fn advance_past(&mut self, shape: Shape) {
        self.next = (shape.index() + 1) % Shape::COUNT;
    }
}

#[cfg(test)]
mod tests;
