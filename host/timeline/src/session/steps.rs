//! Answers the runs that ask for permits, and holds back new runs while their lane is busy.
//!
//! No step overtakes a queued message. If a backlog of runs could start without restraint, their first steps would
//! therefore fill the queue, and every later step would have to become a message too. A run that has just been claimed
//! instead waits here for a permit, in its slot, which slows the claims down to the pace of the lane. It has stored and
//! sent nothing yet. It does not wait for a lane that is slow or has a backlog (see `Schedule::is_worth_waiting_for`).

use std::collections::{BTreeMap, VecDeque};

use forebay_core::model::destination::Destinations;
use tokio::sync::oneshot;

use crate::claims::{ClaimTurn, Claims};
use crate::keys::LaneNumber;
use crate::request::StepRequest;
use forebay_publisher::ClaimedSteps;

/// Number of times that each of a lane's permits may pass from one step of a run to the next while another run is first
/// in line. That run then queues its step, which nothing overtakes.
pub(crate) const HANDOVERS_MAX: u32 = 16;

/// The runs that wait for the lane of their first new step. Each occupies a slot, which bounds their number.
#[derive(Default)]
pub(super) struct HeldRuns(BTreeMap<LaneNumber, Line>);

#[derive(Default)]
struct Line {
    requests: VecDeque<StepRequest>,
    /// Number of runs that have gone on in this lane since the first request became the first.
    handovers: u32,
}

impl HeldRuns {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Claims the steps of the runs that need not wait any longer.
    ///
    /// Returns the channel of each run that has got something, and how many of the turn's pending claims are its own.
    pub(super) fn serve(
        &mut self,
        turn: &mut ClaimTurn<'_, '_>,
        claims: &mut Claims,
        destinations: &Destinations,
        arrived: Vec<StepRequest>,
    ) -> Vec<(oneshot::Sender<ClaimedSteps>, usize)> {
        let mut replies = Vec::new();
        let mut claim = |turn: &mut ClaimTurn<'_, '_>, StepRequest { steps, places, reply }| {
            let before = turn.pending.len();
            claims.claim_direct(turn, destinations, steps, &places);
            replies.extend((turn.pending.len() > before).then_some((reply, turn.pending.len() - before)));
        };
        for request in arrived.into_iter().filter(|request| !request.reply.is_closed()) {
            match turn.lane_of(&request.steps[0], destinations) {
                Some(lane) if request.places.is_empty() => self.0.entry(lane).or_default().requests.push_back(request),
                lane => {
                    if let Some(line) = lane.and_then(|lane| self.0.get_mut(&lane)) {
                        line.handovers += 1;
                    }
                    claim(turn, request);
                }
            }
        }
        self.0.retain(|&lane, line| {
            while let Some(request) = line.requests.pop_front() {
                if request.reply.is_closed() {
                    turn.schedule.set_backlog(lane, true);
                } else if turn.is_busy(lane)
                    && turn.schedule.is_worth_waiting_for(lane, turn.now.earliest)
                    && line.handovers <= HANDOVERS_MAX * turn.schedule.lane(lane).in_flight_messages().max(1)
                {
                    line.requests.push_front(request);
                    return true;
                } else {
                    claim(turn, request);
                }
                line.handovers = 0;
            }
            false
        });
        replies
    }
}
