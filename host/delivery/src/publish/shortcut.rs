//! The publisher's part of the short cut between a step's response and the next step's request (STP-10).
//!
//! It offers a response to the step's run before recording it, and sends the steps whose Publish Admission the run has
//! committed. Claims, attempts and settlements are the ordinary ones.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_platform::env;
use forebay_store::{HeldOutcome, Payload, ResidentRuns, ShardLease, StepClaims};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::Publisher;
use super::claim::{Claim, Settlement, TimeUpperBound, send_settlement};
use super::message::{ClaimResult, ClaimedMessage};
use super::outcomes::FinishedAttempt;
use super::permits::InFlightPermit;
use super::send_deadline::SendDeadline;

/// The responses that resident runs are continuing with.
#[derive(Default)]
pub(super) struct Offers {
    runs: OnceLock<Arc<dyn ResidentRuns>>,
    open: Mutex<HashMap<MessageId, Offer>>,
}

/// What a step's successor needs in order to take its place.
struct Offer {
    generation: u32,
    seq: u64,
    permit: Option<InFlightPermit>,
}

/// Returns an offer's permit to its claim when dropped, unless a successor has taken its place.
struct OpenOffer<'a> {
    offers: &'a Offers,
    claim: &'a mut Claim,
}

impl Drop for OpenOffer<'_> {
    fn drop(&mut self) {
        let offer = self.offers.open.lock().remove(&self.claim.message.id);
        self.claim.permit = offer.and_then(|offer| offer.permit);
    }
}

impl Offers {
    /// Offers the response to a step to its run. Returns `true` if the run has recorded it.
    pub(super) async fn offer(&self, work_item: WorkItemId, number: u32, finished: &mut FinishedAttempt) -> bool {
        let Some(runs) = self.runs.get() else { return false };
        let FinishedAttempt { claim, lease, record, may_be_recorded, .. } = finished;
        let ClaimedMessage { id, generation, seq, .. } = claim.message;
        self.open.lock().insert(id, Offer { generation, seq, permit: claim.permit.take() });
        let _open = OpenOffer { offers: self, claim };
        let (recorded, is_recorded) = oneshot::channel();
        *may_be_recorded = true;
        runs.offer(HeldOutcome { work_item, number, lease: *lease, record: record.clone(), recorded });
        is_recorded.await.is_ok()
    }
}

/// The claims that one shard has made for a run's new steps. Dropping them releases them.
pub(crate) struct ClaimedSteps {
    publisher: Publisher,
    lease: ShardLease,
    latest: TimeUpperBound,
    claims: Vec<Claim>,
}

/// Steps that wait for the commit that admits them. Dropping them settles them as [`ClaimResult::Unsent`].
pub(crate) struct DirectSteps {
    publisher: Publisher,
    steps: Vec<DirectStep>,
}

struct DirectStep {
    lease: ShardLease,
    latest: TimeUpperBound,
    claim: Claim,
    payload: Payload,
}

impl Publisher {
    /// Makes the publisher offer each response to a step to `runs` before recording it. Only the first call counts.
    pub fn set_resident_runs(&self, runs: Arc<dyn ResidentRuns>) {
        _ = self.engine.offers.runs.set(runs);
    }

    /// Returns the generation and `seq` of a step's claim, if its response is on offer. Such an attempt was healthy.
    pub(crate) fn offered_claim(&self, id: MessageId) -> Option<(u32, u64)> {
        self.engine.offers.open.lock().get(&id).map(|offer| (offer.generation, offer.seq))
    }

    /// Releases the in-flight permit of a step whose response is on offer, in favor of its successor.
    pub(crate) fn release_offered(&self, id: MessageId) {
        let permit = self.engine.offers.open.lock().get_mut(&id).and_then(|offer| offer.permit.take());
        drop(permit);
    }

    /// Like [`Publisher::publish`], for steps that are not stored yet, and whose run records their admission.
    pub(crate) fn hold_steps(
        &self,
        lease: ShardLease,
        send_deadline: &SendDeadline,
        steps: Vec<(ClaimedMessage, InFlightPermit)>,
        latest: TimeUpperBound,
        settlements: &mpsc::Sender<Settlement>,
    ) -> ClaimedSteps {
        let now = self.engine.env.clock.monotonic();
        let hold = |(message, permit): (ClaimedMessage, InFlightPermit)| {
            let Some(route) = self.engine.routes.get(&message.destination) else {
                send_settlement(settlements, &message, ClaimResult::Recalled, Some(permit));
                return None;
            };
            let send_deadline = send_deadline.clone();
            let drain_token = self.unsettled.token();
            let mut claim = Claim::new((message, permit), route, send_deadline, now, settlements.clone(), drain_token);
            claim.settle_on_drop(ClaimResult::Recalled);
            Some(claim)
        };
        ClaimedSteps { publisher: self.clone(), lease, latest, claims: steps.into_iter().filter_map(hold).collect() }
    }
}

impl DirectSteps {
    /// Obtains the credential and rate limit capacity for each claim. Returns `None` if none of them can be sent.
    pub(crate) fn prepare(shards: Vec<ClaimedSteps>, payload_of: impl Fn(MessageId) -> Payload) -> Option<Self> {
        let mut owner = None;
        let mut steps = Vec::new();
        for ClaimedSteps { publisher, lease, latest, claims } in shards {
            // While a tenant is connecting, its steps take the ordinary path, which tells them apart.
            let (granted, _postponed) = publisher.engine.refresh_routes(claims, |_| None);
            for mut claim in granted {
                let payload = payload_of(claim.message.id);
                claim.settle_on_drop(ClaimResult::Unsent);
                steps.push(DirectStep { lease, latest, claim, payload });
            }
            owner = Some(publisher);
        }
        owner.filter(|_| !steps.is_empty()).map(|publisher| Self { publisher, steps })
    }
}

impl StepClaims for DirectSteps {
    fn admissions(&self) -> Vec<(MessageId, ShardLease)> {
        self.steps.iter().map(|step| (step.claim.message.id, step.lease)).collect()
    }

    fn send(self: Box<Self>, admitted: &[MessageId]) {
        let Publisher { engine, runtime, .. } = &self.publisher;
        let now = engine.env.clock.monotonic();
        for DirectStep { lease, latest, mut claim, payload } in self.steps {
            if !admitted.contains(&claim.message.id) {
                claim.settle(ClaimResult::Recalled);
                continue;
            }
            claim.settle_on_drop(ClaimResult::Unrecorded);
            engine.direct_steps.increment(1);
            engine.admission_wait.record(now.saturating_sub(claim.claimed_at).as_secs_f64());
            env::spawn_on(
                runtime,
                "publish attempt",
                Arc::clone(engine).attempt(lease, claim, 1, Some(payload), latest),
            );
        }
    }
}
