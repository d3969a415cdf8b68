//! HTTP delivery: sends one payload and classifies the result as an [`AttemptResult`].
//!
//! Invariants:
//! - One timeout covers DNS, connect, TLS, redirects, response head and body. Only the progress of a step's
//!   transfer extends it (see `timer`).
//! - A request is never started after its send deadline. The deadline cancels DNS, connect and TLS, and is checked
//!   again just before the first write.
//! - A request outside the base URL uses the address guard of tenants' URLs.
//! - Responses are read only up to the configured limit. The first KiB of the body goes to the attempt log.
//! - A failure before sending is retriable; a later one has an unknown outcome. If unsure, assume that the request was
//!   sent.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::{Hop, Redirects, Verdict};
use forebay_core::model::destination::Destination;
use forebay_core::model::message::UncertainPolicy;
use forebay_core::model::names::TenantName;
use forebay_core::model::query::{QUERY_HEADER, forwarded};
use forebay_core::model::step::StepCall;
use forebay_platform::env::{self, Env};
use forebay_platform::offload;
use forebay_platform::outbound::{
    Channels, ConnectError, DecodedBody, Dialer, Pool, PoolLimits, find_cause, root_cause,
};
use forebay_platform::secrets::Secret;
use forebay_store::{AttemptTrace, Payload};
use forebay_tenants::{Access, Exchange, ExchangeError, Judgement, Reply, SignedBody};
use http::header::LOCATION;
use http::{HeaderMap, Method, Response, Uri};
use http_body_util::{Either, Full};
use hyper_util::client::legacy::Error;
use hyper_util::client::legacy::connect::{CaptureConnection, capture_connection};
use rustls::ClientConfig;
use sha2::{Digest, Sha256};

use super::attempt_result::{AttemptReport, AttemptResult};
use super::request::{self, Identity, WEBHOOK_SIGNATURE};
use super::send_deadline::{DeadlineBody, DeadlineExceeded, SendDeadline};
use super::step;
use super::timer::Timer;
use super::upload::{Incomplete, Interruption, Upload};
use crate::blobs::{AttachError, Blobs, Unavailable};

/// Maximum number of bytes to read of a response that no flow awaits.
const RESPONSE_BYTES_MAX: u64 = 64 * 1024;
/// Number of uncertain attempts after which a step's write is not repeated if it times out or its response is cut off.
/// The server has probably carried out each of them, and another would end in the same way.
const UNFINISHED_WRITES_MAX: u32 = 3;
/// Number of attempts after which a step gives up on an outside host that has no allowed address.
const UNRESOLVED_ATTEMPTS_MAX: u32 = 5;
/// Minimum interval between timer-driven checks of the send deadline. It is also checked on every poll.
const DEADLINE_RECHECK_MIN: Duration = Duration::from_millis(5);

/// HTTP client for all destinations with the same network policy.
pub(super) struct HttpAdapter {
    keep_alive: Pool<DeadlineBody>,
    /// For destinations that do not retry uncertain attempts. A request on a stale keep-alive connection cannot be told
    /// from one that was processed, so it would be held or dropped although the destination is healthy.
    single_use: Pool<DeadlineBody>,
    dialer: Dialer,
    /// The client for requests outside the base URL, unless that is this one.
    outside: Option<Arc<HttpAdapter>>,
    blobs: Option<Arc<Blobs>>,
    env: Env,
}

/// One attempt in progress.
pub(super) struct Attempt<'a> {
    pub(super) destination: &'a Destination,
    pub(super) timer: Timer,
    pub(super) blobs: Option<&'a Arc<Blobs>>,
    access: &'a Access,
    pub(super) identity: Identity<'a>,
    pub(super) payload: &'a Payload,
    /// The request's body, if it has attachments.
    upload: Option<Upload>,
    send_deadline: &'a SendDeadline,
}

impl HttpAdapter {
    /// Creates an adapter.
    pub(super) fn new(dialer: Dialer, tls: ClientConfig, limits: PoolLimits, env: Env) -> Self {
        let keep_alive = Pool::new(dialer.clone(), tls.clone(), limits);
        let single_use = Pool::new(dialer.clone(), tls, PoolLimits { idle_connections_max: 0, ..limits });
        Self { keep_alive, single_use, dialer, outside: None, blobs: None, env }
    }

    /// Sends the requests that are outside their destination's base URL through `outside`.
    pub(super) fn with_outside(self, outside: Arc<Self>) -> Self {
        Self { outside: Some(outside), ..self }
    }

    /// Lets steps store their responses in `blobs`, and attach those to requests.
    pub(super) fn with_blobs(self, blobs: Option<Arc<Blobs>>) -> Self {
        Self { blobs, ..self }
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
        let call = payload.step.as_ref();
        let timeout = call.and_then(|call| call.options.timeout).unwrap_or(destination.deadline);
        let mut attempt = Attempt {
            destination,
            timer: Timer::start(timeout),
            blobs: self.blobs.as_ref(),
            access,
            identity: Identity { tenant, idempotency_header: &destination.idempotency_header, secrets },
            payload: &payload,
            upload: None,
            send_deadline,
        };
        if let Some(call) = call.filter(|call| !call.options.attachments.is_empty()) {
            match Box::pin(attempt.attach(call)).await {
                Ok(upload) => attempt.upload = Some(upload),
                Err(report) => return *report,
            }
        }
        let exchange = match attempt.exchange() {
            Ok(exchange) => exchange,
            Err(result) => return result.into(),
        };
        let mut reply =
            match exchange.run(destination, access, |hop, headers| self.send_hop(&attempt, hop, headers)).await {
                Ok(reply) => reply,
                Err(ExchangeError::Invalid(error)) => return AttemptResult::Permanent { status: None, error }.into(),
                Err(ExchangeError::Send(report)) => return *report,
            };
        let _unfinished_body = attempt.upload.take().map(Upload::finish);
        if reply.needs_prefix()
            && let Err(report) = Box::pin(attempt.read_prefix(&mut reply)).await
        {
            return *report;
        }
        let Judgement { verdict, rule, renews_token } = reply.judge(self.env.now());
        // An outdated token is not the message's fault. Refunding only once keeps the attempts bounded.
        if renews_token && payload.failed_attempts == 0 && !reply.hop.is_retrieval {
            let result = AttemptResult::Busy { status: reply.status.as_u16(), retry_after: Some(Duration::ZERO) };
            return AttemptReport { rule, ..result.into() };
        }
        if let Some(call) = call {
            return AttemptReport { rule, ..step::conclude(&attempt, call, reply, verdict).await };
        }
        // The outcome is decided. Reading the body lets the connection be reused, unless it is long or slow.
        // That is not worth waiting for memory.
        if reply.body.try_reserve() {
            let _ = attempt.timer.limit(reply.body.fill(RESPONSE_BYTES_MAX)).await;
        }
        AttemptReport { rule, ..attempt.report(&reply, verdict) }
    }

    /// Sends one request of an attempt, and returns its response as soon as the head has arrived.
    async fn send_hop(
        &self,
        attempt: &Attempt<'_>,
        mut hop: Hop,
        mut headers: HeaderMap,
    ) -> Result<Response<DecodedBody>, Box<AttemptReport>> {
        let Attempt { identity, payload, send_deadline, .. } = attempt;
        let upload = attempt.upload.as_ref().filter(|_| !hop.is_retrieval);
        attempt.sign(&mut hop, &mut headers, upload, &self.env).await?;
        let fail = |report: AttemptReport| Box::new(report.at(&hop));
        let body = match upload {
            Some(upload) => Either::Right(upload.open()),
            None => Either::Left(Full::new(if hop.is_retrieval { Bytes::new() } else { payload.body.clone() })),
        };
        let mut request = DeadlineBody::wrap(hop.clone().into_request(headers, body), (*send_deadline).clone());
        let connection = capture_connection(&mut request);
        let client = self.outside.as_deref().filter(|_| hop.is_outside).unwrap_or(self);
        let pool = if attempt.retries_uncertain() { &client.keep_alive } else { &client.single_use };
        let response_future =
            with_send_deadline(pool.request(Some(identity.tenant), request), send_deadline, || was_sent(&connection));
        let response = match upload {
            None => attempt.timer.limit(response_future).await,
            Some(upload) => Box::pin(upload.send(response_future, &attempt.timer))
                .await
                .map_err(|incomplete| attempt.abandoned(&incomplete, &hop, was_sent(&connection)))?,
        };
        let report = match response {
            Ok(Ok(Ok(response))) => return Ok(DecodedBody::wrap(Some(identity.tenant), response)),
            Ok(Ok(Err(error))) => {
                // No operator will correct such a URL. A name gets a few attempts whether it is denied or unknown,
                // because a tenant must not be able to tell which (ACC-11).
                let is_unresolved = find_cause::<ConnectError>(&error).is_some_and(|error| error.detail().is_some());
                let is_hopeless =
                    || payload.failed_attempts + 1 >= UNRESOLVED_ATTEMPTS_MAX || client.check(&hop.url).is_err();
                let is_last = hop.is_outside && is_unresolved && is_hopeless();
                AttemptReport { is_last, ..classify_error(&error, &connection).into() }
            }
            Ok(Err(reason)) => AttemptResult::deadline_exceeded(reason).into(),
            Err(_elapsed) if was_sent(&connection) => attempt.timed_out(None),
            Err(_elapsed) => {
                AttemptResult::not_sent(format!("no connection within {} ms", attempt.timer.timeout.as_millis())).into()
            }
        };
        if was_sent(&connection) {
            pool.retire(&hop.url);
        }
        Err(fail(report))
    }
}

impl Attempt<'_> {
    fn exchange(&self) -> Result<Exchange<'_>, AttemptResult> {
        let mut headers =
            request::sender_headers(self.payload).map_err(|error| AttemptResult::from_build_error(&error))?;
        if let Some(StepCall { method, path, options, .. }) = &self.payload.step {
            let redirects = if options.manual_redirect { Redirects::Manual } else { Redirects::All };
            return Ok(Exchange {
                method: method.clone(),
                target: path.into(),
                headers,
                hosts: &options.hosts,
                redirects,
            });
        }
        // No API client builds a message, so this is not a placeholder.
        if let Some(name) = headers.keys().find(|name| self.access.is_credential_header(name)) {
            let error = format!("header `{name}` is reserved for the destination's credential");
            return Err(AttemptResult::Permanent { status: None, error });
        }
        let base = self.access.base_url(self.destination);
        let target = headers.remove(QUERY_HEADER).map(|query| forwarded(base, query.as_bytes())).unwrap_or_default();
        Ok(Exchange {
            method: Method::POST,
            target: target.into(),
            headers,
            hosts: &[],
            redirects: Redirects::Repeating,
        })
    }

    /// Adds the host's headers to a hop, and then the credential's signature, which covers them.
    async fn sign(
        &self,
        hop: &mut Hop,
        headers: &mut HeaderMap,
        upload: Option<&Upload>,
        env: &Env,
    ) -> Result<(), Box<AttemptReport>> {
        let fail = |result: AttemptResult, hop: &Hop| Box::new(AttemptReport::from(result).at(hop));
        let signer = self.identity.add_to(headers, hop, self.payload, env.now());
        let mut signer = signer.map_err(|error| fail(AttemptResult::from_build_error(&error), hop))?;
        let is_hashed = if upload.is_some() { self.access.needs_digest(hop) } else { self.access.signs(hop) };
        let mut hasher = is_hashed.then(Sha256::new);
        let passes = signer.as_ref().map_or(0, |_| self.identity.secrets.len()) + usize::from(is_hashed);
        let mut update = |part: &[u8]| {
            signer.iter_mut().for_each(|signer| signer.update(part));
            hasher.iter_mut().for_each(|hasher| hasher.update(part));
        };
        // A server that redirects or fails has the body hashed again and again, without having to read it.
        let tenant = Some(self.identity.tenant);
        match upload {
            _ if passes == 0 || hop.is_retrieval => {}
            Some(upload) => {
                let read = Box::pin(offload::run(tenant, upload.read_ahead(update, &self.timer)));
                read.await.map_err(|cause| self.postponed(cause))?;
            }
            None => {
                for part in self.payload.body.chunks(offload::INLINE_BYTES_MAX) {
                    offload::compute(tenant, self.payload.body.len() * passes, || update(part)).await;
                }
            }
        }
        let body = hasher.map_or(SignedBody::Streamed, |hasher| SignedBody::Digest(hasher.finalize().into()));
        if let Some(signer) = signer {
            headers.insert(WEBHOOK_SIGNATURE, signer.finish());
        }
        let signed = self.access.sign(hop, headers, body);
        signed.map_err(|error| fail(AttemptResult::Permanent { status: None, error }, hop))
    }

    /// Checks the attachments of a step before anything is sent.
    async fn attach(&self, call: &StepCall) -> Result<Upload, Box<AttemptReport>> {
        let invalid = |error| Box::new(AttemptResult::Permanent { status: None, error }.into());
        let (blobs, run) =
            self.blobs.zip(self.payload.work_item_id).ok_or_else(|| invalid("there are no blobs".into()))?;
        let _pause = self.timer.pause();
        match blobs.splice(self.identity.tenant, run, self.payload.body.clone(), &call.options.attachments).await {
            Ok(body) => Ok(Upload::new(body)),
            Err(AttachError::Invalid(error)) => Err(invalid(error)),
            Err(AttachError::Unavailable(cause)) => Err(self.postponed(cause)),
        }
    }

    /// Reads the start of the body for the destination's rules.
    ///
    /// Without it, a failure is judged by its status. A 2xx status may hide an error, so the outcome is unknown (HTP-6).
    async fn read_prefix(&self, reply: &mut Reply<'_>) -> Result<(), Box<AttemptReport>> {
        let call = self.payload.step.as_ref();
        let status = reply.status.as_u16();
        let unreadable = |cause: String| {
            let error =
                format!("destination returned HTTP {status}, but its `response_rules` could not be applied: {cause}");
            AttemptReport::from(AttemptResult::Unknown { status: Some(status), error })
        };
        let window = match call {
            Some(_) => step::reserve_window(self, reply).await,
            None => reply.body.try_reserve().then_some(()).ok_or(Unavailable::Busy),
        };
        let report = match window {
            Ok(()) => match self.timer.limit(reply.read_prefix()).await {
                Ok(Err(error)) if call.is_none() => unreadable(error.to_string()),
                // A step meets the error again when it reads the rest.
                Ok(_) => return Ok(()),
                Err(_elapsed) => self.timed_out(Some(status)).at(&reply.hop),
            },
            Err(cause) if call.is_some_and(|call| call.method.is_safe()) && !reply.hop.is_retrieval => {
                *self.postponed(cause)
            }
            Err(cause) => {
                AttemptReport { is_last: call.is_some(), is_unrelated: true, ..unreadable(cause.to_string()) }
            }
        };
        if reply.status.is_success() { Err(Box::new(report)) } else { Ok(()) }
    }

    /// Returns the report for a failure of the host's storage, after which the request can safely be repeated (BLB-6).
    ///
    /// The attempt is refunded, and so needs a backoff of its own. The destination's longest delay caps it.
    pub(super) fn postponed(&self, cause: Unavailable) -> Box<AttemptReport> {
        let delay = Duration::from_secs(2_u32.saturating_pow(self.payload.failed_attempts).into());
        Box::new(AttemptReport { delay: Some(delay), ..AttemptResult::aborted(cause.to_string()).into() })
    }

    /// Returns the report for an incomplete upload. It is repeated only if that cannot be mistaken for a second write.
    fn abandoned(&self, upload: &Incomplete, hop: &Hop, was_sent: bool) -> Box<AttemptReport> {
        let Incomplete { accepted_with: status, cause } = *upload;
        let error = match (status, cause) {
            (Some(status), _) => format!("destination returned HTTP {status}, but the upload is incomplete: {cause}"),
            (None, Interruption::Storage(cause)) if !was_sent || self.retries_uncertain() => {
                return self.postponed(cause);
            }
            (None, _) => format!("the upload is incomplete: {cause}"),
        };
        Box::new(AttemptReport {
            is_last: status.is_some(),
            is_unrelated: hop.is_outside || matches!(cause, Interruption::Storage(_)),
            ..AttemptResult::Unknown { status, error }.into()
        })
    }

    /// Returns `true` if a request that may have taken effect is sent again.
    fn retries_uncertain(&self) -> bool {
        self.destination.uncertain == UncertainPolicy::Retry && !self.payload.reports_uncertain()
    }

    /// Returns the report for a response that no flow receives now. What has been read of its body goes to the log.
    pub(super) fn report(&self, reply: &Reply<'_>, verdict: Verdict) -> AttemptReport {
        let status = reply.status.as_u16();
        let (result, excerpt) = match reply.unfollowed {
            None => (
                AttemptResult::from_response(status, verdict, &self.destination.permanent_statuses),
                self.excerpt(reply),
            ),
            Some(error) => {
                let error = format!("destination returned HTTP {status}, which was not followed because {error}");
                // A message waits for an operator to correct the URL (LAN-5).
                let result = match self.payload.step {
                    Some(_) => AttemptResult::Permanent { status: Some(status), error },
                    None => AttemptResult::Failed { status: Some(status), error },
                };
                (result, self.mask_and_cut(describe_location(&reply.headers)))
            }
        };
        AttemptReport { response: excerpt, delay: verdict.delay(), is_unrelated: reply.hop.is_outside, ..result.into() }
    }

    /// Returns the start of what has been read of a response's body, for the attempt log.
    pub(super) fn excerpt(&self, reply: &Reply<'_>) -> Bytes {
        let url = self.access.base_url(self.destination);
        let url_bytes = url.path_and_query().map_or(0, |target| target.as_str().len());
        self.mask_and_cut(reply.body.excerpt(AttemptTrace::RESPONSE_BYTES_MAX + url_bytes))
    }

    /// Masks the base URL in `text` before cutting it, because a cut copy would no longer be found.
    fn mask_and_cut(&self, text: Bytes) -> Bytes {
        let masked = mask_url(text.into(), self.access.base_url(self.destination));
        Bytes::copy_from_slice(&masked[..masked.len().min(AttemptTrace::RESPONSE_BYTES_MAX)])
    }

    /// Returns the report for a request that was sent, but whose response did not arrive, or not all of it.
    pub(super) fn timed_out(&self, status: Option<u16>) -> AttemptReport {
        let setting = match self.payload.step {
            None => "the destination's `deadline_ms`",
            Some(_) => {
                "the step's `timeout`, or else the destination's `timeout_ms` in pack.toml or its `deadline_ms` on the host"
            }
        };
        let missing = if status.is_some() { "complete response" } else { "response" };
        let error =
            format!("no {missing} within {} ms: if the call is slow, raise {setting}", self.timer.timeout.as_millis());
        self.unfinished(status, error)
    }

    /// Returns the report for a request that has probably been carried out, but has no complete response (HTP-5).
    pub(super) fn unfinished(&self, status: Option<u16>, error: String) -> AttemptReport {
        let is_write = self.payload.step.as_ref().is_some_and(|call| !call.method.is_safe());
        let is_last = is_write && self.payload.uncertain_attempts + 1 >= UNFINISHED_WRITES_MAX;
        AttemptReport { is_last, ..AttemptResult::Unknown { status, error }.into() }
    }
}

/// Tells the operator where a redirect leads, which an error must not (ACC-11). The query may be a signature.
fn describe_location(headers: &HeaderMap) -> Bytes {
    let location =
        headers.get(LOCATION).into_iter().flat_map(|value| value.as_bytes()).take_while(|byte| **byte != b'?');
    b"location: ".iter().chain(location).copied().collect()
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

/// Overwrites verbatim copies of the URL's path and query, which may hold a token. Error pages often echo them.
fn mask_url(mut response: Vec<u8>, url: &Uri) -> Bytes {
    for part in [url.query().unwrap_or_default(), url.path()].into_iter().filter(|part| part.len() > 1) {
        for start in Vec::from_iter(memchr::memmem::find_iter(&response, part)) {
            response[start..start + part.len()].fill(b'*');
        }
    }
    response.into()
}

#[cfg(test)]
mod tests;
