//! Parses an argument that is the ID of an event or of a run. Each command decides which run an event stands for.

use std::str::FromStr;

use forebay_core::model::ids::{EventId, WorkItemId};

#[derive(Debug, Clone, Copy)]
pub(super) enum EventOrRun {
    Event(EventId),
    /// A run has the ID of its first WorkItem.
    Run(WorkItemId),
}

impl FromStr for EventOrRun {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Each kind of ID has its own prefix, so at most one of them parses.
        let target = text.parse().map(Self::Event).or_else(|_| text.parse().map(Self::Run));
        target.map_err(|_| "expected an event ID or a run ID")
    }
}
