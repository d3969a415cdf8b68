//! Sums up a shard's lanes for its gauges: what is queued and in flight, and why due messages wait.
//!
//! An [endpoint](forebay_core::model::destination_lane::EndpointName) has a lane for each ordering domain, such as an
//! ordering key or the unordered messages.
//!
//! A shard can have thousands of lanes, and its one thread must keep delivering. The session therefore calls
//! [`LaneTotals::advance`] with a budget until the totals are complete.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::lanes::{BlockReason, Circuit, LaneHealth, message_cost};
use forebay_core::model::destination_lane::LaneName;

use crate::clock::Interval;
use crate::database::IndexError;
use crate::index::{DueCount, Index, Lane};
use crate::keys::LaneNumber;
use crate::reports::{EndpointReport, LaneSums};
use crate::schedule::{EndpointNumber, Schedule};

/// Running totals over a shard's lanes.
#[derive(Debug)]
pub(crate) struct LaneTotals {
    next_lane: LaneNumber,
    /// What has been counted of the next lane so far.
    counted: DueCount,
    pub(super) endpoints: BTreeMap<EndpointNumber, EndpointReport>,
    /// The number of messages that are due and have not been handed to the publisher, by the reason why they wait.
    pub(super) reasons: BTreeMap<BlockReason, u64>,
    pub(super) circuits: BTreeMap<&'static str, u32>,
    /// The longest service gap that has not ended.
    pub(crate) open_gap: Duration,
    /// The longest such gap that is not the destination's fault, with its lane.
    pub(crate) open_healthy_gap: Option<(Duration, LaneName)>,
}

impl Default for LaneTotals {
    fn default() -> Self {
        Self {
            next_lane: LaneNumber::default(),
            counted: DueCount::default(),
            endpoints: BTreeMap::new(),
            reasons: BlockReason::ALL.into_iter().map(|reason| (reason, 0)).collect(),
            circuits: Circuit::LABELS.into_iter().map(|label| (label, 0)).collect(),
            open_gap: Duration::ZERO,
            open_healthy_gap: None,
        }
    }
}

impl LaneTotals {
    /// Looks at up to `budget` more lanes and messages, and returns their number. `blocked` applies to the whole shard.
    ///
    /// `now` has a lower and an upper bound on the time. A message is *eligible* once the lower bound has reached the
    /// time of its next attempt.
    pub(crate) fn advance(
        &mut self,
        index: &mut Index,
        schedule: &Schedule,
        blocked: Option<BlockReason>,
        now: Interval,
        budget: usize,
    ) -> Result<usize, IndexError> {
        let mut spent = 0;
        while spent < budget && !self.is_complete(index) {
            let number = self.next_lane;
            spent += index.count_due(number, &mut self.counted, now, budget - spent)?.max(1);
            if !self.counted.is_complete {
                break;
            }
            self.next_lane = LaneNumber(number.0 + 1);
            let count = std::mem::take(&mut self.counted);
            let lane = index.lane(number);
            // A vacant lane is only an unused number that awaits reuse.
            if !lane.is_vacant {
                let reason = schedule.reported_reason(number, lane, now.earliest).into_iter().chain(blocked).min();
                // A lane that nothing blocks waits only because others are served first, which is reported as
                // `Fairness`.
                let reason = self.add_due(lane, &count, reason.unwrap_or(BlockReason::Fairness), now);
                let lag = count.oldest.map(|oldest| (now.earliest.since(oldest), reason));
                self.add_lane(number, lane, schedule, lag, now);
            }
        }
        Ok(spent)
    }

    /// Returns `true` once every lane has been added.
    pub(crate) fn is_complete(&self, index: &Index) -> bool {
        self.next_lane.index() >= index.lanes().len()
    }

    /// Adds each due message of a lane under the reason that `message show` gives for it. Returns the reason of
    /// the first that is eligible.
    fn add_due(&mut self, lane: &Lane, count: &DueCount, lane_reason: BlockReason, now: Interval) -> BlockReason {
        // In an ordered lane, only the first message of each ordering key could be sent, and the others wait for it.
        // Two further groups are not eligible yet: the messages that are put off until the host knows whether a jump of
        // the clock was right, and the retries in backoff.
        let first_in_order = count.eligible.min(lane.eligible_heads_max(now.earliest));
        let groups = [
            (first_in_order, BlockReason::Fairness),
            (count.eligible - first_in_order, BlockReason::OrderingHead),
            (count.postponed_by_clock, BlockReason::ClockUntrusted),
            // `count.retries` are those in the groups above, so the rest are in backoff.
            (lane.retries().saturating_sub(count.retries), BlockReason::RetryBackoff),
        ];
        // Reasons are ordered by priority, so the lesser one is reported.
        for (messages, own_reason) in groups {
            *self.reasons.entry(own_reason.min(lane_reason)).or_default() += messages;
        }
        if first_in_order > 0 { lane_reason } else { lane_reason.min(BlockReason::OrderingHead) }
    }

    fn add_lane(
        &mut self,
        number: LaneNumber,
        lane: &Lane,
        schedule: &Schedule,
        lag: Option<(Duration, BlockReason)>,
        now: Interval,
    ) {
        *self.circuits.entry(schedule.circuit(number).as_str()).or_default() += 1;
        let gap = schedule.open_gap(number, now.earliest);
        self.open_gap = self.open_gap.max(gap.total);
        if gap.while_healthy > self.open_healthy_gap.as_ref().map_or(Duration::ZERO, |(longest, _)| *longest) {
            self.open_healthy_gap = Some((gap.while_healthy, lane.name.clone()));
        }
        let in_flight = schedule.lane(number).in_flight_messages();
        // Tenants and destinations that are created at runtime are not limited in number, so their lanes are reported
        // only while they have messages. Configured ones are also reported when idle.
        if lane.pending() == 0 && in_flight == 0 && schedule.is_transient(&lane.name) {
            return;
        }
        let limits = schedule.shared_limits(number);
        let endpoint = self.endpoints.entry(schedule.lane_endpoint(number)).or_insert_with(|| EndpointReport {
            tenant: lane.name.tenant.clone(),
            destination: lane.name.destination.clone(),
            connection: lane.name.connection,
            weight: schedule.endpoints.weight(schedule.lane_endpoint(number)),
            limit: limits.limit(),
            write_limit: limits.write_limit(),
            is_failing: matches!(schedule.circuit(number), Circuit::Open { .. } | Circuit::HalfOpen { .. })
                || schedule.withholding_reason(number, now.earliest) == Some(BlockReason::CircuitOpen),
            sums: LaneSums::default(),
        });
        // The scheduler charges a message by its size. `cost_max` is this lane's mean cost, of which `add` keeps the
        // highest among the endpoint's lanes.
        let mean_bytes = u32::try_from(lane.pending_bytes() / lane.pending().max(1)).unwrap_or(u32::MAX);
        endpoint.sums.add(LaneSums {
            pending: lane.pending(),
            pending_bytes: lane.pending_bytes(),
            in_flight,
            in_flight_bytes: schedule.lane(number).in_flight_bytes(),
            failing_lanes: u32::from(schedule.health(number, lane, now.earliest) == LaneHealth::Failing),
            busy_lanes: u32::from(lag.is_some() || in_flight > 0),
            cost_max: if lag.is_some() { message_cost(mean_bytes) } else { 0 },
            lag,
        });
    }
}
