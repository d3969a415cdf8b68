//! Loads a [`Recording`]: the stored inputs of a run, from which its flow can be executed again with the same result.
//!
//! Previews, verifications and rehearsals start from one, and the admin API exports one as a test fixture. The inputs
//! are the event or timer, the state, the settings, the recorded reads and the *seed* from which the flow's random
//! values derive. The steps stay in the run's journal, of which a recording has only the *head*: what is stored besides
//! the steps.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use forebay_api::fixture::{Content, Entry, Response, Scenario, StoredEvent, header_map, stub_name};
use forebay_api::{Execution, RunStatus, hex};
use forebay_core::model::account::AccountStamp;
use forebay_core::model::event::Event;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::journal::{Amendments, JournalHead, RecordedInput, Step, outcome_bytes};
use forebay_core::model::names::DestinationName;
use forebay_core::model::query::QUERY_HEADER;
use forebay_core::model::reading::{RecordedReads, RunRecord};
use forebay_core::model::record::RecordId;
use forebay_core::model::step::StepKind;
use forebay_core::model::time::Timestamp;
use forebay_core::model::url;
use forebay_core::model::work_item::{WorkState, WorkType};
use forebay_executor::RunInput;
use forebay_store::{FlowQuery, ReplayBasis, StateQuery, Store, StoreError};
use forebay_tenants::{ResourceCache, Settings};
use forebay_wasm::RandomSeed;

use super::DryRunner;

/// Allowance for the fields of a fixture's response, besides its headers and body.
const RESPONSE_OVERHEAD_BYTES: u64 = 256;

/// What a run has stored, except for its steps, which are read in pages.
#[derive(Clone)]
pub struct Recording {
    /// What its guest saw.
    pub input: RunInput,
    /// The head of its journal.
    pub(super) head: JournalHead,
    /// The time of its first execution, from which its age is measured. Without steps, the time at which it was due.
    pub(super) started_at: Timestamp,
    /// The number of its steps.
    pub(super) step_count: u32,
    /// Whether it was cancelled by force, without its flow being told. A playback must then stop after the last outcome
    /// that the flow received.
    pub(super) was_forced: bool,
}

impl Recording {
    /// Maximum size of the responses in a fixture, which is built in memory.
    pub const FIXTURE_BYTES_MAX: u64 = 32 << 20;

    /// Loads the inputs of `item`. Returns `None` for a timer that was cancelled, or that retention has deleted, and
    /// for a run whose journal has been pruned, which means that retention has deleted its steps.
    ///
    /// An item that has neither finished nor suspended has recorded nothing. It gets the current state and settings,
    /// as its next attempt would.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read, and with [`StoreError::Unavailable`] if the run's seed cannot be derived.
    pub async fn load(
        store: &Store,
        resources: &ResourceCache,
        event: &Event,
        item: &Execution,
        now: Timestamp,
    ) -> Result<Option<Self>, StoreError> {
        if item.journal_pruned {
            return Ok(None);
        }
        let mut timer = None;
        let was_cancelled = item.status == RunStatus::Cancelled;
        // This is the run of a timer that a flow has set.
        if item.work_type == WorkType::WorkflowActionApply {
            timer = store.messages().load_actions(&[item.id]).await?.remove(&item.id);
            // A timer that was replaced or cancelled before it ran finishes with an empty output, without its flow.
            let is_obsolete = !was_cancelled && item.output_sha256 == Some(hex(RunRecord::empty().output_digest));
            if timer.is_none() || is_obsolete {
                return Ok(None);
            }
        }
        let head = store.journals().head(item.id).await?;
        let accounts = store.journals().accounts(item.id).await?;
        let (state, settings) = match head.input.clone() {
            Some(input) => (input.state, input.settings),
            // A finished run has stored its input if it saw any state or settings, so this one saw none.
            None if matches!(item.state, WorkState::Done | WorkState::Dead) => (None, None),
            None => current_input(store, resources, item.id, event, &accounts, now).await?,
        };
        // Reads are the data that the host has fetched from a provider for the flow, before it began.
        let reads = if head.readings.is_empty() {
            store.queries().recorded_reads(item.id).await?
        } else {
            RecordedReads::Retained(head.readings.clone())
        };
        let due_at = timer.as_ref().map_or(event.received_at, |timer| timer.due_at);
        let started_at = match &head.input {
            Some(input) if item.step_count > 0 => input.started_at,
            _ => due_at,
        };
        // An operator's replay draws the same random values as the run that it repeats, except for those of requests
        // that an API has rejected. A *redraw* says which values one replay draws anew.
        let redraws = if item.replay_of.is_some() { store.journals().redraws(item.id).await? } else { Vec::new() };
        let key =
            resources.seed_key(item.seed_key).await.map_err(|error| StoreError::Unavailable(error.to_string()))?;
        let input = RunInput {
            id: item.id,
            seed: RandomSeed { redraws, ..RandomSeed::derive(&key, event, timer.as_ref()) },
            event: event.clone(),
            timer,
            accounts,
            attempt: item.attempt.max(1),
            state,
            settings,
            reads,
            was_cancelled,
            began_at: Some(head.began_at.unwrap_or(started_at)),
        };
        // A flow that is told of its cancellation ends with an output digest. Without one, it was never told.
        let was_forced = was_cancelled && item.output_sha256.is_none();
        Ok(Some(Self { input, head, started_at, step_count: item.step_count, was_forced }))
    }

    /// Returns the recording that an operator's replay would have if it began now and took over the steps before `end`.
    /// Returns `None` if the run has been deleted.
    ///
    /// A replay reuses the outcomes of the steps that it takes over, but sees the current state and settings.
    pub(super) async fn for_replay(self, runner: &DryRunner, end: u32) -> Result<Option<Self>, StoreError> {
        let DryRunner { store, resources, env, .. } = runner;
        let Some(basis) = store.journals().replay_basis(self.input.id, end).await? else { return Ok(None) };
        let RunInput { id, event, accounts, .. } = &self.input;
        let (state, settings) = current_input(store, resources, *id, event, accounts, env.now()).await?;
        let mut input = RunInput { state, settings, attempt: 1, was_cancelled: false, ..self.input };
        input.seed.redraws.push(store.journals().redraw(input.id, env.now(), basis.handled).await?);
        // `handled` tells the replay which failures the flow has coped with, so that it reuses them instead of sending
        // those steps again. `last_write` is the last step that it must not repeat.
        let ReplayBasis { handled, last_write } = basis;
        // Amendments relax the rule that a flow must start exactly its recorded steps. The replay keeps only an
        // operator's declaration that changed requests count as the recorded ones.
        let amendments =
            Amendments { same_writes_below: self.head.amendments.same_writes_below, ..Amendments::default() };
        let head =
            JournalHead { began_at: self.head.began_at, handled, last_write, amendments, ..JournalHead::default() };
        Ok(Some(Self { input, head, ..self }))
    }

    /// Returns `true` if `item` has drawn all of its random values, so that its seed predicts nothing.
    ///
    /// `runs` are those of its Event. An operator's replays of a run share its seed, so the last of them decides. A run
    /// that has failed, was cancelled or was skipped in favour of a later event would go on drawing in a replay.
    pub fn is_seed_spent(item: &Execution, runs: &[Execution]) -> bool {
        let mut last = item;
        while let Some(replay) = runs.iter().find(|run| run.replay_of == Some(last.id)) {
            last = replay;
        }
        let has_returned = matches!(last.status, RunStatus::Succeeded | RunStatus::Ignored);
        has_returned && last.output_sha256.is_some() && last.replayed_at.is_none()
    }

    /// Replaces the seed with one that is no secret, so that the flow's output can be shown.
    pub(super) fn conceal_seed(&mut self) {
        self.input.seed = RandomSeed::public(&self.input.event, self.input.timer.as_ref());
    }

    /// Returns the journal head for a verification. If the run has steps, the head has a recorded input, so the flow
    /// must start exactly those steps, even if the run has never suspended and so has stored no input.
    pub(super) fn own_head(&self) -> JournalHead {
        let RunInput { state, settings, .. } = self.input.clone();
        let seen = RecordedInput { started_at: self.started_at, state, settings };
        JournalHead { input: (self.step_count > 0).then_some(seen), ..self.head.clone() }
    }

    /// Returns a fixture that repeats the run, or `None` if its responses exceed [`Self::FIXTURE_BYTES_MAX`].
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read, and with [`StoreError::Rejected`] if the steps are deleted meanwhile.
    pub async fn to_fixture(&self, runner: &DryRunner) -> Result<Option<Scenario>, StoreError> {
        let store = &runner.store;
        let mut base_urls = BTreeMap::new();
        let mut responses = BTreeMap::<String, Vec<Response>>::new();
        let mut fired_timers = BTreeMap::new();
        let mut start = 0;
        let mut bytes = 0;
        while start < self.step_count {
            let page = store.journals().step_page(self.input.id, start).await?;
            start = page.last().ok_or_else(journal_changed)?.number + 1;
            for step in page {
                base_urls.extend(self.base_url(&step, runner));
                bytes +=
                    RESPONSE_OVERHEAD_BYTES + step.finished.as_ref().map_or(0, |(outcome, _)| outcome_bytes(outcome));
                // This step records that a timeout in the flow's code has fired. It has no response, so the fixture
                // gets only its time and its place among the outcomes.
                if step.operation.kind() == StepKind::Timer {
                    fired_timers.extend(step.reception.map(|reception| (reception.position, reception.at)));
                    continue;
                }
                let stubs = responses.entry(stub_name(&step.operation)).or_default();
                stubs.push(if self.was_forced && step.reception.is_none() { Response::pending() } else { step.into() });
            }
            if bytes > Self::FIXTURE_BYTES_MAX {
                return Ok(None);
            }
        }
        Ok(Some(Scenario { base_urls, ..self.clone().into_scenario(responses, fired_timers) }))
    }

    /// Returns the base URL of the step's destination, if the step has requested an absolute URL below it. A fixture
    /// needs it to match that URL to the destination.
    ///
    /// The base URL's query may be secret and is left out. The rest reveals no more than the requested URL.
    fn base_url(&self, step: &Step, runner: &DryRunner) -> Option<(DestinationName, String)> {
        let requested = url::parse(step.operation.absolute_url()?).ok()?;
        let destination = step.operation.request()?.destination.clone()?;
        let RunInput { event, accounts, .. } = &self.input;
        let base = runner.transport.base_url(&event.tenant, &destination, accounts, step.operation.connection())?;
        url::relative_to(&base, &requested).map(|_| (destination, url::origin(&base) + base.path()))
    }

    fn into_scenario(
        self,
        responses: BTreeMap<String, Vec<Response>>,
        fired_timers: BTreeMap<u32, Timestamp>,
    ) -> Scenario {
        let connection = self.input.accounts.owner.as_ref().map(|owner| owner.connection.to_string());
        let RunInput { event, attempt, timer, seed, state, settings, reads, was_cancelled, began_at, .. } = self.input;
        let stored = StoredEvent {
            attempt,
            began_at,
            fired_timers,
            timer_id: timer.as_ref().map(|timer| timer.id),
            random_seed: Some(hex(seed.secret)),
            redraws: seed.redraws,
            cancelled: was_cancelled,
            ..stored_event(&event)
        };
        let collected = Vec::from_iter(event.collected.iter().map(|event| event_entry(event, &event.body)));
        let mut entry = Entry {
            timer: timer.as_ref().map(|timer| timer.name.clone()),
            connection,
            stored: Some(stored),
            collected: (timer.is_none() && !collected.is_empty()).then_some(collected),
            responses: (!responses.is_empty()).then_some(responses),
            ..event_entry(&event, timer.as_ref().map_or(&event.body, |timer| &timer.body))
        };
        if let RecordedReads::Retained(readings) = reads {
            for reading in readings {
                let contents = entry.readings.get_or_insert_default().entry(reading.reader.to_string()).or_default();
                contents.insert(reading.key, reading.value.as_deref().map(Content::with_bytes));
            }
        }
        Scenario {
            // A timer is due at the start of its fixture.
            start: Some(timer.map_or(self.started_at, |timer| timer.due_at)),
            tenant: Some(event.tenant),
            settings: settings.as_deref().cloned().unwrap_or_default(),
            state: event.source_key.zip(state.as_deref().map(Content::with_bytes)).into_iter().collect(),
            scenario: vec![entry],
            ..Scenario::default()
        }
    }
}

/// Describes an event with this body, without anything about its run.
fn event_entry(event: &Event, body: &[u8]) -> Entry {
    let mut headers = header_map(event.headers.clone());
    Entry {
        route: Some(event.route.to_string()),
        source: event.source_key.clone(),
        stored: Some(stored_event(event)),
        query: headers.remove(QUERY_HEADER).map(|query| query.as_slice().concat()),
        headers: Some(headers),
        ..Entry::with_bytes(body)
    }
}

fn stored_event(event: &Event) -> StoredEvent {
    StoredEvent {
        id: event.id,
        generation: event.generation,
        attempt: 1,
        dedup_key: event.dedup_key.clone(),
        content_type: event.content_type.clone(),
        received_at: event.received_at,
        began_at: None,
        fired_timers: BTreeMap::new(),
        timer_id: None,
        random_seed: None,
        redraws: Vec::new(),
        cancelled: false,
    }
}

/// Returns the state that the pack keeps for an event's source, and its tenant's settings.
async fn current_input(
    store: &Store,
    resources: &ResourceCache,
    run: WorkItemId,
    event: &Event,
    accounts: &AccountStamp,
    now: Timestamp,
) -> Result<(Option<Bytes>, Option<Arc<Settings>>), StoreError> {
    let state =
        RecordId::state_of(event, accounts).map(|source| StateQuery { run, source, accounts: accounts.clone() });
    let query = FlowQuery { states: Vec::from_iter(state), ..FlowQuery::default() };
    let state = store.journals().load_flows(query, now).await?.states.remove(&run);
    let settings = resources.settings(&event.tenant, &event.pack);
    Ok((state, settings.map_err(|error| StoreError::Rejected(error.to_string()))?))
}

fn journal_changed() -> StoreError {
    StoreError::Rejected("the run's steps were deleted while they were being read: try again".to_owned())
}
