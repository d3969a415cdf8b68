//! The legacy constructor of a [`WorkItemService`], for custom claim services and Event loaders.
//!
//! A program that embeds Forebay can supply its own code for claiming WorkItems and loading Events. The host's own
//! claims are *distributed*: any number of hosts may claim at once, and a compare-and-swap on each row decides.
//!
//! A custom service may be older than that, so it is assumed to rely on being its pack's only claimer. Each of its
//! claims is therefore preceded by a hook that acquires or renews the pack's *scheduler lease*, which only one host
//! holds at a time. That is skipped if the service is marked as safe for distributed claims.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use forebay_core::model::ids::HostId;
use forebay_core::model::names::PackName;
use forebay_core::model::work_item::ClaimedWorkItem;
use forebay_store::{ClaimRequest, SchedulerLease, Store, StoreError};
use parking_lot::Mutex;

use crate::service::{Claims, EventLoader, WorkItemService};

/// The authority under which a custom service claims.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimContext {
    /// The row's compare-and-swap alone decides.
    Distributed,
    /// The service is not marked as safe beside other claimers, so the claim must take nothing unless this lease is
    /// live.
    Unmarked(SchedulerLease),
}

/// A custom claim service. By default, it declares no capabilities and delegates to its repository.
#[async_trait]
pub trait WorkItemClaims: Send + Sync {
    /// Returns the store whose rows it claims.
    fn repository(&self) -> &Store;

    /// Returns `true` if claims return only the requested work types, such as the runs of events or those of timers.
    /// The supervisor, which starts each pack's executors, requires this.
    fn honors_work_types(&self) -> bool {
        false
    }

    /// Returns `true` if any number of hosts may claim at once. The lease hooks are then never called.
    fn uses_row_cas(&self) -> bool {
        false
    }

    /// Acquires the scheduler lease for `request`, or returns `None` if another owner has it.
    ///
    /// # Errors
    ///
    /// Any error of the store. After [`StoreError::Unknown`], the lease may have been acquired anyway.
    async fn acquire_lease(&self, request: &ClaimRequest, owner: HostId) -> Result<Option<SchedulerLease>, StoreError> {
        self.repository()
            .cutover()
            .acquire_scheduler_lease(&request.pack, owner, request.lease_duration, request.now)
            .await
    }

    /// Renews the scheduler lease for `request`, or returns `false` if it has been lost.
    ///
    /// # Errors
    ///
    /// Any error of the store. After [`StoreError::Unknown`], the lease may have been renewed anyway.
    async fn renew_lease(&self, request: &ClaimRequest, lease: SchedulerLease) -> Result<bool, StoreError> {
        self.repository().cutover().renew_scheduler_lease(lease, request.lease_duration, request.now).await
    }

    /// Claims at most the requested rows.
    ///
    /// A *stale-only* request, which a host makes while it must take on no new work, asks only for rows whose lease has
    /// expired. A service that cannot make such a claim must return no rows for it.
    ///
    /// # Errors
    ///
    /// Any error of the store. After [`StoreError::Unknown`], rows may be leased anyway, until they are released or the
    /// lease expires.
    async fn claim(&self, request: ClaimRequest, context: ClaimContext) -> Result<Vec<ClaimedWorkItem>, StoreError> {
        match context {
            ClaimContext::Distributed => self.repository().leases().claim(request).await,
            ClaimContext::Unmarked(lease) => self.repository().cutover().claim_unmarked(request, lease).await,
        }
    }
}

/// The parts of a customized [`WorkItemService`].
pub struct LegacyParts {
    /// Claims WorkItems.
    pub claims: Arc<dyn WorkItemClaims>,
    /// Loads all Events if set. Otherwise the claim service's repository does.
    pub loader: Option<Arc<dyn EventLoader>>,
    /// Renews, retries and finalizes WorkItems.
    pub repository: Store,
    /// Identifies this process in scheduler leases.
    pub owner: HostId,
    /// Opts in to distributed claims for a service that supports them but does not declare it.
    pub distributed: bool,
}

/// Error returned by [`LegacyParts::build`].
#[derive(Debug, thiserror::Error)]
#[error("the claim service does not use the store that finalizes work items: use the same store, or supply a loader")]
pub struct RepositoryMismatch;

impl LegacyParts {
    /// Builds the service.
    ///
    /// # Errors
    ///
    /// Fails if there is no loader and the claim service's repository is not a clone of `repository`.
    pub fn build(self) -> Result<WorkItemService, RepositoryMismatch> {
        let Self { claims: custom, loader, repository, owner, distributed } = self;
        let loader = match loader {
            Some(loader) => loader,
            None if custom.repository().is_clone_of(&repository) => Arc::new(repository.clone()),
            None => return Err(RepositoryMismatch),
        };
        let claims = Arc::new(Adapter { custom, owner, distributed, leases: Mutex::default() });
        Ok(WorkItemService { claims, loader, repository })
    }
}

struct Adapter {
    custom: Arc<dyn WorkItemClaims>,
    owner: HostId,
    distributed: bool,
    leases: Mutex<HashMap<PackName, SchedulerLease>>,
}

#[async_trait]
impl Claims for Adapter {
    fn honors_work_types(&self) -> bool {
        self.custom.honors_work_types()
    }

    async fn claim(&self, request: ClaimRequest) -> Result<Vec<ClaimedWorkItem>, StoreError> {
        if self.distributed || self.custom.uses_row_cas() {
            return self.custom.claim(request, ClaimContext::Distributed).await;
        }
        // The lease is put back only once it is confirmed, so after an error the next claim acquires it afresh.
        let held = self.leases.lock().remove(&request.pack);
        let lease = match held {
            Some(lease) if self.custom.renew_lease(&request, lease.clone()).await? => Some(lease),
            Some(_) | None => self.custom.acquire_lease(&request, self.owner).await?,
        };
        // Another host is the pack's claimer.
        let Some(lease) = lease else { return Ok(Vec::new()) };
        self.leases.lock().insert(request.pack.clone(), lease.clone());
        self.custom.claim(request, ClaimContext::Unmarked(lease)).await
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::model::queue::QueueClass;
    use forebay_store::testing::{Fixture, LEASE};

    use super::*;

    struct Custom {
        store: Store,
        row_cas: bool,
    }

    impl WorkItemClaims for Custom {
        fn repository(&self) -> &Store {
            &self.store
        }

        fn uses_row_cas(&self) -> bool {
            self.row_cas
        }
    }

    fn parts(fixture: &Fixture) -> LegacyParts {
        let claims = Arc::new(Custom { store: fixture.store.clone(), row_cas: false });
        LegacyParts {
            claims,
            loader: None,
            repository: fixture.store.clone(),
            owner: fixture.host_id(),
            distributed: false,
        }
    }

    /// Custom claim services keep their acquire and renew hooks until they declare that they claim by row
    /// compare-and-swap, or opt in to distributed claims. A supervised pool calls no such hooks.
    #[tokio::test]
    async fn custom_services_take_turns_unless_they_are_distributed() {
        let fixture = Fixture::new().await;
        fixture.enqueue_for("acme", QueueClass::Default, 20).await;
        let claim =
            async |service: &WorkItemService| service.claims.claim(fixture.claim_request(1)).await.unwrap().len();
        let [first, second] = [(); 2].map(|()| parts(&fixture).build().unwrap());
        assert!(!first.honors_work_types());
        for _ in 0..3 {
            fixture.advance(LEASE);
            assert_eq!((claim(&first).await, claim(&second).await), (1, 0));
        }
        let capable = Arc::new(Custom { store: fixture.store.clone(), row_cas: true });
        for service in [
            WorkItemService::new(fixture.store.clone()),
            LegacyParts { distributed: true, ..parts(&fixture) }.build().unwrap(),
            LegacyParts { claims: capable, ..parts(&fixture) }.build().unwrap(),
        ] {
            assert_eq!(claim(&service).await, 1);
        }
        fixture.advance(2 * LEASE);
        assert_eq!((claim(&second).await, claim(&first).await), (1, 0));
    }

    /// If a separate Event loader is supplied, it is authoritative. Without one, the service's repository must be the
    /// one that finalizes.
    #[tokio::test]
    async fn foreign_repository_needs_a_loader_which_is_then_authoritative() {
        let (fixture, other) = (Fixture::new().await, Fixture::new().await);
        let (event, _) = other.deliver("a", None).await;
        let split = || LegacyParts { claims: parts(&other).claims, ..parts(&fixture) };
        assert!(split().build().is_err());
        let service = LegacyParts { loader: Some(Arc::new(other.store.clone())), ..split() }.build().unwrap();
        assert_eq!(service.loader.load(&[event], None).await.unwrap().len(), 1);
    }
}
