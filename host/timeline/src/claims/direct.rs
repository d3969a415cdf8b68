//! Direct claims, which let a flow's step be sent at once instead of being queued as a message.
//!
//! Before a run stores its new steps, it asks the shard that has their lanes for permits, and the shard answers with
//! [`Claims::claim_direct`]. Like any other claim, a direct one takes a permit of its lane's limit and one of the
//! host's in-flight limit, but it never enters the shard's index of queued messages. It is made only if its lane could
//! send a message now, and the step would be the next one to be sent if it were queued. A step that gets no claim is
//! stored as an ordinary message. An application's relayed call is claimed in the same way, and fails without a claim.

use std::time::Duration;

use forebay_core::lanes::{AttemptHealth, BlockReason, Demand, Permit};
use forebay_core::model::destination::{Destinations, delivery_policy};
use forebay_core::model::destination_lane::LaneName;
use forebay_core::model::queue::QueueClass;
use forebay_publisher::{ClaimKind, ClaimedMessage, NewStep, ReusablePermit};

use super::{Claim, ClaimState, ClaimTurn, Claims, DirectClaim, NewClaim, PendingClaim};
use crate::keys::{ClaimKey, LaneNumber};

impl ClaimTurn<'_, '_> {
    /// Opens the lane of a step. Returns `None` if the step cannot be attempted directly, whatever the lane's state.
    fn lane_of(&mut self, step: &ClaimedMessage, class: QueueClass, destinations: &Destinations) -> Option<LaneNumber> {
        delivery_policy(destinations, &step.destination)?;
        if self.now.may_have_expired(step.expire_at) {
            return None;
        }
        let mode = destinations.ordering_of(&step.destination);
        // A step has no ordering key. The unordered steps of bulk runs get a separate lane, so that their backlog does
        // not delay other work.
        let ordering = mode.domain(None).for_class(class);
        let name = LaneName::new(step.endpoint(), ordering);
        let lane = self.schedule.open_lane(self.batch, &name, mode, destinations);
        // The destination may have asked another shard for a pause, which a lane that has just been opened does not
        // know yet.
        self.schedule.adopt_backoff(self.batch, lane, self.now.earliest);
        self.batch.mark_dirty(lane);
        Some(lane)
    }

    /// Returns `true` if a queued message is ahead of a step with this head start, or waits for a probe of the circuit.
    /// While the circuit breaker allows only a few trial requests, those go to the messages that are already waiting.
    ///
    /// So that older runs go first, a step ranks as if it had already been due for `head_start`.
    fn is_behind_queue(&self, lane: LaneNumber, head_start: Duration) -> bool {
        self.batch.lane(lane).has_rank_up_to(self.now.latest - head_start) || self.schedule.is_circuit_contended(lane)
    }

    /// Returns `true` if the next permit is for a message in the lane's *sibling*. A tenant can have two unordered
    /// lanes to one destination, one of them for bulk runs. These siblings share their limits, and the one with fewer
    /// requests in flight goes first, provided that it has a due message and waits for nothing but a permit.
    fn is_behind_sibling(&self, lane: LaneNumber) -> bool {
        self.schedule.preferred_sibling(lane).is_some_and(|sibling| {
            self.batch.lane(sibling).has_rank_up_to(self.now.latest)
                && matches!(self.schedule.lane_block_reason(sibling), None | Some(BlockReason::LaneFull))
        })
    }
}

impl Claims {
    /// Claims those of a run's `steps` that their lanes admit now.
    ///
    /// A run receives a response before the publisher settles the claim. The `reusable` permits are those of the run's
    /// previous steps in that state. A new step may take one over, because a lane whose permits all belong to answered
    /// steps would otherwise look full to their own runs.
    pub(crate) fn claim_direct(
        &mut self,
        turn: &mut ClaimTurn<'_, '_>,
        destinations: &Destinations,
        class: QueueClass,
        steps: Vec<NewStep>,
        reusable: &[ReusablePermit],
    ) {
        turn.permits.set_limit(self.limit);
        let now = turn.now.earliest;
        for NewStep { message, head_start, is_read } in steps {
            let is_claimed =
                self.has_direct(message.id) || turn.pending.iter().any(|pending| pending.message.id == message.id);
            if is_claimed || !self.has_capacity(turn.pending.len()) {
                continue;
            }
            let Some(lane) = turn.lane_of(&message, class, destinations) else { continue };
            // A relayed call never becomes a message, so it would not make a restored lane reconcile itself.
            if message.kind == ClaimKind::Relayed {
                turn.schedule.reconciliation.request(lane);
            }
            if turn.is_behind_queue(lane, head_start) {
                continue;
            }
            // Settling the previous step early can free a permit or close the circuit, but lifts no other block.
            let reason = turn.schedule.block_reason(lane, now);
            if matches!(reason, None | Some(BlockReason::LaneFull | BlockReason::CircuitOpen)) {
                for previous in reusable {
                    if let Some(permit) = self.take_over(previous, lane) {
                        // Only a step that ends with the destination's response offers its permit, so the circuit
                        // breaker counts it as healthy.
                        turn.schedule.settle(lane, permit, AttemptHealth::Healthy, previous.load, now);
                        break;
                    }
                }
            }
            // This check follows the release above, which can change which of the siblings gets the next permit.
            if turn.is_behind_sibling(lane) {
                continue;
            }
            let demand = Demand { bytes: message.bytes, is_read, is_message: false };
            let Some((permit, in_flight_permit)) = turn.schedule.claim_arrival(lane, demand, turn.permits, now) else {
                continue;
            };
            let claim = NewClaim::Direct(DirectClaim { lane, permit: Some(permit) });
            // The host measures the service gap to check its fairness.
            let message = ClaimedMessage { service_gap: turn.schedule.record_service(lane, now), ..message };
            turn.pending.push(PendingClaim { message, in_flight_permit, claim });
        }
    }

    /// Releases the in-flight permit of an answered step and returns its lane permit, if it still has one for `lane`.
    fn take_over(&mut self, previous: &ReusablePermit, lane: LaneNumber) -> Option<Permit> {
        let permit = match previous.kind {
            ClaimKind::Direct { .. } | ClaimKind::Relayed => {
                self.direct.get_mut(&previous.id).filter(|claim| claim.lane == lane)?.permit.take()
            }
            ClaimKind::Queued { generation, seq } => {
                match self.claims.get_mut(&ClaimKey { id: previous.id, generation, seq })? {
                    Claim { entry, state: ClaimState::Active(permit), .. } if entry.lane == lane => permit.take(),
                    _ => None,
                }
            }
        }?;
        drop(previous.in_flight_permit.lock().take());
        Some(permit)
    }
}
