//! Measures how long a lane that could send a message has to wait for the scheduler.
//!
//! The scheduler of a shard serves its lanes round robin.
//!
//! The *discovery delay* lasts until the lane joins the round robin, and a *service gap* from then until its next
//! claim. Both go to the metrics and to `evidence`, which compares them with the configured bounds.
//!
//! ```text
//!   applied and due ──discovery delay──▶ in the round robin ──service gap──▶ claim ──service gap──▶ claim
//! ```
//!
//! A gap really ends at Publish Admission, so the publisher adds the time from each claim until then. If a claim is not
//! admitted, its lane's gap goes on.
//!
//! The time until a new message reaches the shard's index is a separate signal, the apply lag. A lane that is blocked
//! is not ready, and has a reason instead of a wait.

use std::time::Duration;

use forebay_core::model::time::Timestamp;
use forebay_publisher::ServiceGap;

use super::Schedule;
use crate::keys::LaneNumber;

impl Schedule {
    /// Returns a lane's gap so far, which is zero unless it is ready.
    pub(crate) fn open_gap(&self, number: LaneNumber, now: Timestamp) -> ServiceGap {
        let lane = &self.lanes[number];
        let Some(unserved_since) = lane.unserved_since else { return ServiceGap::default() };
        // A lane is not ready while a circuit breaker or a backoff suspends its destination, so the gap starts after
        // that.
        let Some(resumed_at) = self.endpoints.open_since(lane.endpoint) else { return ServiceGap::default() };
        let since = unserved_since.max(resumed_at).max(self.measured_from);
        // Waiting for permits or connections that the destination's own slowness ties up is not the host's fault. Only
        // the time since the last such wait is compared with the bound.
        let healthy_since = since.max(self.endpoints.saturated_at(lane.endpoint));
        ServiceGap { total: now.since(since), while_healthy: now.since(healthy_since) }
    }

    /// Records a claim, and returns the lane's gap until then.
    pub(crate) fn record_service(&mut self, number: LaneNumber, now: Timestamp) -> ServiceGap {
        let gap = self.open_gap(number, now);
        // A flow's request can be claimed without being queued. Its lane may then not be in the round robin, and must
        // not begin a gap.
        if let Some(since) = &mut self.lanes[number].unserved_since {
            *since = now;
        }
        gap
    }

    /// Continues the gap that began at `since`, because the claim that was to end it has not been admitted.
    ///
    /// The lane must be refreshed afterwards, which ends the gap if the lane is no longer ready.
    pub(crate) fn reopen_gap(&mut self, number: LaneNumber, since: Timestamp) {
        let lane = &mut self.lanes[number];
        // A deferred lane is kept out of the round robin while its destination keeps failing. A refresh would not put
        // it back, but setting `unserved_since` would make it count as being there.
        if lane.deferred_head.is_none() {
            lane.unserved_since = Some(lane.unserved_since.map_or(since, |later| later.min(since)));
        }
    }

    /// Measures no waits until [`Self::restart_waits`], because the shard as a whole is blocked.
    pub(crate) fn suspend_waits(&mut self) {
        self.measured_from = Timestamp::MAX;
        self.discoveries.clear();
    }

    /// Begins all waits at `now`.
    pub(crate) fn restart_waits(&mut self, now: Timestamp) {
        self.measured_from = now;
    }

    /// Returns the lanes that have joined the round robin since the last call, each with its discovery delay.
    pub(crate) fn take_discoveries(&mut self) -> impl Iterator<Item = (LaneNumber, Duration)> {
        self.discoveries.drain(..)
    }

    /// Notes that a lane has changed, and is ready from `at`.
    pub(super) fn record_ready_time(&mut self, number: LaneNumber, at: Option<Timestamp>, now: Timestamp) {
        let since = &mut self.lanes[number].ready_since;
        *since = match at {
            // A due time may be long before its message arrives, or before its lane is unpaused. That is no delay of
            // the scheduler, so the wait counts only from when the lane was first seen to be ready.
            Some(at) if at <= now => Some(since.map_or(now, |since| since.min(now))),
            later => later,
        };
    }

    /// Ends the discovery of a lane, unless it is in the round robin already.
    pub(super) fn record_activation(&mut self, number: LaneNumber, ready_since: Option<Timestamp>, now: Timestamp) {
        let lane = &mut self.lanes[number];
        if lane.unserved_since.is_some() {
            return;
        }
        lane.unserved_since = Some(now);
        if let Some(since) = ready_since
            && self.endpoints.open_since(lane.endpoint).is_some()
        {
            self.discoveries.push((number, now.since(since.max(self.measured_from))));
        }
    }
}
