//! The interface through which a pack's executors claim queue rows and load their Events.
//!
//! Normally the store does both. The traits exist so that `compat` can substitute a custom claim service or Event
//! loader.
//!
//! A claim can be *fresh* (it takes any claimable rows), *stale-only* (only rows whose lease has expired) or *targeted*
//! (one given row).

use std::sync::Arc;

use async_trait::async_trait;
use forebay_core::model::event::Event;
use forebay_core::model::ids::EventId;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_store::{ClaimRequest, Store, StoreError};

/// Leases WorkItems to a pool.
#[async_trait]
pub(crate) trait Claims: Send + Sync {
    /// See [`WorkItemService::honors_work_types`].
    fn honors_work_types(&self) -> bool;

    /// Makes a fresh, stale-only or targeted claim, as [`Leases::claim`](forebay_store::handles::Leases::claim) does.
    async fn claim(&self, request: ClaimRequest) -> Result<Vec<ClaimedWorkItem>, StoreError>;
}

/// Loads the immutable input of claimed WorkItems.
#[async_trait]
pub trait EventLoader: Send + Sync {
    /// Returns the Events in any order, omitting missing ones and those whose body exceeds `body_bytes_max`.
    ///
    /// # Errors
    ///
    /// [`StoreError::InvalidState`] if an Event cannot be decoded. The executor treats any other error as transient.
    async fn load(&self, ids: &[EventId], body_bytes_max: Option<u32>) -> Result<Vec<Event>, StoreError>;
}

/// Everything that an executor pool needs from the queue. Clones share state.
///
/// [`WorkItemService::new`] builds the complete service, and [`LegacyParts`](crate::compat::LegacyParts) one with custom
/// parts.
#[derive(Clone)]
pub struct WorkItemService {
    pub(crate) claims: Arc<dyn Claims>,
    pub(crate) loader: Arc<dyn EventLoader>,
    /// The store, which renews leases, records outcomes and signals new work, even if claims or loads are customized.
    pub(crate) repository: Store,
}

impl WorkItemService {
    /// Creates a service in which `store` does everything. Any number of hosts may then claim at once, because a
    /// compare-and-swap on each row decides who gets it.
    pub fn new(store: Store) -> Self {
        Self { claims: Arc::new(store.clone()), loader: Arc::new(store.clone()), repository: store }
    }

    /// Returns the store that is the authority for leases and outcomes.
    pub fn repository(&self) -> &Store {
        &self.repository
    }

    /// Makes a fresh, stale-only or targeted claim. Only the pack's claim scheduler may call this, so that adding
    /// executors adds no scans of the queue.
    ///
    /// # Errors
    ///
    /// Any error of the store. After [`StoreError::Unknown`], rows may be leased anyway, until they are released or the
    /// lease expires.
    pub async fn claim(&self, request: ClaimRequest) -> Result<Vec<ClaimedWorkItem>, StoreError> {
        self.claims.claim(request).await
    }

    /// Returns `true` if claims return only the requested work types, such as the runs of events or of timers.
    ///
    /// A custom service may not, and could then lease rows that this host cannot execute. The supervisor therefore
    /// starts no pool with such a service.
    pub fn honors_work_types(&self) -> bool {
        self.claims.honors_work_types()
    }
}

#[async_trait]
impl Claims for Store {
    fn honors_work_types(&self) -> bool {
        true
    }

    async fn claim(&self, request: ClaimRequest) -> Result<Vec<ClaimedWorkItem>, StoreError> {
        self.leases().claim(request).await
    }
}

#[async_trait]
impl EventLoader for Store {
    async fn load(&self, ids: &[EventId], body_bytes_max: Option<u32>) -> Result<Vec<Event>, StoreError> {
        match body_bytes_max {
            Some(bytes) => self.work().load_small_events(ids, bytes).await,
            None => self.work().load_events(ids).await,
        }
    }
}
