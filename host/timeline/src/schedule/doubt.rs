//! Chooses what to send after repeated failures, so that poison messages, which always fail, do not delay good ones.
//!
//! The schedule visits the lanes round robin. A series of poison messages looks like an outage, and only trying other
//! messages tells the two apart.
//!
//! An endpoint whose messages keep failing *doubts* its backlog, which is
//! everything that was due by then. It then gives separate concurrency, or *room*, to three kinds of [`Pick`]: the
//! oldest messages, the newest untried ones in the backlog, and the *arrivals* that have become due since.
//!
//! The round robin still decides when the endpoint is served, but an untried message of any of its lanes may take the
//! place of the current lane's head. A *serial* lane sends one message at a time, in order. If its head has to wait, it
//! is *deferred*: it leaves the round robin until there is room again or its head changes, so that thousands of
//! poisoned ordering keys cost nothing per turn.

use forebay_core::lanes::Pick;
use forebay_core::model::time::Timestamp;

use super::Schedule;
use crate::database::IndexError;
use crate::index::{IndexBatch, Search};
use crate::keys::{LaneNumber, Position};
use crate::values::Entry;

/// Number of lanes per endpoint that are remembered as having received a message lately.
const RECENT_LANES_MAX: usize = 1_024;

/// What to do in a visit to a lane whose head is due.
pub(crate) enum Choice {
    /// Try to claim this message, which may be in another lane of the endpoint.
    Send(Entry, Pick),
    /// The search for an untried message has hit its limit. Charge the cost of one message, and choose again later.
    Searching,
    /// The lane has left the round robin, or its endpoint is parked.
    Wait,
}

impl Schedule {
    /// Chooses what to send in place of `head`, which is the due head of the current lane.
    pub(crate) fn choose(
        &mut self,
        batch: &mut IndexBatch<'_>,
        head: Entry,
        now: Timestamp,
    ) -> Result<Choice, IndexError> {
        let endpoint = self.lane_endpoint(head.lane);
        self.endpoints.heed_peers(endpoint, &self.peers, now);
        let state = self.endpoints.endpoint(endpoint);
        let Some(since) = state.in_doubt_since() else { return Ok(Choice::Send(head, Pick::Oldest)) };
        // The endpoint alternates between its oldest message and an untried one. This says that an untried one is next.
        let prefers_newest = state.prefers_newest();
        if self.park_if_blocked(head.lane, now) {
            return Ok(Choice::Wait);
        }
        let has_room = |schedule: &Self, pick| schedule.endpoints.endpoint(endpoint).room(pick, now) > 0;
        let head_pick = if !head.retried && head.eligible_at >= since { Pick::Arrival } else { Pick::Oldest };
        let oldest_deferred = self.deferred.get(&endpoint).and_then(|lanes| lanes.first());
        // A serial lane must not overtake a deferred one whose head is older.
        let is_next = !head.is_serial() || oldest_deferred.is_none_or(|(oldest, _)| due_position(&head) <= *oldest);
        // A lane whose retry comes due rejoins the round robin at its front, ahead of lanes with older messages.
        // Defer it if an untried message has waited longer.
        if head.is_serial()
            && head.retried
            && !prefers_newest
            && let Search::Found(untried) = self.untried(batch, head.lane, since, now)?
            && untried.eligible_at < head.eligible_at
        {
            return Ok(self.defer(&head));
        }
        let can_send_head = has_room(self, head_pick) && (is_next || head_pick == Pick::Arrival);
        // Look for an untried message if the head has to wait, or if the alternation calls for one. A head that is an
        // arrival is untried itself.
        if !can_send_head || (head_pick == Pick::Oldest && prefers_newest) {
            match self.untried(batch, head.lane, since, now)? {
                Search::Found(entry) => {
                    let pick = if entry.eligible_at >= since { Pick::Arrival } else { Pick::Newest };
                    if has_room(self, pick) {
                        return Ok(Choice::Send(entry, pick));
                    }
                }
                Search::Unfinished => return Ok(Choice::Searching),
                Search::Exhausted => {}
            }
        }
        if can_send_head {
            return Ok(Choice::Send(head, head_pick));
        }
        Ok(self.defer(&head))
    }

    /// Takes the lane of `head` out of the round robin. Only a serial lane is remembered for `resume_deferred`. Any
    /// other rejoins when its state is next recomputed.
    fn defer(&mut self, head: &Entry) -> Choice {
        self.deactivate(head.lane);
        if head.is_serial() {
            self.lanes[head.lane].deferred_head = Some(head.id);
            let endpoint = self.lane_endpoint(head.lane);
            self.deferred.entry(endpoint).or_default().insert((due_position(head), head.lane));
        }
        Choice::Wait
    }

    /// Searches the recent lanes of `current`'s endpoint, latest first, and then `current` itself.
    fn untried(
        &mut self,
        batch: &mut IndexBatch<'_>,
        current: LaneNumber,
        since: Timestamp,
        now: Timestamp,
    ) -> Result<Search, IndexError> {
        let endpoint = self.lane_endpoint(current);
        while let Some(&number) = self.endpoints.recent_lanes(endpoint).back() {
            // The number may have been reused.
            if self.lane_endpoint(number) == endpoint && self.lane_block_reason(number).is_none() {
                match batch.untried(number, since, now)? {
                    Search::Exhausted => {}
                    search => return Ok(search),
                }
            }
            self.endpoints.recent_lanes(endpoint).pop_back();
        }
        batch.untried(current, since, now)
    }

    /// Notes that a lane probably has a new message to send. An endpoint can have thousands of lanes, so the search for
    /// an untried message covers only these.
    pub(crate) fn mark_recent(&mut self, number: LaneNumber) {
        let recent = self.endpoints.recent_lanes(self.lanes[number].endpoint);
        if recent.back() != Some(&number) {
            if recent.len() == RECENT_LANES_MAX {
                recent.pop_front();
            }
            recent.push_back(number);
        }
    }

    /// Returns as many deferred lanes to the round robin as their endpoints have room for.
    pub(super) fn resume_deferred(&mut self, now: Timestamp) {
        let mut resumed = Vec::new();
        self.deferred.retain(|endpoint, lanes| {
            let room = |pick| self.endpoints.endpoint(*endpoint).room(pick, now) as usize;
            // One lane is enough for arrivals, which take the place of its head.
            let mut remaining = room(Pick::Oldest).max(room(Pick::Newest)).max(room(Pick::Arrival).min(1));
            while remaining > 0
                && let Some((_, number)) = lanes.pop_first()
            {
                if self.lanes[number].deferred_head.take().is_some() {
                    resumed.push(number);
                    remaining -= 1;
                }
            }
            !lanes.is_empty()
        });
        for number in resumed {
            self.activate(number, now);
        }
    }
}

/// Orders the heads of different lanes by due time.
fn due_position(head: &Entry) -> Position {
    Position { at: head.eligible_at, order: head.seq, id: head.id }
}
