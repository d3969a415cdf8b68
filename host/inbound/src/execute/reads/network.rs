//! HTTP transport for reader calls.
//!
//! Requests go through the guarded outbound client, to a host that the manifest allows or to an origin configured by
//! the operator. Secret headers are added here, outside the guest.

use std::sync::Arc;

use bytes::Bytes;
use forebay_core::model::names::PackName;
use forebay_core::model::pack::{Reader, SecretHeader};
use forebay_core::model::reading::ReaderOrigin;
use forebay_core::model::url;
use forebay_platform::env;
use forebay_platform::outbound::{CallFailure, Client};
use forebay_platform::secrets::Secrets;
use forebay_wasm::ReadResponse;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::header::{HOST, HeaderValue, USER_AGENT};
use http::{Request, Uri};
use http_body_util::Full;
use tokio::time::Instant;

use super::bisect::SuspectedCause;
use super::transport::{CallOutcome, ReadCallError, ReadTransport, ReaderCall};

const DEFAULT_USER_AGENT: HeaderValue = HeaderValue::from_static(concat!("forebay/", env!("CARGO_PKG_VERSION")));

/// Calls providers over the network.
pub struct HttpReadTransport {
    client: Client,
    secrets: Secrets,
    origins: Arc<[ReaderOrigin]>,
}

impl HttpReadTransport {
    /// Creates a transport. `origins` overrides the manifest's hosts for the packs and readers it names.
    pub fn new(client: Client, secrets: Secrets, origins: Vec<ReaderOrigin>) -> Self {
        Self { client, secrets, origins: origins.into() }
    }

    async fn send(&self, call: ReaderCall<'_>, deadline: Instant) -> Result<ReadResponse, ReadCallError> {
        let origin = self.origin(call.pack, call.reader).map(|origin| origin.origin.clone());
        let base_url = origin.or_else(|| format!("https://{}", call.request.host.as_ref()?).parse().ok());
        let base_url = base_url.ok_or_else(|| ReadCallError::permanent(CallOutcome::Denied, call.reader, "no host"))?;
        self.exchange(call.reader, self.build_request(&call, &base_url)?, deadline).await
    }

    pub(super) async fn exchange(
        &self,
        reader: &Reader,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<ReadResponse, ReadCallError> {
        let deadline = reader.timeout.map_or(deadline, |timeout| env::deadline(timeout).min(deadline));
        let bytes_max = usize::try_from(reader.response_bytes_max).unwrap_or(usize::MAX);
        match self.client.call(request, bytes_max, deadline).await {
            Ok(response) => {
                Ok(ReadResponse { status: response.status, headers: response.headers, body: response.body })
            }
            // The DNS record may be wrong only temporarily.
            Err(CallFailure::Denied(reason)) => {
                Err(ReadCallError::transient(CallOutcome::Denied, reader, None, reason))
            }
            Err(CallFailure::Unreachable(reason)) => {
                Err(ReadCallError::transient(CallOutcome::ConnectionError, reader, None, reason))
            }
            // A single record may have crashed the provider's handler.
            Err(CallFailure::Interrupted(reason)) => {
                Err(ReadCallError::transient(CallOutcome::ConnectionError, reader, None, reason)
                    .with_cause(SuspectedCause::KeyOrProvider))
            }
            Err(timed_out @ CallFailure::TimedOut) => {
                Err(ReadCallError::transient(CallOutcome::TimedOut, reader, None, timed_out)
                    .with_cause(SuspectedCause::KeyOrProvider))
            }
            Err(CallFailure::TooLong { .. }) => Err(ReadCallError::too_large(reader)),
        }
    }

    pub(super) fn build_request(
        &self,
        call: &ReaderCall<'_>,
        base_url: &Uri,
    ) -> Result<Request<Full<Bytes>>, ReadCallError> {
        let guest_request = &call.request;
        let uri = url::join(base_url, guest_request.path.as_str()).map_err(|error| {
            ReadCallError::permanent(CallOutcome::Denied, call.reader, error).with_cause(SuspectedCause::Key)
        })?;
        let mut headers = guest_request.headers.clone();
        headers.entry(USER_AGENT).or_insert(DEFAULT_USER_AGENT);
        // The client derives `Host` from the URL.
        headers.remove(HOST);
        for secret in &call.reader.secret_headers {
            headers.insert(secret.name.clone(), self.secret_header(call, secret)?);
        }
        let mut request = Request::new(Full::new(guest_request.body.clone()));
        *request.method_mut() = guest_request.method.clone();
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        Ok(request)
    }

    /// Returns the origin override for a reader. A reader-specific override takes precedence over a pack-wide one.
    fn origin(&self, pack: &PackName, reader: &Reader) -> Option<&ReaderOrigin> {
        let matches_reader =
            |origin: &&ReaderOrigin| origin.pack == *pack && origin.reader.as_ref() == Some(&reader.name);
        let matches_pack = |origin: &&ReaderOrigin| origin.pack == *pack && origin.reader.is_none();
        self.origins.iter().find(matches_reader).or_else(|| self.origins.iter().find(matches_pack))
    }

    /// Builds a header value from the newest secret. Errors are transient, to give the operator time to fix it.
    fn secret_header(&self, call: &ReaderCall<'_>, header: &SecretHeader) -> Result<HeaderValue, ReadCallError> {
        let secret_error = |reason: String| ReadCallError::transient(CallOutcome::NoSecret, call.reader, None, reason);
        let secrets = self.secrets.get_for_pack(call.tenant, call.pack, &header.secret);
        let secrets = secrets.map_err(|error| secret_error(error.to_string()))?;
        let newest = secrets.first().ok_or_else(|| secret_error("secret is empty".to_owned()))?;
        let value = [header.prefix.as_bytes(), newest.expose()].concat();
        let mut value = HeaderValue::from_bytes(&value)
            .map_err(|_| secret_error(format!("secret `{}` is not a valid header value", header.secret)))?;
        value.set_sensitive(true);
        Ok(value)
    }
}

impl ReadTransport for HttpReadTransport {
    fn call<'a>(
        &'a self,
        call: ReaderCall<'a>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ReadResponse, ReadCallError>> {
        self.send(call, deadline).boxed()
    }
}
