//! Reads the inputs of claimed work items from the store, retrying transient failures.
//!
//! `executors` calls this for each batch of claimed rows. An input consists of the Event, the state of its source, the
//! first page of the run's journal and, if a timer has started the run, its action.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::event::Event;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::record::RecordId;
use forebay_core::model::retry::Backoff;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env;
use forebay_store::{FlowQuery, Follower, StateQuery, StoreError};
use futures_util::FutureExt;

use super::ExecutorDeps;
use super::input::Input;

/// Bodies up to this size, which covers most webhooks, are loaded without a size query.
pub(super) const SMALL_BODY_BYTES: u32 = 16 * 1_024;
/// A longer journal is read in pages, so this is all that its replay keeps in memory.
const JOURNAL_BYTES_MAX: u64 = 8 << 20;
/// Attempts per store query before the batch's rows are released.
const LOAD_ATTEMPTS_MAX: u32 = 6;
/// Delay before the first retry. Doubles with each attempt.
const LOAD_BACKOFF_INITIAL: Duration = Duration::from_millis(50);

/// Error loading execution inputs.
pub(super) enum LoadError {
    /// The store is unavailable or the query panicked. A later attempt may succeed.
    Unavailable,
    /// At least one row cannot be decoded.
    Corrupt,
}

/// Loads the inputs of one pack's work items.
pub(super) struct InputLoader {
    pub(super) deps: Arc<ExecutorDeps>,
}

impl InputLoader {
    /// Returns the input size in bytes of each item, in order. A missing input counts as empty.
    pub(super) async fn sizes(&self, items: &[&ClaimedWorkItem]) -> Result<Vec<u64>, LoadError> {
        let events = event_ids(items);
        let actions = action_ids(items);
        let store = &self.deps.service.repository;
        let sizes = query_with_retry(|| async {
            Ok((store.work().event_sizes(&events).await?, store.messages().action_sizes(&actions).await?))
        });
        let (events, actions) = sizes.await?;
        let mut totals = Vec::with_capacity(items.len());
        for item in items {
            let event = events.get(&item.event_id).copied().unwrap_or(0);
            let action = actions.get(&item.id).copied().unwrap_or(0);
            totals.push(event + action + journal_memory(item));
        }
        Ok(totals)
    }

    /// Returns up to `limit` of the items behind each head in its ordering lane, or an empty list if the query fails.
    ///
    /// Only the head of an ordering lane is claimed. The head's executor may go on to these followers to save their
    /// claims, so it can also do without them.
    pub(super) async fn followers(&self, heads: &[&ClaimedWorkItem], limit: u32) -> Vec<Vec<Follower>> {
        let query = AssertUnwindSafe(self.deps.service.repository.work().followers(heads, limit));
        query.catch_unwind().await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Loads only the Events whose bodies fit in `body_bytes_max`.
    ///
    /// This is the fast path, for which the caller has reserved memory without asking for sizes. The runs of timers are
    /// left out, because the limit does not apply to their actions.
    pub(super) async fn load_small(&self, items: &[&ClaimedWorkItem], body_bytes_max: u32) -> Inputs {
        let items: Vec<_> = items.iter().copied().filter(|item| item.work_type == WorkType::ConnectorEvent).collect();
        let query = AssertUnwindSafe(self.fetch(&items, Some(body_bytes_max)));
        // Errors can be ignored, because the caller then uses `sizes` and `load` for the rows that are missing.
        query.catch_unwind().await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Loads the inputs of all items.
    pub(super) async fn load(&self, items: &[&ClaimedWorkItem]) -> Result<Inputs, LoadError> {
        query_with_retry(|| self.fetch(items, None)).await
    }

    /// Reads the inputs of `items`. Makes no query for what none of them has.
    async fn fetch(&self, items: &[&ClaimedWorkItem], body_bytes_max: Option<u32>) -> Result<Inputs, StoreError> {
        let ExecutorDeps { pack, service, generations, env, .. } = &*self.deps;
        let events =
            if items.is_empty() { Vec::new() } else { service.loader.load(&event_ids(items), body_bytes_max).await? };
        let events: HashMap<EventId, Event> = events.into_iter().map(|event| (event.id, event)).collect();
        let mut actions = service.repository.messages().load_actions(&action_ids(items)).await?;
        // The store reports which of these timers are still set. One that was cancelled or replaced after it had fired
        // must not start its flow.
        let mut query =
            FlowQuery { timers: actions.values().map(|action| action.id).collect(), ..FlowQuery::default() };
        for item in items {
            let Some(event) = events.get(&item.event_id) else { continue };
            // A source's state is read only if the pack keeps state. If this version of the pack is not loaded, that is
            // unknown, and it may be loaded by the time the item runs.
            if generations.get(pack, item.generation).is_none_or(|flow| flow.manifest().state.is_some())
                && let Some(source) = RecordId::state_of(event, &item.accounts)
            {
                query.states.push(StateQuery { run: item.id, source, accounts: item.accounts.clone() });
            }
            if item.journal_bytes > 0 {
                query.journals.push(item.id);
            }
        }
        let mut flows = service.repository.journals().load_flows(query, env.now()).await?;
        let mut inputs = Inputs(HashMap::with_capacity(items.len()));
        for item in items {
            // Cloned because several actions can share one Event.
            let Some(event) = events.get(&item.event_id).cloned() else { continue };
            let action = actions.remove(&item.id);
            if action.is_some() || item.work_type == WorkType::ConnectorEvent {
                inputs.0.insert(item.id, Input::new(item, event, action, &mut flows));
            }
        }
        Ok(inputs)
    }
}

/// Returns the bytes to reserve for [`InputLoader::load_small`], or `None` for an action whose size must be queried.
pub(super) fn size_hint(item: &ClaimedWorkItem) -> Option<u64> {
    (item.work_type == WorkType::ConnectorEvent).then(|| u64::from(SMALL_BODY_BYTES) + journal_memory(item))
}

/// Returns the memory to reserve for an item's journal, in bytes.
pub(super) fn journal_memory(item: &ClaimedWorkItem) -> u64 {
    item.journal_bytes.min(JOURNAL_BYTES_MAX)
}

/// Runs a store query, retrying transient errors with exponential backoff.
pub(super) async fn query_with_retry<T, F>(query: impl Fn() -> F) -> Result<T, LoadError>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let mut backoff = Backoff::new(LOAD_BACKOFF_INITIAL, Duration::MAX);
    for _ in 0..LOAD_ATTEMPTS_MAX {
        match AssertUnwindSafe(query()).catch_unwind().await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(StoreError::InvalidState(reason))) => {
                tracing::error!(reason, "failed to decode the input of a run");
                return Err(LoadError::Corrupt);
            }
            Ok(Err(error)) => tracing::warn!(%error, "failed to load the input of a run"),
            Err(_) => return Err(LoadError::Unavailable),
        }
        env::sleep(backoff.next_delay()).await;
    }
    Err(LoadError::Unavailable)
}

/// The inputs loaded for a batch.
#[derive(Default)]
pub(super) struct Inputs(HashMap<WorkItemId, Input>);

impl Inputs {
    /// Returns the size of the item's bodies, or `None` if it was not loaded.
    pub(super) fn body_bytes(&self, item: &ClaimedWorkItem) -> Option<u64> {
        self.0.get(&item.id).map(Input::body_bytes)
    }

    /// Returns the input for `item`, or a failure message if it is missing.
    pub(super) fn take(&mut self, item: &ClaimedWorkItem) -> Result<Input, &'static str> {
        self.0.remove(&item.id).ok_or(match item.work_type {
            WorkType::ConnectorEvent => "Event not found in the store",
            WorkType::WorkflowActionApply => "Event or action not found in the store",
        })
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
