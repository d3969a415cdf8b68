//! The admission budget: limits on authenticated requests that are waiting for the store (ADM-1).
//!
//! Invariants:
//! - A webhook holds a permit only once it is complete and authenticated, so its client cannot prolong the hold (ADM-8).
//! - If there are several tenants, each must leave part of the budget free for the others (ADM-8).
//! - A permit is released on drop, and lives as long as the body it accounts for.

use std::sync::Arc;

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::quota::{Permit, Quota, QuotaError};
use metrics::Gauge;

use super::IntakeOptions;
use super::response::Rejection;

/// Limits shared by all admitted requests.
pub(super) struct Budget {
    requests: Arc<Quota>,
    bytes: Arc<Quota>,
    tenants: TenantDirectory,
}

impl Budget {
    pub(super) fn new(options: &IntakeOptions, in_flight: Gauge, bytes_in_flight: Gauge) -> Self {
        Self {
            requests: Quota::new(options.requests_max, in_flight),
            bytes: Quota::new(options.bytes_max, bytes_in_flight),
            tenants: options.tenants.clone(),
        }
    }

    /// Acquires a permit for a request with a body of `bytes`, without waiting.
    pub(super) fn admit(&self, tenant: &TenantName, bytes: usize) -> Result<RequestPermit, Rejection> {
        // A sole tenant has nobody to leave room for.
        let tenant = (self.tenants.count() > 1).then_some(tenant);
        Ok(RequestPermit {
            _request: self.requests.acquire(tenant, 1).map_err(|error| rejection(error, Rejection::RequestsFull))?,
            bytes: self.bytes.acquire(tenant, bytes).map_err(|error| rejection(error, Rejection::BytesFull))?,
        })
    }
}

/// One request's share of the budget.
pub(super) struct RequestPermit {
    _request: Permit,
    bytes: Permit,
}

impl RequestPermit {
    /// Raises the permit to `bytes`, by the same rules as [`Budget::admit`].
    pub(super) fn grow_to(&mut self, bytes: usize) -> Result<(), Rejection> {
        self.bytes.grow_to(bytes).map_err(|error| rejection(error, Rejection::BytesFull))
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
    use super::*;
    use crate::intake::tests::fixture::{options, tenants};

    // ADM-1, ADM-8
    #[test]
    fn only_a_sole_tenant_can_use_the_whole_budget() {
        for (names, expected) in [(&["a"][..], [256, 64, 1, 0]), (&["a", "b"], [192, 48, 1, 0])] {
            let options = IntakeOptions { requests_max: 256, bytes_max: 25_600, tenants: tenants(names), ..options() };
            let budget = Budget::new(&options, Gauge::noop(), Gauge::noop());
            let fill = |bytes| Vec::from_iter(std::iter::from_fn(|| budget.admit(&"a".parse().unwrap(), bytes).ok()));
            assert_eq!([1, 400, 25_600, 25_601].map(|bytes| fill(bytes).len()), expected);
        }
    }
}
