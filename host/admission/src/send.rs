//! Applies intake's admission rules to what applications submit through the API: messages, flows and signals. All of
//! them count as *sends*.
//!
//! The admin API calls [`SendAdmission::receive`] to read a body under a permit of the budget. It parses the body, and
//! passes the permit back to store the result.
//!
//! Invariants:
//! - Sends have a budget of their own. An application can retry, while many providers cannot, so a burst of sends must
//!   not displace webhooks.
//! - The sender is authenticated before its body arrives, so the upload already counts against its tenant.
//!   The request itself counts only once it is complete, so withheld bodies do not reduce what others may send.
//! - A permit is held until the store responds, even if the client disconnects.

use bytes::Bytes;
use forebay_core::model::message::MESSAGE_BYTES_MAX;
use forebay_core::model::names::TenantName;
use forebay_platform::env;
use forebay_platform::semaphore::FairPermit;
use forebay_store::{EnqueueOutcome, SendOutcome, SendRequest, Store, StoreError, Webhook};
use hyper::body::Body;
use metrics::gauge;
use tokio::time::{Instant, timeout_at};

use super::budget::{Budget, RequestPermit};
use super::metrics::{SEND_BYTES_IN_FLIGHT, SENDS_IN_FLIGHT};
use super::response::Rejection;
use super::{IntakeOptions, body};

/// Admits send requests to the store.
pub struct SendAdmission {
    options: IntakeOptions,
    budget: Budget,
    store: Store,
}

/// A request's share of the budget, and its deadline.
pub struct SendPermit {
    permit: RequestPermit,
    deadline: Instant,
}

impl SendPermit {
    /// Returns the time by which the request must be answered.
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Runs a write of `rows` in a separate task, so that dropping the request cannot cancel it.
    async fn write<T: Send + 'static>(
        self,
        rows: usize,
        write: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> Result<T, SendRejection> {
        let Self { permit, deadline } = self;
        let task = env::spawn("send", async move {
            // The store's writer serves its queue in order, so tenants take turns at entering that queue.
            let queued = permit.wait_for_writer(rows).await;
            let result = write.await;
            drop((queued, permit));
            result
        });
        match timeout_at(deadline, task).await {
            Ok(Ok(result)) => Ok(result?),
            // The task has panicked or is still running, so the write may be committed anyway.
            Ok(Err(_)) | Err(_) => Err(StoreError::Unknown("retry with the same idempotency keys".to_owned()).into()),
        }
    }
}

/// Reason why a send request was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum SendRejection {
    /// The host's budget is exhausted.
    #[error("too many sends are in progress: retry after the delay in Retry-After")]
    Busy,
    /// The tenant has used its share of the budget.
    #[error("the tenant has too many sends in progress: retry after the delay in Retry-After")]
    TenantBusy,
    /// The body, or all copies of its messages together, exceed this many bytes.
    #[error("the request, or all copies of its messages, exceed {0} bytes: send fewer or smaller messages")]
    TooLarge(usize),
    /// The body was cut short, or did not arrive before the deadline.
    #[error("the request body was incomplete, or did not arrive within `intake.deadline_ms`")]
    Incomplete,
    /// The store failed. Only after [`StoreError::Unknown`] may the messages have been stored.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl SendAdmission {
    /// Creates a budget with the limits in `options`.
    pub fn new(options: IntakeOptions, store: Store) -> Self {
        let budget = Budget::new(&options, gauge!(SENDS_IN_FLIGHT), gauge!(SEND_BYTES_IN_FLIGHT));
        Self { options, budget, store }
    }

    /// Acquires a permit without waiting, and reads the body under it.
    ///
    /// # Errors
    ///
    /// [`SendRejection::Busy`] or [`SendRejection::TenantBusy`] if the budget has no room, [`SendRejection::TooLarge`]
    /// if the body exceeds its limit, and [`SendRejection::Incomplete`] if it is cut short or late.
    pub async fn receive<B>(&self, tenant: &TenantName, mut body: B) -> Result<(Vec<u8>, SendPermit), SendRejection>
    where
        B: Body<Data = Bytes> + Send + Unpin + 'static,
    {
        let deadline = env::deadline(self.options.deadline);
        let result = timeout_at(deadline, self.read(tenant, &mut body)).await.map_err(|_| SendRejection::Incomplete)?;
        if result.is_err() {
            drop(env::spawn("send discard", body::discard(body)));
        }
        result.map(|(bytes, permit)| (bytes, SendPermit { permit, deadline }))
    }

    async fn read<B>(&self, tenant: &TenantName, body: &mut B) -> Result<(Vec<u8>, RequestPermit), SendRejection>
    where
        B: Body<Data = Bytes> + Unpin,
    {
        let limit = self.options.body_bytes_max.min(MESSAGE_BYTES_MAX as usize);
        let declared = within(usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX), limit)?;
        let mut permit = self.budget.begin(tenant);
        permit.grow_to(declared).map_err(overload)?;
        let mut bytes = Vec::with_capacity(declared);
        while let Some(data) = body::next_chunk(body).await.map_err(|_| SendRejection::Incomplete)? {
            permit.grow_to(within(bytes.len() + data.len(), limit)?).map_err(overload)?;
            bytes.extend_from_slice(&data);
        }
        permit.complete().map_err(overload)?;
        Ok((bytes, permit))
    }

    /// Waits for a slot in which `tenant` may parse a large request on the blocking pool.
    ///
    /// # Errors
    ///
    /// [`SendRejection::TenantBusy`] if no slot is free by `deadline`.
    pub async fn wait_for_core(&self, tenant: &TenantName, deadline: Instant) -> Result<FairPermit, SendRejection> {
        timeout_at(deadline, self.budget.wait_for_core(Some(tenant))).await.map_err(|_| SendRejection::TenantBusy)
    }

    /// Stores a request to send messages. A message is copied for each of its destinations, and every copy counts
    /// against the budget, so the permit may have to grow beyond the size of the body.
    ///
    /// # Errors
    ///
    /// [`SendRejection::TooLarge`], [`SendRejection::Busy`] or [`SendRejection::TenantBusy`] if the copies do not fit
    /// the budget. Otherwise like [`Self::enqueue`].
    pub async fn store(&self, request: SendRequest, mut permit: SendPermit) -> Result<SendOutcome, SendRejection> {
        let bytes = within(request.bytes(), self.options.bytes_max.min(MESSAGE_BYTES_MAX as usize))?;
        permit.permit.grow_to(bytes).map_err(overload)?;
        let store = self.store.clone();
        permit.write(request.rows(), async move { store.messages().send(request).await }).await
    }

    /// Stores the Event that starts a flow, or a signal. See [`Recipient`](super::Recipient).
    ///
    /// # Errors
    ///
    /// [`SendRejection::Store`] if the write fails or misses the deadline. After [`StoreError::Unknown`], which
    /// includes the deadline, it may be committed anyway.
    pub async fn enqueue(&self, webhook: Webhook, permit: SendPermit) -> Result<EnqueueOutcome, SendRejection> {
        let store = self.store.clone();
        permit.write(webhook.events.len(), async move { store.work().enqueue(webhook).await }).await
    }
}

fn within(bytes: usize, limit: usize) -> Result<usize, SendRejection> {
    if bytes <= limit { Ok(bytes) } else { Err(SendRejection::TooLarge(limit)) }
}

fn overload(rejection: Rejection) -> SendRejection {
    if rejection == Rejection::TenantFull { SendRejection::TenantBusy } else { SendRejection::Busy }
}
