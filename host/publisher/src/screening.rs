//! Applies a destination's [`Screen`](super::screen::Screen) to claims, and tells it how their attempts have ended.
//!
//! Screening precedes Publish Admission and the rate limits, so a request that is withheld costs no attempt, no commit
//! and no capacity. It has to load the payloads first, which it does only while the screen is active for the tenant.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use forebay_core::lanes::{BlockReason, Withholding, Witness};
use forebay_core::model::ids::MessageId;
use forebay_core::model::step::{RequestOptions, StepCall, StepTag};
use forebay_platform::env;
use forebay_store::{Backoff, Payload};
use http::Method;
use metrics::counter;

use super::attempt_result::{AttemptReport, AttemptResult};
use super::batch::Engine;
use super::claim::Claim;
use super::message::ClaimResult;
use super::screen::{Decision, Profile, Ticket};

/// The timeout of a guard's `HEAD`, which meanwhile has the permits of the write that it stands in for.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The wait of a write that a stopping host leaves to its successor.
const STOPPING: Withholding =
    Withholding { reason: BlockReason::Recovering, min: Duration::from_secs(1), max: Duration::from_secs(5) };

impl Engine {
    /// Returns those of the queued `claims` that may be sent, and settles the others.
    pub(super) async fn screen(self: &Arc<Self>, mut claims: Vec<Claim>) -> Vec<Claim> {
        let suspects = Vec::from_iter(claims.extract_if(.., |claim| self.is_screened(claim)));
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
            match self.decide(&claim, &payload) {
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
    pub(super) fn screen_steps(&self, claims: &mut Vec<Claim>, payload_of: impl Fn(MessageId) -> Payload) {
        claims.retain_mut(|claim| {
            if self.is_screened(claim) {
                let Decision::Send(trial) = self.decide(claim, &payload_of(claim.message.id)) else { return false };
                claim.trial = trial;
            }
            true
        });
    }

    fn is_screened(&self, claim: &Claim) -> bool {
        claim.route.screen.as_ref().is_some_and(|screen| {
            self.risky_writes.is_closed() || screen.is_active(&claim.message.tenant, self.env.clock.monotonic())
        })
    }

    fn decide(&self, claim: &Claim, payload: &Payload) -> Decision {
        let Some(screen) = &claim.route.screen else { return Decision::Send(None) };
        let request = screen.profile(payload);
        if request.is_risky && self.risky_writes.is_closed() {
            return Decision::Withhold(STOPPING);
        }
        screen.decide(&claim.message.tenant, &request, self.env.clock.monotonic())
    }

    /// Sends a `HEAD` with the permits of a withheld write, and under the destination's credential and rate limits.
    async fn check(self: Arc<Self>, claim: Claim, write: Payload, ticket: Ticket, withholding: Withholding) {
        let Some(claim) = self.refresh_routes(vec![claim], |_| None).granted.pop() else { return };
        let Some(screen) = &claim.route.screen else { return claim.settle(ClaimResult::Recalled) };
        ticket.spend();
        claim.gap.stop();
        let origin = screen.profile(&write).origin;
        let payload = Some(check_payload(write, &origin));
        let report =
            claim.route.adapter.attempt(&claim.message, &claim.access, None, payload, &claim.send_deadline).await;
        if let Some(is_up) = is_up(&report.result) {
            screen.observe(&claim.message.tenant, &origin, Witness::Check, is_up);
        }
        let pause = report.lane_delay(&claim.route.policy.retry).map(|delay| delay.min(Backoff::REQUESTED_MAX));
        claim.settle(pause.map_or(ClaimResult::Withheld(withholding), ClaimResult::LanePostponed));
    }

    /// Tells the screen how an attempt that began at `sent_at` has ended. Returns the pause that the destination has
    /// asked for, unless that is only for a part of the lane.
    pub(super) fn learn(
        &self,
        claim: &mut Claim,
        request: Option<Profile>,
        report: &AttemptReport,
        sent_at: Duration,
    ) -> Option<Duration> {
        let trial = claim.trial.take();
        let lane_delay = report.lane_delay(&claim.route.policy.retry);
        let Some((screen, request)) = claim.route.screen.as_ref().zip(request) else { return lane_delay };
        let tenant = &claim.message.tenant;
        let now = self.env.clock.monotonic();
        if let Some((delay, rule)) = lane_delay.zip(report.rule)
            && screen.pause(tenant, &request, rule.index, delay.min(Backoff::REQUESTED_MAX), now)
        {
            return None;
        }
        match (&report.result, is_up(&report.result)) {
            (_, Some(is_up)) if !request.is_risky => {
                screen.observe(tenant, &request.origin, Witness::SafeRequest, is_up)
            }
            (AttemptResult::Unknown { .. }, _) => {
                if let Some(trial) = trial {
                    trial.spend();
                }
                if screen.record_loss(tenant, request.origin, self.hosts.load(Ordering::Relaxed), now) {
                    tracing::warn!("writes keep ending uncertain; withholding further ones until one succeeds");
                }
            }
            (AttemptResult::Accepted(_), Some(true)) => screen.record_success(tenant, &request.origin, sent_at),
            _ => {}
        }
        lane_delay
    }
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
fn check_payload(write: Payload, origin: &str) -> Payload {
    let hosts = write.step.as_ref().map(|call| call.options.hosts.clone()).unwrap_or_default();
    let call = StepCall {
        tag: StepTag::default(),
        method: Method::HEAD,
        path: if origin.is_empty() { String::new() } else { format!("{origin}/") },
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
