//! Direct claims: claims of steps that are not stored yet, and that never enter the index (STP-10).
//!
//! A direct claim takes the same permits as any other. It is made only if its lane could send a message now, and has
//! none that is due.

use std::time::Duration;

use forebay_core::lanes::{AttemptHealth, BlockReason, Permit};
use forebay_core::model::destination::{Destinations, delivery_policy};
use forebay_core::model::destination_lane::LaneName;

use super::{Claim, ClaimState, ClaimTurn, Claims, DirectClaim, NewClaim, PendingClaim};
use crate::keys::{ClaimKey, LaneNumber};
use forebay_publisher::{ClaimKind, ClaimedMessage, Place};

impl ClaimTurn<'_, '_> {
    /// Opens the lane of a step. Returns `None` if the step cannot be attempted directly, whatever the lane's state.
    pub(crate) fn lane_of(&mut self, step: &ClaimedMessage, destinations: &Destinations) -> Option<LaneNumber> {
        delivery_policy(destinations, &step.destination)?;
        let mode = destinations.ordering_of(&step.destination);
        let ordering = mode.domain(None);
        if ordering.is_ordered() || step.expire_at.is_some_and(|expire_at| expire_at <= self.now.latest) {
            return None;
        }
        let name = LaneName { tenant: step.tenant.clone(), destination: step.destination.clone(), ordering };
        let lane = self.schedule.open_lane(self.batch, &name, mode, destinations);
        self.batch.mark_dirty(lane);
        Some(lane)
    }

    /// Returns `true` if only other traffic keeps the lane from admitting a step.
    pub(crate) fn is_busy(&self, lane: LaneNumber) -> bool {
        match self.schedule.block_reason(lane, self.now.earliest) {
            None => self.has_queue(lane),
            Some(reason) => matches!(reason, BlockReason::LaneFull | BlockReason::Capacity),
        }
    }

    /// Returns `true` if messages wait for what a step would take: the lane's permits, or the probes of its circuit.
    fn has_queue(&self, lane: LaneNumber) -> bool {
        self.batch.lane(lane).eligible_from().is_some_and(|at| at <= self.now.latest)
            || self.schedule.is_circuit_contended(lane)
    }
}

impl Claims {
    /// Claims those of a run's `steps` that their lanes admit now. Each may take one of the run's `places`.
    pub(crate) fn claim_direct(
        &mut self,
        turn: &mut ClaimTurn<'_, '_>,
        destinations: &Destinations,
        steps: Vec<ClaimedMessage>,
        places: &[Place],
    ) {
        turn.permits.set_limit(self.limit);
        let now = turn.now.earliest;
        for message in steps {
            let is_claimed =
                self.has_direct(message.id) || turn.pending.iter().any(|pending| pending.message.id == message.id);
            if is_claimed || !self.has_capacity(turn.pending.len()) {
                continue;
            }
            let Some(lane) = turn.lane_of(&message, destinations).filter(|lane| !turn.has_queue(*lane)) else {
                continue;
            };
            // The end of the previous attempt cannot lift any other reason.
            if matches!(
                turn.schedule.block_reason(lane, now),
                None | Some(BlockReason::LaneFull | BlockReason::CircuitOpen)
            ) && let Some(permit) = places.iter().find_map(|place| self.vacate(place, lane))
            {
                turn.schedule.settle(lane, permit, AttemptHealth::Healthy, now);
            }
            let Some((permit, in_flight_permit)) = turn.schedule.claim_arrival(lane, message.bytes, turn.permits, now)
            else {
                continue;
            };
            turn.schedule.set_backlog(lane, false);
            let claim = NewClaim::Direct(DirectClaim { lane, permit: Some(permit) });
            turn.pending.push(PendingClaim {
                message,
                in_flight_permit,
                claim,
                eligible_at: now,
                service_gap: Duration::ZERO,
            });
        }
    }

    /// Releases the in-flight permit of an answered step and returns its lane permit, if it still has one for `lane`.
    fn vacate(&mut self, place: &Place, lane: LaneNumber) -> Option<Permit> {
        let permit = match place.kind {
            ClaimKind::Direct { .. } => {
                self.direct.get_mut(&place.id).filter(|claim| claim.lane == lane)?.permit.take()
            }
            ClaimKind::Queued { generation, seq } => {
                match self.claims.get_mut(&ClaimKey { id: place.id, generation, seq })? {
                    Claim { entry, state: ClaimState::Active(permit), .. } if entry.lane == lane => permit.take(),
                    _ => None,
                }
            }
        }?;
        drop(place.in_flight_permit.lock().take());
        Some(permit)
    }
}
