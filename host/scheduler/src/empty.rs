//! Remembers which queue classes were recently found empty, so that the scheduler does not poll them again.

use forebay_core::model::queue::QueueClasses;
use std::time::Duration;

/// Time for which an empty class is skipped, unless new work is signalled.
pub(super) const EMPTY_CLASS_TTL: Duration = Duration::from_millis(100);

/// The classes found empty, and the monotonic time at which the first of them was.
#[derive(Debug, Clone, Copy)]
pub(super) struct EmptyClasses {
    classes: QueueClasses,
    since: Duration,
}

impl EmptyClasses {
    pub(super) const NONE: EmptyClasses = EmptyClasses { classes: QueueClasses::NONE, since: Duration::ZERO };

    /// Returns `true` if any class is marked empty.
    pub(super) fn any(&self) -> bool {
        self.classes != QueueClasses::NONE
    }

    /// Returns `true` if all of `classes` are marked empty.
    pub(super) fn covers(&self, classes: QueueClasses) -> bool {
        self.classes.is_superset(classes)
    }

    /// Marks `classes` empty.
    pub(super) fn mark(&mut self, classes: QueueClasses, now: Duration) {
        if !self.any() {
            self.since = now;
        }
        self.classes = self.classes.union(classes);
    }

    /// Clears all marks once the oldest has reached [`EMPTY_CLASS_TTL`].
    pub(super) fn expire(&mut self, now: Duration) {
        if now.saturating_sub(self.since) >= EMPTY_CLASS_TTL {
            *self = Self::NONE;
        }
    }
}
