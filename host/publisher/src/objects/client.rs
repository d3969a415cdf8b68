//! HTTP transport for the S3 client. Uses the host's TLS configuration, no proxy and no redirects.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use forebay_platform::outbound::{self, TlsConfigError};
use http_body_util::BodyExt as _;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector as Dialer;
use hyper_util::client::legacy::{Client as HyperClient, Error};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody,
    HttpService,
};

const IDLE_CONNECTIONS_MAX: usize = 2;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// An HTTP client for an object store.
#[derive(Debug, Clone)]
pub(super) struct Client(HyperClient<HttpsConnector<Dialer>, HttpRequestBody>);

impl Client {
    /// Creates a client that trusts the CAs in `ca_file` in addition to the public roots.
    pub(super) fn new(ca_file: Option<&Path>) -> Result<Self, TlsConfigError> {
        let tls = outbound::client_config("publish.ca_file", ca_file)?;
        let mut dialer = Dialer::new();
        // The TLS connector wraps this dialer, and passes it `https` URLs too.
        dialer.enforce_http(false);
        dialer.set_connect_timeout(Some(CONNECT_TIMEOUT));
        dialer.set_nodelay(true);
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(dialer);
        let client = HyperClient::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .build(connector);
        Ok(Self(client))
    }
}

impl HttpConnector for Client {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.request(request).await.map_err(request_error)?;
        outbound::check_transfer_coding(&response).map_err(|error| HttpError::new(HttpErrorKind::Decode, error))?;
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(body_error))))
    }
}

/// Classifies a transport error for `object_store`'s retry logic.
fn request_error(error: Error) -> HttpError {
    let kind = if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted };
    // hyper's own message does not name the cause.
    HttpError::new(kind, std::io::Error::other(outbound::root_cause(&error).to_string()))
}

fn body_error(error: hyper::Error) -> HttpError {
    HttpError::new(HttpErrorKind::Interrupted, error)
}

#[cfg(test)]
mod tests {
    use forebay_platform::outbound::testing::{Sink, SinkResponse};

    use super::*;

    #[tokio::test]
    async fn object_in_an_unsupported_transfer_coding_is_an_error() {
        let reply = "HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
        let sink = Sink::start(|_| SinkResponse::Raw(reply.to_owned())).await;
        let request = http::Request::get(format!("http://{}/", sink.address)).body(HttpRequestBody::empty()).unwrap();
        let error = Client::new(None).unwrap().call(request).await.map(drop).unwrap_err();
        assert!(error.to_string().contains("`transfer-encoding`"), "{error}");
    }
}
