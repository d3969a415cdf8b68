//! The stored inputs of a run, from which previews, verification and fixtures repeat it.

use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::event::Event;
use forebay_core::model::flow::SourceId;
use forebay_core::model::message::DueAction;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::step::JournalEntry;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_store::{Store, StoreError, WorkItemDetail};
use forebay_tenants::{ResourceCache, Settings};
use forebay_wasm::Invocation;

/// Everything that the guest of one WorkItem saw.
pub struct Recording {
    /// The Event that the flow ran for.
    pub event: Event,
    /// The number of the attempt.
    pub attempt: u32,
    /// The timer that fired, if one started the run.
    pub timer: Option<DueAction>,
    /// The source's state when the run started.
    pub state: Option<Bytes>,
    /// The tenant's settings when the run started.
    pub settings: Option<Arc<Settings>>,
    /// The results of its batch reads.
    pub reads: RecordedReads,
    /// Its steps and their outcomes.
    pub journal: Vec<JournalEntry>,
}

impl Recording {
    /// Loads the inputs of `item`. Returns `None` for a timer that was cancelled, or that retention has deleted.
    ///
    /// An item that has neither finished nor suspended has recorded nothing. It gets the current state and settings,
    /// as its next attempt would.
    pub async fn load(
        store: &Store,
        resources: Option<&ResourceCache>,
        event: &Event,
        item: &WorkItemDetail,
        now: Timestamp,
    ) -> Result<Option<Self>, StoreError> {
        let mut timer = None;
        if item.work_type == WorkType::WorkflowActionApply {
            timer = store.load_actions(&[item.id]).await?.remove(&item.id);
            if timer.is_none() || item.output_digest == Some(RunRecord::empty().output_digest) {
                return Ok(None);
            }
        }
        let stored = store.journal(item.id).await?;
        let journal = stored.entries();
        let (state, settings) = match stored.input {
            Some(input) => (input.state, input.settings),
            None if matches!(item.state, WorkState::Done | WorkState::Dead) => (None, None),
            None => {
                let state = match SourceId::of(event) {
                    Some(source) => store.state(source, now).await?.map(|state| state.value),
                    None => None,
                };
                let settings = resources.map_or(Ok(None), |resources| resources.settings(&event.tenant, &event.pack));
                (state, settings.map_err(|error| StoreError::Rejected(error.to_string()))?)
            }
        };
        let reads =
            if stored.readings.is_empty() { item.reads.clone() } else { RecordedReads::Retained(stored.readings) };
        Ok(Some(Self { event: event.clone(), attempt: item.attempt.max(1), timer, state, settings, reads, journal }))
    }

    /// Returns the arguments for the guest.
    pub(super) fn invocation(&self) -> Invocation<'_> {
        Invocation {
            timer: self.timer.as_ref(),
            state: self.state.as_deref(),
            settings: self.settings.as_ref(),
            journal: &self.journal,
            ..Invocation::new(&self.event, self.attempt)
        }
    }
}
