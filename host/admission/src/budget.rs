//! The admission budget: limits on authenticated requests that are waiting for the store.
//!
//! Each request takes a [`RequestPermit`] for itself and its bytes. If there is no room, it gets a `503` at once
//! instead of queueing, which bounds memory when the database is slow. Webhooks have one [`Budget`], and the send API
//! another. The route of an app also gets events of [unknown accounts](forebay_core::model::parking).
//!
//! Invariants:
//! - A webhook holds a permit only once it is complete and authenticated, so its client cannot prolong that.
//! - If there are several tenants, each must leave part of the budget free for the others.
//! - Events of unknown accounts have a budget of their own, so that a flood of them takes nothing from tenants. They
//!   share it as tenants share theirs, so that one account's flood takes nothing from another.
//! - A permit is released on drop, and lives as long as the body it accounts for.
//! - Tenants take turns at the cores that process large bodies, and at entering the queue of the store's writer. That
//!   queue is served in order, so it must stay short for a small request not to wait behind large ones.

use std::sync::Arc;

use data_encoding::HEXLOWER;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::env;
use forebay_platform::quota::{Permit, Quota, QuotaError};
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use metrics::Gauge;
use sha2::{Digest, Sha256};

use super::IntakeOptions;
use super::response::Rejection;

/// The size of the requests that several tenants together keep in the writer's queue.
const QUEUED_BYTES: usize = 4 << 20;
/// What each event or message counts as in [`QUEUED_BYTES`], apart from its body.
const ROW_BYTES: usize = 1_024;
/// Number of requests that each [`AppBudget`] has room for.
const APP_REQUESTS_MAX: usize = 256;
/// What a request counts as in an [`AppBudget`]. The unknown accounts of one request split this among them.
const REQUEST_UNITS: usize = 128;
/// The least that an account counts as. The share rule guarantees one unit to any number of holders.
const ACCOUNT_UNITS_MIN: usize = 2;

/// Limits shared by all admitted requests.
pub(super) struct Budget {
    requests: Arc<Quota>,
    bytes: Arc<Quota>,
    /// For the events of unknown accounts.
    unknown: AppBudget,
    /// For the events of connected accounts whose tenant has used up its share.
    spare: AppBudget,
    /// Slots for processing large bodies on the blocking pool.
    cores: Arc<FairSemaphore>,
    /// Keeps the queue of the store's writer short.
    queued_bytes: Arc<FairSemaphore>,
    tenants: TenantDirectory,
}

/// A budget for events on the routes of apps that no tenant's share covers.
struct AppBudget {
    requests: Arc<Quota>,
    bytes: Arc<Quota>,
}

impl AppBudget {
    fn new(options: &IntakeOptions) -> Self {
        Self {
            requests: Quota::new(APP_REQUESTS_MAX * REQUEST_UNITS, Gauge::noop()),
            bytes: Quota::new((options.bytes_max / 8).max(options.body_bytes_max), Gauge::noop()),
        }
    }

    fn admit(&self, holder: Option<&TenantName>, units: usize, bytes: usize) -> Result<RequestPermit, QuotaError> {
        let request = self.requests.acquire(holder, units)?;
        let bytes = self.bytes.acquire(holder, bytes)?;
        Ok(RequestPermit { request, bytes, queue: None })
    }
}

/// Returns the name under which an unknown account takes the place of a tenant, in the limits that only such accounts
/// share.
pub(super) fn holder_of(app: &CredentialName, account: &str) -> TenantName {
    let digest = Sha256::new().chain_update(app.as_str()).chain_update("/").chain_update(account).finalize();
    HEXLOWER.encode(&digest[..16]).parse().expect("32 hexadecimal digits are a name")
}

impl Budget {
    pub(super) fn new(options: &IntakeOptions, in_flight: Gauge, bytes_in_flight: Gauge) -> Self {
        let tenants = options.tenants.clone();
        Self {
            requests: Quota::weighted(options.requests_max, tenants.clone(), in_flight),
            bytes: Quota::weighted(options.bytes_max, tenants.clone(), bytes_in_flight),
            unknown: AppBudget::new(options),
            spare: AppBudget::new(options),
            cores: FairSemaphore::strict(env::cores().div_ceil(2)),
            queued_bytes: FairSemaphore::new(QUEUED_BYTES, tenants.clone()),
            tenants,
        }
    }

    /// Acquires a permit for a complete request with a body of `bytes`, without waiting.
    pub(super) fn admit(&self, tenant: &TenantName, bytes: usize) -> Result<RequestPermit, Rejection> {
        let mut permit = self.begin(tenant);
        permit.complete()?;
        permit.grow_to(bytes)?;
        Ok(permit)
    }

    /// Like [`Self::admit`], for the events of a connected account.
    ///
    /// A tenant can use up its share of the budget through its other routes. A `503` would then fail a request that may
    /// also have the events of other tenants, so these events fall back to the `spare` budget.
    pub(super) fn admit_connected(&self, tenant: &TenantName, bytes: usize) -> Result<RequestPermit, Rejection> {
        match self.admit(tenant, bytes) {
            Err(Rejection::TenantFull) => {
                self.spare.admit(None, REQUEST_UNITS, bytes).map_err(|_| Rejection::TenantFull)
            }
            result => result,
        }
    }

    /// Like [`Self::admit`], for the events of an [unknown account](holder_of), in a request that has so many
    /// `accounts` of that kind.
    pub(super) fn admit_unknown(
        &self,
        holder: &TenantName,
        accounts: usize,
        bytes: usize,
    ) -> Result<RequestPermit, QuotaError> {
        self.unknown.admit(Some(holder), (REQUEST_UNITS / accounts.max(1)).max(ACCOUNT_UNITS_MIN), bytes)
    }

    /// Returns a measure of the requests of an unknown account that are waiting for the store.
    pub(super) fn held_by_unknown(&self, holder: &TenantName) -> usize {
        self.unknown.requests.held(Some(holder))
    }

    /// Returns a permit that holds nothing yet, for a request whose body is still arriving. The send API, through which
    /// applications submit messages, needs this because it authenticates a request before it reads the body.
    pub(super) fn begin(&self, tenant: &TenantName) -> RequestPermit {
        RequestPermit {
            request: self.requests.empty_permit(Some(tenant)),
            bytes: self.bytes.empty_permit(Some(tenant)),
            queue: (self.tenants.count() > 1).then(|| (tenant.clone(), Arc::clone(&self.queued_bytes))),
        }
    }

    /// Waits for a slot in which `tenant` may process a large body on the blocking pool.
    pub(super) async fn wait_for_core(&self, tenant: Option<&TenantName>) -> FairPermit {
        self.cores.acquire(tenant, 1).await
    }
}

/// One request's share of the budget.
pub(super) struct RequestPermit {
    request: Permit,
    bytes: Permit,
    /// What to wait for before entering the writer's queue. `None` if there is no other tenant to be fair to, and for
    /// the permits of an [`AppBudget`].
    queue: Option<(TenantName, Arc<FairSemaphore>)>,
}

impl RequestPermit {
    /// Counts the request, now that its client can no longer prolong it.
    pub(super) fn complete(&mut self) -> Result<(), Rejection> {
        self.request.grow_to(1).map_err(|error| rejection(error, Rejection::RequestsFull))
    }

    /// Raises the permit to `bytes`, by the same rules as [`Budget::admit`].
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), Rejection> {
        self.bytes.grow_to(bytes).map_err(|error| rejection(error, Rejection::BytesFull))
    }

    /// Waits until the request's `rows` may enter the writer's queue. The result must be held until the store responds.
    pub(super) async fn wait_for_writer(&self, rows: usize) -> Option<FairPermit> {
        let (tenant, queue) = self.queue.as_ref()?;
        Some(queue.acquire(Some(tenant), (self.bytes.amount() + rows * ROW_BYTES) as u64).await)
    }
}

fn rejection(error: QuotaError, if_full: Rejection) -> Rejection {
    match error {
        QuotaError::Full => if_full,
        QuotaError::TenantFull => Rejection::TenantFull,
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::model::tenant::{Tenant, TenantState};
    use futures_util::FutureExt;

    use super::*;
    use crate::tests::fixture::{options, tenants};

    #[test]
    fn only_a_sole_tenant_can_use_the_whole_budget() {
        for (names, expected) in [(&["a"][..], [256, 64, 1, 0]), (&["a", "b"], [192, 48, 1, 0])] {
            let options = IntakeOptions { requests_max: 256, bytes_max: 25_600, tenants: tenants(names), ..options() };
            let budget = Budget::new(&options, Gauge::noop(), Gauge::noop());
            let fill = |bytes| Vec::from_iter(std::iter::from_fn(|| budget.admit(&"a".parse().unwrap(), bytes).ok()));
            assert_eq!([1, 400, 25_600, 25_601].map(|bytes| fill(bytes).len()), expected);
        }
    }

    #[test]
    fn second_tenant_does_not_enlarge_the_share_of_the_first() {
        let options = IntakeOptions { requests_max: 8, tenants: tenants(&["a"]), ..options() };
        let budget = Budget::new(&options, Gauge::noop(), Gauge::noop());
        let [a, b] = ["a", "b"].map(|name| name.parse().unwrap());
        let held = Vec::from_iter(std::iter::from_fn(|| budget.admit(&a, 1).ok()));
        let tenant = Tenant { id: 1, state: TenantState::Active, weight: 1, packs: None, quota: Default::default() };
        options.tenants.set(&b, Some(tenant));
        assert_eq!((held.len(), budget.admit(&a, 1).is_ok(), budget.admit(&b, 1).is_ok()), (8, false, true));
    }

    /// A small webhook or send waits for only a bounded amount of large ones.
    #[test]
    fn large_requests_wait_outside_the_writers_queue() {
        let options = IntakeOptions { bytes_max: 256 << 20, tenants: tenants(&["noisy", "quiet"]), ..options() };
        let budget = Budget::new(&options, Gauge::noop(), Gauge::noop());
        let queue = |tenant: &str, bytes, rows| {
            budget.admit(&tenant.parse().unwrap(), bytes).unwrap().wait_for_writer(rows).now_or_never()
        };
        for (bytes, rows) in [(1 << 20, 0), (0, 1_024)] {
            let queued = Vec::from_iter(std::iter::from_fn(|| queue("noisy", bytes, rows)).take(100));
            assert_eq!((queued.len(), queue("quiet", 1_000, 1).is_some()), (4, true));
        }
    }
}
