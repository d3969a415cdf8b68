//! The one attempt of a relayed call, from its first hop to the last byte of its response.
//!
//! A small body is buffered, so that a failure to read it is an ordinary error. Any other is handed over part by part,
//! as fast as the caller reads it, and the call keeps its permits until the end.
//!
//! Redirects are followed to any host that the address guard of tenants' URLs allows, without the credential once they
//! have left the base URL. A vendor's client that followed one itself might take the host's token along.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use forebay_core::http::Verdict;
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::message::{AfterAttempt, MessageKind};
use forebay_core::model::url::{self, HostPattern};
use forebay_platform::outbound::BodyError;
use forebay_platform::secrets::Secret;
use forebay_store::{Backoff, Payload};
use forebay_tenants::{Access, BodyParts, Exchange, ExchangeError, Judgement, Reply};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Method};
use tokio::sync::{mpsc, oneshot};

use super::{Relay, RelayBody, RelayError, RelayPermit, RelayRequest, RelayResponse};
use crate::adapter::HttpDestination;
use crate::attempt::{Attempt, SMALL_RESPONSE_BYTES};
use crate::attempt_result::{AttemptReport, AttemptResult};
use crate::message::ClaimResult;
use crate::request::Identity;
use crate::send_deadline::SendDeadline;

static ANY_HOST: LazyLock<[HostPattern; 1]> = LazyLock::new(|| ["*".parse().expect("`*` is a pattern")]);

/// The types of response whose parts are of use before the rest has arrived.
const STREAM_TYPES: [&str; 3] = ["text/event-stream", "application/x-ndjson", "application/jsonl"];

/// No other host takes a relayed call over, so only its timeout has to end it.
const SEND_TIME_MAX: Duration = Duration::from_hours(24);

type Caller = oneshot::Sender<Result<RelayResponse, RelayError>>;

/// A final response, of which a small body has been buffered.
struct Received<'a> {
    reply: Reply<'a>,
    is_whole: bool,
}

impl Relay {
    /// Makes the attempt, hands the response to `caller`, and settles `permit`.
    pub(super) async fn attempt(
        &self,
        mut permit: RelayPermit,
        mut access: Access,
        request: RelayRequest,
        mut caller: Caller,
    ) {
        let HttpDestination { http, destination, .. } = self.adapter();
        let RelayRequest { method, target, headers, body, redirects, .. } = request;
        let tenant = &self.endpoint.tenant;
        let secrets = match self.prepare(&mut access, &target) {
            Ok(secrets) => secrets,
            Err(error) => return drop(caller.send(Err(error))),
        };
        let api = destination.http().expect("only HTTP destinations have this adapter");
        let payload = self.payload(body);
        let clock = &self.engine.env.clock;
        let started_at = clock.monotonic();
        let send_deadline = SendDeadline::new(move || started_at + SEND_TIME_MAX, Arc::clone(clock));
        // No write is repeated, so none may take a connection that its server could be closing.
        let terms = match method.is_safe() {
            true => (destination.deadline, Repetition::Safe),
            false => (destination.write_deadline, Repetition::Unsafe),
        };
        let identity = Identity { tenant, idempotency_header: &api.idempotency_header, secrets: &secrets };
        let attempt = http.begin(destination, &access, identity, &payload, terms, &send_deadline);
        let exchange =
            Exchange { method: method.clone(), target: target.as_str().into(), headers, hosts: &*ANY_HOST, redirects };

        let (report, received) = tokio::select! {
            biased;
            () = caller.closed(), if method.is_safe() => return,
            outcome = self.receive(&attempt, exchange) => outcome,
        };
        self.learn(&mut permit, &target, &report, clock.monotonic().saturating_sub(started_at), attempt.timer.timeout);
        let Received { mut reply, is_whole } = match received {
            Ok(received) => received,
            Err(error) => {
                drop(permit);
                return drop(caller.send(Err(error)));
            }
        };
        let status = reply.status;
        let origin = url::origin(&reply.hop.url);
        let headers = std::mem::take(&mut reply.headers);
        if is_whole {
            let body = RelayBody::Whole(reply.body.into_bytes().await);
            drop(permit);
            return drop(caller.send(Ok(RelayResponse { status, headers, origin, body })));
        }
        let (parts, receiver) = mpsc::channel(1);
        drop(caller.send(Ok(RelayResponse { status, headers, origin, body: RelayBody::Streamed(receiver) })));
        let end = tokio::select! {
            biased;
            () = parts.closed() => return,
            end = stream(&attempt, reply.body.into(), &parts) => end,
        };
        drop(permit);
        drop(parts.send(end.map(|()| None).map_err(|cause| lost(&method, cause.to_string()))).await);
    }

    /// Checks that `target` may get the credential, and returns the secrets that sign the request.
    fn prepare(&self, access: &mut Access, target: &str) -> Result<Arc<[Secret]>, RelayError> {
        let adapter = self.adapter();
        if !adapter.destination.http().is_some_and(|api| access.reach(api, target)) {
            let reason = "the URL is neither below the destination's base URL, nor at a host that its `redirect_hosts` \
                          list without `*`, with the base URL's scheme and port";
            return Err(RelayError::Invalid(reason.to_owned()));
        }
        let secrets = adapter.secrets_for(&self.endpoint.tenant, access);
        let secrets = secrets.map_err(|error| RelayError::Failed(error.to_string()))?;
        let checked = adapter.tenants.check_signing_secret(&adapter.destination);
        checked.map(|()| secrets).map_err(|hold| RelayError::Failed(hold.reason.to_string()))
    }

    fn payload(&self, body: Bytes) -> Payload {
        let id = self.new_id();
        Payload {
            id,
            idempotency_key: id.to_string(),
            content_type: String::new(),
            headers: Vec::new(),
            body,
            failed_attempts: 0,
            uncertain_attempts: 0,
            failing_since: None,
            step: None,
            work_item_id: None,
            accounts: self.accounts.clone(),
            trace: None,
        }
    }

    /// Sends the request and judges the response. Returns what that means for the lane, and for the caller.
    async fn receive<'a>(
        &'a self,
        attempt: &Attempt<'a>,
        exchange: Exchange<'_>,
    ) -> (AttemptReport, Result<Received<'a>, RelayError>) {
        let method = exchange.method.clone();
        let failed = |report: AttemptReport| {
            let message = report.error().unwrap_or_default();
            let error = match report.result {
                AttemptResult::Unknown { .. } => lost(&method, message),
                AttemptResult::Permanent { status: None, .. } => RelayError::Invalid(message),
                _ => RelayError::Failed(message),
            };
            (report, Err(error))
        };
        let send = |hop, headers| self.adapter().http.send_hop(attempt, hop, headers);
        let mut reply = match exchange.run(attempt.target, attempt.access, send).await {
            Ok(reply) => reply,
            Err(ExchangeError::Invalid(error)) => return failed(AttemptResult::invalid(error).into()),
            Err(ExchangeError::Send(report)) => return failed(*report),
        };
        let status = reply.status.as_u16();
        // The destination has answered, so what goes wrong from here on says nothing about its health.
        let unread = |cause: String| {
            let error = format!("destination returned HTTP {status}, but {cause}");
            failed(AttemptReport {
                is_unrelated: true,
                ..AttemptResult::Unknown { status: Some(status), error }.into()
            })
        };
        if let Some(error) = reply.unfollowed {
            return unread(format!("the redirect was not followed because {error}"));
        }
        attempt.timer.receive(0);
        if let Err(cause) = attempt.reserve_window(&mut reply).await {
            return unread(cause.to_string());
        }
        let is_whole = if reply.status.is_success() && is_stream(&reply.headers) {
            false
        } else {
            match attempt.timer.limit(reply.body.fill(SMALL_RESPONSE_BYTES)).await {
                Ok(Ok(is_whole)) => is_whole,
                Ok(Err(error)) => return unread(error.to_string()),
                Err(_elapsed) => return failed(attempt.timed_out(Some(status)).at(&reply.hop)),
            }
        };

        let Judgement { verdict, rule, .. } = reply.judge(self.engine.env.now());
        // As for a step, a response that no retry would change shows a working destination.
        let result = match verdict.is_retried() {
            true => AttemptResult::from_response(status, verdict, &attempt.target.permanent_statuses),
            false => AttemptResult::Accepted(Some(status)),
        };
        let report = AttemptReport { rule, is_unrelated: reply.hop.is_outside, ..result.into() };
        // A key is still sent while it is marked as rejected, since only a success removes that mark.
        if matches!(verdict, Verdict::Unauthorized(_)) && reply.hop.redirects == 0 && attempt.access.is_rejected() {
            let message = "the API keeps rejecting the credential: connect again, or replace it".to_owned();
            return (report, Err(RelayError::ConnectionRejected(message)));
        }
        (report, Ok(Received { reply, is_whole }))
    }

    /// Counts the attempt, starts any pause that the API has asked for, and sets the result of the claim.
    fn learn(
        &self,
        permit: &mut RelayPermit,
        target: &str,
        report: &AttemptReport,
        elapsed: Duration,
        timeout: Duration,
    ) {
        let Self { engine, route, endpoint, .. } = self;
        route.metrics.record_attempt(MessageKind::Request, &report.result, elapsed);
        let now = engine.env.now();
        let is_scoped = |delay: Duration| {
            route.screen.as_ref().zip(report.rule).is_some_and(|(screen, rule)| {
                let delay = delay.min(Backoff::REQUESTED_MAX);
                screen.pause(endpoint, &screen.locate(target), rule.index, delay, engine.env.clock.monotonic())
            })
        };
        let lane_delay = report.lane_delay(&route.policy.retry).filter(|delay| !is_scoped(*delay));
        let backoff_until = lane_delay.map(|delay| now + delay);
        if let Some(until) = backoff_until {
            engine.store_backoff(endpoint.clone(), now, until);
        }
        if let Some(claim) = &mut permit.0 {
            let is_accepted = matches!(report.result, AttemptResult::Accepted(_));
            let after = if is_accepted { AfterAttempt::Published } else { AfterAttempt::Dead };
            let load = report.load(1, elapsed, timeout);
            claim.error = report.lane_error(now);
            claim.settle_on_drop(ClaimResult::Outcome { after, backoff_until, health: report.health(1), load });
        }
    }
}

/// Why the caller gets only a part of a streamed body.
#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error("the response has stalled")]
    Stalled,
    #[error(transparent)]
    Body(#[from] BodyError),
    #[error("the caller has left")]
    CallerLeft,
}

/// Hands the rest of a body to `parts`.
async fn stream(
    attempt: &Attempt<'_>,
    mut body: BodyParts<'_>,
    parts: &mpsc::Sender<Result<Option<Bytes>, RelayError>>,
) -> Result<(), Interruption> {
    while let Some(part) = attempt.timer.limit(body.read()).await.map_err(|_| Interruption::Stalled)?? {
        attempt.timer.receive(part.len() as u64);
        if part.is_empty() {
            continue;
        }
        // The listener ends a response that is read too slowly.
        let _pause = attempt.timer.pause();
        parts.send(Ok(Some(part))).await.map_err(|_| Interruption::CallerLeft)?;
    }
    Ok(())
}

fn is_stream(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let essence = content_type.split(';').next().unwrap_or_default().trim();
    STREAM_TYPES.iter().any(|known| essence.eq_ignore_ascii_case(known))
}

/// Returns the error for a request that may have arrived, and has no complete response.
pub(super) fn lost(method: &Method, cause: String) -> RelayError {
    if method.is_safe() { RelayError::Failed(cause) } else { RelayError::Uncertain(cause) }
}
