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
//! Each state that exists in memory is a type in this file, and each arrow is a method. An ordinary message takes the
//! same path from Queued, but is never offered to a run. The timer of a sleep also starts there, and its end is offered
//! like a response. That saves a resident run the commits that would wake and claim it.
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
//! | The run is not resident, or has been claimed | [`Answer::record_without_run`] | `executor::residents` |
//! | The pack's executors take no further work | The same | `executor::executors` |
//! | The run gets no slot, or needs a lease to commit | The same | `executor::continuation` |
//! | The run's commit fails or does not apply | The same | `executor::continuation` |
//! | The run does not begin its commit in time | `Offer::withdraw` | [`Offer::is_recorded`] |
//!
//! Dropping a state, as in a panic, is safe. The publisher records a dropped [`Answer`]. For any other state, the
//! dropped [`Claim`] tells the shard, which recovers the attempt if it was admitted. A Queued step that expires or is
//! cancelled never comes here: the store records its error.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::Load;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_platform::env;
use forebay_store::{AttemptOutcome, DirectAttempt, Payload, ShardLease};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument;

use super::batch::{Engine, RoutedClaims};
use super::claim::{Claim, TimeUpperBound};
use super::message::{ClaimKind, ClaimResult, ClaimedMessage};
use super::outcomes::FinishedAttempt;
use super::permits::InFlightPermit;
use super::store_retry::StoreRetry;

/// The longest time from the arrival of a response until the commit that records it begins.
///
/// While a response is offered to its run, the step keeps its permits, and a crash would leave it uncertain.
pub const OFFER_TIME_MAX: Duration = Duration::from_secs(1);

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
    pub(super) fn from_queue(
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
pub(super) struct Ended {
    pub(super) finished: FinishedAttempt,
    /// The run and the number of the step, if it is a request or a sleep.
    pub(super) step: Option<(WorkItemId, u32)>,
    /// What the attempt has shown about the load on its destination.
    pub(super) load: Load,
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
        let (answer, offer) = Answer::new(run, number, outcome, recipient.offer_time);
        (recipient.take)(Answer { permit: Some(permit), ends_sleep: claim.sleep.is_some(), ..answer });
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

/// The receiver of the answers of all runs, which is the host's cache of resident runs.
pub(super) struct Recipient {
    /// Must not block.
    pub(super) take: Box<dyn Fn(Answer) + Send + Sync>,
    /// [`OFFER_TIME_MAX`], except in tests.
    pub(super) offer_time: Duration,
}

/// Decides whether the run or the publisher records an answer. Both share it, and the first to leave `Offered` wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AnswerState {
    /// The run is waiting for a slot, or is executing.
    Offered,
    /// The run has begun its commit, and the publisher waits for the result.
    Committing,
    /// The publisher has stopped waiting, and records the response itself.
    Withdrawn,
}

/// Answered: the run's side of a response that has not been recorded yet.
///
/// The run ends it with [`confirm`](Self::confirm) or [`record_without_run`](Self::record_without_run). As a safety
/// net, dropping it has the effect of the latter.
pub struct Answer {
    /// The run that has started the step.
    pub run: WorkItemId,
    /// Number of the step.
    pub number: u32,
    /// What to record.
    pub outcome: AttemptOutcome,
    /// The permits that the run's next step may take over.
    pub permit: Option<ReusablePermit>,
    /// Whether the step is a sleep, and not a request.
    pub ends_sleep: bool,
    expires_at: Arc<Mutex<Instant>>,
    state: Arc<Mutex<AnswerState>>,
    recorded: oneshot::Sender<()>,
}

impl Answer {
    /// Creates an answer without permits, which is withdrawn after `offer_time`.
    pub fn new(run: WorkItemId, number: u32, outcome: AttemptOutcome, offer_time: Duration) -> (Self, Offer) {
        let expires_at = Arc::new(Mutex::new(env::deadline(offer_time)));
        let state = Arc::new(Mutex::new(AnswerState::Offered));
        let (sender, receiver) = oneshot::channel();
        let offer = Offer { expires_at: Arc::clone(&expires_at), state: Arc::clone(&state), recorded: receiver };
        (Self { run, number, outcome, permit: None, ends_sleep: false, expires_at, state, recorded: sender }, offer)
    }

    /// Returns when the publisher withdraws the answer, unless the run has begun its commit.
    pub fn expires_at(&self) -> Instant {
        *self.expires_at.lock()
    }

    /// Shortens the offer, so that the response is recorded before the run's timer fires. That timer is a
    /// timeout in the flow's code, and `delay` counts from when the request was sent.
    ///
    /// The timer can wake the run on any host, where an unrecorded response would look like a request in flight. Call
    /// this while the answer is being offered, because the publisher reads the expiry only once.
    pub fn precede_timer(&self, delay: Duration) {
        let record = &self.outcome.record;
        let remaining = delay.saturating_sub(record.ended_at.since(record.sent_at()));
        // The other half is left for the commit.
        if remaining / 2 < OFFER_TIME_MAX {
            *self.expires_at.lock() = env::deadline(remaining / 2);
        }
    }

    /// Returns `true` if the publisher has stopped waiting, and records the response itself.
    pub fn is_withdrawn(&self) -> bool {
        *self.state.lock() == AnswerState::Withdrawn
    }

    /// Takes charge of recording the response. Returns `false` if it has been withdrawn.
    pub fn begin_commit(&self) -> bool {
        leave_offered(&self.state, AnswerState::Committing)
    }

    /// Moves to Recorded: tells the publisher that the run's commit has made the outcome durable.
    pub fn confirm(self) {
        // The publisher has stopped if nobody receives this.
        _ = self.recorded.send(());
    }

    /// Returns the response to the publisher, which records it and wakes the run for a claim.
    ///
    /// This is also correct after a commit whose result is unknown, because an outcome is recorded at most once.
    pub fn record_without_run(self) {
        // The publisher sees the channel close without a confirmation.
        drop(self);
    }
}

/// The publisher's side of an [`Answer`].
pub struct Offer {
    expires_at: Arc<Mutex<Instant>>,
    state: Arc<Mutex<AnswerState>>,
    recorded: oneshot::Receiver<()>,
}

impl Offer {
    /// Waits for the run. Returns `true` if it has recorded the response, and `false` if the caller must.
    pub async fn is_recorded(mut self) -> bool {
        let expires_at = *self.expires_at.lock();
        if let Ok(confirmation) = timeout_at(expires_at, &mut self.recorded).await {
            return confirmation.is_ok();
        }
        if self.withdraw() {
            tracing::trace!("a run did not commit its response in time; the publisher records it");
            return false;
        }
        // The run has begun its commit, so only its result can tell.
        self.recorded.await.is_ok()
    }

    /// Takes the response back from the run. Returns `false` if the run has begun its commit.
    fn withdraw(&self) -> bool {
        leave_offered(&self.state, AnswerState::Withdrawn)
    }
}

/// Makes the one transition out of [`AnswerState::Offered`]. Returns `false` if the other side has made it first.
fn leave_offered(state: &Mutex<AnswerState>, next: AnswerState) -> bool {
    let mut state = state.lock();
    if *state == AnswerState::Offered {
        *state = next;
    }
    *state == next
}

/// The claim of an answered step, whose permits the run's next step may take over.
///
/// Without that, a lane whose permits all belong to answered steps would look full to their own runs.
#[derive(Clone)]
pub struct ReusablePermit {
    /// The message of the step.
    pub id: MessageId,
    /// Identifies its claim.
    pub kind: ClaimKind,
    /// What its attempt has shown about the load on the destination.
    pub load: Load,
    /// Its share of the host's capacity, unless a next step has taken that or it has been released.
    pub in_flight_permit: Arc<Mutex<Option<InFlightPermit>>>,
}
