//! Direct claims: claims of steps that are not stored yet, and that never enter the index (STP-10).
//!
//! A direct claim takes the same permits as any other, and is made only if its lane could send a message now. Its `seq`
//! is [`UNSEQUENCED`], like that of the row if the run's commit admits it. If the attempt leaves the step unfinished,
//! the store appends it to the feed, and from then on it is an ordinary message.
//!
//! Invariants:
//! - A `publishing` row without a `seq` belongs to the direct claim of its id, of which there is at most one. A row with
//!   a `seq` never does.
//! - A step is not claimed from the queue while its direct claim is active, because an outcome that is written again
//!   after an unconfirmed commit could then be applied to the wrong attempt.
//! - A step overtakes due messages only in the place of its predecessor, and a run does so at most [`OVERTAKES_MAX`]
//!   times in a row.

use std::time::Duration;

use forebay_core::lanes::{AttemptHealth, BlockReason};
use forebay_core::model::destination::{Destinations, delivery_policy};
use forebay_core::model::destination_lane::LaneName;
use forebay_core::model::ids::MessageId;
use forebay_core::model::time::Timestamp;
use forebay_store::UNSEQUENCED;

use super::{Claim, ClaimState, ClaimTurn, Claims, PendingClaim};
use crate::publish::ClaimedMessage;
use crate::timeline::keys::{ClaimKey, LaneNumber};
use crate::timeline::values::{Entry, EntryState};

/// Number of consecutive steps with which a run may keep its place in a lane while other messages are due.
pub(in crate::timeline) const OVERTAKES_MAX: u8 = 16;
/// Time for which a step is looked for after an unconfirmed commit. Later than that, the watchdog finds its row.
const LATE_COMMIT_MAX: Duration = Duration::from_secs(60);

/// A step that a run is about to store.
pub(in crate::timeline) struct NewStep {
    pub message: ClaimedMessage,
    pub ordering_key: Option<String>,
}

impl ClaimKey {
    /// Returns the key that the direct claim of a step has.
    pub(in crate::timeline) fn direct(id: MessageId) -> Self {
        Self { id, generation: 1, seq: UNSEQUENCED }
    }

    pub(in crate::timeline) fn is_direct(&self) -> bool {
        self.seq == UNSEQUENCED
    }
}

impl Claims {
    /// Claims those of a run's `steps` that their lanes admit now.
    ///
    /// `answered` are the run's claims whose attempts were healthy and are not settled yet. If a step takes the place of
    /// one, `release` must free its in-flight permit.
    pub(in crate::timeline) fn claim_direct(
        &mut self,
        turn: &mut ClaimTurn<'_, '_>,
        destinations: &Destinations,
        steps: Vec<NewStep>,
        answered: &[ClaimKey],
        release: impl Fn(MessageId),
    ) {
        turn.permits.set_limit(self.limit);
        for NewStep { message, ordering_key } in steps {
            let mode = destinations.ordering_of(&message.destination);
            let ordering = mode.domain(ordering_key.as_deref());
            if ordering.is_ordered()
                || delivery_policy(destinations, &message.destination).is_none()
                || message.expire_at.is_some_and(|expire_at| expire_at <= turn.now.latest)
                || !self.has_capacity(turn.pending.len())
                || self.contains(&ClaimKey::direct(message.id))
            {
                continue;
            }
            let name = LaneName { tenant: message.tenant.clone(), destination: message.destination.clone(), ordering };
            let lane = turn.schedule.open_lane(turn.batch, &name, mode, destinations);
            turn.batch.mark_dirty(lane);
            let claim = self.claim_step(turn, lane, message, answered, &release);
            turn.pending.extend(claim);
        }
    }

    fn claim_step(
        &mut self,
        turn: &mut ClaimTurn<'_, '_>,
        lane: LaneNumber,
        message: ClaimedMessage,
        answered: &[ClaimKey],
        release: impl Fn(MessageId),
    ) -> Option<PendingClaim> {
        let ClaimTurn { batch, schedule, permits, now, .. } = turn;
        let has_place = |claim: &Claim| claim.entry.lane == lane && matches!(claim.state, ClaimState::Active(Some(_)));
        let predecessor = answered.iter().find(|key| self.claims.get(key).is_some_and(has_place));
        let predecessor = predecessor.and_then(|key| self.claims.get_mut(key));
        let has_due_messages = batch.lane(lane).eligible_from().is_some_and(|at| at <= now.latest);
        let overtakes = if has_due_messages || schedule.is_circuit_contended(lane) {
            // An endpoint in doubt chooses among its due messages by its own rules (LAN-8).
            let may_overtake = |overtakes: &u8| *overtakes <= OVERTAKES_MAX && !schedule.is_in_doubt(lane);
            Some(predecessor.as_ref()?.overtakes + 1).filter(may_overtake)?
        } else {
            0
        };
        let reason = schedule.block_reason(lane, now.earliest);
        let now = now.earliest;
        // The end of the predecessor's attempt cannot lift any other reason.
        if matches!(reason, None | Some(BlockReason::LaneFull | BlockReason::CircuitOpen))
            && let Some(Claim { state: ClaimState::Active(permit), entry, .. }) = predecessor
            && let Some(permit) = permit.take()
        {
            schedule.settle(lane, permit, AttemptHealth::Healthy, now);
            release(entry.id);
        }
        let entry = Entry {
            id: message.id,
            lane,
            seq: message.seq,
            generation: message.generation,
            bytes: message.bytes,
            eligible_at: now,
            expire_at: message.expire_at,
            order: None,
            fingerprint: None,
            state: EntryState::Queued,
            retried: false,
        };
        let (permit, in_flight_permit) = schedule.claim_arrival(&entry, permits, now)?;
        let claim = Claim { overtakes, ..Claim::new(entry, batch.epoch(), now, ClaimState::Active(Some(permit))) };
        Some(PendingClaim { message, in_flight_permit, claim, service_gap: Duration::ZERO })
    }

    /// Returns `true` if a step may have been admitted with its run's commit, but was certainly not sent.
    pub(in crate::timeline) fn is_unsent(&self, id: MessageId) -> bool {
        self.claims.get(&ClaimKey::direct(id)).is_some_and(|claim| matches!(claim.state, ClaimState::Unsent { .. }))
    }

    /// Returns `true` if any step [is unsent](Self::is_unsent).
    pub(in crate::timeline) fn has_unsent(&self) -> bool {
        self.unsent > 0
    }

    /// Returns `true` if the claim's step may yet be stored by a commit that was not confirmed.
    pub(in crate::timeline) fn may_commit_late(&self, key: &ClaimKey, now: Timestamp) -> bool {
        let is_recent =
            |claim: &Claim| matches!(claim.state, ClaimState::Unsent { since } if now < since + LATE_COMMIT_MAX);
        self.claims.get(key).is_some_and(is_recent)
    }
}
