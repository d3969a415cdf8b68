//! HTTP delivery: sends one payload and classifies the result as an [`AttemptResult`].
//!
//! Invariants:
//! - One timeout covers DNS, connect, TLS, response head and body.
//! - A request is never started after its send deadline. The deadline cancels DNS, connect and TLS, and is checked
//!   again just before the first write.
//! - Redirects are not followed, and bodies are not decompressed.
//! - Responses are read only up to the configured limit. The first KiB of the body goes to the attempt log.
//! - A failure before sending is retriable; a later one has an unknown outcome. If unsure, assume that the request was
//!   sent.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::destination::Destination;
use forebay_core::model::message::UncertainPolicy;
use forebay_core::model::names::TenantName;
use forebay_platform::env::{self, Env};
use forebay_platform::outbound::{Channels, ConnectError, Dialer, Pool, PoolLimits, find_cause, root_cause};
use forebay_platform::secrets::Secret;
use forebay_store::{AttemptTrace, Payload};
use forebay_tenants::Access;
use http::{StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::client::legacy::Error;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use rustls::ClientConfig;
use tokio::time::{Instant, timeout_at};

use super::attempt_result::{AttemptReport, AttemptResult};
use super::send_deadline::{DeadlineBody, DeadlineExceeded, SendDeadline};
use super::{request, step};

/// Maximum number of bytes to read of a response that no flow awaits.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;
/// Minimum interval between timer-driven checks of the send deadline. It is also checked on every poll.
const DEADLINE_RECHECK_MIN: Duration = Duration::from_millis(5);

/// HTTP client for all destinations with the same network policy.
pub(super) struct HttpAdapter {
    keep_alive: Pool<DeadlineBody>,
    /// For destinations that do not retry uncertain attempts. A request on a stale keep-alive connection cannot be told
    /// from one that was processed, so it would be held or dropped although the destination is healthy.
    single_use: Pool<DeadlineBody>,
    dialer: Dialer,
    env: Env,
}

impl HttpAdapter {
    /// Creates an adapter.
    pub(super) fn new(dialer: Dialer, tls: ClientConfig, limits: PoolLimits, env: Env) -> Self {
        let keep_alive = Pool::new(dialer.clone(), tls.clone(), limits);
        let single_use = Pool::new(dialer.clone(), tls, PoolLimits { idle_connections_max: 0, ..limits });
        Self { keep_alive, single_use, dialer, env }
    }

    /// Keeps at most `connections_max` idle connections.
    pub(super) fn with_connections_max(self, connections_max: usize) -> Self {
        Self {
            keep_alive: self.keep_alive.with_connections_max(connections_max),
            single_use: self.single_use.with_connections_max(connections_max),
            ..self
        }
    }

    /// Checks a URL against the address guard, without resolving DNS names.
    pub(super) fn check(&self, url: &Uri) -> Result<(), ConnectError> {
        self.dialer.check(url)
    }

    /// Returns the counter of open connections.
    pub(super) fn channels(&self) -> Channels {
        self.dialer.channels()
    }

    /// Makes one attempt, which must start sending before `send_deadline`. The request is unsigned if `secrets` is
    /// empty.
    pub(super) async fn call(
        &self,
        destination: &Destination,
        tenant: &TenantName,
        access: &Access,
        secrets: &[Secret],
        payload: Payload,
        send_deadline: &SendDeadline,
    ) -> AttemptReport {
        let deadline = env::deadline(destination.deadline);
        let (url, is_first_attempt) = (access.base_url(destination), payload.failed_attempts == 0);
        let (step, reports_uncertain) = (payload.step.clone(), payload.reports_uncertain());
        let mut request =
            match request::build(url, &destination.idempotency_header, tenant, payload, secrets, self.env.now()) {
                Ok(request) => request,
                Err(error) => return AttemptResult::from_build_error(&error).into(),
            };
        if let Err(error) = access.authenticate(request.headers_mut()) {
            return AttemptResult::Permanent { status: None, error }.into();
        }
        let mut request = DeadlineBody::wrap(request, send_deadline.clone());
        let connection = capture_connection(&mut request);
        let retries_uncertain = destination.uncertain == UncertainPolicy::Retry && !reports_uncertain;
        let pool = if retries_uncertain { &self.keep_alive } else { &self.single_use };
        let response_future =
            with_send_deadline(pool.request(Some(tenant), request), send_deadline, || was_sent(&connection));
        let result = match timeout_at(deadline, response_future).await {
            Ok(Ok(Ok(mut response))) => {
                access.mask_headers(response.headers_mut());
                // An outdated token is not the message's fault. Refunding only once keeps the attempts bounded.
                if response.status() == StatusCode::UNAUTHORIZED && access.report_unauthorized() && is_first_attempt {
                    return AttemptResult::Busy { status: 401, retry_after: Some(Duration::ZERO) }.into();
                }
                if let Some(call) = step.filter(|_| step::is_final(response.status(), destination)) {
                    return step::read(response, &call, access, deadline).await;
                }
                let (status, headers) = (response.status(), response.headers());
                let result =
                    AttemptResult::from_response(status, headers, &destination.permanent_statuses, self.env.now());
                let result = if reports_uncertain { step::doubt_server_error(result) } else { result };
                let response = drain(response.into_body(), RESPONSE_BYTES_MAX, deadline).await;
                return AttemptReport {
                    result,
                    response: mask_url(access.mask_excerpt(response.into()).into(), url),
                    step_outcome: None,
                };
            }
            Ok(Ok(Err(error))) => classify_error(&error, &connection),
            Ok(Err(reason)) => AttemptResult::deadline_exceeded(reason),
            Err(_elapsed) => {
                let error = format!("no response within {} ms", destination.deadline.as_millis());
                if was_sent(&connection) { AttemptResult::no_response(error) } else { AttemptResult::not_sent(error) }
            }
        };
        if was_sent(&connection) {
            pool.retire(url);
        }
        result.into()
    }
}

/// Drives `call`, aborting it if the send deadline passes before the request is sent.
///
/// The deadline is checked before every poll, because a suspended process can resume at any point.
async fn with_send_deadline<T>(
    call: impl Future<Output = T>,
    send_deadline: &SendDeadline,
    was_sent: impl Fn() -> bool,
) -> Result<T, DeadlineExceeded> {
    let mut call = pin!(call);
    let mut timer = pin!(env::sleep(send_deadline.remaining()?));
    poll_fn(|context| {
        while !was_sent() {
            let remaining = match send_deadline.remaining() {
                Ok(remaining) => remaining,
                Err(reason) => return Poll::Ready(Err(reason)),
            };
            if timer.as_mut().poll(context).is_pending() {
                break;
            }
            // The timer fired, but the lease has been renewed.
            timer.set(env::sleep(remaining.max(DEADLINE_RECHECK_MIN)));
        }
        call.as_mut().poll(context).map(Ok)
    })
    .await
}

/// Classifies a request that failed without a response.
fn classify_error(error: &Error, connection: &CaptureConnection) -> AttemptResult {
    if let Some(reason) = find_cause::<DeadlineExceeded>(error) {
        return AttemptResult::deadline_exceeded(*reason);
    }
    if let Some(error) = find_cause::<ConnectError>(error) {
        return AttemptResult::from_connect_error(error);
    }
    let cancelled = find_cause::<hyper::Error>(error).is_some_and(hyper::Error::is_canceled);
    let text = format!("connection error: {}", root_cause(error));
    // hyper reports cancellation only if none of the request was written.
    if error.is_connect() || cancelled || !was_sent(connection) {
        AttemptResult::not_sent(text)
    } else {
        AttemptResult::no_response(text)
    }
}

/// Returns `true` once the request has been assigned a connection, after which it may have been sent.
fn was_sent(connection: &CaptureConnection) -> bool {
    connection.connection_metadata().is_some()
}

/// Reads a response body so that the connection can be reused, and returns its start. An oversized or slow body closes
/// the connection instead.
async fn drain(mut body: Incoming, bytes_max: usize, deadline: Instant) -> Vec<u8> {
    let mut start = Vec::new();
    let read = async {
        let mut total = 0;
        while total <= bytes_max
            && let Some(Ok(frame)) = body.frame().await
        {
            let Some(data) = frame.data_ref() else { continue };
            start.extend(data.iter().take(AttemptTrace::RESPONSE_BYTES_MAX - start.len()));
            total += data.len();
        }
    };
    // The status has already decided the outcome.
    let _ = timeout_at(deadline, read).await;
    start
}

/// Overwrites verbatim copies of the URL's path and query, which may hold a token. Error pages often echo them.
fn mask_url(mut response: Vec<u8>, url: &Uri) -> Bytes {
    for part in [url.query().unwrap_or_default(), url.path()].into_iter().filter(|part| part.len() > 1) {
        for start in 0..response.len() {
            if response[start..].starts_with(part.as_bytes()) {
                response[start..start + part.len()].fill(b'*');
            }
        }
    }
    response.into()
}

#[cfg(test)]
mod tests;
