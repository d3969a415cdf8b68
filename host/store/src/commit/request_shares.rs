//! Limits on what tenants' API requests take of the read pool and the write queues.
//!
//! Running flows and incoming webhooks use the same connections and commits. Without a limit, searches would hold every
//! connection, and batches of cancellations would fill every group. The tenant is attached to the task, so that the
//! limits cover every store method that a handler calls.

use std::sync::Arc;

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};

use crate::Store;

/// Rows that tenants' requests may have waiting for a commit. It is a quarter of a full group.
const WRITE_ROWS: usize = 256;

tokio::task_local! {
    static REQUEST: (TenantName, RequestShares);
}

/// The part of a store that the requests of all tenants share. Clones share state.
#[derive(Clone)]
pub struct RequestShares {
    connections: Arc<FairSemaphore>,
    rows: Arc<FairSemaphore>,
}

impl RequestShares {
    /// Gives tenants' requests half of the read pool of `store`.
    pub fn new(store: &Store) -> Self {
        Self {
            connections: FairSemaphore::strict(store.read_pool.connections() as usize / 2),
            rows: FairSemaphore::new(WRITE_ROWS, TenantDirectory::default()),
        }
    }

    /// Counts the reads and writes of `request` against `tenant`.
    ///
    /// The request must not hold two connections at once. Requests that each held one slot and waited for a second
    /// could deadlock.
    pub fn scope<F: Future>(&self, tenant: TenantName, request: F) -> impl Future<Output = F::Output> + use<F> {
        REQUEST.scope((tenant, self.clone()), request)
    }
}

/// Waits for a slot in the tenants' share of the read pool, if the caller is a tenant's request.
pub(crate) async fn read_slot() -> Option<FairPermit> {
    let (tenant, shares) = REQUEST.try_with(Clone::clone).ok()?;
    Some(Box::pin(shares.connections.acquire(Some(&tenant), 1)).await)
}

/// Waits until `rows` may be queued for the writer, if the caller is a tenant's request.
pub(crate) async fn write_share(rows: usize) -> Option<FairPermit> {
    let (tenant, shares) = REQUEST.try_with(Clone::clone).ok()?;
    Some(Box::pin(shares.rows.acquire(Some(&tenant), rows as u64)).await)
}

#[cfg(test)]
mod tests {
    use forebay_core::model::ids::MessageId;
    use futures_util::future::{join_all, maybe_done};
    use futures_util::poll;

    use super::*;
    use crate::testing::{Fixture, tenant};

    /// All tenants' requests together get only a part of the database's read pool.
    #[tokio::test]
    async fn requests_leave_connections_to_the_host() {
        let fixture = Fixture::with(|options| options.read_connections = 2).await;
        let (store, shares) = (&fixture.store, RequestShares::new(&fixture.store));
        let _search = shares.scope(tenant(), store.read_connection()).await.unwrap();
        let mut second = Box::pin(shares.scope(tenant(), store.read_connection()));
        assert!(poll!(&mut second).is_pending());
        store.read_connection().await.unwrap();
    }

    #[tokio::test]
    async fn batches_do_not_fill_the_write_queue() {
        let fixture = Fixture::with(|_| {}).await;
        let (store, shares, now) = (&fixture.store, RequestShares::new(&fixture.store), fixture.env.now());
        let cancel = |_| Box::pin(shares.scope(tenant(), store.messages().cancel(MessageId::new(now, [0; 10]), now)));
        let mut batch: Vec<_> = (0..1_000).map(cancel).map(maybe_done).collect();
        for request in &mut batch {
            let _ = poll!(request);
        }
        assert_eq!(shares.rows.held(), WRITE_ROWS as u64);
        join_all(batch).await;
        assert_eq!(shares.rows.held(), 0);
    }
}
