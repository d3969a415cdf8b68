//! The latest report of each shard on its lanes, for the metrics, the heartbeat and the evidence.
//!
//! The recorder never forgets a series, and any number of tenants may be among the worst at some time. The series of
//! lanes are therefore made anew for each scrape, from the reports.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forebay_core::lanes::BlockReason;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_platform::recorder;
use forebay_store::{BlockedLane, ShardId};
use metrics::{Unit, describe_gauge, gauge};
use parking_lot::Mutex;

/// Number of endpoints per shard that have their own series. The rest are summed as `other`.
const LABELED_ENDPOINTS_MAX: usize = 64;
/// Other hosts are told why a lane waits once a message has been due for this long.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);

const PENDING: &str = "forebay_timeline_lane_pending";
const IN_FLIGHT: &str = "forebay_timeline_lane_in_flight";
const PENDING_BYTES: &str = "forebay_timeline_lane_pending_bytes";
const IN_FLIGHT_BYTES: &str = "forebay_timeline_lane_in_flight_bytes";
const LAG: &str = "forebay_timeline_lane_lag_seconds";

/// The reports of a host's shards.
#[derive(Default)]
pub(super) struct LaneReports(Mutex<BTreeMap<ShardId, ShardReport>>);

struct ShardReport {
    worst: Vec<EndpointReport>,
    other: Option<LaneSums>,
    busy_lanes: u32,
    busy_tenants: BTreeSet<TenantName>,
}

/// The lanes of one tenant and destination.
#[derive(Debug)]
pub(super) struct EndpointReport {
    pub tenant: TenantName,
    pub destination: DestinationName,
    pub sums: LaneSums,
}

/// The state of one lane, or of several together.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LaneSums {
    pub pending: u64,
    pub pending_bytes: u64,
    pub in_flight: u32,
    pub in_flight_bytes: u64,
    /// Number of lanes with messages that are due or in flight.
    pub busy_lanes: u32,
    /// For how long the oldest queued message has been eligible, and why it waits.
    pub lag: Option<(Duration, BlockReason)>,
}

impl LaneSums {
    pub(super) fn add(&mut self, other: Self) {
        self.pending += other.pending;
        self.pending_bytes += other.pending_bytes;
        self.in_flight += other.in_flight;
        self.in_flight_bytes += other.in_flight_bytes;
        self.busy_lanes += other.busy_lanes;
        self.lag = self.lag.max(other.lag);
    }

    fn lag(&self) -> Duration {
        self.lag.map_or(Duration::ZERO, |(lag, _)| lag)
    }

    fn record(&self, shard: ShardId, tenant: &str, destination: &str) {
        let labels =
            [("shard", shard.0.to_string()), ("tenant", tenant.to_owned()), ("destination", destination.to_owned())];
        gauge!(PENDING, &labels).increment(self.pending as f64);
        gauge!(IN_FLIGHT, &labels).increment(self.in_flight);
        gauge!(PENDING_BYTES, &labels).increment(self.pending_bytes as f64);
        gauge!(IN_FLIGHT_BYTES, &labels).increment(self.in_flight_bytes as f64);
        gauge!(LAG, &labels).set(self.lag());
    }
}

impl LaneReports {
    /// Replaces a shard's report.
    pub(super) fn set(&self, shard: ShardId, mut endpoints: Vec<EndpointReport>) {
        let busy = endpoints.iter().filter(|endpoint| endpoint.sums.busy_lanes > 0);
        let busy_lanes = busy.clone().map(|endpoint| endpoint.sums.busy_lanes).sum();
        let busy_tenants = busy.map(|endpoint| endpoint.tenant.clone()).collect();
        // Half of the series go to the largest backlogs, and the rest to the longest lags.
        endpoints.sort_by_key(|EndpointReport { sums, .. }| Reverse(sums.pending + u64::from(sums.in_flight)));
        let mut other = None::<LaneSums>;
        if endpoints.len() > LABELED_ENDPOINTS_MAX {
            endpoints[LABELED_ENDPOINTS_MAX / 2..].sort_by_key(|endpoint| Reverse(endpoint.sums.lag().as_secs()));
            for endpoint in endpoints.drain(LABELED_ENDPOINTS_MAX..) {
                other.get_or_insert_default().add(endpoint.sums);
            }
        }
        self.0.lock().insert(shard, ShardReport { worst: endpoints, other, busy_lanes, busy_tenants });
    }

    /// Counts the lanes with messages that are due or in flight, and their tenants.
    pub(super) fn busy_lanes_and_tenants(&self) -> (u32, u32) {
        let reports = self.0.lock();
        let tenants = BTreeSet::from_iter(reports.values().flat_map(|report| &report.busy_tenants));
        (reports.values().map(|report| report.busy_lanes).sum(), u32::try_from(tenants.len()).unwrap_or(u32::MAX))
    }

    /// Returns the lanes that have waited longest for a reason that only this host knows.
    pub(super) fn blocked_lanes(&self) -> Vec<BlockedLane> {
        let mut lanes = Vec::new();
        for (&shard, report) in self.0.lock().iter() {
            for EndpointReport { tenant, destination, sums } in &report.worst {
                // Gates are in the database, and the head of one ordering key says nothing about the others.
                if let Some((lag, reason)) = sums.lag
                    && lag >= BLOCKED_AFTER
                    && !matches!(reason, BlockReason::LaneClosed | BlockReason::LanePaused | BlockReason::OrderingHead)
                {
                    lanes.push((
                        lag,
                        BlockedLane { shard, tenant: tenant.clone(), destination: destination.clone(), reason },
                    ));
                }
            }
        }
        lanes.sort_by_key(|(lag, _)| Reverse(*lag));
        lanes.into_iter().map(|(_, lane)| lane).take(BlockedLane::REPORTED_MAX).collect()
    }

    /// Returns the series of the worst lanes, in the Prometheus text format.
    pub(super) fn render(&self) -> String {
        recorder::render_once(|| {
            describe_gauge!(PENDING, "Messages queued in a lane, due or not");
            describe_gauge!(IN_FLIGHT, "Claimed messages in a lane that have no outcome yet");
            describe_gauge!(PENDING_BYTES, Unit::Bytes, "Size of the messages queued in a lane");
            describe_gauge!(
                IN_FLIGHT_BYTES,
                Unit::Bytes,
                "Size of the claimed messages in a lane that have no outcome yet"
            );
            describe_gauge!(LAG, Unit::Seconds, "Time for which the oldest message of a lane has been eligible");
            for (&shard, report) in self.0.lock().iter() {
                if let Some(other) = report.other {
                    other.record(shard, "other", "other");
                }
                for EndpointReport { tenant, destination, sums } in &report.worst {
                    sums.record(shard, tenant.as_str(), destination.as_str());
                }
            }
        })
    }
}
