//! The stored inputs of a run, from which previews, verification and fixtures repeat it.

use std::sync::Arc;

use bytes::Bytes;
use forebay_api::fixture::{Content, Entry, Scenario, StoredEvent, header_map};
use forebay_api::{Run, hex};
use forebay_core::model::event::Event;
use forebay_core::model::flow::SourceId;
use forebay_core::model::message::DueAction;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::step::JournalEntry;
use forebay_core::model::time::Timestamp;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_store::{Store, StoreError};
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
        item: &Run,
        now: Timestamp,
    ) -> Result<Option<Self>, StoreError> {
        let mut timer = None;
        if item.work_type == WorkType::WorkflowActionApply {
            timer = store.load_actions(&[item.id]).await?.remove(&item.id);
            if timer.is_none() || item.output_sha256 == Some(hex(RunRecord::empty().output_digest)) {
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
        let reads = if stored.readings.is_empty() {
            store.recorded_reads(item.id).await?
        } else {
            RecordedReads::Retained(stored.readings)
        };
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

impl From<Recording> for Scenario {
    fn from(Recording { event, attempt, timer, state, settings, reads, journal }: Recording) -> Self {
        let stored = StoredEvent {
            id: event.id,
            generation: event.generation,
            attempt,
            dedup_key: event.dedup_key,
            content_type: event.content_type,
            received_at: event.received_at,
            timer_id: timer.as_ref().map(|timer| timer.id),
        };
        let mut entry = Entry {
            timer: timer.as_ref().map(|timer| timer.name.clone()),
            route: Some(event.route.to_string()),
            source: event.source_key.clone(),
            stored: Some(stored),
            headers: Some(header_map(event.headers)),
            ..Entry::with_bytes(timer.as_ref().map_or(&event.body, |timer| &timer.body))
        };
        for step in journal {
            entry
                .responses
                .get_or_insert_default()
                .entry(step.request.destination.to_string())
                .or_default()
                .push(step.into());
        }
        if let RecordedReads::Retained(readings) = reads {
            for reading in readings {
                let records = entry.records.get_or_insert_default().entry(reading.reader.to_string()).or_default();
                records.insert(reading.key, reading.value.as_deref().map(Content::with_bytes));
            }
        }
        Self {
            start: Some(timer.map_or(event.received_at, |timer| timer.due_at)),
            tenant: Some(event.tenant),
            settings: settings.as_deref().cloned().unwrap_or_default(),
            state: event.source_key.zip(state.as_deref().map(Content::with_bytes)).into_iter().collect(),
            scenario: vec![entry],
        }
    }
}
