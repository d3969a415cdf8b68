//! Reads the Events and actions of claimed work items from the store, retrying transient failures.

use std::collections::HashMap;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::event::Event;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::message::DueAction;
use forebay_core::model::names::PackName;
use forebay_core::model::retry::Backoff;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env;
use forebay_store::{Follower, Store, StoreError};
use futures_util::FutureExt;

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
}

impl InputLoader {
    pub(super) fn new(pack: PackName, service: WorkItemService) -> Self {
        Self { pack, store: service.repository, events: service.loader }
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
            events.get(&item.event_id).copied().unwrap_or(0) + action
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
        let query = AssertUnwindSafe(self.events.load(&ids, Some(body_bytes_max)));
        // Errors can be ignored: rows that are not loaded here fall back to the slow path.
        let events = query.catch_unwind().await.ok().and_then(Result::ok).unwrap_or_default();
        let events: HashMap<EventId, Event> = events.into_iter().map(|event| (event.id, event)).collect();
        Inputs { events, actions: HashMap::new() }
    }

    /// Loads the inputs of all items.
    pub(super) async fn load(&self, items: &[&ClaimedWorkItem]) -> Result<Inputs, LoadError> {
        let (events, actions) = (event_ids(items), action_ids(items));
        let store = &self.store;
        let query = self.query_with_retry(|| async {
            Ok((self.events.load(&events, None).await?, store.load_actions(&actions).await?))
        });
        let (events, actions) = query.await?;
        Ok(Inputs { events: events.into_iter().map(|event| (event.id, event)).collect(), actions })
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

/// The Events and actions loaded for a batch.
pub(super) struct Inputs {
    events: HashMap<EventId, Event>,
    actions: HashMap<WorkItemId, DueAction>,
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
        Ok(Input { event, action })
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
