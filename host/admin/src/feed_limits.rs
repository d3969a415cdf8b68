//! Limits the readers of runs' feeds: their origins, their number and their reads from the store.

use std::sync::Arc;

use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_platform::quota::{Permit, Quota};
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use metrics::Gauge;

use crate::error::ApiError;
use crate::error_codes as codes;

/// Number of feeds that read from the store at once.
const READ_SLOTS: usize = 4;

/// The settings and limits that all readers of feeds share.
pub struct Feeds {
    allowed_origins: Vec<String>,
    /// The readers that have the token of a run.
    browsers: Arc<Quota>,
    read_slots: Arc<FairSemaphore>,
}

impl Feeds {
    /// Lets browsers have seven eighths of intake's `connections_max`. At its limit, the listener closes their
    /// connections like any others, so they never lock out a webhook.
    pub fn new(allowed_origins: Vec<String>, connections_max: usize, tenants: TenantDirectory) -> Self {
        Self {
            allowed_origins,
            browsers: Quota::weighted(connections_max * 7 / 8, tenants, Gauge::noop()),
            read_slots: FairSemaphore::strict(READ_SLOTS),
        }
    }

    pub(crate) fn allows_origin(&self, origin: &[u8]) -> bool {
        self.allowed_origins.iter().any(|allowed| allowed.as_bytes() == origin)
    }

    pub(crate) fn admit_browser(&self, tenant: &TenantName) -> Result<Permit, ApiError> {
        self.browsers.acquire(Some(tenant), 1).map_err(|_| too_many_readers())
    }

    /// Waits for a slot in which to read from the store.
    pub(crate) async fn read_slot(&self, tenant: Option<&TenantName>) -> FairPermit {
        self.read_slots.acquire(tenant, 1).await
    }
}

pub(crate) fn too_many_readers() -> ApiError {
    ApiError::new(codes::BUSY, "too many feeds are open: close some, or retry in a second")
}
