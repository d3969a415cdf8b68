//! Sends reader calls to their destination, whose base URL, credential and rate limits they share with messages.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::destination::{Destination, Destinations};
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::pack::Reader;
use forebay_core::model::url;
use forebay_platform::env;
use forebay_platform::outbound::{CallFailure, Client};
use forebay_tenants::{Access, Hold, HoldReason, Tenants, Traffic};
use forebay_wasm::{ReadRequest, ReadResponse};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{HeaderValue, USER_AGENT};
use http::{Request, StatusCode, Uri};
use http_body_util::Full;
use tokio::sync::watch;
use tokio::time::Instant;

use super::bisect::SuspectedCause;
use super::transport::{CallOutcome, ReadCallError, ReadTransport, ReaderCall};

const DEFAULT_USER_AGENT: HeaderValue = HeaderValue::from_static(concat!("forebay/", env!("CARGO_PKG_VERSION")));

/// Longest wait for a token or a rate limit. After that, the events release their executors and are retried.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Calls providers over the network.
pub struct DestinationTransport {
    /// The guarded outbound client.
    pub client: Client,
    /// The host's current destinations.
    pub destinations: watch::Receiver<Arc<Destinations>>,
    /// Source of bindings, credentials and rate limits.
    pub tenants: Tenants,
}

impl DestinationTransport {
    async fn send(&self, call: ReaderCall<'_>, deadline: Instant) -> Result<ReadResponse, ReadCallError> {
        let reader = call.reader;
        let name = &reader.destination;
        let destinations = Arc::clone(&self.destinations.borrow());
        let destination = destinations.get(name).ok_or_else(|| {
            let reason = format!("unknown destination: run forebay destination set {name} url=https://…");
            ReadCallError::transient(CallOutcome::Denied, reader, None, reason)
        })?;
        let access = self.access(&call, destination, deadline).await?;
        let tenant = call.tenant;
        let request = build_request(call, destination, &access)?;
        let deadline = reader.timeout.map_or(deadline, |timeout| env::deadline(timeout).min(deadline));
        let bytes_max = usize::try_from(reader.response_bytes_max).unwrap_or(usize::MAX);
        let result = self.client.call(Some(tenant), request, bytes_max, deadline).await;
        let mut response = result.map_err(|failure| classify(failure, reader))?;
        if response.status == StatusCode::UNAUTHORIZED {
            access.report_unauthorized();
        }
        access.mask_headers(&mut response.headers);
        Ok(ReadResponse { status: response.status, headers: response.headers, body: access.mask(response.body) })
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
                    return Err(ReadCallError::transient(CallOutcome::NoCredential, call.reader, None, reason));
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
        self.send(call, deadline).boxed()
    }

    fn base_url(&self, tenant: &TenantName, destination: &DestinationName) -> Option<Uri> {
        let binding = self.tenants.resources().binding(tenant, destination).ok()?;
        let bound = binding.and_then(|binding| binding.url.clone());
        bound.or_else(|| Some(self.destinations.borrow().get(destination)?.url.clone()))
    }
}

/// Adds the base URL and the credential to the guest's request.
fn build_request(
    call: ReaderCall<'_>,
    destination: &Destination,
    access: &Access,
) -> Result<Request<Full<Bytes>>, ReadCallError> {
    let ReadRequest { method, path, mut headers, body } = call.request;
    let denied = |reason: String| ReadCallError::permanent(CallOutcome::Denied, call.reader, reason);
    let uri = url::join(access.base_url(destination), path.as_str())
        .map_err(|error| denied(error.to_string()).with_cause(SuspectedCause::Key))?;
    headers.entry(USER_AGENT).or_insert(DEFAULT_USER_AGENT);
    access.authenticate(&mut headers).map_err(denied)?;
    let mut request = Request::new(Full::new(body));
    *request.method_mut() = method;
    *request.uri_mut() = uri;
    *request.headers_mut() = headers;
    Ok(request)
}

fn classify(failure: CallFailure, reader: &Reader) -> ReadCallError {
    match failure {
        // The DNS record may be wrong only temporarily.
        CallFailure::Denied(reason) => ReadCallError::transient(CallOutcome::Denied, reader, None, reason),
        CallFailure::Unreachable(reason) => {
            ReadCallError::transient(CallOutcome::ConnectionError, reader, None, reason)
        }
        // A single record may have crashed the provider's handler.
        CallFailure::Interrupted(reason) => {
            ReadCallError::transient(CallOutcome::ConnectionError, reader, None, reason)
                .with_cause(SuspectedCause::KeyOrProvider)
        }
        CallFailure::TimedOut => ReadCallError::transient(CallOutcome::TimedOut, reader, None, failure)
            .with_cause(SuspectedCause::KeyOrProvider),
        CallFailure::TooLong { .. } => ReadCallError::too_large(reader),
    }
}
