//! The path of one request through intake, from its headers to its response. Cheaper checks run first.
//!
//! `router` calls [`Intake::handle`] for each request. That answers a handshake, or reads the body, verifies its
//! signature, takes a permit from the budget, and stores the webhook. Only then does it send the response that the
//! route declares. Requests to a run's callback URL continue in `callback`, and those to a route that all tenants of an
//! app share in `distribute`.
//!
//! When the listener runs out of connections, or of memory for bodies, it *evicts* an old connection or upload instead
//! of refusing a new one. Slow clients therefore cannot lock others out, but a waiting request must give up when it is
//! evicted.
//!
//! Invariants:
//! - A budget permit is acquired after verification and held until the store responds, even if the client disconnects.
//! - Once a body is verified, its enqueue runs to completion regardless of disconnects and deadlines. The client may
//!   get a `503` for a stored webhook. Its retry is then deduplicated if the route has a dedup key.

mod callback;
pub(crate) mod distribute;
mod router;

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use forebay_core::model::handshake::Handshake;
use forebay_core::model::names::{SecretName, TenantName};
use forebay_core::model::pack::{AckResponse, Manifest};
use forebay_core::model::signal::CallbackToken;
use forebay_core::model::step::StepResponse;
use forebay_core::model::storage::QuotaLevel;
use forebay_core::model::verification::Verification;
use forebay_platform::env::{self, Env};
use forebay_platform::listener::{self, Connection, Listener, ServeOptions};
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_platform::secrets::{Secret, Secrets};
use forebay_platform::semaphore::FairSemaphore;
use forebay_platform::trace::{self, Operation};
use forebay_store::{EnqueueOutcome, Store, StoreError, Webhook};
use forebay_tenants::{LinkPage, Verifier};
use http::header::EXPECT;
use http::request::Parts;
use http::{Method, Request, Response, Uri};
use http_body_util::Full;
use jsonwebtoken::DecodingKey;
use metrics::gauge;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::field::{Empty, display};

use super::answers::{Answers, Fallback};
use super::apps::Apps;
use super::body;
use super::budget::{Budget, RequestPermit};
use super::handshake::{self, Offer};
use super::issuer_keys::IssuerKeys;
use super::metrics::{BYTES_IN_FLIGHT, IN_FLIGHT, IntakeMetrics, UPLOAD_BYTES, WAITING};
use super::pages;
use super::rejections::RejectionLog;
use super::response::{self, Accepted, DedupStatus, HandshakeReply, Rejection};
use super::routes::{RouteEntry, RouteTable};
use super::uploads::{Upload, Uploads};
use super::validate::{IdEntropy, Submission, TokenUse, ValidatedRequest, resolve_aliases};
use super::verify::{SignedDigest, jwt};
use super::{IntakeDeps, IntakeOptions};

/// Time beyond the request deadline that shutdown waits for in-flight requests.
const DRAIN_SLACK: Duration = Duration::from_secs(5);

/// State shared by all intake connections.
pub(super) struct Intake {
    options: IntakeOptions,
    pub(super) budget: Budget,
    uploads: Arc<Uploads>,
    answers: Answers,
    /// Limits the lookups of callback tokens.
    lookups: Semaphore,
    pub(super) apps: Apps,
    /// Limits the writes that park events (store them until a tenant can take them) for accounts that have a tenant.
    parking: Arc<Semaphore>,
    /// Limits the events that are being parked for accounts that no tenant has connected. Those accounts take turns.
    pub(super) parking_unknown: Arc<FairSemaphore>,
    /// When the store has last parked events. It tells a flood from a stalled store.
    parked_at: Mutex<Option<Instant>>,
    /// Limits the writes that record for which accounts or body a signature was first used. It is separate, so that
    /// parking cannot delay them.
    claiming: Semaphore,
    /// Unfinished requests and store writes. Closed at shutdown.
    unfinished: TaskTracker,
    pub(super) rejections: RejectionLog,
    /// Cancelled during shutdown, when the grace period for incomplete bodies and flows' responses ends.
    grace_ended: CancellationToken,
    store: Store,
    routes: RouteTable,
    feeds: axum::Router,
    secrets: Secrets,
    issuer_keys: IssuerKeys,
    parse_manifest: fn(&str) -> Option<Manifest>,
    env: Env,
    metrics: IntakeMetrics,
    store_log: RateLimitedLog,
    secret_log: RateLimitedLog,
}

/// What the path of a request names.
enum Target {
    /// An active route.
    Route(Arc<RouteEntry>),
    /// A single-use URL at which a run waits for a request, with its token if that is well-formed.
    Callback(Option<CallbackToken>),
    Unknown,
}

/// Result of admitting a request.
enum Outcome {
    /// The webhook is durable, and its route says how to respond.
    Accepted(Accepted, Arc<RouteEntry>),
    /// The response is known, and has been counted.
    Answered(Response<Full<Bytes>>),
}

impl Intake {
    /// Creates the shared state. Metric handles bind to the currently installed recorder.
    pub(super) fn new(options: IntakeOptions, deps: IntakeDeps) -> Arc<Self> {
        let IntakeDeps { store, routes, secrets, apps, parse_manifest, rejections, feeds, env } = deps;
        let client = apps.credentials().operator_client().clone();
        Arc::new(Self {
            issuer_keys: IssuerKeys::new(client, options.stand_in_key.as_deref(), env.clone()),
            budget: Budget::new(&options, gauge!(IN_FLIGHT), gauge!(BYTES_IN_FLIGHT)),
            uploads: Uploads::new(options.upload_bytes_max, gauge!(UPLOAD_BYTES)),
            answers: Answers::new(&options, store.clone(), gauge!(WAITING)),
            lookups: Semaphore::new(callback::LOOKUPS_MAX),
            apps,
            parking: Arc::new(Semaphore::new(distribute::WRITES_MAX)),
            parking_unknown: FairSemaphore::strict(distribute::UNKNOWN_EVENTS_MAX),
            parked_at: Mutex::default(),
            claiming: Semaphore::new(distribute::WRITES_MAX),
            unfinished: TaskTracker::new(),
            rejections,
            options,
            grace_ended: CancellationToken::new(),
            store,
            routes,
            feeds,
            secrets,
            parse_manifest,
            env,
            metrics: IntakeMetrics::new(),
            store_log: RateLimitedLog::default(),
            secret_log: RateLimitedLog::default(),
        })
    }

    /// Serves until `stop` is cancelled, then drains and returns.
    ///
    /// During the drain every request gets a response. Complete requests are processed normally. New requests, and
    /// those still incomplete after `body_grace`, get a `503`. Callers that still wait for a flow to choose their
    /// response then get the route's fallback.
    pub(super) async fn serve(self: Arc<Self>, listener: Listener, body_grace: Duration, stop: CancellationToken) {
        let drained = CancellationToken::new();
        let entropy = Arc::clone(&self.env.entropy);
        let options = ServeOptions {
            connections_max: self.options.connections_max,
            half_close: true,
            eviction_grace: None,
            eviction_notice: Box::new(move || response::eviction_notice(&*entropy)),
            metrics: self.metrics.connections.clone(),
        };
        let server = listener::serve(listener, router::new(Arc::clone(&self)), options, drained.clone());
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
            self.grace_ended.cancel();
        }
        if timeout_at(env::deadline(self.options.deadline + DRAIN_SLACK), self.unfinished.wait()).await.is_err() {
            tracing::warn!("intake drain timed out with webhooks still being written");
        }
    }

    /// Returns the current monotonic time.
    fn monotonic(&self) -> Duration {
        self.env.clock.monotonic()
    }

    /// Admits a webhook or a callback, and returns its response.
    async fn handle(&self, target: Target, request: Request<Body>, connection: &Connection) -> Response<Full<Bytes>> {
        let started = self.env.clock.monotonic();
        let (parts, mut body) = request.into_parts();
        let expects_continue = parts.headers.contains_key(EXPECT);
        // Register before `admit` checks, so that a concurrent drain cannot miss this request.
        let _unfinished = self.unfinished.token();
        let outcome = self.admit(target, &parts, &mut body, connection, started).await;
        self.metrics.record_duration(self.monotonic().saturating_sub(started));
        match outcome {
            Ok(Outcome::Accepted(accepted, entry)) => {
                let response = self.acknowledge(&accepted, &entry, connection, started).await;
                self.metrics.record_accepted(accepted.dedup, response.status());
                response
            }
            Ok(Outcome::Answered(response)) => response,
            Err(rejection) => {
                // A client that is waiting for `100 Continue` has no body in transit to discard.
                if !expects_continue {
                    discard_rest(body);
                }
                self.metrics.record_rejection(rejection);
                self.rejections.record(rejection, &parts, &self.routes, self.env.now());
                response::rejected(rejection, &*self.env.entropy)
            }
        }
    }

    /// Responds to a browser's request for a link. It is no webhook, but shutdown waits for it too.
    async fn serve_link(
        &self,
        mut page: LinkPage<'_>,
        mut body: Body,
        connection: &Connection,
    ) -> Response<Full<Bytes>> {
        let _unfinished = self.unfinished.token();
        // The body's memory stays reserved until the page has been served.
        let _upload;
        if page.has_body() {
            let deadline = env::deadline(self.options.deadline);
            (page.body, _upload) =
                match self.receive(&mut body, LinkPage::BODY_BYTES_MAX, None, connection, deadline).await {
                    Ok(received) => received,
                    Err(rejection) => {
                        discard_rest(body);
                        return response::rejected(rejection, &*self.env.entropy);
                    }
                };
        }
        discard_rest(body);
        self.apps.credentials().serve_link(page).await.map(Full::new)
    }

    /// Takes a request up to the point at which it is durable, answered or rejected.
    async fn admit(
        &self,
        target: Target,
        parts: &Parts,
        body: &mut Body,
        connection: &Connection,
        started: Duration,
    ) -> Result<Outcome, Rejection> {
        if self.unfinished.is_closed() {
            return Err(Rejection::Stopping);
        }
        let entry = match target {
            Target::Route(entry) => Some(entry),
            Target::Callback(token) => {
                let token = token.ok_or(Rejection::CallbackUnknown)?;
                return Box::pin(self.admit_callback(token, parts, body, connection, started)).await;
            }
            Target::Unknown => None,
        };
        if let Some(entry) = &entry {
            if entry.tenant.as_ref().is_some_and(|tenant| self.options.tenants.is_disabled(tenant)) {
                return Err(Rejection::TenantDisabled);
            }
            if let Some(kind) = &entry.route.handshake
                && let Some(challenge) = handshake::parse_challenge(kind, &parts.method, &parts.uri)
            {
                let reply = handshake::reply(kind, challenge, &parts.uri, &self.handshake_secrets(entry)?)?;
                return Ok(self.answer_handshake(reply));
            }
        }
        if parts.method != Method::POST {
            return Err(Rejection::Method);
        }
        let entry = entry.ok_or(Rejection::NoRoute)?;

        let deadline = env::deadline(self.options.deadline);
        let issuer_key = self.issuer_key(&entry, parts, connection, deadline).await?;
        let (bytes, upload) =
            self.receive(body, self.options.body_bytes_max, entry.tenant.as_ref(), connection, deadline).await?;
        let body_bytes = bytes.len();
        let received = self.monotonic();

        if let Some(kind) = &entry.route.handshake
            && let Some(offer) = handshake::parse_offer(kind, &parts.headers, &bytes)?
        {
            return Box::pin(self.answer_offer(offer, &entry, deadline)).await;
        }
        // A provider sends its probe while the webhook is being created, when the route may have no secret yet.
        if handshake::is_probe(entry.route.handshake.as_ref(), &bytes) {
            return Ok(self.answer_handshake(HandshakeReply::Text(String::new())));
        }
        let Verifier { secrets, owner } = self.verifier(&entry)?;
        let submission = Submission {
            secrets,
            issuer_key,
            uri: self.signed_uri(&entry, &parts.uri)?,
            query: parts.uri.query().unwrap_or_default().to_owned(),
            entry: entry.clone(),
            headers: resolve_aliases(&entry.route, parts.headers.clone()),
            body: bytes,
            time: self.env.time(),
            entropy: self.id_entropy(),
        };
        let (webhook, token) = match self.validate(submission, upload, deadline).await? {
            ValidatedRequest::Handshake(reply) => return Ok(self.answer_handshake(reply)),
            ValidatedRequest::Webhook(webhook) => (webhook, None),
            ValidatedRequest::SingleUse(webhook, token) => (webhook, Some(token)),
            ValidatedRequest::Accounts(accounts, signed) => {
                connection.authenticate_shared();
                let request = distribute::AppRequest { parts, entry, started, received, deadline };
                return Box::pin(self.distribute(request, accounts, signed)).await;
            }
        };
        // Authenticated connections are ranked separately for eviction, so strangers cannot displace them all.
        connection.authenticate(&webhook.tenant);
        let span = self.start_span(parts, &webhook, started, received);
        let accepted = self.accept(Webhook { owner, ..webhook }, token, body_bytes, span, deadline).await?;
        Ok(Outcome::Accepted(accepted, entry))
    }

    /// Answers a handshake that brings a secret, without trusting that.
    async fn answer_offer(&self, offer: Offer, entry: &RouteEntry, deadline: Instant) -> Result<Outcome, Rejection> {
        match offer {
            Offer::ToConfirm(secret) => {
                self.apps.record_offer(entry, secret);
                Ok(self.answer_handshake(HandshakeReply::Text(String::new())))
            }
            Offer::DuringRegistration(reply) => {
                let registered = entry.tenant.as_ref().zip(entry.route.registered_secret());
                let (tenant, name) = registered.ok_or(Rejection::HandshakeUnexpected)?;
                let lookup = self.apps.tenants.expects_handshake(tenant, name, entry.connection.as_ref());
                match timeout_at(deadline, lookup).await.map_err(|_| Rejection::StoreBusy)? {
                    Ok(true) => Ok(self.answer_handshake(reply)),
                    Ok(false) => Err(Rejection::HandshakeUnexpected),
                    Err(error) => Err(self.store_rejection(&error)),
                }
            }
        }
    }

    fn answer_handshake(&self, reply: HandshakeReply) -> Outcome {
        self.metrics.handshakes.increment(1);
        Outcome::Answered(response::handshake(reply))
    }

    /// Stores a verified request under a permit.
    async fn accept(
        &self,
        webhook: Webhook,
        token: Option<TokenUse>,
        body_bytes: usize,
        span: Operation,
        deadline: Instant,
    ) -> Result<Accepted, Rejection> {
        let bytes = self.permit_bytes(body_bytes, webhook.events.len());
        let permit =
            self.budget.admit(&webhook.tenant, bytes).inspect_err(|rejection| span.fail(rejection.reason()))?;
        if let Some(token) = token {
            let spent = Box::pin(self.spend(token, &webhook.tenant, deadline)).await;
            spent.inspect_err(|rejection| span.fail(rejection.reason()))?;
        }
        self.store_webhook(webhook, permit, span, deadline).await
    }

    /// Ties a one-time token to its body, unless it has another. The provider can still retry that body.
    async fn spend(&self, token: TokenUse, tenant: &TenantName, deadline: Instant) -> Result<(), Rejection> {
        // The row belongs to no tenant, so the store would not refuse it.
        if self.options.tenants.level(tenant) >= QuotaLevel::Reached {
            return Err(Rejection::QuotaExceeded);
        }
        // In this order, of several requests with one signature, the same one gets both.
        for digest in [token.message, token.token] {
            if !self.claim(digest, token.body, deadline).await? {
                return Err(Rejection::SignatureReused);
            }
        }
        Ok(())
    }

    /// Records that a signed message is used for `subject`. Returns `false` if it has been used for another.
    async fn claim(&self, signed: SignedDigest, subject: [u8; 32], deadline: Instant) -> Result<bool, Rejection> {
        let claim = async {
            let _slot = self.claiming.acquire().await;
            self.store.signatures().claim(signed, subject, self.env.now()).await
        };
        let result = timeout_at(deadline, claim).await.map_err(|_| Rejection::StoreBusy)?;
        result.map_err(|error| self.store_rejection(&error))
    }

    /// Returns what a request counts as in the budget. That is no more than the largest body, for which there is room.
    fn permit_bytes(&self, body_bytes: usize, events: usize) -> usize {
        (body_bytes + pages::waiting_bytes(events)).min(self.options.body_bytes_max)
    }

    /// Stores a webhook that already has a permit, and records the result in its span.
    async fn store_webhook(
        &self,
        webhook: Webhook,
        permit: impl Borrow<RequestPermit> + Send + 'static,
        mut span: Operation,
        deadline: Instant,
    ) -> Result<Accepted, Rejection> {
        span.begin_stage("store");
        let result = self.enqueue(Webhook { trace: span.context(), ..webhook }, permit, deadline).await;
        conclude_span(&span, &result);
        result
    }

    /// Returns the response that the route of a durable webhook declares: the IDs under which it was stored, a
    /// constant, or whatever its flow responds in time.
    async fn acknowledge(
        &self,
        accepted: &Accepted,
        entry: &RouteEntry,
        connection: &Connection,
        started: Duration,
    ) -> Response<Full<Bytes>> {
        match &entry.route.response {
            AckResponse::Receipt => response::accepted(accepted),
            AckResponse::Constant(constant) => response::chosen(constant),
            AckResponse::Flow { deadline, fallback } => {
                // The caller's own timeout has been running since it sent the request.
                let deadline = env::deadline((started + *deadline).saturating_sub(self.monotonic()));
                let answer = Box::pin(self.wait_for_flow(accepted, entry.tenant.as_ref(), connection, deadline)).await;
                match answer {
                    Ok(_) => self.metrics.answer_duration.record(self.monotonic().saturating_sub(started)),
                    Err(reason) => self.metrics.record_fallback(reason),
                }
                response::chosen(answer.as_ref().unwrap_or(fallback))
            }
        }
    }

    /// Waits for the response of the webhook's flow, until the deadline, an eviction or the end of the shutdown grace.
    async fn wait_for_flow(
        &self,
        accepted: &Accepted,
        tenant: Option<&TenantName>,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<StepResponse, Fallback> {
        tokio::select! {
            biased;
            answer = timeout_at(deadline, self.answers.wait(tenant, accepted)) => answer.map_err(|_| Fallback::Deadline)?,
            () = connection.evicted() => Err(Fallback::Evicted),
            () = self.grace_ended.cancelled() => Err(Fallback::Stopping),
        }
    }

    /// Opens the span of a verified request. Other requests get none, so that strangers cannot flood the collector.
    fn start_span(&self, parts: &Parts, webhook: &Webhook, started: Duration, received: Duration) -> Operation {
        let span = tracing::debug_span!(
            parent: None,
            "intake",
            otel.kind = "server",
            forebay.tenant = %webhook.tenant,
            forebay.pack = %webhook.pack,
            forebay.route = %webhook.route,
            forebay.receive_ms = trace::millis(received.saturating_sub(started)),
            forebay.verify_ms = trace::millis(self.monotonic().saturating_sub(received)),
            forebay.outcome = Empty,
            forebay.receipt.id = Empty,
            forebay.events = Empty,
        );
        Operation::entry(span, trace::extract(&parts.headers))
    }

    /// Reads the whole body, failing at the deadline, on eviction or when the shutdown grace period ends.
    async fn receive(
        &self,
        body: &mut Body,
        bytes_max: usize,
        tenant: Option<&TenantName>,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<(Bytes, Upload), Rejection> {
        let eviction = CancellationToken::new();
        let mut upload = self.uploads.begin(tenant.cloned(), eviction.clone());
        let read = timeout_at(deadline, body::collect(body, bytes_max, &mut upload));
        let bytes = tokio::select! {
            // Prefer a completed body over a simultaneous shutdown.
            biased;
            result = read => result.map_err(|_| Rejection::BodyTimeout)?,
            () = eviction.cancelled() => Err(Rejection::UploadsFull),
            () = connection.evicted() => Err(Rejection::ConnectionsFull),
            () = self.grace_ended.cancelled() => Err(Rejection::Stopping),
        }?;
        Ok((bytes, upload))
    }

    /// Validates a request. A costly one first waits for a slot on the blocking pool, and can be evicted until then.
    async fn validate(
        &self,
        submission: Submission,
        upload: Upload,
        deadline: Instant,
    ) -> Result<ValidatedRequest, Rejection> {
        if submission.is_cheap() {
            return submission.validate();
        }
        let slot = tokio::select! {
            slot = timeout_at(deadline, self.budget.wait_for_core(submission.entry.tenant.as_ref())) => {
                slot.map_err(|_| Rejection::TenantFull)?
            }
            () = upload.evicted() => return Err(Rejection::UploadsFull),
        };
        upload.complete()?;
        let task = env::spawn_blocking(move || {
            // The task outlives a dropped request, so it has to own the permits for its memory and its core.
            let _permits = (upload, slot);
            submission.validate()
        });
        // Joining fails only on panic or runtime shutdown. The `503` makes the sender retry.
        task.await.unwrap_or(Err(Rejection::StoreUnavailable))
    }

    /// Stores a webhook in a separate task, so that dropping the request cannot cancel the write.
    async fn enqueue(
        &self,
        mut webhook: Webhook,
        permit: impl Borrow<RequestPermit> + Send + 'static,
        deadline: Instant,
    ) -> Result<Accepted, Rejection> {
        let receipt_id = webhook.receipt_id;
        let first_event = webhook.events[0].id;
        let first_run = webhook.events[0].work_item_id;
        let later = pages::split_off(&mut webhook, &self.env);
        let store = self.store.clone();
        let unfinished = self.unfinished.token();
        let task = env::spawn("intake enqueue", async move {
            let mut results = Vec::with_capacity(1 + later.len());
            for page in std::iter::once(webhook).chain(later) {
                // The store's writer serves its queue in order, so tenants take turns at entering that queue.
                let _queued = RequestPermit::wait_for_writer(permit.borrow(), page.events.len()).await;
                let _span = tracing::trace_span!("webhook", tenant = %page.tenant);
                let result = store.work().enqueue(page).await;
                let is_durable = matches!(result, Ok(EnqueueOutcome::Stored { .. } | EnqueueOutcome::Duplicate { .. }));
                results.push(result);
                if !is_durable {
                    break;
                }
            }
            // The budget and a drain must count this write until the store responds, even if the client has gone.
            drop((permit, unfinished));
            results
        });
        let results = match timeout_at(deadline, task).await {
            Err(_) => return Err(Rejection::CommitTimeout),
            // The task panicked. The panic hook has already reported it.
            Ok(Err(_)) => return Err(Rejection::StoreUnknown),
            Ok(Ok(results)) => results,
        };
        let mut accepted =
            Accepted { receipt_id, events: Vec::new(), duplicates: 0, new_run: None, dedup: DedupStatus::Duplicate };
        for result in results {
            let (events, counts) = match result.map_err(|error| self.store_rejection(&error))? {
                EnqueueOutcome::Stored { events, counts } => {
                    accepted.dedup = DedupStatus::Stored;
                    (events, counts)
                }
                EnqueueOutcome::Duplicate { receipt_id, events, counts } => {
                    // The response names the receipt of the first page.
                    if accepted.events.is_empty() {
                        accepted.receipt_id = receipt_id;
                    }
                    (events, counts)
                }
                EnqueueOutcome::OverQuota => return Err(Rejection::QuotaExceeded),
                // Routes never refuse a reused dedup key, so this is a second request to a callback URL.
                EnqueueOutcome::Conflict => return Err(Rejection::CallbackUsed),
            };
            self.metrics.record_events(&counts);
            accepted.events.extend(events);
            // A variant has the dedup key of an earlier event, but another body. It is kept, but starts no run.
            accepted.duplicates += (counts.duplicates + counts.variants) as usize;
        }
        // For a duplicate, the store returns the ID of the earlier Event, and this request has created no run.
        accepted.new_run = (accepted.events[0] == first_event).then_some(first_run);
        Ok(accepted)
    }

    /// Returns the key that the request's JSON Web Token names, if the route needs one.
    async fn issuer_key(
        &self,
        entry: &RouteEntry,
        parts: &Parts,
        connection: &Connection,
        deadline: Instant,
    ) -> Result<Option<Arc<DecodingKey>>, Rejection> {
        let Verification::Jwt { scheme, .. } = &entry.route.verification else { return Ok(None) };
        let id = jwt::key_id(&parts.headers)?;
        tokio::select! {
            biased;
            key = timeout_at(deadline, self.issuer_keys.find(&scheme.jwks_url, &id)) => {
                key.map_err(|_| Rejection::KeysUnavailable)?.map(Some)
            }
            () = connection.evicted() => Err(Rejection::ConnectionsFull),
            () = self.grace_ended.cancelled() => Err(Rejection::Stopping),
        }
    }

    fn verifier(&self, entry: &RouteEntry) -> Result<Verifier, Rejection> {
        if let Some(tenant) = &entry.tenant
            && let Some(name) = entry.route.registered_secret()
        {
            let verifier = self.apps.tenants.route_verifier(tenant, name, entry.connection.as_ref());
            if let Some(verifier) = verifier.map_err(|error| self.secret_rejection(&error))? {
                return Ok(verifier);
            }
        }
        let secrets = match &entry.route.app {
            Some(app) => self.apps.secrets(&app.name, &entry.route).map_err(|error| self.secret_rejection(&error))?,
            None => self.lookup_secrets(entry, entry.route.verification.secret())?,
        };
        Ok(Verifier { secrets, owner: None })
    }

    /// Returns the handshake's own tokens, or the route's secrets if it signs with those.
    fn handshake_secrets(&self, entry: &RouteEntry) -> Result<Arc<[Secret]>, Rejection> {
        match entry.route.handshake.as_ref().and_then(Handshake::secret) {
            Some(token) => self.lookup_secrets(entry, Some(token)),
            None if entry.route.signing_handshake().is_some() => Ok(self.verifier(entry)?.secrets),
            // A provider may show the route's secret only once the URL has passed its test.
            None => Ok(Arc::default()),
        }
    }

    fn lookup_secrets(&self, entry: &RouteEntry, name: Option<&SecretName>) -> Result<Arc<[Secret]>, Rejection> {
        let Some(name) = name else { return Ok(Arc::default()) };
        let secrets = match &entry.tenant {
            Some(tenant) => self.secrets.get_for_route(tenant, name),
            None => self.secrets.get_shared(name),
        };
        secrets.map_err(|error| self.secret_rejection(&error))
    }

    fn secret_rejection(&self, error: &dyn std::fmt::Display) -> Rejection {
        if self.secret_log.should_log(self.monotonic()) {
            tracing::warn!(%error, "rejecting webhooks: failed to read the route's secret");
        }
        Rejection::SecretInvalid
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

fn conclude_span(operation: &Operation, result: &Result<Accepted, Rejection>) {
    match result {
        Ok(Accepted { receipt_id, events, dedup, .. }) => {
            let span = operation.span();
            span.record("forebay.outcome", <&str>::from(dedup));
            span.record("forebay.receipt.id", display(receipt_id));
            span.record("forebay.events", events.len() as i64);
        }
        Err(rejection) => operation.fail(rejection.reason()),
    }
}

/// Discards the rest of a rejected body in the background, so that the client can go on to read the response.
fn discard_rest(body: Body) {
    if !body.is_end_stream() {
        drop(env::spawn("intake discard", body::discard(body)));
    }
}
