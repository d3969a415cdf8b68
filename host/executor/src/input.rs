//! What one execution of a flow starts from: its Event, its source's state and the head of its journal.
//!
//! `loader` reads these for claimed rows. A run that a timer has started also has an *action*, which is the timer's
//! stored message.

use bytes::Bytes;
use forebay_core::model::event::Event;
use forebay_core::model::journal::{JournalHead, RecordedInput};
use forebay_core::model::message::DueAction;
use forebay_core::model::record::RecordId;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_store::LoadedFlows;

/// The loaded input of one execution.
pub(super) struct Input {
    pub(super) event: Event,
    /// Set if the WorkItem applies an action.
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
        let is_obsolete =
            journal.input.is_none() && action.as_ref().is_some_and(|action| !current_timers.contains(&action.id));
        let source = if states.is_empty() { None } else { RecordId::state_of(&event) };
        let state = source.and_then(|source| states.get(&source)).and_then(|state| state.value_for(&item.accounts));
        Self { event, action, is_obsolete, state, journal }
    }

    /// Drops what only the guest's first segment needs, once the run has recorded `seen`.
    pub(super) fn into_resumed(self, seen: RecordedInput) -> Self {
        Self {
            event: Event { headers: Vec::new(), body: Bytes::new(), ..self.event },
            action: self.action.map(|action| DueAction { body: Bytes::new(), ..action }),
            is_obsolete: false,
            state: None,
            journal: JournalHead { input: Some(seen), ..JournalHead::default() },
        }
    }

    /// Returns the size of the Event's and the action's bodies.
    pub(super) fn body_bytes(&self) -> u64 {
        (self.event.body.len() + self.action.as_ref().map_or(0, |action| action.body.len())) as u64
    }
}
