//! Reads the Events, actions, journals and state of claimed work items, retrying transient failures.

use std::collections::HashMap;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::event::Event;
use forebay_core::model::flow::SourceId;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::journal::Journal;
use forebay_core::model::message::DueAction;
use forebay_core::model::names::PackName;
use forebay_core::model::retry::Backoff;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::{self, Env};
use forebay_store::{FlowQuery, Follower, LoadedFlows, Store, StoreError};
use futures_util::FutureExt;

use super::catalog::Generations;
use super::durable::check_journal_size;
use crate::service::{EventLoader, WorkItemService};

/// Bodies up to this size, which covers most webhooks, are loaded without a size query.
pub(super) const SMALL_BODY_BYTES: u32 = 16 * 1_024;
/// Attempts per store query before the batch's rows are released.
const LOAD_ATTEMPTS_MAX: u32 = 6;
/// Delay before the first retry. Doubles with each attempt.
const LOAD_BACKOFF_INITIAL: Duration = Duration::from_millis(50);

/// The loaded input of one execution.
pub(super) struct Input {
    pub(super) event: Event,
    /// Set if the WorkItem applies an action.
    pub(super) action: Option<DueAction>,
    /// Whether the action's timer was cancelled or replaced before its flow started.
    pub(super) is_obsolete: bool,
    /// Current state of the Event's source.
    pub(super) state: Option<Bytes>,
    pub(super) journal: Journal,
}

/// Error loading execution inputs.
pub(super) enum LoadError {
    /// The store is unavailable or the query panicked. A later attempt may succeed.
    Unavailable,
    /// At least one row cannot be decoded.
    Corrupt,
}

/// Loads the inputs of one pack's work items.
pub(super) struct InputLoader {
    pack: PackName,
    store: Store,
    events: Arc<dyn EventLoader>,
    generations: Generations,
    env: Env,
}

impl InputLoader {
    pub(super) fn new(pack: PackName, service: WorkItemService, generations: Generations, env: Env) -> Self {
        Self { pack, store: service.repository, events: service.loader, generations, env }
    }

    /// Returns the input size in bytes of each item, in order. A missing input counts as empty.
    pub(super) async fn sizes(&self, items: &[&ClaimedWorkItem]) -> Result<Vec<u64>, LoadError> {
        let (events, actions) = (event_ids(items), action_ids(items));
        let store = &self.store;
        let sizes = self.query_with_retry(|| async {
            Ok((store.event_sizes(&events).await?, store.action_sizes(&actions).await?))
        });
        let (events, actions) = sizes.await?;
        let size = |item: &ClaimedWorkItem| {
            let action = actions.get(&item.id).copied().unwrap_or(0);
            events.get(&item.event_id).copied().unwrap_or(0) + action + item.journal_bytes
        };
        Ok(items.iter().copied().map(size).collect())
    }

    /// Returns up to `limit` followers for each head, or an empty list if the query fails.
    pub(super) async fn followers(&self, heads: &[&ClaimedWorkItem], limit: u32) -> Vec<Vec<Follower>> {
        let query = AssertUnwindSafe(self.store.followers(heads, limit));
        query.catch_unwind().await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Loads only the Events whose bodies fit in `body_bytes_max`.
    pub(super) async fn load_small(&self, items: &[&ClaimedWorkItem], body_bytes_max: u32) -> Inputs {
        let ids = event_ids(items);
        let query = AssertUnwindSafe(async {
            let events = self.events.load(&ids, Some(body_bytes_max)).await?;
            self.load_flows(items, events, HashMap::new()).await
        });
        // Errors can be ignored: rows that are not loaded here fall back to the slow path.
        query.catch_unwind().await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Loads the inputs of all items.
    pub(super) async fn load(&self, items: &[&ClaimedWorkItem]) -> Result<Inputs, LoadError> {
        let (events, actions) = (event_ids(items), action_ids(items));
        let store = &self.store;
        self.query_with_retry(|| async {
            self.load_flows(items, self.events.load(&events, None).await?, store.load_actions(&actions).await?).await
        })
        .await
    }

    /// Completes the inputs with journals, state and timers. Makes no query if no item has any.
    async fn load_flows(
        &self,
        items: &[&ClaimedWorkItem],
        events: Vec<Event>,
        actions: HashMap<WorkItemId, DueAction>,
    ) -> Result<Inputs, StoreError> {
        let events: HashMap<EventId, Event> = events.into_iter().map(|event| (event.id, event)).collect();
        let mut query =
            FlowQuery { timers: actions.values().map(|action| action.id).collect(), ..FlowQuery::default() };
        for item in items {
            let Some(event) = events.get(&item.event_id) else { continue };
            // A generation that is missing now may be loaded by the time the item runs.
            let flow = self.generations.get(&self.pack, item.generation);
            let manifest = flow.as_ref().map(|flow| flow.manifest());
            if manifest.is_none_or(|manifest| manifest.state.is_some()) {
                query.sources.extend(SourceId::of(event));
            }
            if item.journal_bytes > 0
                && manifest.is_none_or(|manifest| check_journal_size(item.journal_bytes, manifest).is_ok())
            {
                query.journals.push(item.id);
            }
        }
        query.sources.sort_unstable();
        query.sources.dedup();
        Ok(Inputs { events, actions, flows: self.store.load_flows(query, self.env.now()).await? })
    }

    /// Runs a store query, retrying transient errors with exponential backoff.
    async fn query_with_retry<T, F>(&self, query: impl Fn() -> F) -> Result<T, LoadError>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        let mut backoff = Backoff::new(LOAD_BACKOFF_INITIAL, Duration::MAX);
        for _ in 0..LOAD_ATTEMPTS_MAX {
            let pack = &self.pack;
            match AssertUnwindSafe(query()).catch_unwind().await {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(StoreError::InvalidState(reason))) => {
                    tracing::error!(%pack, reason, "failed to decode Event");
                    return Err(LoadError::Corrupt);
                }
                Ok(Err(error)) => tracing::warn!(%pack, %error, "failed to load Events"),
                Err(_) => return Err(LoadError::Unavailable),
            }
            env::sleep(backoff.next_delay()).await;
        }
        Err(LoadError::Unavailable)
    }
}

/// The inputs loaded for a batch.
#[derive(Default)]
pub(super) struct Inputs {
    events: HashMap<EventId, Event>,
    actions: HashMap<WorkItemId, DueAction>,
    flows: LoadedFlows,
}

impl Inputs {
    /// Returns the body size of the item's Event, or `None` if it was not loaded.
    pub(super) fn body_bytes(&self, item: &ClaimedWorkItem) -> Option<u64> {
        self.events.get(&item.event_id).map(|event| event.body.len() as u64)
    }

    /// Returns the input for `item`, or a failure message if it is missing.
    pub(super) fn take(&mut self, item: &ClaimedWorkItem) -> Result<Input, &'static str> {
        // Cloned because several actions can share one Event.
        let event = self.events.get(&item.event_id).ok_or("Event not found in the store")?.clone();
        let action = match item.work_type {
            WorkType::ConnectorEvent => None,
            WorkType::WorkflowActionApply => {
                Some(self.actions.remove(&item.id).ok_or("action not found in the store")?)
            }
        };
        let LoadedFlows { journals, states, current_timers } = &mut self.flows;
        let journal = journals.remove(&item.id).unwrap_or_default();
        let is_obsolete =
            journal.input.is_none() && action.as_ref().is_some_and(|action| !current_timers.contains(&action.id));
        let source = if states.is_empty() { None } else { SourceId::of(&event) };
        let state = source.and_then(|source| states.get(&source)).map(|state| state.value.clone());
        Ok(Input { event, action, is_obsolete, state, journal })
    }
}

fn event_ids(items: &[&ClaimedWorkItem]) -> Vec<EventId> {
    let mut ids: Vec<EventId> = items.iter().copied().map(|item| item.event_id).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn action_ids(items: &[&ClaimedWorkItem]) -> Vec<WorkItemId> {
    let is_action = |item: &&ClaimedWorkItem| item.work_type == WorkType::WorkflowActionApply;
    items.iter().copied().filter(is_action).map(|item| item.id).collect()
}
