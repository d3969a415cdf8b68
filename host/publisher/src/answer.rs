//! Hands the response to a step to its run, which records it together with its next step (STP-10).

use std::sync::Arc;

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_store::AttemptOutcome;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::message::ClaimKind;
use super::outcomes::FinishedAttempt;
use super::permits::InFlightPermit;

/// Takes the answers of all runs. It must not block.
pub(super) type Recipient = Box<dyn Fn(Answer) + Send + Sync>;

/// The response to a step, which has not been recorded yet. If this is dropped, the publisher records it.
pub struct Answer {
    /// The run that has started the step.
    pub run: WorkItemId,
    /// Number of the step.
    pub number: u32,
    /// What to record.
    pub outcome: AttemptOutcome,
    /// The permits that the run's next step may take over.
    pub place: Option<Place>,
    recorded: oneshot::Sender<()>,
}

/// The claim of an answered step, whose permits the run's next step may take over.
#[derive(Clone)]
pub struct Place {
    /// The message of the step.
    pub id: MessageId,
    /// Identifies its claim.
    pub kind: ClaimKind,
    /// Its share of the host's capacity, unless a next step has taken that or it has been released.
    pub in_flight_permit: Arc<Mutex<Option<InFlightPermit>>>,
}

impl Answer {
    /// Creates an answer without permits, and the channel that [`Self::confirm`] signals.
    pub fn new(run: WorkItemId, number: u32, outcome: AttemptOutcome) -> (Self, oneshot::Receiver<()>) {
        let (recorded, receiver) = oneshot::channel();
        (Self { run, number, outcome, place: None, recorded }, receiver)
    }

    /// Tells the publisher that the outcome is durable.
    pub fn confirm(self) {
        // The publisher has stopped if nobody receives this.
        _ = self.recorded.send(());
    }
}

/// Offers the response in `finished` to the step's run. Returns `true` if the run has recorded it.
pub(super) async fn offer(recipient: &Recipient, run: WorkItemId, number: u32, finished: &mut FinishedAttempt) -> bool {
    let FinishedAttempt { claim, lease, record, may_be_recorded, .. } = finished;
    let outcome = AttemptOutcome { lease: *lease, direct: claim.message.direct(), record: record.clone() };
    let permit = Arc::new(Mutex::new(claim.permit.take()));
    let place = Place { id: claim.message.id, kind: claim.message.kind, in_flight_permit: Arc::clone(&permit) };
    let (answer, recorded) = Answer::new(run, number, outcome);
    recipient(Answer { place: Some(place), ..answer });
    let is_recorded = recorded.await.is_ok();
    claim.permit = permit.lock().take();
    *may_be_recorded = true;
    is_recorded
}
