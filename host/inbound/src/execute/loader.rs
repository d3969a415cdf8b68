//! Reads the Events, actions, journals and state of claimed work items, retrying transient failures.

use std::collections::HashMap;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::event::Event;
use forebay_core::model::flow::SourceId;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::names::PackName;
use forebay_core::model::pack::Manifest;
use forebay_core::model::retry::Backoff;
use forebay_core::model::work_item::{ClaimedWorkItem, WorkType};
use forebay_platform::env::{self, Env};
use forebay_store::{FlowQuery, Follower, Store, StoreError};
use futures_util::FutureExt;
use metrics::{Counter, counter};

use super::ExecutorDeps;
use super::catalog::Generations;
use super::input::{Input, check_journal_size};
use super::suspended::SuspendedFlows;
use crate::service::EventLoader;

/// Bodies up to this size, which covers most webhooks, are loaded without a size query.
pub(super) const SMALL_BODY_BYTES: u32 = 16 * 1_024;
/// The cache of suspended flows may use the body budget divided by this, in addition to the budget itself.
const CACHE_DIVISOR: u64 = 8;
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
    pack: PackName,
    store: Store,
    events: Arc<dyn EventLoader>,
    generations: Generations,
    env: Env,
    pub(super) suspended: SuspendedFlows,
    cache_hits: Counter,
}

impl InputLoader {
    pub(super) fn new(deps: &ExecutorDeps) -> Self {
        Self {
            pack: deps.pack.clone(),
            store: deps.service.repository.clone(),
            events: Arc::clone(&deps.service.loader),
            generations: deps.generations.clone(),
            env: deps.env.clone(),
            suspended: SuspendedFlows::new(deps.options.bodies_bytes_max as u64 / CACHE_DIVISOR),
            cache_hits: counter!("forebay_journal_cache_hits_total", "pack" => deps.pack.to_string()),
        }
    }

    /// Returns the bytes to reserve for [`Self::load_small`], or `None` for an action whose size must be queried.
    pub(super) fn size_hint(&self, item: &ClaimedWorkItem) -> Option<u64> {
        let small = (item.work_type == WorkType::ConnectorEvent).then_some(SMALL_BODY_BYTES.into());
        Some(self.suspended.body_bytes(item).or(small)? + item.journal_bytes)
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

    /// Loads only cached flows, and the Events whose bodies fit in `body_bytes_max`.
    pub(super) async fn load_small(&self, items: &[&ClaimedWorkItem], body_bytes_max: u32) -> Inputs {
        let (mut cached, mut uncached) = (HashMap::new(), Vec::new());
        for &item in items {
            if self.needs_journal(item)
                && let Some(input) = self.suspended.take(item)
            {
                cached.insert(item.id, input);
            } else if item.work_type == WorkType::ConnectorEvent {
                uncached.push(item);
            }
        }
        let query = AssertUnwindSafe(self.fetch(&uncached, Some(body_bytes_max), cached));
        // Errors can be ignored: rows that are not loaded here fall back to the slow path.
        query.catch_unwind().await.ok().and_then(Result::ok).unwrap_or_default()
    }

    /// Loads the inputs of all items.
    pub(super) async fn load(&self, items: &[&ClaimedWorkItem]) -> Result<Inputs, LoadError> {
        self.query_with_retry(|| self.fetch(items, None, HashMap::new())).await
    }

    /// Reads the inputs of `items` and the new outcomes of `cached` flows. Makes no query for what none of them has.
    async fn fetch(
        &self,
        items: &[&ClaimedWorkItem],
        body_bytes_max: Option<u32>,
        mut cached: HashMap<WorkItemId, Input>,
    ) -> Result<Inputs, StoreError> {
        let events =
            if items.is_empty() { Vec::new() } else { self.events.load(&event_ids(items), body_bytes_max).await? };
        let events: HashMap<EventId, Event> = events.into_iter().map(|event| (event.id, event)).collect();
        let mut actions = self.store.load_actions(&action_ids(items)).await?;
        let mut query =
            FlowQuery { timers: actions.values().map(|action| action.id).collect(), ..FlowQuery::default() };
        for item in items {
            let Some(event) = events.get(&item.event_id) else { continue };
            if self.manifest_allows(item, |manifest| manifest.state.is_some()) {
                query.sources.extend(SourceId::of(event));
            }
            if self.needs_journal(item) {
                query.journals.push(item.id);
            }
        }
        query.sources.sort_unstable();
        query.sources.dedup();
        for (id, input) in &mut cached {
            query.outcomes.extend(input.journal.outstanding().map(|step| (*id, step.number)));
        }
        let mut flows = self.store.load_flows(query, self.env.now()).await?;
        cached.retain(|_, input| {
            input.journal.outstanding().all(|step| {
                step.finished = flows.outcomes.remove(&step.message);
                step.finished.is_some()
            })
        });
        self.cache_hits.increment(cached.len() as u64);
        let mut inputs = Inputs(cached);
        inputs.0.reserve(items.len());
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

    fn needs_journal(&self, item: &ClaimedWorkItem) -> bool {
        item.journal_bytes > 0
            && self.manifest_allows(item, |manifest| check_journal_size(item.journal_bytes, manifest).is_ok())
    }

    /// Also returns `true` for a missing generation, which may be loaded by the time the item runs.
    fn manifest_allows(&self, item: &ClaimedWorkItem, predicate: impl FnOnce(&Manifest) -> bool) -> bool {
        self.generations.get(&self.pack, item.generation).is_none_or(|flow| predicate(flow.manifest()))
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
