//! Waits for the response of a flow, on behalf of the caller whose webhook started it.
//!
//! A route can declare that its flow chooses the HTTP response, as a chat command needs. Once the webhook is durable,
//! intake calls [`Answers::wait`], which gets that response from the store when the run has recorded it. If there is
//! none in time, the caller gets the route's fallback.
//!
//! Invariants:
//! - The webhook is durable, so it no longer counts against the limits on requests that wait for the store. The caller
//!   keeps only its connection.
//! - Waiting callers get at most half of the listener's connections, so other webhooks keep the rest. At its limit, the
//!   listener closes (*evicts*) old connections, but unauthenticated clients cannot push the authenticated ones below
//!   half.
//! - Whatever goes wrong, the caller gets the route's fallback and the run goes on.

use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::names::TenantName;
use forebay_core::model::step::{Operation, StepResponse};
use forebay_platform::quota::{Permit, Quota};
use forebay_store::{RunResponse, Store, StoreError};
use metrics::Gauge;

use super::IntakeOptions;
use super::response::Accepted;

/// Reason for sending a route's fallback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Fallback {
    /// The route's deadline has passed.
    Deadline,
    /// The run has ended without a response.
    Ended,
    /// The tenant has used its share of the waiting callers, or of the memory for responses.
    Full,
    /// The connection must make room for a newer one.
    Evicted,
    /// The host is shutting down.
    Stopping,
    /// The response could not be read.
    StoreUnavailable,
    /// No tenant can take the event yet, so it was parked.
    Parked,
}

/// The limits on callers that wait for responses.
pub(super) struct Answers {
    store: Store,
    callers: Arc<Quota>,
    /// Large responses that have not been written yet.
    bytes: Arc<Quota>,
}

/// A body that releases its permit when the connection drops it.
struct Counted {
    body: Bytes,
    _permit: Permit,
}

impl Answers {
    pub(super) fn new(options: &IntakeOptions, store: Store, waiting: Gauge) -> Self {
        let tenants = options.tenants.clone();
        Self {
            store,
            callers: Quota::weighted(options.connections_max / 2, tenants.clone(), waiting),
            bytes: Quota::weighted(options.bytes_max, tenants, Gauge::noop()),
        }
    }

    /// Waits for the response to a webhook of `tenant`. The caller must limit the time.
    pub(super) async fn wait(
        &self,
        tenant: Option<&TenantName>,
        accepted: &Accepted,
    ) -> Result<StepResponse, Fallback> {
        let _caller = self.callers.acquire(tenant, 1).map_err(|_| Fallback::Full)?;
        let run = match accepted.new_run {
            Some(run) => run,
            // The webhook is a duplicate, so the caller gets the response of the run that the first copy started.
            None => self.store.runs().original_run(accepted.events[0]).await?.ok_or(Fallback::Ended)?,
        };
        let (step, bytes) = match self.store.runs().wait_for_response(run).await?.ok_or(Fallback::Ended)? {
            RunResponse::Loaded(response) => return Ok(response),
            RunResponse::Large { step, bytes } => (step, bytes),
        };
        // A large response is loaded only once its memory is reserved. The permit lives until the body has been
        // written.
        let permit = self.bytes.acquire(tenant, bytes as usize).map_err(|_| Fallback::Full)?;
        // The response is one of the run's recorded steps, which make up its journal.
        match self.store.journals().steps(run, step..step + 1).await?.pop().map(|step| step.operation) {
            Some(Operation::Respond(StepResponse { status, headers, body, .. })) => {
                Ok(StepResponse::new(status, headers, Bytes::from_owner(Counted { body, _permit: permit })))
            }
            // The run has just been deleted.
            _ => Err(Fallback::Ended),
        }
    }
}

impl From<StoreError> for Fallback {
    fn from(_: StoreError) -> Self {
        Self::StoreUnavailable
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}
