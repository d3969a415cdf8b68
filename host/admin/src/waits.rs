//! Limits on the requests that wait for the end of a run.
//!
//! A request that starts or shows a run can pass `wait_ms`, and then stays open for up to a minute. Such requests would
//! use up the API's ordinary limit on concurrent requests, so `endpoint` and `handlers::start` count them here instead.
//! So does `handlers::run_feeds`, for the feeds that are read with an API token.
//!
//! Invariants:
//! - A waiting request occupies only its connection. It has no request permit, thread or database connection.
//! - Many runs can end at once, so the reads before and after the waits share a few slots, fairly among tenants.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::ids::WorkItemId;
use forebay_platform::env;
use forebay_platform::quota::{Permit, Quota};
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use forebay_store::RequestShares;
use tokio::time::timeout;

use crate::access::denied;
use crate::deps::{AdminDeps, Stage};
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::scope::Caller;

/// Number of requests that read at once.
const READ_SLOTS: usize = 4;

/// The limits that all waiting requests share.
pub(crate) struct Waits {
    callers: Arc<Quota>,
    read_slots: Arc<FairSemaphore>,
    store: RequestShares,
}

impl Waits {
    /// Lets waiting requests have three quarters of `connections_max`, so that they lock out no others.
    pub(crate) fn new(connections_max: usize, store: RequestShares) -> Self {
        Self {
            // The reserve is for tokens of all tenants, so that tenants cannot keep an operator from waiting.
            callers: Quota::with_reserve(connections_max * 3 / 4),
            read_slots: FairSemaphore::strict(READ_SLOTS),
            store,
        }
    }

    /// Counts a request that is going to wait, until the permit is dropped.
    pub(crate) fn admit(&self, caller: &Caller) -> Result<Permit, ApiError> {
        let message = "too many requests are waiting for runs: retry in a second, or leave out `wait_ms`";
        self.callers.acquire(caller.tenant.as_ref(), 1).map_err(|_| denied(ApiError::new(codes::BUSY, message)))
    }

    /// Waits for a slot in which the caller may read from the store.
    pub(crate) async fn acquire_read_slot(&self, caller: &Caller) -> FairPermit {
        self.read_slots.acquire(caller.tenant.as_ref(), 1).await
    }

    /// Runs `read` in a slot. It gets a task of its own, so that it runs to its end even if the client disconnects.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        caller: &Caller,
        read: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let slot = self.acquire_read_slot(caller).await;
        let tenant = caller.tenant.clone();
        let store = self.store.clone();
        let task = env::spawn("run request", async move {
            let _slot = slot;
            match tenant {
                // This counts the queries against the part of the store that the requests of all tenants share.
                Some(tenant) => store.scope(tenant, read).await,
                None => read.await,
            }
        });
        // Joining fails only on panic or runtime shutdown.
        task.await.unwrap_or(Err(ApiError::NotServing))
    }
}

/// Waits until a run has ended, `duration` has passed or the host is stopping.
pub(crate) async fn wait_for_end(deps: &AdminDeps, run: WorkItemId, duration: Duration) -> Result<(), ApiError> {
    let mut stage = deps.stage.clone();
    tokio::select! {
        ended = timeout(duration, deps.store.runs().wait_for_end(run)) => Ok(ended.unwrap_or(Ok(()))?),
        _ = stage.wait_for(|stage| matches!(stage, Stage::Stopping)) => Ok(()),
    }
}
