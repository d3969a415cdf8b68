//! Publishes the messages that shards have claimed: commits their Publish Admission while their payloads load, and then
//! makes one attempt for each.
//!
//! `Publisher::publish` starts this work, and `step_path` sends a run's direct steps through the same
//! [`Engine::attempt`].
//!
//! `latest` is an upper bound on the current time.
//!
//! ```text
//!  claimed ──> queued ──admit──> admitted ──payload──> attempt ──> outcome queue ──> settled
//!     │          │  │ (stale, fenced)                                                   ^
//!     │          │  └───────────────────────────────────────────────────────────────────┤
//!     └──────────┴─(unknown destination, recalled, possibly expired, store busy)────────┘
//! ```
//!
//! A claim holds its permit from the start, including the connection to a SQL destination. A message in `publishing`
//! can no longer be cancelled, so it should never wait for capacity in that state.
//!
//! Expiry: publishing requires `latest < expire_at`, which is rechecked before admission. A message that fails the
//! check is returned unchanged. Only its shard can expire it, because that needs the lower bound on the current time.
//! After admission, expiry is checked together with the heartbeat.
//!
//! Ownership: the store refuses (*fences*) the admission if another host has acquired the shard. After admission, the
//! attempt belongs to this host, even if the shard moves. But if this host's heartbeat expires, others consider it dead
//! and may repeat the attempt. The heartbeat is therefore checked after loading payloads and immediately before writing
//! the request (see `send_deadline`). An attempt stopped by these checks was definitely not sent, which is recorded as
//! its outcome.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use forebay_core::lanes::{DeliveryError, Load};
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::idempotence::Repetition;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::journal::timer_outcome;
use forebay_core::model::message::{MessageEntry, MessageKind, MessageState, Outcome, UncertainPolicy};
use forebay_core::model::step::{StepCall, StepKind};
use forebay_core::model::storage::QuotaLevel;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::{self, Env};
use forebay_platform::rate_limited_log::RateLimitedLog;
use forebay_store::{
    Admission, AdmissionRequest, AttemptOutcome, Backoff, OutcomeRecord, Payload, ShardLease, Store, StoreError,
};
use forebay_tenants::{Postponement, PostponementReason};
use futures_util::future::{join, join_all};
use metrics::{Counter, Histogram};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use super::aborts::{Abort, Aborts};
use super::adapter::CAPABILITY_LOST;
use super::admission::{AdmissionBatch, AdmissionQueue, SizeClass};
use super::answer::{Answer, Recipient, ReusablePermit};
use super::attempt_result::{AttemptReport, AttemptResult, RetryState};
use super::backoffs::BackoffWriter;
use super::claim::{Claim, TimeUpperBound};
use super::message::{ClaimResult, ClaimedMessage};
use super::outcomes::{FinishedAttempt, OutcomeRecorder};
use super::permits::{ConnectionPermit, InFlightPermit};
use super::routes::Routes;
use super::send_deadline::SendDeadline;
use super::service_log::ServiceLog;
use super::span::AttemptSpan;
use super::store_retry::StoreRetry;
use super::write_guards::WriteGuards;

/// Publisher state shared by all batches.
pub(super) struct Engine {
    pub(super) store: Store,
    pub(super) env: Env,
    pub(super) aborts: Arc<Aborts>,
    pub(super) backoffs: Arc<BackoffWriter>,
    pub(super) outcomes: OutcomeRecorder,
    /// Indexed by [`SizeClass`].
    pub(super) admission_queues: [AdmissionQueue; 2],
    pub(super) admission_wait: Histogram,
    pub(super) lateness: Histogram,
    pub(super) service_gaps: Histogram,
    pub(super) service_log: Arc<ServiceLog>,
    pub(super) routes: Routes,
    pub(super) write_guards: Arc<WriteGuards>,
    /// The writes in flight that are not safe to repeat. Closed once the host is stopping, and starts no further one.
    pub(super) risky_writes: TaskTracker,
    /// Takes the responses of steps straight to the runs that are still in memory.
    pub(super) runs: OnceLock<Recipient>,
    pub(super) runtime: Handle,
    pub(super) direct_steps: Counter,
    pub(super) failure_log: RateLimitedLog,
}

/// The claims of one shard that the store has admitted.
struct AdmittedBatch {
    lease: ShardLease,
    latest: TimeUpperBound,
    claims: Vec<AdmittedClaim>,
}

/// An admitted claim and its attempt number.
struct AdmittedClaim {
    claim: Claim,
    attempt: u32,
}

/// The claims that [`Engine::refresh_routes`] has not settled.
pub(super) struct RoutedClaims {
    /// Those that have access to their destination.
    pub(super) granted: Vec<Claim>,
    /// Those whose tenant is connecting an account, so that its new credential is not for general use yet. They settle
    /// as [`ClaimResult::Postponed`] if dropped.
    pub(super) postponed: Vec<Claim>,
}

impl Engine {
    /// Drains an admission queue for all shards. Returns once it is empty and the attempts have been spawned.
    pub(super) async fn publish(self: Arc<Self>, class: SizeClass) {
        while let Some((mut batches, call_permit)) = self.admission_queues[class as usize].next_batches().await {
            for AdmissionBatch { latest, claims, .. } in &mut batches {
                // These come first, so that a postponed step takes nothing from a rate limit.
                Box::pin(self.postpone_steps_over_quota(claims)).await;
                let refused = self.take_refused(claims).await;
                let screened = self.screen(std::mem::take(claims), *latest).await;
                let RoutedClaims { mut granted, postponed } = self.refresh_routes(screened, |_| None);
                if !postponed.is_empty() {
                    granted.extend(Box::pin(self.connect_steps(postponed)).await);
                }
                granted.extend(refused);
                *claims = self.retain_unexpired(granted, *latest);
            }
            let claims = batches.iter().flat_map(|batch| &batch.claims);
            let ids =
                claims.filter(|claim| claim.route.adapter.needs_payload()).map(|claim| claim.message.id).collect();
            let payloads = self.payloads(ids);
            let engine = &*self;
            let admissions = join_all(batches.into_iter().map(|AdmissionBatch { lease, latest, claims }| async move {
                AdmittedBatch { lease, latest, claims: engine.admit(lease, claims, latest).await }
            }));
            let (admissions, mut payloads) = join(admissions, payloads).await;
            drop(call_permit);
            for AdmittedBatch { lease, latest, claims } in admissions {
                for AdmittedClaim { claim, attempt } in claims {
                    let payload = payloads.remove(&claim.message.id);
                    let admitted = Admitted::from_queue(lease, claim, attempt, payload, latest);
                    env::spawn("publish attempt", admitted.send(Arc::clone(&self)));
                }
            }
        }
    }

    /// Postpones the steps of runs whose tenant is over its storage quota, because each response is stored.
    ///
    /// Ordinary messages are still sent, because only a finished one can be deleted. A claim does not know its run, so
    /// this reads the store if a tenant is far over its quota. If that fails, all claims of such tenants are postponed.
    async fn postpone_steps_over_quota(&self, claims: &mut Vec<Claim>) {
        let tenants = self.store.tenants().directory();
        let suspects = claims.iter().filter(|claim| tenants.level(&claim.message.tenant) >= QuotaLevel::Overrun);
        let ids: Vec<MessageId> = suspects.map(|claim| claim.message.id).collect();
        if ids.is_empty() {
            return;
        }
        let over_quota = match self.store.messages().postponed_by_quota(&ids).await {
            Ok(over_quota) => over_quota,
            Err(error) => {
                tracing::debug!(messages = ids.len(), %error, "failed to look up the runs of messages over a quota");
                ids
            }
        };
        for claim in claims.extract_if(.., |claim| over_quota.contains(&claim.message.id)) {
            claim.settle(ClaimResult::Postponed);
        }
    }

    /// Takes out the claims whose attempts will fail as `account_changed`, so that they take nothing from a rate limit.
    ///
    /// A claim does not know its stamp, so this reads the store if any may be outdated. If that
    /// fails, the attempts still find out.
    async fn take_refused(&self, claims: &mut Vec<Claim>) -> Vec<Claim> {
        let check_of = |claim: &Claim| Some((claim.message.id, claim.route.adapter.early_check(&claim.message)?));
        let checks: HashMap<_, _> = claims.iter().filter_map(check_of).collect();
        if checks.is_empty() {
            return Vec::new();
        }
        let ids = Vec::from_iter(claims.iter().map(|claim| claim.message.id).filter(|id| checks.contains_key(id)));
        let stamps = Box::pin(self.store.messages().stamps(&ids)).await.unwrap_or_default();
        let mut refusals: HashMap<_, _> =
            stamps.iter().filter_map(|(id, stamp)| Some((*id, checks.get(id)?.refusal(stamp)?))).collect();
        let refused = claims
            .extract_if(.., |claim| refusals.remove(&claim.message.id).map(|refusal| claim.access = refusal).is_some());
        refused.collect()
    }

    /// Updates each claim to its destination's current *route* (its adapter and policy), and recalls claims whose
    /// destination was removed. Claims that lack a credential or exceed a rate limit return to their lanes.
    pub(super) fn refresh_routes(
        &self,
        claims: Vec<Claim>,
        run_of: impl Fn(MessageId) -> Option<WorkItemId>,
    ) -> RoutedClaims {
        let mut granted = Vec::with_capacity(claims.len());
        let mut postponed = Vec::new();
        for mut claim in claims {
            let Some(route) = self.routes.get(&claim.message.destination) else {
                claim.settle(ClaimResult::Recalled);
                continue;
            };
            match route.adapter.try_access(&claim.message, run_of(claim.message.id)) {
                Ok(access) => {
                    claim.route = route;
                    claim.access = access;
                    granted.push(claim);
                }
                // Only this message waits, because its lane may also have the steps that complete the connection.
                Err(Postponement { reason: PostponementReason::Connecting, .. }) => {
                    claim.settle_on_drop(ClaimResult::Postponed);
                    postponed.push(claim);
                }
                Err(Postponement { reason, retry_in, .. }) => {
                    if reason.is_problem() {
                        let message = reason.to_string();
                        let at = self.env.now();
                        claim.error = Some(Box::new(DeliveryError { at, status: None, message, is_refusal: false }));
                    }
                    claim.settle(ClaimResult::LanePostponed(retry_in));
                }
            }
        }
        RoutedClaims { granted, postponed }
    }

    /// Returns those of the `postponed` claims that are steps of their tenant's connect flows, with access.
    ///
    /// *Connect flows* check a newly connected account, and only they may use its credential until they have ended. If
    /// their steps waited too, the connection would never complete.
    ///
    /// A claim does not know its run, so this reads the store. If that fails, they all stay postponed.
    async fn connect_steps(&self, mut postponed: Vec<Claim>) -> Vec<Claim> {
        let ids: Vec<MessageId> = postponed.iter().map(|claim| claim.message.id).collect();
        let entries = self.store.messages().entries(&ids).await.unwrap_or_else(|error| {
            tracing::debug!(messages = ids.len(), %error, "failed to look up the runs of postponed messages");
            Vec::new()
        });
        let steps = entries.iter().filter(|entry| entry.step.is_some());
        let runs: HashMap<_, _> = steps.filter_map(|entry| Some((entry.id, entry.work_item_id?))).collect();
        postponed.retain(|claim| runs.contains_key(&claim.message.id));
        self.refresh_routes(postponed, |id| runs.get(&id).copied()).granted
    }

    /// Settles the claims that may have expired and returns the rest.
    fn retain_unexpired(&self, claims: Vec<Claim>, latest: TimeUpperBound) -> Vec<Claim> {
        let now = latest.now(&*self.env.clock);
        let (unexpired, maybe_expired): (Vec<_>, Vec<_>) =
            claims.into_iter().partition(|claim| claim.message.expire_at.is_none_or(|expire_at| now < expire_at));
        for claim in maybe_expired {
            claim.settle(ClaimResult::MaybeExpired);
        }
        unexpired
    }

    /// Performs Publish Admission and settles the claims that are not admitted.
    async fn admit(&self, lease: ShardLease, mut claims: Vec<Claim>, latest: TimeUpperBound) -> Vec<AdmittedClaim> {
        if claims.is_empty() {
            return Vec::new();
        }
        let requests: Vec<AdmissionRequest> = claims
            .iter()
            .map(|claim| AdmissionRequest { id: claim.message.id, generation: claim.message.generation() })
            .collect();
        // From here on an admission may commit, so the shard has to resolve a dropped claim against the store.
        for claim in &mut claims {
            claim.settle_on_drop(ClaimResult::Unrecorded);
        }
        let admissions = match self.request_admission(lease, &requests, latest).await {
            Ok(admissions) => admissions,
            Err(result) => {
                for claim in claims {
                    claim.settle(result);
                }
                return Vec::new();
            }
        };
        assert_eq!(admissions.len(), claims.len(), "expected one result per admission request");
        let mut admitted = Vec::with_capacity(claims.len());
        let now = self.env.clock.monotonic();
        for (mut claim, admission) in claims.into_iter().zip(admissions) {
            if let Admission::Sleep { run, number, .. } = admission {
                claim.sleep = Some((run, number));
            }
            match admission {
                Admission::Admitted { attempt } | Admission::Sleep { attempt, .. } => {
                    self.record_admission(&claim, now);
                    admitted.push(AdmittedClaim { claim, attempt });
                }
                // The message was cancelled, rescheduled or finished after it was claimed.
                Admission::Stale => claim.settle(ClaimResult::Stale),
                Admission::Fenced => claim.settle(ClaimResult::Fenced),
                Admission::LeaseExpired => claim.settle(ClaimResult::NotAdmitted),
                // The store's clock has been set back, and has not reached the due time that the sender named.
                Admission::NotDue => claim.settle(ClaimResult::Postponed),
            }
        }
        admitted
    }

    /// Updates the metrics for an admission.
    ///
    /// Lateness is measured here and not at the claim, because a postponed message is claimed again and again.
    pub(super) fn record_admission(&self, claim: &Claim, monotonic: Duration) {
        self.lateness.record(claim.message.lateness);
        let wait = monotonic.saturating_sub(claim.claimed_at);
        self.admission_wait.record(wait);
        // The service gap ends here, not at the claim.
        self.service_gaps.record(claim.message.service_gap.total + wait);
        claim.gap.complete();
    }

    /// Requests admission from the store, retrying if a commit is unconfirmed. The error is the result of all claims.
    async fn request_admission(
        &self,
        lease: ShardLease,
        requests: &[AdmissionRequest],
        latest: TimeUpperBound,
    ) -> Result<Vec<Admission>, ClaimResult> {
        let mut retry = StoreRetry::until_closed(&self.store);
        let mut unconfirmed = false;
        loop {
            let now = latest.now(&*self.env.clock);
            let error = match self.store.messages().admit(lease, requests.to_vec(), now).await {
                Ok(admissions) if !unconfirmed => return Ok(admissions),
                Ok(admissions) => match self.reconcile(lease, requests, admissions).await {
                    Ok(admissions) => return Ok(admissions),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            unconfirmed |= matches!(error, StoreError::Unknown(_));
            // Nothing was committed, so the messages can return to their lanes, and the shard backs off.
            if !unconfirmed {
                tracing::debug!(messages = requests.len(), %error, "publish admission failed");
                return Err(ClaimResult::NotAdmitted);
            }
            if !retry.wait(&error).await {
                tracing::warn!(messages = requests.len(), %error, "publish admission could not be confirmed");
                // The admissions may have been committed, so the shard has to recover the messages.
                return Err(ClaimResult::Unrecorded);
            }
        }
    }

    /// Identifies the admissions that an earlier, unconfirmed call committed.
    ///
    /// A message's generation changes when it is rescheduled or sent again, and a shard's epoch when it is acquired. A
    /// message that is now `publishing` in the claimed generation and epoch must therefore have been admitted by that
    /// call, even if the lease has expired or was lost before the retry.
    async fn reconcile(
        &self,
        lease: ShardLease,
        requests: &[AdmissionRequest],
        mut admissions: Vec<Admission>,
    ) -> Result<Vec<Admission>, StoreError> {
        let refused: Vec<MessageId> = requests
            .iter()
            .zip(&admissions)
            .filter(|(_, admission)| !matches!(admission, Admission::Admitted { .. } | Admission::Sleep { .. }))
            .map(|(request, _)| request.id)
            .collect();
        let entries = self.store.messages().witnessed_entries(lease.shard, &refused).await?;
        let entries: HashMap<MessageId, MessageEntry> = entries.into_iter().map(|entry| (entry.id, entry)).collect();
        for (request, admission) in requests.iter().zip(&mut admissions) {
            if let Some(entry) = entries.get(&request.id)
                && entry.state == MessageState::Publishing
                && entry.generation == request.generation
                && entry.admitted_epoch == lease.epoch
            {
                let span = forebay_platform::trace::message_span(request.id, None, None);
                tracing::trace!(parent: &span, "an unconfirmed commit had admitted the message");
                *admission = Admission::Admitted { attempt: entry.attempt };
            }
        }
        Ok(admissions)
    }

    /// Loads payloads. Returns an empty map if the store keeps failing, and the attempts then end without being sent.
    pub(super) async fn payloads(&self, ids: Vec<MessageId>) -> HashMap<MessageId, Payload> {
        if ids.is_empty() {
            return HashMap::new();
        }
        let mut retry = StoreRetry::brief(&self.store);
        loop {
            match self.store.messages().payloads(&ids).await {
                Ok(payloads) => return payloads.into_iter().map(|payload| (payload.id, payload)).collect(),
                Err(error) => {
                    if !retry.wait(&error).await {
                        tracing::warn!(messages = ids.len(), %error, "failed to load payloads");
                        return HashMap::new();
                    }
                }
            }
        }
    }

    /// Makes one attempt, and decides what follows from it. This records nothing of the outcome.
    async fn attempt(&self, admitted: Admitted) -> Ended {
        let Admitted { lease, mut claim, attempt, mut payload, latest } = admitted;
        let started_at = self.env.clock.monotonic();
        let mut span =
            AttemptSpan::start(&claim.message, payload.as_mut(), started_at.saturating_sub(claim.claimed_at));
        let expires = claim.message.expire_at.map(|expire_at| latest.to_monotonic(expire_at));
        let send_deadline = claim.send_deadline.clone().with_expiry(expires);
        let retries = RetryState::before(&claim.message, attempt, payload.as_ref());
        let call = payload.as_ref().and_then(|payload| payload.step.as_ref());
        let step = payload.as_ref().and_then(|payload| Some((payload.work_item_id?, call?.tag.number)));
        let reports_uncertain = payload.as_ref().is_some_and(Payload::reports_uncertain);
        let timeout = claim.route.adapter.timeout(payload.as_ref());
        let profile =
            claim.route.screen.as_ref().zip(payload.as_ref()).map(|(screen, payload)| screen.profile(payload));
        let kind = if step.is_some() { MessageKind::Request } else { MessageKind::Message };

        let connection = claim.permit.as_mut().and_then(InFlightPermit::take_connection);
        let latency = self.service_log.await_response(lease.shard, &claim.message, kind);
        let writing = profile.as_ref().is_some_and(|profile| profile.is_risky).then(|| self.risky_writes.token());
        let report = if writing.is_some() && self.risky_writes.is_closed() {
            // It was screened just before the host began to stop.
            Ok(AttemptResult::Aborted("the host is stopping".to_owned()).into())
        } else {
            self.call_adapter(&claim, attempt, connection, payload, send_deadline).await
        };
        drop(writing);
        latency.complete();
        let abort = report.as_ref().err().copied();
        let mut report = report.unwrap_or_else(|_| Abort::report());
        let mut policy = claim.route.policy;
        // A request that may have arrived is not repeated if its flow has aborted it, or has asked to be told of an
        // uncertain outcome.
        if reports_uncertain || abort.is_some() {
            policy.uncertain = UncertainPolicy::End;
        }
        let elapsed = self.env.clock.monotonic().saturating_sub(started_at);
        claim.route.metrics.record_attempt(kind, &report.result, elapsed);
        let finished_at = latest.now(&*self.env.clock);
        let profile = if abort.is_none() { profile } else { None };
        let lane_delay = self.learn(&mut claim, profile, &report, finished_at - elapsed..finished_at);

        // The lane learns of the result from `claim_result`, and the store from `record`.
        claim.error = report.lane_error(finished_at);
        let after = report.decide(RetryState { elapsed, ..retries }, &policy, finished_at);
        report.step_outcome = report.step_outcome.or(abort.and_then(Abort::outcome));
        let backoff_until = lane_delay.map(|delay| finished_at + delay);
        if let Some(until) = backoff_until {
            self.store_backoff(claim.message.endpoint(), finished_at, until);
        }
        let load = report.load(attempt, elapsed, timeout);
        let claim_result = ClaimResult::Outcome { after, backoff_until, health: report.health(attempt), load };
        let outcome = report.result.outcome();
        let ended_sleep = if outcome == Outcome::HandedOff { claim.sleep } else { None };
        let record = OutcomeRecord {
            id: claim.message.id,
            generation: claim.message.generation(),
            attempt,
            after,
            uncertain: matches!(outcome, Outcome::Unknown),
            refunded: !report.result.consumes_attempt(),
            status: report.result.status(),
            error: report.error(),
            trace: Some(report.trace(elapsed)),
            step_outcome: ended_sleep.map(|_| timer_outcome(StepKind::Sleep)).or(report.step_outcome),
            rejected_with: report.rejected_with,
            ended_at: finished_at,
        };
        if let Some(error) = &record.error
            && abort.is_none()
            && self.failure_log.should_log(started_at + elapsed)
        {
            tracing::warn!(attempt, %error, "delivery attempt failed");
        }
        span.conclude(&outcome, &record);
        let finished = FinishedAttempt {
            claim,
            lease,
            record,
            may_be_recorded: false,
            claim_result,
            finished_at,
            span,
            _response_permit: report.response_permit,
        };
        Ended { finished, step: step.or(ended_sleep), load }
    }

    /// Makes the request, if it may still be sent. Fails if it is a step that was aborted meanwhile.
    async fn call_adapter(
        &self,
        claim: &Claim,
        attempt: u32,
        connection: Option<ConnectionPermit>,
        payload: Option<Payload>,
        send_deadline: SendDeadline,
    ) -> Result<AttemptReport, Abort> {
        let ClaimedMessage { id, tenant, destination, .. } = &claim.message;
        let _sending = tracing::trace_span!("attempt", message_id = %id, attempt, %tenant, %destination);
        // The heartbeat or the message can expire during admission or payload loading. In the latter case a retry would be
        // too late as well, so `after_attempt` expires the message.
        if let Err(reason) = send_deadline.remaining() {
            return Ok(AttemptResult::Aborted(reason.to_string()).into());
        }
        // Only the host itself, under a reserved tenant name, may send to the destination of its notifications. Packs,
        // forwarded webhooks and the send API all pass here, and could otherwise forge one.
        if !tenant.is_reserved() && self.store.messages().notification_destination().as_ref() == Some(destination) {
            let error = format!("destination `{destination}` is reserved for notifications: send this to another");
            return Ok(AttemptResult::invalid(error).into());
        }
        if let Some(payload) = &payload
            && lacks_capability(claim, payload.step.as_ref())
        {
            return Ok(AttemptReport::waiting(CAPABILITY_LOST, payload.failed_attempts));
        }
        let run = payload.as_ref().filter(|payload| payload.step.is_some()).and_then(|payload| payload.work_item_id);
        let repetition =
            claim.route.screen.as_ref().zip(payload.as_ref()).and_then(|(screen, it)| screen.repetition(it));
        let repetition = repetition.unwrap_or(Repetition::Unsafe);
        let request = claim.route.adapter.attempt(&claim.message, &claim.access, connection, payload, &send_deadline);
        let Some(run) = run else { return Ok(request.await) };
        tokio::select! {
            biased;
            report = request => Ok(report),
            abort = self.aborts.wait_for(*id, run, tenant, repetition) => {
                tracing::trace!("an aborted request was dropped in flight");
                Err(abort)
            }
        }
    }

    /// Stores the pause that the destination of `message` has asked for, so that other shards observe it too.
    pub(super) fn store_backoff(&self, endpoint: EndpointName, now: Timestamp, until: Timestamp) {
        if now < until {
            self.backoffs.add(Backoff { endpoint, started_at: now, ends_at: until.min(now + Backoff::REQUESTED_MAX) });
        }
    }
}

/// Admitted: the attempt is durable, so its request may be sent.
pub(super) struct Admitted {
    /// The shard's lease under which the attempt was admitted.
    pub(super) lease: ShardLease,
    pub(super) claim: Claim,
    /// The number of the attempt, from 1.
    pub(super) attempt: u32,
    /// `None` if the adapter needs no payload, or if it could not be loaded.
    pub(super) payload: Option<Payload>,
    pub(super) latest: TimeUpperBound,
}

impl Admitted {
    /// Enters this state from Queued, once the publisher has committed the Publish Admission of a claimed message.
    fn from_queue(
        lease: ShardLease,
        claim: Claim,
        attempt: u32,
        payload: Option<Payload>,
        latest: TimeUpperBound,
    ) -> Self {
        Self { lease, claim, attempt, payload, latest }
    }

    /// Makes the attempt, and has its outcome recorded by the step's run or else by the publisher.
    pub(super) async fn send(self, engine: Arc<Engine>) {
        let span = self.claim.message.log_span(self.payload.as_ref().and_then(|payload| payload.work_item_id));
        let attempt_and_offer = async {
            let ended = engine.attempt(self).await;
            ended.offer_to_run(engine.runs.get()).await
        };
        let unrecorded = attempt_and_offer.instrument(span).await;
        // This is outside the span, because the publisher writes the outcomes of many messages in one batch.
        if let Some(ended) = unrecorded {
            ended.record_by_publisher(&engine).await;
        }
    }
}

/// Ended: the attempt has a response or has failed, and that outcome is only in memory.
struct Ended {
    finished: FinishedAttempt,
    /// The run and the number of the step, if it is a request or a sleep.
    step: Option<(WorkItemId, u32)>,
    /// What the attempt has shown about the load on its destination.
    load: Load,
}

impl Ended {
    /// Offers a step's response to its run as an [`Answer`], and waits until one side has taken charge of it.
    ///
    /// Returns `None` if the run has recorded the response, and `self` if the publisher must record the outcome.
    async fn offer_to_run(mut self, recipient: Option<&Recipient>) -> Option<Self> {
        let Some((run, number)) = self.step else { return Some(self) };
        let Some(recipient) = recipient else { return Some(self) };
        // A failure that has used up the retries is not offered, although it ends the step. The next step could take
        // over its permits, which would report this attempt to the lane as healthy.
        if self.finished.record.response().is_none() && self.finished.claim.sleep.is_none() {
            return Some(self);
        }
        let FinishedAttempt { claim, lease, record, may_be_recorded, .. } = &mut self.finished;
        let outcome = AttemptOutcome { lease: *lease, direct: claim.message.direct(), record: record.clone() };
        let in_flight_permit = Arc::new(Mutex::new(claim.permit.take()));
        let ClaimedMessage { id, kind, .. } = claim.message;
        let permit = ReusablePermit { id, kind, load: self.load, in_flight_permit: Arc::clone(&in_flight_permit) };
        let (mut answer, offer) = Answer::new(run, number, outcome, recipient.offer_time);
        answer.permit = Some(permit);
        answer.ends_sleep = claim.sleep.is_some();
        (recipient.take)(answer);
        let is_recorded = offer.is_recorded().await;
        // The claim gets its permit back, unless the run's next step has taken it over.
        claim.permit = in_flight_permit.lock().take();
        // A run also returns its answer after an unconfirmed commit, which may have applied.
        *may_be_recorded = true;
        if !is_recorded {
            return Some(self);
        }
        self.finished.settle();
        None
    }

    /// Records the outcome in a commit of the publisher's own.
    ///
    /// That commit queues the step again if it is to be retried. Otherwise it ends the step and wakes the run.
    async fn record_by_publisher(self, engine: &Engine) {
        engine.outcomes.record(self.finished).await;
    }
}

/// Returns `true` if a step was stored under a guarantee that its destination no longer gives.
///
/// A write to a database applies exactly once only while that keeps its receipt. If receipts have been turned off
/// since, the step waits instead of risking a duplicate.
fn lacks_capability(claim: &Claim, call: Option<&StepCall>) -> bool {
    call.is_some_and(|call| call.options.receipts.is_some()) && !claim.route.adapter.keeps_receipts()
}
