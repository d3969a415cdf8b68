//! Transport for readers that name a destination, whose base URL, credential and rate limits they share with messages.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::model::destination::{Destination, Destinations};
use forebay_core::model::names::DestinationName;
use forebay_platform::env;
use forebay_tenants::{Access, Hold, HoldReason, Tenants, Traffic};
use forebay_wasm::ReadResponse;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::StatusCode;
use tokio::sync::watch;
use tokio::time::Instant;

use super::network::HttpReadTransport;
use super::transport::{CallOutcome, ReadCallError, ReadTransport, ReaderCall};

/// Longest wait for a token or a rate limit. After that, the events release their executors and are retried.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Adds destinations to an [`HttpReadTransport`].
pub struct DestinationTransport {
    /// Sends the requests, and handles readers without a destination.
    pub http: HttpReadTransport,
    /// The host's current destinations.
    pub destinations: watch::Receiver<Arc<Destinations>>,
    /// Source of bindings, credentials and rate limits.
    pub tenants: Tenants,
}

impl DestinationTransport {
    async fn send(
        &self,
        name: &DestinationName,
        call: ReaderCall<'_>,
        deadline: Instant,
    ) -> Result<ReadResponse, ReadCallError> {
        let destinations = Arc::clone(&self.destinations.borrow());
        let destination = destinations.get(name).ok_or_else(|| {
            let reason = format!("unknown destination: run forebay destination set {name} url=https://…");
            ReadCallError::transient(CallOutcome::Denied, call.reader, None, reason)
        })?;
        let access = self.access(&call, destination, deadline).await?;
        let mut request = self.http.build_request(&call, access.base_url(destination))?;
        let denied = |reason| ReadCallError::permanent(CallOutcome::Denied, call.reader, reason);
        access.authenticate(request.headers_mut()).map_err(denied)?;
        let ReadResponse { status, mut headers, body } = self.http.exchange(call.reader, request, deadline).await?;
        if status == StatusCode::UNAUTHORIZED {
            access.report_unauthorized();
        }
        access.mask_headers(&mut headers);
        Ok(ReadResponse { status, headers, body: access.mask(body) })
    }

    async fn access(
        &self,
        call: &ReaderCall<'_>,
        destination: &Destination,
        deadline: Instant,
    ) -> Result<Access, ReadCallError> {
        let give_up_at = env::partial_deadline(deadline, 1, 2).min(env::deadline(WAIT_MAX));
        loop {
            match self.tenants.try_access(call.tenant, destination, Traffic::Reads) {
                Ok(access) => return Ok(access),
                Err(Hold { reason: HoldReason::Unusable(reason), .. }) => {
                    return Err(ReadCallError::transient(CallOutcome::NoSecret, call.reader, None, reason));
                }
                Err(Hold { retry_in, .. }) if env::deadline(retry_in) < give_up_at => env::sleep(retry_in).await,
                Err(Hold { retry_in, reason }) => {
                    return Err(ReadCallError::transient(CallOutcome::Throttled, call.reader, Some(retry_in), reason));
                }
            }
        }
    }
}

impl ReadTransport for DestinationTransport {
    fn call<'a>(
        &'a self,
        call: ReaderCall<'a>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        match &call.reader.destination {
            Some(name) => self.send(name, call, deadline).boxed(),
            None => self.http.call(call, deadline),
        }
    }
}
