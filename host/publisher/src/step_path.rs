//! The states of a step, from its request to its recorded response, and the transitions between them.
//!
//! A step's outcome goes into the run's journal. Two commits surround each attempt: the *Publish Admission* records
//! that the attempt is about to be sent, and a later one records its outcome. A resident run can combine the outcome of
//! one step and the admission of the next in one commit.
//!
//! A step is sent through a lane, and needs a permit. A shard claims a step by granting its permit, and the claim is
//! *settled* by reporting the result back. An attempt that has an admission but no outcome is later *recovered* as
//! uncertain, because it may have been sent.
//!
//! Each state that exists in memory is a type, and each arrow is a method. This module has the states before the
//! admission, `batch` has [`Admitted`] and `Ended`, and `answer` has the rest. An ordinary message takes the same path
//! from Queued, but is never offered to a run. The timer of a sleep also starts there, and its end is offered like a
//! response. That saves a resident run the commits that would wake and claim it.
//!
//! ```text
//!  Started ───────────────── the lane grants no permit ─────────────────┐
//!     │ ClaimedSteps::into_permits                                      ▼
//!  StepPermit ── give_back, if the commit has only queued the step ─▶ Queued (in SQL) ◀───────┐
//!     │ admit                                                           │                     │
//!     ▼                                                                 │                     │
//!  Admitted ◀──────────────── Admitted::from_queue ─────────────────────┘        a retry is left
//!     │ send                                                                                  │
//!     ▼                                                                                       │
//!  Ended ────────── no response for the flow ─────────────────────▶ Ended::record_by_publisher
//!     │ offer_to_run                                                  ▲    ▲           │
//!     ▼                                                               │    │           │
//!  Answer, offered ── record_without_run, or Offer::withdraw ─────────┘    │           │
//!     │ begin_commit                                                       │           │
//!     ▼                                                                    │           │
//!  Answer, committing ── record_without_run ───────────────────────────────┘           │
//!     │ confirm                                                                        │
//!     ▼                                                                                │
//!  Recorded (in SQL) ◀─────────────────────────────────────────────────────────────────┘
//! ```
//!
//! These are the ways out of the direct path, which is the left column:
//!
//! | Event | Transition | Called by |
//! |---|---|---|
//! | The run's commit has not admitted the step | `StepPermit::give_back` | [`StepPermit::send_if_in`] |
//! | The run's commit stays unconfirmed | [`StepPermit::send_once_confirmed`] | `executor::finish` |
//! | The attempt fails or is aborted | `Ended::record_by_publisher` | [`Admitted::send`] |
//! | The run is not resident, or has been claimed | `Answer::record_without_run` | `executor::residents` |
//! | The pack's executors take no further work | The same | `executor::executors` |
//! | The run gets no slot, or needs a lease to commit | The same | `executor::continuation` |
//! | The run's commit fails or does not apply | The same | `executor::continuation` |
//! | The run does not begin its commit in time | `Offer::withdraw` | `Offer::is_recorded` |
//!
//! Dropping a state, as in a panic, is safe. The publisher records a dropped `Answer`. For any other state, the
//! dropped [`Claim`] tells the shard, which recovers the attempt if it was admitted. A Queued step that expires or is
//! cancelled never comes here: the store records its error.

use std::sync::Arc;

use forebay_core::model::ids::MessageId;
use forebay_platform::env;
use forebay_store::{DirectAttempt, Payload, ShardLease};

use super::batch::{Admitted, Engine, RoutedClaims};
use super::claim::{Claim, TimeUpperBound};
use super::message::ClaimResult;
use super::store_retry::StoreRetry;

/// Started: one shard has claimed these new steps of a run, which are not stored yet. Dropping them releases them.
pub struct ClaimedSteps {
    pub(super) engine: Arc<Engine>,
    pub(super) lease: ShardLease,
    pub(super) latest: TimeUpperBound,
    pub(super) claims: Vec<Claim>,
}

impl ClaimedSteps {
    /// Obtains the credential and the rate limit's capacity for each claim, and releases those that get none.
    ///
    /// The run's commit queues the steps that have no permit.
    pub fn into_permits(self, payload_of: impl Fn(MessageId) -> Payload) -> Vec<StepPermit> {
        let Self { engine, lease, latest, mut claims } = self;
        engine.screen_steps(&mut claims, latest, &payload_of);
        // While a tenant is connecting an account at a provider, only the flows that try the new credential may use it.
        // No step gets a permit here, so they all become messages. `Engine::connect_steps` then lets those of these
        // flows through.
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

/// Started, with the right to be sent as soon as the run has committed the [admission](Self::admission).
///
/// If it is dropped, the shard recovers the step like any other attempt, which makes it uncertain.
pub struct StepPermit {
    engine: Arc<Engine>,
    lease: ShardLease,
    latest: TimeUpperBound,
    claim: Claim,
    payload: Payload,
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

    /// Sends those steps that an unconfirmed commit turns out to have admitted, and gives the other permits back. A
    /// commit is unconfirmed if the database has not said whether it has applied.
    ///
    /// This waits for the database in the background, so that a step which was never sent is not left uncertain.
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
        if admitted.contains(&self.claim.message.id) { self.admit() } else { self.give_back() }
    }

    /// Moves to [`Admitted`], and sends the first attempt in the background.
    fn admit(self) {
        let Self { engine, lease, latest, claim, payload } = self;
        engine.direct_steps.increment(1);
        engine.record_admission(&claim, engine.env.clock.monotonic());
        let admitted = Admitted { lease, claim, attempt: 1, payload: Some(payload), latest };
        env::spawn_on(&engine.runtime, "publish attempt", admitted.send(Arc::clone(&engine)));
    }

    /// Returns the permit to its lane. The commit has either queued the step or not stored it at all.
    fn give_back(self) {
        self.claim.settle(ClaimResult::Recalled);
    }
}
