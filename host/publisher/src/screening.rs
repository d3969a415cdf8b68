//! Withholds those of a lane's requests that must wait while the others go on, and learns from how attempts end.
//!
//! There are two causes. A closed guard (`write_guards`) withholds the writes that an outage would leave uncertain, and
//! a destination's `screen` the requests that are over a rate limit of their own. The circuit can do neither, because a
//! shard's index has no methods and paths.
//!
//! Screening precedes Publish Admission and the rate limits, so a request that is withheld costs no attempt, no commit
//! and no capacity. It has to load the payloads first, which it does only while there is such a cause for the endpoint.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::lanes::{BlockReason, GuardEvent, GuardId, GuardTicket, Passage, Withholding, Witness};
use forebay_core::model::ids::MessageId;
use forebay_core::model::step::{RequestOptions, StepCall, StepTag};
use forebay_core::model::time::Timestamp;
use forebay_platform::env;
use forebay_store::{Backoff, Payload};
use http::Method;
use metrics::counter;

use super::attempt_result::{AttemptReport, AttemptResult};
use super::batch::Engine;
use super::claim::{Claim, TimeUpperBound};
use super::message::ClaimResult;
use super::screen::Profile;
use super::write_guards::Ticket;

/// The timeout of a guard's `HEAD`, which meanwhile has the permits of the write that it stands in for.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The most servers outside the base URL for which one endpoint has guards.
const ORIGINS_MAX: usize = 64;
/// The wait of a write that a stopping host leaves to its successor.
const STOPPING: Withholding =
    Withholding { reason: BlockReason::Recovering, min: Duration::from_secs(1), max: Duration::from_secs(5) };

/// What becomes of a request that is due.
enum Decision {
    /// It is sent, possibly as a guard's trial.
    Send(Option<Ticket>),
    /// It waits, and a `HEAD` is sent in its place.
    Check(Ticket, Withholding),
    /// It waits.
    Withhold(Withholding),
}

impl Engine {
    /// Returns those of the queued `claims` that may be sent, and settles the others.
    pub(super) async fn screen(self: &Arc<Self>, mut claims: Vec<Claim>, latest: TimeUpperBound) -> Vec<Claim> {
        let now = latest.now(&*self.env.clock);
        let suspects = Vec::from_iter(claims.extract_if(.., |claim| self.is_screened(claim, now)));
        if suspects.is_empty() {
            return claims;
        }
        let mut payloads = Box::pin(self.payloads(suspects.iter().map(|claim| claim.message.id).collect())).await;
        for mut claim in suspects {
            // The message has been deleted, or the store is failing. The shard finds out which.
            let Some(payload) = payloads.remove(&claim.message.id) else {
                claim.settle(ClaimResult::Stale);
                continue;
            };
            match self.decide(&claim, &payload, latest.now(&*self.env.clock)) {
                Decision::Send(trial) => {
                    claim.trial = trial;
                    claims.push(claim);
                }
                Decision::Check(ticket, withholding) => {
                    env::spawn("check of an API", Arc::clone(self).check(claim, payload, ticket, withholding));
                }
                Decision::Withhold(withholding) => {
                    let reason =
                        if withholding.reason == BlockReason::Throttled { "rate_limit" } else { "unsafe_write" };
                    counter!("forebay_requests_held_total", "reason" => reason).increment(1);
                    claim.settle(ClaimResult::Withheld(withholding));
                }
            }
        }
        claims
    }

    /// Drops the claims of those new steps that may not be sent. Their run then queues them.
    pub(super) fn screen_steps(
        &self,
        claims: &mut Vec<Claim>,
        latest: TimeUpperBound,
        payload_of: impl Fn(MessageId) -> Payload,
    ) {
        let now = latest.now(&*self.env.clock);
        claims.retain_mut(|claim| {
            let check = claim.route.adapter.early_check(&claim.message);
            if check.is_some_and(|check| check.refusal(&payload_of(claim.message.id).accounts).is_some()) {
                return false;
            }
            if self.is_screened(claim, now) {
                let Decision::Send(trial) = self.decide(claim, &payload_of(claim.message.id), now) else {
                    return false;
                };
                claim.trial = trial;
            }
            true
        });
    }

    fn is_screened(&self, claim: &Claim, now: Timestamp) -> bool {
        let endpoint = &claim.message.endpoint();
        claim.route.screen.as_ref().is_some_and(|screen| {
            screen.has_pauses(endpoint, self.env.clock.monotonic())
                || self.risky_writes.is_closed()
                || self.write_guards.any_is_closed(endpoint, now)
        })
    }

    fn decide(&self, claim: &Claim, payload: &Payload, now: Timestamp) -> Decision {
        let Some(screen) = &claim.route.screen else { return Decision::Send(None) };
        let request = screen.profile(payload);
        if let Some(wait) = screen.remaining_pause(&claim.message.endpoint(), &request, self.env.clock.monotonic()) {
            return Decision::Withhold(Withholding { reason: BlockReason::Throttled, min: wait, max: wait });
        }
        if !request.is_risky {
            return Decision::Send(None);
        }
        if self.risky_writes.is_closed() {
            return Decision::Withhold(STOPPING);
        }
        let (passage, id) = self.write_guards.pass(&guard_id(claim, &request), now);
        match passage {
            Passage::Open => Decision::Send(None),
            Passage::Trial => Decision::Send(Some(self.write_guards.ticket(id, GuardTicket::Trial))),
            Passage::Check(wait) => Decision::Check(self.write_guards.ticket(id, GuardTicket::Check), wait),
            Passage::Ask(_, wait) | Passage::Closed(wait) => Decision::Withhold(wait),
        }
    }

    /// Sends a `HEAD` with the permits of a withheld write, and under the destination's credential and rate limits.
    async fn check(self: Arc<Self>, claim: Claim, write: Payload, ticket: Ticket, withholding: Withholding) {
        let Some(claim) = self.refresh_routes(vec![claim], |_| None).granted.pop() else { return };
        let Some(screen) = &claim.route.screen else { return claim.settle(ClaimResult::Recalled) };
        ticket.spend();
        claim.gap.stop();
        let request = screen.profile(&write);
        let payload = Some(check_payload(write, request.origin.as_deref()));
        let report =
            claim.route.adapter.attempt(&claim.message, &claim.access, None, payload, &claim.send_deadline).await;
        if let Some(is_up) = is_up(&report.result) {
            self.write_guards.observe(&guard_id(&claim, &request), Witness::Check, is_up);
        }
        let pause = report.lane_delay(&claim.route.policy.retry).map(|delay| delay.min(Backoff::REQUESTED_MAX));
        claim.settle(pause.map_or(ClaimResult::Withheld(withholding), ClaimResult::LanePostponed));
    }

    /// Learns from an attempt that has lasted for `period`. Returns the pause that the destination has
    /// asked for, unless that is only for a part of the lane.
    pub(super) fn learn(
        &self,
        claim: &mut Claim,
        request: Option<Profile>,
        report: &AttemptReport,
        period: Range<Timestamp>,
    ) -> Option<Duration> {
        let trial = claim.trial.take();
        let lane_delay = report.lane_delay(&claim.route.policy.retry);
        let Some((screen, request)) = claim.route.screen.as_ref().zip(request) else { return lane_delay };
        let now = self.env.clock.monotonic();
        if let Some((delay, rule)) = lane_delay.zip(report.rule)
            && screen.pause(&claim.message.endpoint(), &request, rule.index, delay.min(Backoff::REQUESTED_MAX), now)
        {
            return None;
        }
        let id = guard_id(claim, &request);
        match (&report.result, is_up(&report.result)) {
            (_, Some(is_up)) if !request.is_risky => self.write_guards.observe(&id, Witness::SafeRequest, is_up),
            (AttemptResult::Unknown { .. }, _) => match trial {
                Some(trial) => self.write_guards.lose_trial(&id, trial, period.end),
                None => {
                    let has_room = request.origin.is_none() || self.write_guards.has_room(&id, ORIGINS_MAX);
                    if has_room && self.write_guards.record(&id, GuardEvent::Lost { sent_at: period.start }, period.end)
                    {
                        tracing::warn!("writes keep ending uncertain; withholding further ones until one succeeds");
                    }
                }
            },
            (AttemptResult::Accepted(_), Some(true)) => {
                let sent_at = trial.is_none().then_some(period.start);
                self.write_guards.record(&id, GuardEvent::Answered { sent_at }, period.end);
            }
            _ => {}
        }
        lane_delay
    }
}

fn guard_id(claim: &Claim, request: &Profile) -> GuardId {
    GuardId { endpoint: claim.message.endpoint(), server: request.server }
}

/// Returns whether a result shows a working server, or `None` if it says nothing about that.
fn is_up(result: &AttemptResult) -> Option<bool> {
    match (result, result.status()) {
        (AttemptResult::Unknown { .. }, _) | (AttemptResult::Failed { .. }, None) => Some(false),
        // A working server may answer `HEAD` with `501 Not Implemented`.
        (_, status) => status.map(|status| status < 500 || status == 501),
    }
}

/// Returns a `HEAD` for the base URL, or for the root of `origin`.
///
/// It has nothing of `write`, because some APIs carry out a call whatever its method, or remember its key.
fn check_payload(write: Payload, origin: Option<&str>) -> Payload {
    let hosts = write.step.as_ref().map(|call| call.options.hosts.clone()).unwrap_or_default();
    let call = StepCall {
        tag: StepTag::default(),
        method: Method::HEAD,
        path: origin.map(|origin| format!("{origin}/")).unwrap_or_default(),
        response_bytes_max: 0,
        blob_bytes_max: 0,
        options: RequestOptions {
            timeout: Some(CHECK_TIMEOUT),
            manual_redirect: true,
            hosts,
            ..RequestOptions::default()
        },
    };
    Payload {
        idempotency_key: "forebay-probe".to_owned(),
        content_type: String::new(),
        headers: Vec::new(),
        body: Bytes::new(),
        step: Some(call),
        trace: None,
        ..write
    }
}
