//! Counts the operations on the object store, and postpones requests while it is overloaded.
//!
//! Whether a response becomes a blob is known only when it arrives. The decision therefore goes by current *transfers*,
//! which are attempts that read or write a blob. They are counted per endpoint. While the object store is busy, an
//! endpoint that has its share of them sends nothing more. Its requests stay queued instead of waiting in the middle of
//! an attempt, and other endpoints go on.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use forebay_core::model::names::{DestinationName, TenantName};
use forebay_tenants::{Postponement, PostponementReason};
use metrics::gauge;
use parking_lot::Mutex;

/// The object store is busy from this many operations on, including those that wait for a buffer.
const OPERATIONS_MAX: usize = 32;
/// Time after which a postponed lane asks again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) const OPERATIONS: &str = "forebay_blob_operations";

type Endpoint = (TenantName, DestinationName);

/// What a host is asking of the object store.
#[derive(Default)]
pub(crate) struct ObjectLoad {
    operations: AtomicUsize,
    /// Only the endpoints that have any.
    transfers: Mutex<HashMap<Endpoint, usize>>,
}

/// Counts an operation until it is dropped.
pub(super) struct Operation<'a>(&'a ObjectLoad);

/// Counts an attempt that reads or writes a blob, until it is dropped.
pub(crate) struct Transfer<'a>(&'a ObjectLoad, Endpoint);

impl ObjectLoad {
    /// Checks that the tenant may send another request to the destination.
    pub(crate) fn admit(&self, tenant: &TenantName, destination: &DestinationName) -> Result<(), Postponement> {
        if self.operations.load(Ordering::Relaxed) < OPERATIONS_MAX {
            return Ok(());
        }
        let transfers = self.transfers.lock();
        match transfers.get(&(tenant.clone(), destination.clone())) {
            // An endpoint's share is `OPERATIONS_MAX` divided by the number of endpoints that have transfers.
            Some(own) if own * transfers.len() >= OPERATIONS_MAX => {
                Err(Postponement { retry_in: RETRY_DELAY, reason: PostponementReason::ObjectStore })
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) fn begin_transfer(&self, tenant: &TenantName, destination: &DestinationName) -> Transfer<'_> {
        let endpoint = (tenant.clone(), destination.clone());
        *self.transfers.lock().entry(endpoint.clone()).or_default() += 1;
        Transfer(self, endpoint)
    }

    pub(super) fn begin_operation(&self) -> Operation<'_> {
        self.operations.fetch_add(1, Ordering::Relaxed);
        gauge!(OPERATIONS).increment(1);
        Operation(self)
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        self.0.operations.fetch_sub(1, Ordering::Relaxed);
        gauge!(OPERATIONS).decrement(1);
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        let Self(load, endpoint) = self;
        let mut transfers = load.transfers.lock();
        match transfers.get_mut(endpoint) {
            Some(count @ 2..) => *count -= 1,
            Some(_) | None => _ = transfers.remove(endpoint),
        }
    }
}
