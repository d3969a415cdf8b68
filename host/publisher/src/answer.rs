//! Offers the response of a step to its run, and decides whether the run or the publisher records it.
//!
//! This is the state Answered of `step_path`.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::Load;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_platform::env;
use forebay_store::AttemptOutcome;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::message::ClaimKind;
use super::permits::InFlightPermit;

/// The longest time from the arrival of a response until the commit that records it begins.
///
/// While a response is offered to its run, the step keeps its permits, and a crash would leave it uncertain.
pub const OFFER_TIME_MAX: Duration = Duration::from_secs(1);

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
