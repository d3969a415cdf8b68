//! The admission pipeline for one request. Cheaper checks run first.
//!
//! Invariants:
//! - A budget permit is acquired after verification and held until the store responds, even if the client disconnects.
//! - Once a body is verified, its enqueue runs to completion regardless of disconnects and deadlines. The client may
//!   get a `503` for a stored webhook. Its retry is then deduplicated if the route has a dedup key.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::model::handshake::Handshake;
use forebay_core::model::names::SecretName;
use forebay_platform::env::{self, Env};
use forebay_platform::listener::{self, Connection, Handler, Listener};
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_platform::secrets::{Secret, Secrets};
use forebay_platform::trace::{self, Span, SpanKind};
use forebay_store::{EnqueueOutcome, Store, StoreError, Webhook};
use http::header::EXPECT;
use http::request::Parts;
use http::{Method, Request, Response, Uri};
use http_body_util::Full;
use hyper::body::{Body, Incoming};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::body;
use super::budget::{Budget, RequestPermit};
use super::handshake;
use super::metrics::IntakeMetrics;
use super::rejections::RejectionLog;
use super::response::HandshakeReply;
use super::response::{self, Accepted, DedupStatus, Rejection};
use super::routes::{RouteEntry, RouteTable};
use super::uploads::{Upload, Uploads};
use super::validate::{IdEntropy, Submission, ValidatedRequest, resolve_aliases};
use super::{IntakeDeps, IntakeOptions};

/// Bodies up to this size are hashed and parsed inline. Larger ones go to the blocking pool, so that they do not stall
/// other connections on the same thread.
const INLINE_VALIDATION_BYTES_MAX: usize = 256 * 1024;

/// Time beyond the request deadline that shutdown waits for in-flight requests.
const DRAIN_SLACK: Duration = Duration::from_secs(5);

/// State shared by all intake connections.
pub(super) struct Intake {
    options: IntakeOptions,
    pub(super) budget: Budget,
    uploads: Arc<Uploads>,
    /// Unfinished requests and store writes. Closed at shutdown.
    unfinished: TaskTracker,
    pub(super) rejections: RejectionLog,
    /// Cancelled during shutdown, when the grace period for incomplete bodies ends.
    abort_bodies: CancellationToken,
    store: Store,
    routes: RouteTable,
    secrets: Secrets,
    env: Env,
    metrics: IntakeMetrics,
    store_log: RateLimitedLog,
    secret_log: RateLimitedLog,
}

/// Result of admitting a request.
enum Outcome {
    /// The webhook is durable.
    Accepted(Accepted, Arc<RouteEntry>),
    /// The request was a provider's URL verification handshake.
    Handshake(HandshakeReply),
}

impl Intake {
    /// Creates the shared state. Metric handles bind to the currently installed recorder.
    pub(super) fn new(options: IntakeOptions, deps: IntakeDeps) -> Arc<Self> {
        let IntakeDeps { store, routes, secrets, rejections, env } = deps;
        let metrics = IntakeMetrics::new();
        let (in_flight, bytes_in_flight) = (metrics.in_flight.clone(), metrics.bytes_in_flight.clone());
        Arc::new(Self {
            budget: Budget::new(&options, in_flight, bytes_in_flight),
            uploads: Uploads::new(options.upload_bytes_max, metrics.upload_bytes.clone()),
            unfinished: TaskTracker::new(),
            rejections,
            options,
            abort_bodies: CancellationToken::new(),
            store,
            routes,
            secrets,
            env,
            metrics,
            store_log: RateLimitedLog::default(),
            secret_log: RateLimitedLog::default(),
        })
    }

    /// Serves until `stop` is cancelled, then drains and returns.
    ///
    /// During the drain every request gets a response. Complete requests are processed normally. New requests, and
    /// those still incomplete after `body_grace`, get a `503`.
    pub(super) async fn serve(self: Arc<Self>, listener: Listener, body_grace: Duration, stop: CancellationToken) {
        let drained = CancellationToken::new();
        let metrics = self.metrics.connections.clone();
        let server = listener::serve(listener, self.clone(), self.options.connections_max, metrics, drained.clone());
        let drain = async {
            stop.cancelled().await;
            self.drain(body_grace).await;
            drained.cancel();
        };
        tokio::join!(server, drain);
    }

    /// Stops admitting requests and waits for those in flight.
    async fn drain(&self, body_grace: Duration) {
        self.unfinished.close();
        if timeout_at(env::deadline(body_grace), self.unfinished.wait()).await.is_err() {
            self.abort_bodies.cancel();
        }
        if timeout_at(env::deadline(self.options.deadline + DRAIN_SLACK), self.unfinished.wait()).await.is_err() {
            tracing::warn!("intake drain timed out with webhooks still being written");
        }
    }

    /// Returns the current monotonic time.
    fn monotonic(&self) -> Duration {
        self.env.clock.monotonic()
    }

    async fn admit(
        &self,
        parts: &Parts,
        body: &mut Incoming,
        connection: &Connection,
        started: Duration,
    ) -> Result<Outcome, Rejection> {
        // Register before checking, so that a concurrent drain cannot miss this request.
        let _unfinished = self.unfinished.token();
        if self.unfinished.is_closed() {
            return Err(Rejection::Stopping);
        }
        let entry = self.routes.find(parts.uri.path());
        if entry.as_ref().is_some_and(|entry| self.options.tenants.is_disabled(&entry.tenant)) {
            return Err(Rejection::TenantDisabled);
        }
        if let Some(entry) = &entry
            && let Some(challenge) = entry
                .route
                .handshake
                .as_ref()
                .and_then(|kind| handshake::parse_challenge(kind, &parts.method, &parts.uri))
        {
            return handshake::reply(challenge, &self.handshake_secrets(entry)?).map(Outcome::Handshake);
        }
        if parts.method != Method::POST {
            return Err(Rejection::Method);
        }
        let entry = entry.ok_or(Rejection::NoRoute)?;

        let deadline = env::deadline(self.options.deadline);
        let (bytes, upload) = self.receive(body, &entry, connection, deadline).await?;
        let (body_bytes, received) = (bytes.len(), self.monotonic());

        let submission = Submission {
            secrets: self.route_secrets(&entry)?,
            uri: self.signed_uri(&entry, &parts.uri)?,
            entry: entry.clone(),
            headers: resolve_aliases(&entry.route, parts.headers.clone()),
            body: bytes,
            now: self.env.now(),
            entropy: self.id_entropy(),
        };
        match self.validate(submission, upload, deadline).await? {
            ValidatedRequest::Handshake(reply) => Ok(Outcome::Handshake(reply)),
            ValidatedRequest::Webhook(webhook) => {
                connection.authenticate(&entry.tenant);
                let mut span = self.start_span(parts, &webhook, started, received);
                let permit = self
                    .budget
                    .admit(&entry.tenant, body_bytes)
                    .inspect_err(|rejection| span.fail(rejection.reason()))?;
                let _stage = span.begin("store", SpanKind::Internal);
                let result = self.enqueue(Webhook { trace: span.context(), ..webhook }, entry, permit, deadline).await;
                conclude_span(&mut span, &result);
                result
            }
        }
    }

    /// Opens the span of a verified request. Other requests get none, so that strangers cannot flood the collector.
    fn start_span(&self, parts: &Parts, webhook: &Webhook, started: Duration, received: Duration) -> Span {
        let (parent, verified) = (trace::extract(&parts.headers), self.monotonic());
        let mut span = Span::entry("intake", SpanKind::Server, parent, verified.saturating_sub(started));
        span.set("forebay.tenant", &webhook.tenant);
        span.set("forebay.pack", &webhook.pack);
        span.set("forebay.route", &webhook.route);
        span.stage("receive", received.saturating_sub(started));
        span.stage("verify", verified.saturating_sub(received));
        span
    }

    /// Reads the whole body, failing at the deadline, on eviction or when the shutdown grace period ends.
    async fn receive(
        &self,
        body: &mut Incoming,
        entry: &RouteEntry,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(Bytes, Upload), Rejection> {
        let eviction = CancellationToken::new();
        let mut upload = self.uploads.begin(entry.tenant.clone(), eviction.clone());
        let read = timeout_at(deadline, body::collect(body, self.options.body_bytes_max, &mut upload));
        let bytes = tokio::select! {
            // Prefer a completed body over a simultaneous shutdown.
            biased;
            result = read => result.map_err(|_| Rejection::BodyTimeout)?,
            () = eviction.cancelled() => Err(Rejection::UploadsFull),
            () = connection.evicted() => Err(Rejection::ConnectionsFull),
            () = self.abort_bodies.cancelled() => Err(Rejection::Stopping),
        }?;
        Ok((bytes, upload))
    }

    /// Validates a request. A large body waits for its tenant's turn on the blocking pool, and can be evicted until then.
    async fn validate(
        &self,
        submission: Submission,
        upload: Upload,
        deadline: Instant,
    ) -> Result<ValidatedRequest, Rejection> {
        if submission.body.len() <= INLINE_VALIDATION_BYTES_MAX {
            return submission.validate();
        }
        let turn = tokio::select! {
            turn = timeout_at(deadline, self.budget.wait_for_core(&submission.entry.tenant)) => {
                turn.map_err(|_| Rejection::TenantFull)?
            }
            () = upload.evicted() => return Err(Rejection::UploadsFull),
        };
        upload.complete()?;
        let task = tokio::task::spawn_blocking(move || {
            let _held = (upload, turn);
            submission.validate()
        });
        // Joining fails only on panic or runtime shutdown. The `503` makes the sender retry.
        task.await.unwrap_or(Err(Rejection::StoreUnavailable))
    }

    /// Stores a webhook in a separate task, so that dropping the request cannot cancel the write.
    async fn enqueue(
        &self,
        webhook: Webhook,
        entry: Arc<RouteEntry>,
        permit: RequestPermit,
        deadline: Instant,
    ) -> Result<Outcome, Rejection> {
        let receipt_id = webhook.receipt_id;
        let (store, unfinished) = (self.store.clone(), self.unfinished.token());
        let task = env::spawn("intake enqueue", async move {
            let queued = permit.wait_for_writer(webhook.events.len()).await;
            let result = store.enqueue(webhook).await;
            drop((queued, permit, unfinished));
            result
        });
        let enqueued = match timeout_at(deadline, task).await {
            Err(_) => return Err(Rejection::CommitTimeout),
            // The task panicked. The panic hook has already reported it.
            Ok(Err(_)) => return Err(Rejection::StoreUnknown),
            Ok(Ok(result)) => result.map_err(|error| self.store_rejection(&error))?,
        };
        let (receipt_id, events, counts, dedup) = match enqueued {
            EnqueueOutcome::Stored { events, counts } => (receipt_id, events, counts, DedupStatus::New),
            EnqueueOutcome::Duplicate { receipt_id, events, counts } => {
                (receipt_id, events, counts, DedupStatus::Duplicate)
            }
            EnqueueOutcome::OverQuota => return Err(Rejection::QuotaExceeded),
        };
        self.metrics.record_events(&counts);
        Ok(Outcome::Accepted(Accepted { receipt_id, events, dedup }, entry))
    }

    fn route_secrets(&self, entry: &RouteEntry) -> Result<Arc<[Secret]>, Rejection> {
        self.lookup_secrets(entry, entry.route.verification.secret())
    }

    /// Returns the handshake's own tokens if it declares any, otherwise the route's secrets.
    fn handshake_secrets(&self, entry: &RouteEntry) -> Result<Arc<[Secret]>, Rejection> {
        let route_secret = || entry.route.verification.secret();
        self.lookup_secrets(entry, entry.route.handshake.as_ref().and_then(Handshake::secret).or_else(route_secret))
    }

    fn lookup_secrets(&self, entry: &RouteEntry, name: Option<&SecretName>) -> Result<Arc<[Secret]>, Rejection> {
        let Some(name) = name else { return Ok(Arc::default()) };
        self.secrets.get(&entry.tenant, name).map_err(|error| {
            if self.secret_log.should_log(self.monotonic()) {
                tracing::warn!(%error, "rejecting webhooks: failed to read the route's secret");
            }
            Rejection::SecretInvalid
        })
    }

    /// Returns the URL that the sender signed, or an empty string if the scheme does not sign it.
    ///
    /// The URL is built from `public_url`. The request's `Host` is ignored because a proxy or an attacker can set it.
    fn signed_uri(&self, entry: &RouteEntry, request_uri: &Uri) -> Result<String, Rejection> {
        if !entry.route.verification.signs_uri() {
            return Ok(String::new());
        }
        let Some(public_url) = &self.options.public_url else {
            if self.secret_log.should_log(self.monotonic()) {
                let route = entry.route.path.as_str();
                tracing::warn!(
                    route,
                    "rejecting webhooks: the route's signature covers the URL; set `intake.public_url`"
                );
            }
            return Err(Rejection::PublicUrlUnset);
        };
        let path = request_uri.path_and_query().map_or("/", http::uri::PathAndQuery::as_str);
        Ok(format!("{public_url}{path}"))
    }

    fn store_rejection(&self, error: &StoreError) -> Rejection {
        let rejection = match error {
            // Ordinary overload is counted but not logged.
            StoreError::Busy { .. } => return Rejection::StoreBusy,
            // The store has already logged this.
            StoreError::Unstorable(_) => return Rejection::Unstorable,
            StoreError::Unavailable(_) | StoreError::Rejected(_) | StoreError::InvalidState(_) => {
                Rejection::StoreUnavailable
            }
            StoreError::Unknown(_) => Rejection::StoreUnknown,
        };
        if self.store_log.should_log(self.monotonic()) {
            tracing::warn!(%error, "rejecting webhooks: store write failed");
        }
        rejection
    }

    /// Draws the randomness for all of a request's ids at once, since each draw is a system call.
    fn id_entropy(&self) -> IdEntropy {
        let mut entropy = IdEntropy::default();
        self.env.entropy.fill(entropy.as_flattened_mut());
        entropy
    }
}

impl Handler for Intake {
    const HALF_CLOSE: bool = true;

    type Body = Full<Bytes>;

    async fn handle(&self, request: Request<Incoming>, connection: &Arc<Connection>) -> Response<Full<Bytes>> {
        let started = self.env.clock.monotonic();
        let (parts, mut body) = request.into_parts();
        let expects_continue = parts.headers.contains_key(EXPECT);
        let response = match self.admit(&parts, &mut body, connection, started).await {
            Ok(Outcome::Accepted(accepted, entry)) => {
                let ack = &entry.route.response;
                self.metrics.record_accepted(accepted.dedup, response::accepted_status(ack));
                response::accepted(&accepted, ack)
            }
            Ok(Outcome::Handshake(reply)) => {
                self.metrics.handshakes.increment(1);
                response::handshake(reply)
            }
            Err(rejection) => {
                // A client that is waiting for `100 Continue` has no body in transit to discard.
                if !expects_continue {
                    discard_rest(body);
                }
                self.metrics.record_rejection(rejection);
                self.rejections.record(rejection, &parts, &self.routes, self.env.now());
                response::rejected(rejection, &*self.env.entropy)
            }
        };
        self.metrics.record_duration(self.env.clock.monotonic().saturating_sub(started));
        response
    }

    fn eviction_notice(&self) -> Vec<u8> {
        response::eviction_notice(&*self.env.entropy)
    }
}

fn conclude_span(span: &mut Span, result: &Result<Outcome, Rejection>) {
    match result {
        Ok(Outcome::Accepted(Accepted { receipt_id, events, dedup }, _)) => {
            span.set("forebay.outcome", if matches!(dedup, DedupStatus::New) { "stored" } else { "duplicate" });
            span.set("forebay.receipt.id", receipt_id);
            span.set_number("forebay.events", events.len());
        }
        Ok(Outcome::Handshake(_)) => {}
        Err(rejection) => span.fail(rejection.reason()),
    }
}

/// Discards the rest of a rejected body in the background, so that the client can go on to read the response.
fn discard_rest(body: Incoming) {
    if !body.is_end_stream() {
        drop(env::spawn("intake discard", body::discard(body)));
    }
}
