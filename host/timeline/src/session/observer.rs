//! Reports the waits and the sizes of a shard's lanes, to the metrics and to `evidence`, which stores the longest
//! waits.
//!
//! The session calls [`Observer::tick`] in every iteration. Summing up all lanes takes longer, so
//! [`Observer::advance_totals`] does that in bounded parts.
//!
//! `schedule::waits` defines the two waits.

use std::time::Duration;

use forebay_core::lanes::BlockReason;
use forebay_publisher::ShardPermits;
use forebay_store::ShardId;

use super::queues::Queues;
use crate::clock::{Interval, TrustedClock};
use crate::database::IndexError;
use crate::evidence::{ServiceEvidence, Wait};
use crate::metrics::{LaneTotals, ShardMetrics};

/// Interval between gauge updates.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// After summing up the lanes, the session waits this many times as long as that took before it does so again. This
/// keeps the cost to a small part of its time, even with many lanes.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Interval at which slow requests are looked for, while any endpoint waits for a permit.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Observes one session. All times are monotonic.
pub(super) struct Observer<'s> {
    shard: ShardId,
    metrics: &'s ShardMetrics,
    evidence: &'s ServiceEvidence,
    /// Whether waits were measured in the previous tick.
    was_measuring: bool,
    slow_check_at: Duration,
    totals: LaneTotals,
    /// When the next totals are due, and how long has been spent on them.
    totals_at: Duration,
    totals_time: Duration,
}

impl<'s> Observer<'s> {
    pub(super) fn new(shard: ShardId, metrics: &'s ShardMetrics, evidence: &'s ServiceEvidence) -> Self {
        Self {
            shard,
            metrics,
            evidence,
            was_measuring: false,
            slow_check_at: Duration::ZERO,
            totals: LaneTotals::default(),
            totals_at: Duration::ZERO,
            totals_time: Duration::ZERO,
        }
    }

    /// Runs before every turn. `serving` is the time if the clock is trusted and the shard has caught up.
    ///
    /// Otherwise the whole shard is blocked, which says nothing about how fairly it serves its lanes. No waits are
    /// measured then, and all of them start afresh afterwards.
    pub(super) fn tick(&mut self, queues: &mut Queues, permits: &ShardPermits, serving: Option<Interval>) {
        let Queues { index, schedule, .. } = queues;
        let Some(now) = serving else {
            self.was_measuring = false;
            schedule.suspend_waits();
            return;
        };
        if !self.was_measuring {
            self.was_measuring = true;
            schedule.restart_waits(now.earliest);
        }
        for (number, delay) in schedule.take_discoveries() {
            self.metrics.record_discovery(delay);
            if !delay.is_zero() {
                self.evidence.record_wait(self.shard, &index.lane(number).name, Wait::Discovery(delay), now.earliest);
            }
        }
        // An endpoint may lack permits only because its own slow requests have them, or because its destination has no
        // free connection. Such endpoints are marked, so that this part of their gaps is not held against the host.
        if now.at >= self.slow_check_at && schedule.endpoints.has_waiters() {
            self.slow_check_at = now.at + SLOW_CHECK_INTERVAL;
            schedule.endpoints.record_connection_waits(permits, now.earliest);
            for (_, tenant, destination) in self.evidence.slow_endpoints(self.shard) {
                schedule.endpoints.record_slow_request(&tenant, destination, now.earliest);
            }
        }
    }

    pub(super) fn are_totals_due(&self, monotonic: Duration) -> bool {
        monotonic >= self.totals_at
    }

    /// Adds up to `budget` lanes and messages to the totals if they are due, and returns that number.
    pub(super) fn advance_totals(
        &mut self,
        queues: &mut Queues,
        blocked: Option<BlockReason>,
        clock: &TrustedClock,
        now: Interval,
        budget: usize,
    ) -> Result<usize, IndexError> {
        let started_at = clock.monotonic();
        if !self.are_totals_due(started_at) {
            return Ok(0);
        }
        let spent = self.totals.advance(&mut queues.index, &queues.schedule, blocked, now, budget)?;
        self.totals_time += clock.monotonic().saturating_sub(started_at);
        if self.totals.is_complete(&queues.index) {
            self.totals_at = now.at + (self.totals_time * PAUSE_FACTOR).clamp(REPORT_INTERVAL, PAUSE_MAX);
            self.totals_time = Duration::ZERO;
            // A gap is normally recorded when it ends, so a lane that is never served would go unnoticed. This records
            // the longest gap that is still open, without the part that the destination has caused.
            if let Some((gap, lane)) = &self.totals.open_healthy_gap {
                self.evidence.record_wait(self.shard, lane, Wait::ServiceGap(*gap), now.earliest);
            }
            // A message that has left its lane is still waiting until the publisher has recorded the start of its
            // attempt.
            self.totals.open_gap = self.totals.open_gap.max(self.evidence.open_gap_of_claims(self.shard));
            self.metrics.set_lane_totals(std::mem::take(&mut self.totals));
        }
        Ok(spent)
    }
}
