//! Makes the checker forget old operations, so that its memory does not grow during a soak.
//!
//! This hides no violation. A request that the receiver still awaits stays expected, and any later request about a
//! forgotten operation is reported as a phantom: one that no client asked for.

use std::collections::HashSet;

use super::{Checker, Progress};
use crate::history::OperationId;

impl Checker {
    /// Forgets the operations and ticks that first appeared before `time`, and the streams that have no others.
    pub(super) fn expire(&mut self, time: i64) {
        self.first_seen.retain(|_, at| *at >= time);
        let is_recent = |id: &OperationId| self.first_seen.contains_key(id);
        let Progress { operations, cancelled, cancelling_runs, cancelled_runs, attempted, .. } = &mut self.progress;
        operations.retain(|id, _| is_recent(id));
        for ids in [cancelled, cancelling_runs, cancelled_runs, attempted] {
            ids.retain(is_recent);
        }
        self.progress.effects.retain(|(id, _), _| is_recent(id));
        self.progress.journals.retain(|id, _| is_recent(id));
        self.allowances.retain(is_recent);
        self.first_keys.retain(|effect, _| is_recent(&effect.id));
        self.keys.retain(|_, effect| is_recent(&effect.id));
        let streams: HashSet<_> = self.first_seen.keys().map(|id| &id.stream).collect();
        self.progress.streams.retain(|name, _| streams.contains(name));
    }
}
