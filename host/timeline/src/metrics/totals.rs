//! Aggregates lane state for a shard's gauges.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::lanes::{BlockReason, Circuit};
use forebay_core::model::time::Timestamp;

use crate::index::Lane;
use crate::keys::LaneNumber;
use crate::schedule::{EndpointNumber, Schedule};

/// Maximum number of endpoints per shard with their own labels. The rest are aggregated as `other`.
const LABELED_ENDPOINTS_MAX: usize = 64;

/// Running totals over a shard's lanes.
#[derive(Debug)]
pub(crate) struct LaneTotals {
    /// Totals of the endpoints that have their own labels.
    labeled: BTreeMap<EndpointNumber, LabeledCounts>,
    other: Option<MessageCounts>,
    pub(super) reasons: BTreeMap<BlockReason, BlockedCounts>,
    pub(super) circuits: BTreeMap<&'static str, u32>,
    /// The longest time that any lane has been failing without a success.
    pub(super) failing_for: Duration,
}

/// Number of lanes blocked for one primary reason, and of all messages queued in them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BlockedCounts {
    pub lanes: u32,
    pub messages: u64,
}

/// Queued and in-flight message counts and sizes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MessageCounts {
    pub pending: u64,
    pub pending_bytes: u64,
    pub in_flight: u32,
    pub in_flight_bytes: u64,
}

#[derive(Debug)]
struct LabeledCounts {
    tenant: String,
    destination: String,
    counts: MessageCounts,
}

impl Default for LaneTotals {
    fn default() -> Self {
        Self {
            labeled: BTreeMap::new(),
            other: None,
            reasons: BlockReason::ALL.into_iter().map(|reason| (reason, BlockedCounts::default())).collect(),
            circuits: Circuit::LABELS.into_iter().map(|label| (label, 0)).collect(),
            failing_for: Duration::ZERO,
        }
    }
}

impl LaneTotals {
    /// Adds a lane to the totals. `blocked` is the shard-wide block reason, if any.
    pub(crate) fn add(
        &mut self,
        number: LaneNumber,
        lane: &Lane,
        schedule: &Schedule,
        blocked: Option<BlockReason>,
        now: Timestamp,
    ) {
        *self.circuits.entry(schedule.circuit(number).as_str()).or_default() += 1;
        // An unresolved head is never eligible, but the messages behind it may be overdue.
        let head_reason = (lane.is_head_unresolved() && lane.pending() > 1).then_some(BlockReason::OrderingHead);
        let backoff_reason = lane.is_head_in_backoff(now).then_some(BlockReason::RetryBackoff);
        let is_eligible = lane.eligible_from().is_some_and(|from| from <= now);
        if is_eligible || head_reason.is_some() || backoff_reason.is_some() {
            let reasons = [schedule.block_reason(number, now), head_reason, blocked, backoff_reason];
            let primary = reasons.into_iter().flatten().min().unwrap_or(BlockReason::Fairness);
            let reason_counts = self.reasons.entry(primary).or_default();
            reason_counts.lanes += 1;
            reason_counts.messages += lane.pending();
        }
        if let Some(since) = schedule.failing_since(number) {
            self.failing_for = self.failing_for.max(now.since(since));
        }
        let counts = if schedule.is_transient(&lane.name) {
            self.other.get_or_insert_default()
        } else {
            self.counts_mut(schedule.lane_endpoint(number), lane)
        };
        counts.pending += lane.pending();
        counts.pending_bytes += lane.pending_bytes();
        counts.in_flight_bytes += schedule.lane(number).in_flight_bytes();
        counts.in_flight += schedule.lane(number).in_flight_messages();
    }

    fn counts_mut(&mut self, endpoint: EndpointNumber, lane: &Lane) -> &mut MessageCounts {
        if self.labeled.len() >= LABELED_ENDPOINTS_MAX && !self.labeled.contains_key(&endpoint) {
            return self.other.get_or_insert_default();
        }
        let labeled = self.labeled.entry(endpoint).or_insert_with(|| LabeledCounts {
            tenant: lane.name.tenant.as_str().to_owned(),
            destination: lane.name.destination.as_str().to_owned(),
            counts: MessageCounts::default(),
        });
        &mut labeled.counts
    }

    /// Returns message counts by tenant and destination. Unlabeled endpoints are combined as `other`.
    pub(super) fn by_endpoint(&self) -> BTreeMap<(&str, &str), MessageCounts> {
        let labeled = self.labeled.values().map(|labeled| {
            let LabeledCounts { tenant, destination, counts } = labeled;
            ((tenant.as_str(), destination.as_str()), *counts)
        });
        labeled.chain(self.other.map(|other| (("other", "other"), other))).collect()
    }
}
