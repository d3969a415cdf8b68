//! Defines [`DryRunner`], which executes the flows of past runs again for an operator, and the helpers that its uses
//! share.
//!
//! Those uses are in other modules: `preview` compares two generations, `verify` checks that a run is deterministic,
//! and `rehearsal` predicts what a replay or a drain would do. Each starts from a *recording*, which is the stored
//! input of the original run.
//!
//! Replays and drains are both rehearsed, because either could repeat a write.
//!
//! Invariants:
//! - A dry run has no side effects: nothing is stored or sent, and guest logs are discarded. Guests are pure functions,
//!   so running them again is safe.
//! - State, settings, reads and step responses come from the recording of the original run. No provider is called.
//! - The number of events, the duration and the number of loaded generations are bounded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_api::PREVIEW_EVENTS_MAX;
use forebay_core::model::failure::FailureClass;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_executor::{ReadTransport, Rerun, RunInput};
use forebay_platform::env::Env;
use forebay_platform::semaphore::FairSemaphore;
use forebay_store::{EventDetail, EventFilter, PageRequest, Store, StoreError};
use forebay_tenants::ResourceCache;
use forebay_wasm::LoadedGeneration;
use tokio::runtime::Handle;

use super::error::RolloutError;
use super::loader::{GenerationKey, Loader};
use super::{SuperviseOptions, SupervisorDeps};

/// Time after which a partial result is returned.
pub(super) const TIMEOUT: Duration = Duration::from_secs(240);
/// Number of events loaded into memory at a time.
const EVENTS_PER_PAGE: u32 = 50;
const CACHED_GENERATIONS_MAX: usize = 8;
/// Number of concurrent rehearsals. Kept low to leave capacity for live events.
const REHEARSALS_MAX: usize = 2;

/// Previews generations, and verifies that past runs are deterministic.
#[derive(Clone)]
pub struct DryRunner {
    pub(super) store: Store,
    pub(super) resources: Arc<ResourceCache>,
    /// Supplies the base URLs by which a step's absolute URL is matched to a destination. A dry run makes no calls.
    pub(super) transport: Arc<dyn ReadTransport>,
    pub(super) env: Env,
    pub(super) guest_runtime: Handle,
    pub(super) loader: Loader,
    deadline_max: Duration,
    /// Bounds the flows that are rehearsed for replays and drains, which tenants can request.
    pub(super) rehearsals: Arc<FairSemaphore>,
}

impl DryRunner {
    pub(super) fn new(deps: &SupervisorDeps, loader: Loader, options: &SuperviseOptions) -> Self {
        Self {
            store: deps.store.clone(),
            resources: Arc::clone(&deps.resources),
            transport: Arc::clone(&deps.caller),
            env: deps.env.clone(),
            guest_runtime: deps.guest_runtime.clone(),
            loader,
            deadline_max: options.execute.deadline_max,
            rehearsals: FairSemaphore::new(REHEARSALS_MAX, options.tenants.clone()),
        }
    }

    /// Prepares to run `flow` on the input of a past run, under this host's limits.
    pub(super) fn rerun(&self, flow: &Arc<LoadedGeneration>, input: RunInput) -> Rerun {
        Rerun::new(Arc::clone(flow), input, Arc::clone(&self.transport), self.deadline_max)
    }
}

/// A cursor over the most recent events, newest first. It ends early when the time is up.
pub(super) struct RecentEvents<'a> {
    runner: &'a DryRunner,
    filter: EventFilter,
    after: Option<EventId>,
    remaining: u32,
    /// The monotonic time after which no further page is returned.
    pub(super) deadline: Duration,
}

impl<'a> RecentEvents<'a> {
    pub(super) fn new(runner: &'a DryRunner, pack: Option<PackName>, last: u32) -> Self {
        Self {
            runner,
            filter: EventFilter { pack, ..EventFilter::default() },
            after: None,
            remaining: last.clamp(1, PREVIEW_EVENTS_MAX),
            deadline: runner.env.clock.monotonic() + TIMEOUT,
        }
    }

    pub(super) fn timed_out(&self) -> bool {
        self.runner.env.clock.monotonic() > self.deadline
    }

    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<EventDetail>>, StoreError> {
        if self.remaining == 0 || self.timed_out() {
            return Ok(None);
        }
        let request = PageRequest { after: self.after, limit: self.remaining.min(EVENTS_PER_PAGE) };
        let page = self.runner.store.queries().list_events(&self.filter, request).await?;
        let mut details = Vec::with_capacity(page.items.len());
        for event in &page.items {
            details.extend(self.runner.store.queries().event(event.id).await?);
        }
        self.after = page.next;
        self.remaining = if self.after.is_some() { self.remaining.saturating_sub(details.len() as u32) } else { 0 };
        Ok(Some(details))
    }
}

/// Loads generations without registering them for execution. It also remembers those that can never be loaded.
pub(super) struct GenerationCache<'a> {
    loader: &'a Loader,
    entries: BTreeMap<GenerationKey, CacheEntry>,
}

enum CacheEntry {
    Loaded(Arc<LoadedGeneration>),
    /// The generation can never be loaded. Contains the message of its [`RolloutError::Rejected`].
    Rejected(String),
}

impl<'a> GenerationCache<'a> {
    pub(super) fn new(runner: &'a DryRunner) -> Self {
        Self { loader: &runner.loader, entries: BTreeMap::new() }
    }

    pub(super) async fn get(&mut self, key: GenerationKey) -> Result<Arc<LoadedGeneration>, RolloutError> {
        if !self.entries.contains_key(&key) {
            if self.entries.len() == CACHED_GENERATIONS_MAX {
                self.entries.pop_first();
            }
            let entry = match self.loader.load_stored(&key).await {
                Ok(loaded) => CacheEntry::Loaded(loaded),
                Err(RolloutError::Rejected(reason)) => {
                    CacheEntry::Rejected(format!("generation {} of pack `{}` cannot be run: {reason}", key.1, key.0))
                }
                Err(error) => return Err(error),
            };
            self.entries.insert(key.clone(), entry);
        }
        match &self.entries[&key] {
            CacheEntry::Loaded(loaded) => Ok(Arc::clone(loaded)),
            CacheEntry::Rejected(message) => Err(RolloutError::Rejected(message.clone())),
        }
    }
}

/// Returns `true` for a failure that says nothing about the flow, because it depends on the host or its load.
pub(super) fn is_inconclusive(class: FailureClass) -> bool {
    matches!(
        class,
        FailureClass::NotRun | FailureClass::Deadline | FailureClass::Host | FailureClass::ReadFailed { .. }
    )
}
