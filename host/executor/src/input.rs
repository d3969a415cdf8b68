//! What one execution of a flow starts from: its Event, its source's state and the head of its journal.
//!
//! `loader` reads these for claimed rows. A run that a timer has started also has an action.

use bytes::Bytes;
use forebay_core::model::event::Event;
use forebay_core::model::journal::{JournalHead, RecordedInput};
use forebay_core::model::message::DueAction;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_store::LoadedFlows;

/// The loaded input of one execution.
pub(super) struct Input {
    pub(super) event: Event,
    /// Set if a timer has started the run.
    pub(super) action: Option<DueAction>,
    /// Whether the action's timer was cancelled or replaced before its flow started.
    pub(super) is_obsolete: bool,
    /// Current state of the Event's source.
    pub(super) state: Option<Bytes>,
    pub(super) journal: JournalHead,
}

impl Input {
    pub(super) fn new(
        item: &ClaimedWorkItem,
        event: Event,
        action: Option<DueAction>,
        flows: &mut LoadedFlows,
    ) -> Self {
        let LoadedFlows { journals, states, current_timers, .. } = flows;
        let journal = journals.remove(&item.id).unwrap_or_default();
        // A run has a recorded input once it has suspended. From then on it continues, whatever becomes of its timer.
        let is_obsolete =
            journal.input.is_none() && action.as_ref().is_some_and(|action| !current_timers.contains(&action.id));
        let state = states.remove(&item.id);
        Self { event, action, is_obsolete, state, journal }
    }

    /// Drops what the flow needs only up to its first await, so that a run that waits in memory stays small. `seen` is
    /// the state and settings that the flow has started with, which the run has recorded by now.
    pub(super) fn into_resumed(self, seen: RecordedInput) -> Self {
        Self {
            event: Event { headers: Vec::new(), body: Bytes::new(), collected: Vec::new(), ..self.event },
            action: self.action.map(|action| DueAction { body: Bytes::new(), ..action }),
            is_obsolete: false,
            state: None,
            journal: JournalHead { input: Some(seen), ..JournalHead::default() },
        }
    }

    /// Returns the size of the Event's and the action's bodies.
    pub(super) fn body_bytes(&self) -> u64 {
        (self.event.body_bytes() + self.action.as_ref().map_or(0, |action| action.body.len())) as u64
    }
}
