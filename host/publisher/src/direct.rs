//! Sends the steps whose Publish Admission their run commits (STP-10).
//!
//! `step_lanes` obtains a [`StepPermit`], and `executor::finish` uses it after the commit. The attempt itself
//! is the same as for a queued message.

use std::sync::Arc;

use forebay_core::model::ids::MessageId;
use forebay_platform::env;
use forebay_store::{DirectAttempt, Payload, ShardLease};

use super::batch::{Engine, RoutedClaims};
use super::claim::{Claim, TimeUpperBound};
use super::message::ClaimResult;
use super::store_retry::StoreRetry;

/// The claims that one shard has made for a run's new steps. Dropping them releases them.
pub struct ClaimedSteps {
    pub(super) engine: Arc<Engine>,
    pub(super) lease: ShardLease,
    pub(super) latest: TimeUpperBound,
    pub(super) claims: Vec<Claim>,
}

/// The right to send one step as soon as its run has committed the [admission](Self::admission).
///
/// If it is dropped, the shard recovers the step like any other attempt, which makes it uncertain.
pub struct StepPermit {
    engine: Arc<Engine>,
    lease: ShardLease,
    latest: TimeUpperBound,
    claim: Claim,
    payload: Payload,
}

impl ClaimedSteps {
    /// Obtains the credential and the rate limit's capacity for each claim, and releases those that get none.
    pub fn into_permits(self, payload_of: impl Fn(MessageId) -> Payload) -> Vec<StepPermit> {
        let Self { engine, lease, latest, claims } = self;
        // While a tenant is connecting, its steps become messages. `Engine::connect_steps` then lets those of
        // its connect flows through.
        let RoutedClaims { granted, postponed: _postponed } = engine.refresh_routes(claims, |_| None);
        let mut permits = Vec::with_capacity(granted.len());
        for mut claim in granted {
            // The run may commit the admission from here on, so a dropped permit makes the shard look for the attempt.
            claim.settle_on_drop(ClaimResult::Unrecorded);
            let payload = payload_of(claim.message.id);
            permits.push(StepPermit { engine: Arc::clone(&engine), lease, latest, claim, payload });
        }
        permits
    }
}

impl StepPermit {
    /// Returns the entry for [`Finish::admissions`](forebay_store::Finish::admissions).
    pub fn admission(&self) -> (MessageId, ShardLease) {
        (self.claim.message.id, self.lease)
    }

    /// Returns the attempt that this permits, and the lease under which it does.
    pub fn attempt(&self) -> (DirectAttempt, ShardLease) {
        (self.claim.message.direct().expect("the claim is that of a step"), self.lease)
    }

    /// Sends those steps that an unconfirmed commit turns out to have admitted, and gives the other permits back.
    ///
    /// This waits for the database in the background, so that a step which was never sent is not left uncertain (TL-16).
    pub fn send_once_confirmed(permits: Vec<Self>) {
        let Some(first) = permits.first() else { return };
        let store = first.engine.store.clone();
        let runtime = first.engine.runtime.clone();
        let attempts: Vec<_> = permits.iter().map(Self::attempt).collect();
        env::spawn_on(&runtime, "unconfirmed steps", async move {
            let mut retry = StoreRetry::until_closed(&store);
            let admitted = loop {
                let error = match store.journals().admitted_attempts(attempts.clone()).await {
                    Ok(admitted) => break admitted,
                    Err(error) => error,
                };
                if !retry.wait(&error).await {
                    return tracing::warn!(%error, "the admission of steps could not be confirmed");
                }
            };
            for permit in permits {
                permit.send_if_in(&admitted);
            }
        });
    }

    /// Sends the step if it is among those that are durably `admitted`, and otherwise gives the permit back.
    pub fn send_if_in(self, admitted: &[MessageId]) {
        let Self { engine, lease, latest, claim, payload } = self;
        if !admitted.contains(&claim.message.id) {
            return claim.settle(ClaimResult::Recalled);
        }
        engine.direct_steps.increment(1);
        engine.record_admission(&claim, engine.env.clock.monotonic());
        let attempt = Arc::clone(&engine).attempt(lease, claim, 1, Some(payload), latest);
        env::spawn_on(&engine.runtime, "publish attempt", attempt);
    }
}
