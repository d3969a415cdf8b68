//! Bounds the memory of responses that clients have not read yet.
//!
//! `endpoint` calls [`ResponseBudget::admit`] before a handler runs, and [`ResponsePermit::attach`] on its response.
//! The response then counts against its caller's share until the last byte is written or the connection closes. The
//! listener's write deadline ensures that one of the two happens.
//!
//! The response to a read is replaced with an error if it exceeds the share. The response to a change must be
//! delivered, so a change is instead refused before it starts if the share is used up. A large read is also refused
//! before it starts if its response would probably not fit.

use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::response::Response;
use forebay_core::model::names::TenantName;
use forebay_platform::quota::{Permit, Quota};
use http::Method;
use metrics::{Unit, describe_gauge, gauge};

use crate::access::denied;
use crate::error::ApiError;
use crate::operation::Operation;

/// Responses up to this size are not counted. The connection's own buffer is larger.
const UNCOUNTED_BYTES_MAX: u64 = 16 * 1_024;

const UNSENT_BYTES: &str = "forebay_admin_response_bytes";

pub(crate) fn describe() {
    describe_gauge!(UNSENT_BYTES, Unit::Bytes, "API responses that are waiting for their clients to read them");
}

/// One budget that tenants share, and another for tokens of all tenants.
#[derive(Clone)]
pub(crate) struct ResponseBudget {
    tenants: Arc<Quota>,
    operators: Arc<Quota>,
    /// A larger response counts as this much, so that any response can be sent.
    cost_max: usize,
}

/// A caller's right to a response.
pub(crate) struct ResponsePermit {
    permit: Permit,
    is_read: bool,
    cost_max: usize,
}

/// A body that releases its permit when the connection drops it.
struct Counted {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ResponseBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        let quota = |callers: &'static str| Quota::new(bytes_max, gauge!(UNSENT_BYTES, "callers" => callers));
        Self { tenants: quota("tenants"), operators: quota("operators"), cost_max: bytes_max / 2 }
    }

    /// Returns an empty permit in a tenant's share, for other bodies than responses, and the most that it may hold.
    pub(crate) fn buffer(&self, tenant: &TenantName) -> (Permit, usize) {
        (self.tenants.empty_permit(Some(tenant)), self.cost_max)
    }

    /// Checks that a request may start.
    pub(crate) fn admit(&self, tenant: Option<&TenantName>, operation: &Operation) -> Result<ResponsePermit, ApiError> {
        let quota = if tenant.is_some() { &self.tenants } else { &self.operators };
        let is_read = operation.method == Method::GET;
        let expected_bytes = match (operation.is_large, is_read) {
            // The caller's unread responses are the best guess at the size of the next.
            (true, _) => quota.held(tenant).min(self.cost_max / 4),
            (false, true) => 0,
            // One byte is enough to refuse a change if the share is used up.
            (false, false) => 1,
        };
        // This only tests for room. The permit is dropped at once, and `attach` counts the real size.
        if quota.acquire(tenant, expected_bytes).is_err() {
            return Err(denied(ApiError::UnreadResponses));
        }
        Ok(ResponsePermit { permit: quota.empty_permit(tenant), is_read, cost_max: self.cost_max })
    }
}

impl ResponsePermit {
    /// Counts `response` until it has been written.
    pub(crate) async fn attach(mut self, response: Response) -> Result<Response, ApiError> {
        if response.body().size_hint().lower() <= UNCOUNTED_BYTES_MAX {
            return Ok(response);
        }
        let (parts, body) = response.into_parts();
        let bytes = to_bytes(body, usize::MAX).await.expect("handlers respond from memory");
        let cost = bytes.len().min(self.cost_max);
        if self.is_read {
            self.permit.grow_to(cost).map_err(|_| denied(ApiError::UnreadResponses))?;
        } else {
            self.permit.force_to(cost);
        }
        Ok(Response::from_parts(parts, Body::from(Bytes::from_owner(Counted { bytes, _permit: self.permit }))))
    }
}
