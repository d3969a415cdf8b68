//! HTTP delivery: sends one payload and classifies the result as an [`AttemptResult`].
//!
//! The payload is either a message or a step.
//!
//! The *address guard* refuses to connect to private networks, unless the operator has allowed them. The *send
//! deadline* is the time at which the message expires, or this host's lease on it may have run out.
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

mod classify;

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::Hop;
use forebay_core::model::destination::{Destination, HttpTarget};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::form_lists::add_brackets;
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::message::UncertainPolicy;
use forebay_core::model::names::TenantName;
use forebay_core::model::response_rule::ResponseMeaning;
use forebay_core::model::time::Timestamp;
use forebay_core::model::url;
use forebay_platform::env::{self, Env};
use forebay_platform::outbound::{
    ConnectError, DecodedBody, Dialer, Pool, PoolKey, PoolLimits, describe_broken_connection,
    describe_refused_certificate, describe_unreadable_head, find_cause,
};
use forebay_platform::secrets::Secret;
use forebay_platform::semaphore::FairSemaphore;
use forebay_store::{Payload, Store, StreamWriter};
use forebay_tenants::{Access, ExchangeError, Judgement};
use http::{HeaderMap, Response};
use http_body_util::{Either, Full};
use hyper_util::client::legacy::Error;
use hyper_util::client::legacy::connect::CaptureConnection;
use parking_lot::Mutex;
use rustls::ClientConfig;

use super::attempt::Attempt;
use super::attempt_result::{AttemptReport, AttemptResult};
use super::origins::OriginShares;
use super::request::Identity;
use super::send_deadline::{DeadlineBody, DeadlineExceeded, SendDeadline};
use super::stand_in::StandIn;
use super::step::{self, Answer};
use super::timer::Timer;
use super::upload::Upload;
use super::waits::{WaitReason, Waits};
use crate::blobs::Blobs;

/// Maximum number of bytes to read of a response that no flow awaits.
const RESPONSE_BYTES_MAX: u64 = 64 * 1024;
/// Time after which a step gives up on an outside host that has no allowed address. It outlasts an hour without DNS.
const UNRESOLVED_TIME_MAX: Duration = Duration::from_secs(65 * 60);
/// Time for which a connection may have been idle when it carries a write that is not safe to repeat. Common servers
/// close idle connections after two or five seconds, and a request that crosses the close looks like a lost response.
const FRESH_IDLE_TIME_MAX: Duration = Duration::from_secs(1);
/// Minimum interval between timer-driven checks of the send deadline. It is also checked on every poll.
const DEADLINE_RECHECK_MIN: Duration = Duration::from_millis(5);
/// Time after which a step is tried again if its stream could not be opened.
const STREAM_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the timeout of an attempt. A step's own takes precedence over the destination's.
pub(super) fn timeout_of(payload: &Payload, destination: &Destination) -> Duration {
    payload.step.as_ref().map_or(destination.deadline, |call| call.timeout(destination.step_timeouts()))
}

/// HTTP client for all destinations with the same network policy.
pub(super) struct HttpAdapter {
    keep_alive: Pool<DeadlineBody>,
    /// For the writes that are not safe to repeat. See [`FRESH_IDLE_TIME_MAX`].
    fresh: Pool<DeadlineBody>,
    /// For destinations that do not retry uncertain attempts. A request on a stale keep-alive connection cannot be told
    /// from one that was processed, so it would be held or dropped although the destination is healthy.
    single_use: Pool<DeadlineBody>,
    /// Has the address guard, and counts the open connections.
    pub(super) dialer: Dialer,
    /// The client for requests outside the base URL, which has the guard for tenants' URLs. `None` if this is that
    /// client.
    outside: Option<Arc<HttpAdapter>>,
    stand_in: Option<StandIn>,
    origins: OriginShares,
    waits: Arc<Waits>,
    pub(super) blobs: Option<Arc<Blobs>>,
    /// Has the feeds to which steps stream their responses.
    store: Option<Store>,
    response_memory: Arc<FairSemaphore>,
    env: Env,
}

impl HttpAdapter {
    /// Creates an adapter whose steps buffer their large responses within `response_memory`.
    pub(super) fn new(
        dialer: Dialer,
        tls: ClientConfig,
        limits: PoolLimits,
        response_memory: Arc<FairSemaphore>,
        env: Env,
    ) -> Self {
        let keep_alive = Pool::new(dialer.clone(), tls.clone(), limits);
        let fresh = Pool::new(dialer.clone(), tls.clone(), PoolLimits { idle_time_max: FRESH_IDLE_TIME_MAX, ..limits });
        let single_use = Pool::new(dialer.clone(), tls, PoolLimits { idle_connections_max: 0, ..limits });
        Self {
            keep_alive,
            fresh,
            single_use,
            dialer,
            outside: None,
            stand_in: None,
            origins: OriginShares::default(),
            waits: Arc::default(),
            blobs: None,
            store: None,
            response_memory,
            env,
        }
    }

    /// Sends the requests that are outside their destination's base URL through `outside`.
    pub(super) fn with_outside(self, outside: Arc<Self>) -> Self {
        Self { outside: Some(outside), ..self }
    }

    /// Sends the requests that are outside their destination's base URL to `stand_in`.
    pub(super) fn with_stand_in(self, stand_in: Option<StandIn>) -> Self {
        Self { stand_in, ..self }
    }

    /// Lets steps store their responses in `blobs`, and attach those to requests.
    pub(super) fn with_blobs(self, blobs: Option<Arc<Blobs>>) -> Self {
        Self { blobs, ..self }
    }

    /// Lets steps stream their responses to the feeds of their runs.
    pub(super) fn with_feeds(self, store: Store) -> Self {
        Self { store: Some(store), ..self }
    }

    /// Reports to `waits` what attempts wait for.
    pub(super) fn with_waits(self, waits: Arc<Waits>) -> Self {
        Self { waits, ..self }
    }

    /// Keeps at most `connections_max` idle connections.
    pub(super) fn with_connections_max(self, connections_max: usize) -> Self {
        Self {
            keep_alive: self.keep_alive.with_connections_max(connections_max),
            fresh: self.fresh.with_connections_max(connections_max),
            single_use: self.single_use.with_connections_max(connections_max),
            ..self
        }
    }

    /// Makes one attempt, which must start sending before `send_deadline`. The request is unsigned if `secrets` is
    /// empty.
    pub(super) async fn call(
        &self,
        destination: &Destination,
        tenant: &TenantName,
        access: &Access,
        secrets: &[Secret],
        mut payload: Payload,
        send_deadline: &SendDeadline,
    ) -> AttemptReport {
        let target = destination.http().expect("only HTTP destinations have this adapter");
        if target.list_brackets
            && let Some(call) = &mut payload.step
        {
            add_brackets(call, &mut payload.body);
        }
        let timeout = timeout_of(&payload, destination);
        let call = payload.step.as_ref();
        let repetition =
            call.map_or(Repetition::Safe, |call| target.repetition(call, &payload.body, access.base_url(target)));
        if let Some(report) = refuse_repeat(&payload, target, repetition, self.env.now() + timeout) {
            return report;
        }
        let identity = Identity { tenant, idempotency_header: &target.idempotency_header, secrets };
        let mut attempt = self.begin(destination, access, identity, &payload, (timeout, repetition), send_deadline);
        let report = self.perform(&mut attempt).await;
        let response_permit = attempt.response_permit.into_inner();
        AttemptReport { is_unrepeatable: repetition == Repetition::Unsafe, response_permit, ..report }
    }

    /// Returns the state of a new attempt, whose timer is running.
    pub(super) fn begin<'a>(
        &'a self,
        destination: &'a Destination,
        access: &'a Access,
        identity: Identity<'a>,
        payload: &'a Payload,
        (timeout, repetition): (Duration, Repetition),
        send_deadline: &'a SendDeadline,
    ) -> Attempt<'a> {
        Attempt {
            destination,
            target: destination.http().expect("only HTTP destinations have this adapter"),
            origin_permit: Mutex::default(),
            timer: Timer::start(timeout),
            repetition,
            blobs: self.blobs.as_ref(),
            response_memory: &self.response_memory,
            response_permit: Mutex::default(),
            waits: &self.waits,
            access,
            identity,
            payload,
            upload: None,
            send_deadline,
        }
    }

    /// Sends the request, follows its redirects and judges the final response.
    async fn perform<'a>(&'a self, attempt: &mut Attempt<'a>) -> AttemptReport {
        let Attempt { destination, target, access, payload, identity: Identity { tenant, .. }, .. } = *attempt;
        let call = payload.step.as_ref();
        let started_at = self.env.clock.monotonic();
        // Attachments are blobs that are streamed from the object store into the body. They count as a transfer until
        // the attempt ends, so that an overloaded object store can postpone the tenant's further requests.
        let _transfer;
        if let Some(call) = call.filter(|call| !call.options.attachments.is_empty()) {
            _transfer = attempt.blobs.map(|blobs| blobs.load.begin_transfer(tenant, &destination.name));
            match Box::pin(attempt.attach(call)).await {
                Ok(upload) => attempt.upload = Some(upload),
                Err(report) => return *report,
            }
        }
        let exchange = match attempt.exchange() {
            Ok(exchange) => exchange,
            Err(result) => return result.into(),
        };
        let mut stream = None;
        if let Some(call) = call.filter(|call| call.options.stream.is_some()) {
            match Box::pin(self.open_stream(attempt, call.tag.number)).await {
                Ok(opened) => stream = opened,
                Err(report) => return *report,
            }
        }
        let mut reply = match exchange.run(target, access, |hop, headers| self.send_hop(attempt, hop, headers)).await {
            Ok(reply) => reply,
            Err(ExchangeError::Invalid(error)) => return AttemptResult::invalid(error).into(),
            Err(ExchangeError::Send(report)) => return *report,
        };
        let elapsed = self.env.clock.monotonic().saturating_sub(started_at);
        if let Some(stream) = stream.filter(|_| reply.status.is_success()) {
            reply.body.copy_to(*stream);
        }
        // Dropping the sender of an unfinished upload would close the connection before the response is read.
        let _unfinished_body = attempt.upload.take().map(Upload::finish);
        // The arrival of the head counts as progress, so a step gets a fresh timeout for reading the body.
        if call.is_some() {
            attempt.timer.receive(0);
        }
        // Some APIs report errors in the body, so the destination's `response_rules` may need to see its start.
        if reply.needs_prefix()
            && let Err(report) = Box::pin(attempt.read_prefix(&mut reply)).await
        {
            return *report;
        }
        let Judgement { verdict, rule, renews_token } = reply.judge(self.env.now());
        // The destination has rejected an access token, which the next request will replace. That is not the message's
        // fault, so it is retried at once, and `Busy` does not count against its retries. Doing so only for the first
        // attempt keeps the attempts bounded. A retry after a retrieval would repeat the write, and a flow that has
        // asked for this status must get it.
        if renews_token && payload.failed_attempts == 0 && !reply.hop.is_retrieval && !attempt.allows(reply.status) {
            let result = AttemptResult::Busy { status: reply.status.as_u16(), retry_after: Some(Duration::ZERO) };
            return AttemptReport { rule, ..result.into() };
        }
        if let Some(call) = call {
            let answer = Answer { status: reply.status, verdict, is_ruled: rule.is_some(), elapsed };
            return AttemptReport { rule, ..step::conclude(attempt, call, reply, answer).await };
        }
        // The outcome is decided. Reading the body lets the connection be reused, unless it is long or slow.
        // That is not worth waiting for memory.
        if reply.body.try_reserve() {
            let _ = attempt.timer.limit(reply.body.fill(RESPONSE_BYTES_MAX)).await;
        }
        let mut report = AttemptReport { rule, ..attempt.report(&reply, verdict) };
        if rule.is_some_and(|rule| rule.means == ResponseMeaning::Uncertain) {
            report.result = report.result.into_unknown();
        }
        report
    }

    /// Begins this attempt's text in the feed of its run. Nothing has been sent yet, so a failure is refunded.
    async fn open_stream(
        &self,
        attempt: &Attempt<'_>,
        step: u32,
    ) -> Result<Option<Box<StreamWriter>>, Box<AttemptReport>> {
        let (Some(store), Some(run)) = (&self.store, attempt.payload.work_item_id) else { return Ok(None) };
        // An attempt that can no longer be sent must not discard the text of the one that has replaced it.
        if attempt.send_deadline.remaining().is_err() {
            return Ok(None);
        }
        let _pause = attempt.timer.pause();
        match store.run_feeds().open_stream(run, step, self.env.now()).await {
            Ok(stream) => Ok(stream.map(Box::new)),
            Err(_) => {
                let result = AttemptResult::Aborted("the store could not open the step's stream".to_owned());
                Err(Box::new(AttemptReport { delay: Some(STREAM_RETRY_DELAY), ..result.into() }))
            }
        }
    }

    /// Sends one request of an attempt, and returns its response as soon as the head has arrived.
    pub(super) async fn send_hop<'a>(
        &'a self,
        attempt: &Attempt<'a>,
        mut hop: Hop,
        mut headers: HeaderMap,
    ) -> Result<Response<DecodedBody>, Box<AttemptReport>> {
        let Attempt { identity, payload, send_deadline, .. } = attempt;
        let upload = if hop.is_retrieval { None } else { attempt.upload.as_ref() };
        if let Some(stand_in) = &self.stand_in {
            stand_in.divert(&attempt.destination.name, &mut hop);
        }
        // An outside server gets only a share of the tenant's concurrent requests to the destination, so that it cannot
        // block them all by hanging. A retrieval is exempt: postponing it would take another attempt, which would
        // repeat the write.
        if hop.is_outside && !hop.is_retrieval {
            Box::pin(self.take_origin_share(attempt, &hop)).await?;
        }
        attempt.sign(&mut hop, &mut headers, upload, &self.env).await?;
        let fail = |report: AttemptReport| Box::new(report.at(&hop));
        let body = match upload {
            Some(upload) => Either::Right(upload.open()),
            None => Either::Left(Full::new(if hop.is_retrieval { Bytes::new() } else { payload.body.clone() })),
        };
        let request = attempt.access.request(attempt.target, hop.clone(), headers, body);
        let request = DeadlineBody::wrap(request, (*send_deadline).clone());
        let pool_key = PoolKey::of(&request);
        let client = if hop.is_outside { self.outside.as_deref().unwrap_or(self) } else { self };
        let pool = match (attempt.uncertain_policy(), attempt.destination.uncertain) {
            (UncertainPolicy::Retry, _) => &client.keep_alive,
            (UncertainPolicy::Hold, UncertainPolicy::Retry) => &client.fresh,
            (UncertainPolicy::Hold | UncertainPolicy::End, _) => &client.single_use,
        };
        let (response_future, connection) = pool.request(Some(identity.tenant), request);
        let response_future = with_send_deadline(response_future, send_deadline, || was_sent(&connection));
        let response = match upload {
            None => attempt.timer.limit(response_future).await,
            Some(upload) => Box::pin(upload.send(response_future, &attempt.timer))
                .await
                .map_err(|incomplete| attempt.abandoned(&incomplete, &hop, was_sent(&connection)))?,
        };
        // From the outside in, the three errors are the attempt's timeout, the send deadline and the transport's.
        let report = match response {
            Ok(Ok(Ok(response))) => {
                if let Some(permit) = &*attempt.origin_permit.lock() {
                    permit.record_response();
                }
                return Ok(DecodedBody::wrap(Some(identity.tenant), response));
            }
            // Servers end a connection in this way after a number of requests, which says nothing about their health.
            // `is_unrelated` keeps the failure from counting towards the destination's circuit breaker.
            Ok(Ok(Err(error))) if is_refused_stream(&error) => {
                let report = fail(AttemptResult::not_sent("the server has refused the HTTP/2 stream").into());
                return Err(Box::new(AttemptReport { is_unrelated: true, ..*report }));
            }
            Ok(Ok(Err(error))) => {
                // A step gives up on an outside host without an allowed address, because no operator will correct such
                // a URL. If the guard denies the URL itself, that is certain at once. A name that resolves to a denied
                // address is retried for as long as an unknown one, so that a tenant cannot probe for internal names.
                let is_unresolved = find_cause::<ConnectError>(&error).is_some_and(|error| error.detail().is_some());
                let is_overdue =
                    payload.failing_since.is_some_and(|since| self.env.now().since(since) > UNRESOLVED_TIME_MAX);
                let is_hopeless = || is_overdue || client.dialer.check(&hop.url).is_err();
                let is_last = hop.is_outside && is_unresolved && is_hopeless();
                AttemptReport { is_last, ..classify_error(attempt, &error, &connection) }
            }
            Ok(Err(reason)) => AttemptResult::Aborted(reason.to_string()).into(),
            Err(_elapsed) if was_sent(&connection) => attempt.timed_out(None),
            Err(_elapsed) => {
                AttemptResult::not_sent(format!("no connection within {} ms", attempt.timer.timeout.as_millis())).into()
            }
        };
        // A restart of the server breaks all idle connections at once. Stop reusing them, or each would fail another
        // request.
        if was_sent(&connection) {
            pool.retire(&pool_key);
        }
        Err(fail(report))
    }

    /// Takes a permit for the origin of `hop`, after releasing that of the attempt's previous hop. See `origins`.
    async fn take_origin_share<'a>(&'a self, attempt: &Attempt<'a>, hop: &Hop) -> Result<(), Box<AttemptReport>> {
        let _pause = attempt.timer.pause();
        drop(attempt.origin_permit.lock().take());
        let Destination { name, limits, .. } = attempt.destination;
        let connection = attempt.access.connection().map(|id| id.number).unwrap_or_default();
        let lane = EndpointName { tenant: attempt.identity.tenant.clone(), destination: name.clone(), connection };
        let share = self.origins.acquire(lane, limits.messages, url::origin(&hop.url));
        let Some(permit) = self.waits.observe(WaitReason::Origin, name, share).await else {
            self.waits.record_postponed(WaitReason::Origin, name, attempt.payload.failed_attempts);
            let reason = "the URL's host is slow, and has its share of the destination's `in_flight_messages`";
            return Err(Box::new(AttemptReport::waiting(reason, attempt.payload.failed_attempts)));
        };
        *attempt.origin_permit.lock() = Some(permit);
        Ok(())
    }
}

/// Returns the report for a write that must not be sent, because it could take effect a second time.
fn refuse_repeat(
    payload: &Payload,
    target: &HttpTarget,
    repetition: Repetition,
    arrives_by: Timestamp,
) -> Option<AttemptReport> {
    if payload.step.as_ref()?.options.is_repeat {
        // The host gives each step a key of its own, so only a key from the flow can tell the API that this is a repeat.
        let has_own_key = payload.headers.iter().any(|header| target.idempotency_header == *header.name);
        if repetition == Repetition::Unsafe || repetition != Repetition::Safe && !has_own_key {
            return Some(AttemptReport::refused_repeat());
        }
    }
    // Holding a message resets `failing_since`, so one that an operator has released is sent.
    if payload.uncertain_attempts > 0 && repetition.has_lapsed(payload.failing_since?, arrives_by) {
        let error = "not sent again: an earlier attempt may have taken effect, and `idempotency_key_hours` have passed";
        let report = AttemptResult::no_response(error).into();
        return Some(AttemptReport { is_unrepeatable: true, is_unrelated: true, ..report });
    }
    None
}

/// Returns `true` if an HTTP/2 server has said that it has not processed the request (RFC 9113, 8.7).
fn is_refused_stream(error: &Error) -> bool {
    find_cause::<h2::Error>(error).is_some_and(|error| {
        let expected = if error.is_go_away() { h2::Reason::NO_ERROR } else { h2::Reason::REFUSED_STREAM };
        error.is_remote() && error.reason() == Some(expected)
    })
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
            // The timer has fired, but the host has renewed its lease meanwhile, which has moved the deadline.
            timer.set(env::sleep(remaining.max(DEADLINE_RECHECK_MIN)));
        }
        call.as_mut().poll(context).map(Ok)
    })
    .await
}

/// Classifies a request that failed without a response.
fn classify_error(attempt: &Attempt<'_>, error: &Error, connection: &CaptureConnection) -> AttemptReport {
    if let Some(reason) = find_cause::<DeadlineExceeded>(error) {
        return AttemptResult::Aborted(reason.to_string()).into();
    }
    if let Some(error) = find_cause::<ConnectError>(error) {
        return AttemptResult::from_connect_error(error).into();
    }
    if let Some(reason) = describe_refused_certificate(error) {
        return AttemptResult::not_sent(reason).into();
    }
    let cancelled = find_cause::<hyper::Error>(error).is_some_and(hyper::Error::is_canceled);
    let text = describe_broken_connection(error);
    // hyper reports cancellation only if none of the request was written.
    if error.is_connect() || cancelled || !was_sent(connection) {
        AttemptResult::not_sent(text).into()
    } else if describe_unreadable_head(error).is_some() {
        // Unlike a corrupt body, this does not end a step at once, because the status may have asked for a retry.
        attempt.unfinished(None, text)
    } else {
        AttemptResult::no_response(text).into()
    }
}

/// Returns `true` once the request has been assigned a connection, after which it may have been sent.
fn was_sent(connection: &CaptureConnection) -> bool {
    connection.connection_metadata().is_some()
}

#[cfg(test)]
mod tests;
