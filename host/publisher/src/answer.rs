//! The life of a step's response, from its arrival until it is durable (STP-10).
//!
//! The publisher first offers the response to its resident run, which can record it in one commit with its next step.
//! Exactly one of the two takes charge of recording it:
//!
//! ```text
//!                the run begins its commit                the commit applies
//!   Offered ────────────────────────────────▶ Committing ────────────────────▶ recorded by the run
//!      │                                          │
//!      │ the run drops the answer,                │ the commit does not apply,
//!      │ or `HOLD_MAX` passes                     │ or its result is unknown
//!      ▼                                          ▼
//!   Withdrawn ───────────────────────────────▶ recorded by the publisher, and the run is claimed
//! ```
//!
//! While the answer is offered, its run waits for a slot and executes (see `executor::continuation`). The step keeps its
//! permits all that time, and a crash would leave it uncertain. [`HOLD_MAX`] bounds both.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::Load;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_platform::env;
use forebay_store::AttemptOutcome;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::message::{ClaimKind, ClaimedMessage};
use super::outcomes::FinishedAttempt;
use super::permits::InFlightPermit;

/// The longest time from the arrival of a response until the commit that records it begins.
pub const HOLD_MAX: Duration = Duration::from_secs(1);

/// Where the answers of all runs go.
pub(super) struct Recipient {
    /// Must not block.
    pub(super) take: Box<dyn Fn(Answer) + Send + Sync>,
    /// [`HOLD_MAX`], except in tests.
    pub(super) hold: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Offered,
    Committing,
    Withdrawn,
}

/// The run's side of a response that has not been recorded yet. If this is dropped, the publisher records it.
pub struct Answer {
    /// The run that has started the step.
    pub run: WorkItemId,
    /// Number of the step.
    pub number: u32,
    /// What to record.
    pub outcome: AttemptOutcome,
    /// The permits that the run's next step may take over.
    pub permit: Option<ReusablePermit>,
    expires_at: Arc<Mutex<Instant>>,
    state: Arc<Mutex<State>>,
    recorded: oneshot::Sender<()>,
}

/// The publisher's side of an [`Answer`].
pub struct Offer {
    expires_at: Arc<Mutex<Instant>>,
    state: Arc<Mutex<State>>,
    recorded: oneshot::Receiver<()>,
}

/// The claim of an answered step, whose permits the run's next step may take over.
#[derive(Clone)]
pub struct ReusablePermit {
    /// The message of the step.
    pub id: MessageId,
    /// Identifies its claim.
    pub kind: ClaimKind,
    /// What its attempt has shown.
    pub load: Load,
    /// Its share of the host's capacity, unless a next step has taken that or it has been released.
    pub in_flight_permit: Arc<Mutex<Option<InFlightPermit>>>,
}

impl Answer {
    /// Creates an answer without permits, which is withdrawn after `hold`.
    pub fn new(run: WorkItemId, number: u32, outcome: AttemptOutcome, hold: Duration) -> (Self, Offer) {
        let expires_at = Arc::new(Mutex::new(env::deadline(hold)));
        let state = Arc::new(Mutex::new(State::Offered));
        let (sender, receiver) = oneshot::channel();
        let offer = Offer { expires_at: Arc::clone(&expires_at), state: Arc::clone(&state), recorded: receiver };
        (Self { run, number, outcome, permit: None, expires_at, state, recorded: sender }, offer)
    }

    /// Returns when the publisher withdraws the answer, unless the run has begun its commit.
    pub fn expires_at(&self) -> Instant {
        *self.expires_at.lock()
    }

    /// Has the response recorded before a timer of `delay` can run out (SLP-2). Call this as the answer is offered.
    ///
    /// The timer wakes the run on any host, to which a response that is not recorded looks like a request in flight.
    pub fn precede_timer(&self, delay: Duration) {
        let record = &self.outcome.record;
        let remaining = delay.saturating_sub(record.ended_at.since(record.sent_at()));
        // The other half is left for the commit.
        if remaining / 2 < HOLD_MAX {
            *self.expires_at.lock() = env::deadline(remaining / 2);
        }
    }

    /// Returns `true` if the publisher has stopped waiting, and records the response itself.
    pub fn is_withdrawn(&self) -> bool {
        *self.state.lock() == State::Withdrawn
    }

    /// Takes charge of recording the response. Returns `false` if it has been withdrawn.
    pub fn begin_commit(&self) -> bool {
        leave_offered(&self.state, State::Committing)
    }

    /// Tells the publisher that the outcome is durable.
    pub fn confirm(self) {
        // The publisher has stopped if nobody receives this.
        _ = self.recorded.send(());
    }
}

impl Offer {
    /// Waits for the run. Returns `true` if it has recorded the response, and `false` if the caller must.
    pub async fn is_recorded(mut self) -> bool {
        let expires_at = *self.expires_at.lock();
        match timeout_at(expires_at, &mut self.recorded).await {
            Ok(recorded) => recorded.is_ok(),
            Err(_) if leave_offered(&self.state, State::Withdrawn) => {
                tracing::trace!("a run did not commit its response in time; the publisher records it");
                false
            }
            Err(_) => self.recorded.await.is_ok(),
        }
    }
}

/// Makes the one transition out of [`State::Offered`]. Returns `false` if the other side has made it first.
fn leave_offered(state: &Mutex<State>, next: State) -> bool {
    let mut state = state.lock();
    if *state == State::Offered {
        *state = next;
    }
    *state == next
}

/// Offers the response in `finished` to the step's run. Returns `true` if the run has recorded it.
pub(super) async fn offer(
    recipient: &Recipient,
    run: WorkItemId,
    number: u32,
    load: Load,
    finished: &mut FinishedAttempt,
) -> bool {
    let FinishedAttempt { claim, lease, record, may_be_recorded, .. } = finished;
    let outcome = AttemptOutcome { lease: *lease, direct: claim.message.direct(), record: record.clone() };
    let in_flight_permit = Arc::new(Mutex::new(claim.permit.take()));
    let ClaimedMessage { id, kind, .. } = claim.message;
    let permit = ReusablePermit { id, kind, load, in_flight_permit: Arc::clone(&in_flight_permit) };
    let (answer, offer) = Answer::new(run, number, outcome, recipient.hold);
    (recipient.take)(Answer { permit: Some(permit), ..answer });
    let is_recorded = offer.is_recorded().await;
    claim.permit = in_flight_permit.lock().take();
    // A run also drops its answer after an unconfirmed commit, which may have applied.
    *may_be_recorded = true;
    is_recorded
}
