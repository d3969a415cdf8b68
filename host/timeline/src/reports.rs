//! Keeps each shard's latest report on its lanes, summed up by [endpoint](EndpointName).
//!
//! A tenant's lanes are served round robin, and a *turn* is one lane's chance to send.
//!
//! A shard replaces its report about once a second. The reports are read for the metrics, for health findings about
//! lanes that have waited long, for the heartbeat, which tells other hosts why lanes are blocked, and for the record of
//! the load in `evidence`. An endpoint's *lag* is the time for which its oldest queued message has been eligible.
//!
//! The metrics recorder never forgets a series, and any number of tenants may be among the worst at some time. The
//! series of lanes are therefore made anew for each scrape, from the reports. A tenant's connections to one destination
//! share their series, so that they cannot crowd out other tenants.

mod peers;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::health::Finding;
use forebay_core::lanes::{BlockReason, LimitReason};
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_platform::{env, recorder};
use forebay_store::{BlockedLane, ShardId};
use metrics::{Unit, describe_gauge, gauge};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::peers::PeerReports;
pub(super) use self::peers::Peers;

/// Number of endpoints per shard that have their own series. The rest are summed as `other`.
const LABELED_ENDPOINTS_MAX: usize = 64;
/// Number of a tenant's connections to one destination that a shard reports to other hosts as blocked.
const BLOCKED_CONNECTIONS_MAX: usize = 4;
/// Other hosts are told why a lane waits once a message has been due for this long.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// A lag of this length becomes a finding once a shard has had one for as long again. The second condition is needed
/// because a message may already be overdue when it arrives.
const LASTING_LAG: Duration = Duration::from_secs(10);

const PENDING: &str = "forebay_timeline_lane_pending";
const IN_FLIGHT: &str = "forebay_timeline_lane_in_flight";
const PENDING_BYTES: &str = "forebay_timeline_lane_pending_bytes";
const IN_FLIGHT_BYTES: &str = "forebay_timeline_lane_in_flight_bytes";
const FAILING: &str = "forebay_timeline_lane_failing";
const LAG: &str = "forebay_timeline_lane_lag_seconds";
const LIMIT: &str = "forebay_timeline_lane_limit";
const WRITE_LIMIT: &str = "forebay_timeline_lane_write_limit";

/// The reports of a host's shards.
#[derive(Default)]
pub(super) struct LaneReports {
    shards: Mutex<BTreeMap<ShardId, ShardReport>>,
    /// Notified when a shard has more failing endpoints than before, which the other hosts should learn soon.
    pub outage_began: Notify,
    pub peers: PeerReports,
}

struct ShardReport {
    /// The endpoints with the largest backlogs and the longest lags, which get their own series.
    worst: Vec<EndpointReport>,
    /// What the other hosts should be told, with the lag of each endpoint.
    blocked: Vec<(Duration, BlockedLane)>,
    /// Number of endpoints that are failing.
    failing: usize,
    /// The sum of the remaining endpoints.
    other: Option<LaneSums>,
    busy_tenants: BTreeMap<TenantName, BusyTenant>,
    /// When its long lags become findings, if it has any.
    findings_from: Option<Instant>,
}

/// The lanes of one tenant that have messages due or in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BusyTenant {
    pub lanes: u32,
    /// How many turns the tenant needs until each of those lanes has had one. This exceeds `lanes` unless they all have
    /// the same share. `evidence` derives from it how long one of the lanes can be expected to wait.
    pub turns: u32,
    /// See [`LaneSums::cost_max`].
    pub cost_max: u64,
}

/// Sums up the busy lanes of one shard by tenant.
fn sum_busy_tenants(endpoints: &[EndpointReport]) -> BTreeMap<TenantName, BusyTenant> {
    let busy = endpoints.iter().filter(|endpoint| endpoint.sums.busy_lanes > 0);
    let mut weights = BTreeMap::<&TenantName, u32>::new();
    let mut connections = BTreeMap::<_, u32>::new();
    for EndpointReport { tenant, destination, weight, .. } in busy.clone() {
        let count = connections.entry((tenant, destination)).or_default();
        if *count == 0 {
            *weights.entry(tenant).or_default() += weight;
        }
        *count += 1;
    }
    let mut tenants = BTreeMap::<TenantName, BusyTenant>::new();
    for EndpointReport { tenant, destination, weight, sums, .. } in busy {
        // A tenant's turns go to its destinations by weight, and then to their connections, however many lanes each has.
        let rounds = sums.busy_lanes.saturating_mul(connections[&(tenant, destination)]);
        let turns = rounds.saturating_mul(weights[tenant]).div_ceil((*weight).max(1));
        let sum = tenants.entry(tenant.clone()).or_default();
        sum.lanes += sums.busy_lanes;
        sum.turns = sum.turns.max(turns);
        sum.cost_max = sum.cost_max.max(sums.cost_max);
    }
    tenants
}

/// Merges the reports of each tenant and destination into that of the connection with the longest lag, and returns the
/// lanes that other hosts should know to be blocked.
fn merge_connections(shard: ShardId, endpoints: &mut Vec<EndpointReport>) -> Vec<(Duration, BlockedLane)> {
    endpoints.sort_by_key(|report| (report.tenant.clone(), report.destination.clone(), Reverse(report.sums.lag)));
    let is_same = |a: &EndpointReport, b: &EndpointReport| a.tenant == b.tenant && a.destination == b.destination;
    let mut blocked = Vec::new();
    for connections in endpoints.chunk_by(is_same) {
        let lanes = connections.iter().filter_map(|report| Some((report.sums.lag(), report.blocked_lane(shard)?)));
        blocked.extend(lanes.take(BLOCKED_CONNECTIONS_MAX));
    }
    blocked.sort_by_key(|(lag, _)| Reverse(*lag));
    blocked.truncate(BlockedLane::REPORTED_MAX);
    endpoints.dedup_by(|later, first| {
        let is_merged = is_same(later, first);
        if is_merged {
            first.sums.add(later.sums);
        }
        is_merged
    });
    blocked
}

/// The lanes of one endpoint.
#[derive(Debug)]
pub(super) struct EndpointReport {
    pub tenant: TenantName,
    pub destination: DestinationName,
    pub connection: ConnectionNumber,
    /// The destination's weight within the tenant.
    pub weight: u32,
    /// The limits on the requests in flight of the unordered lanes, for all messages and for writes alone. They can
    /// adapt to the destination, so each comes with the reason for its value.
    pub limit: (u32, LimitReason),
    pub write_limit: (u32, LimitReason),
    /// Whether its circuit allows only probes, or its writes are withheld because they keep failing.
    pub is_failing: bool,
    pub sums: LaneSums,
}

/// A lag that an operator should be told about.
struct LongLag {
    lag: Duration,
    reason: BlockReason,
    remedy: &'static str,
}

impl EndpointReport {
    /// Returns why the endpoint waits, if only this host knows that.
    fn blocked_lane(&self, shard: ShardId) -> Option<BlockedLane> {
        let reason = match self.sums.lag {
            // Every host can read from the database that a lane is closed or paused.
            Some((_, BlockReason::LaneClosed | BlockReason::LanePaused)) => return None,
            // The other hosts restrain their own lanes, even if nothing is due here at the moment.
            _ if self.is_failing && self.sums.pending > 0 => BlockReason::CircuitOpen,
            // That one ordering key waits for its first message says nothing about the endpoint's other keys.
            Some((lag, reason)) if lag >= BLOCKED_AFTER && reason != BlockReason::OrderingHead => reason,
            Some(_) | None => return None,
        };
        let EndpointName { tenant, destination, connection } = self.name();
        Some(BlockedLane { shard, tenant, destination, connection, reason })
    }

    fn name(&self) -> EndpointName {
        EndpointName { tenant: self.tenant.clone(), destination: self.destination.clone(), connection: self.connection }
    }

    /// Returns the endpoint's lag if it is at least [`LASTING_LAG`] and needs a finding.
    fn long_lag(&self) -> Option<LongLag> {
        let (lag, reason) = self.sums.lag.filter(|(lag, _)| *lag >= LASTING_LAG)?;
        let remedy = match reason {
            // An operator has asked for these.
            BlockReason::LaneClosed | BlockReason::LanePaused => return None,
            // These lanes are not healthy, and their causes are reported by themselves.
            BlockReason::ClockUntrusted
            | BlockReason::Capability
            | BlockReason::CircuitOpen
            | BlockReason::RetryBackoff => return None,
            BlockReason::OrderingHead => "see `forebay message show` for the first message of the lane",
            BlockReason::Recovering => "see `forebay status shards`",
            BlockReason::Throttled => "check the destination's rate limits and its credential",
            BlockReason::LaneFull => "see `forebay lane show`, and set `in_flight_messages` if the API can take more",
            BlockReason::Capacity => {
                "check the database, raise `publish.in_flight_max` or a SQL destination's `connections`, or add hosts"
            }
            BlockReason::Fairness => "check the CPU, or add hosts",
        };
        Some(LongLag { lag, reason, remedy })
    }
}

fn labels(shard: ShardId, tenant: &str, destination: &str) -> [(&'static str, String); 3] {
    [("shard", shard.0.to_string()), ("tenant", tenant.to_owned()), ("destination", destination.to_owned())]
}

/// The state of one lane, or of several together.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LaneSums {
    pub pending: u64,
    pub pending_bytes: u64,
    pub in_flight: u32,
    pub in_flight_bytes: u64,
    /// Number of lanes whose health is `failing`.
    pub failing_lanes: u32,
    /// Number of lanes with messages that are due or in flight.
    pub busy_lanes: u32,
    /// The highest mean cost of a message, among the lanes that have one due. The round robin shares bytes, so the cost
    /// is the size, with a small minimum.
    pub cost_max: u64,
    /// For how long the oldest queued message has been eligible, and why it waits.
    pub lag: Option<(Duration, BlockReason)>,
}

impl LaneSums {
    pub(super) fn add(&mut self, other: Self) {
        self.pending += other.pending;
        self.pending_bytes += other.pending_bytes;
        self.in_flight += other.in_flight;
        self.in_flight_bytes += other.in_flight_bytes;
        self.failing_lanes += other.failing_lanes;
        self.busy_lanes += other.busy_lanes;
        self.cost_max = self.cost_max.max(other.cost_max);
        self.lag = self.lag.max(other.lag);
    }

    fn lag(&self) -> Duration {
        self.lag.map_or(Duration::ZERO, |(lag, _)| lag)
    }

    fn record(&self, shard: ShardId, tenant: &str, destination: &str) {
        let labels = labels(shard, tenant, destination);
        gauge!(PENDING, &labels).increment(self.pending as f64);
        gauge!(IN_FLIGHT, &labels).increment(self.in_flight);
        gauge!(PENDING_BYTES, &labels).increment(self.pending_bytes as f64);
        gauge!(IN_FLIGHT_BYTES, &labels).increment(self.in_flight_bytes as f64);
        gauge!(FAILING, &labels).increment(self.failing_lanes);
        gauge!(LAG, &labels).set(self.lag());
    }
}

impl LaneReports {
    /// Replaces a shard's report.
    pub(super) fn set(&self, shard: ShardId, mut endpoints: Vec<EndpointReport>) {
        let busy_tenants = sum_busy_tenants(&endpoints);
        let failing = endpoints.iter().filter(|endpoint| endpoint.is_failing).count();
        let blocked = merge_connections(shard, &mut endpoints);
        // Half of the series go to the largest backlogs, and the rest to the longest lags.
        endpoints.sort_by_key(|EndpointReport { sums, .. }| Reverse(sums.pending + u64::from(sums.in_flight)));
        let mut other = None::<LaneSums>;
        if endpoints.len() > LABELED_ENDPOINTS_MAX {
            endpoints[LABELED_ENDPOINTS_MAX / 2..].sort_by_key(|endpoint| Reverse(endpoint.sums.lag().as_secs()));
            for endpoint in endpoints.drain(LABELED_ENDPOINTS_MAX..) {
                other.get_or_insert_default().add(endpoint.sums);
            }
        }
        let has_long_lag = endpoints.iter().any(|endpoint| endpoint.long_lag().is_some());
        let mut reports = self.shards.lock();
        let previous = reports.get(&shard).and_then(|report| report.findings_from);
        let findings_from = has_long_lag.then(|| previous.unwrap_or_else(|| env::deadline(LASTING_LAG)));
        if failing > reports.get(&shard).map_or(0, |report| report.failing) {
            self.outage_began.notify_one();
        }
        reports.insert(shard, ShardReport { worst: endpoints, blocked, failing, other, busy_tenants, findings_from });
    }

    /// Describes the longest lasting wait for each reason.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let reports = self.shards.lock();
        let mut waits = Vec::new();
        for report in reports.values().filter(|report| report.findings_from.is_some_and(env::has_passed)) {
            waits.extend(report.worst.iter().filter_map(|endpoint| Some((endpoint.long_lag()?, endpoint))));
        }
        waits.sort_by_key(|(wait, _)| (wait.reason, Reverse(wait.lag)));
        waits.dedup_by_key(|(wait, _)| wait.reason);
        let mut findings = Vec::new();
        for (LongLag { lag, reason, remedy }, endpoint) in waits {
            let EndpointReport { limit, write_limit, .. } = endpoint;
            let seconds = lag.as_secs();
            let mut detail = format!("work for `{}` has been due for {seconds} s ({reason})", endpoint.name());
            if reason == BlockReason::LaneFull {
                detail += &format!(", with a limit of {} ({})", limit.0, limit.1);
                if write_limit != limit {
                    detail += &format!(", and of {} for writes ({})", write_limit.0, write_limit.1);
                }
            }
            findings.push(Finding::warning("waiting lanes", detail).with_remedy(remedy));
        }
        findings
    }

    /// Returns the tenants that have messages due or in flight on any shard.
    pub(super) fn busy_tenants(&self) -> BTreeMap<TenantName, BusyTenant> {
        let mut tenants = BTreeMap::<TenantName, (u32, BusyTenant)>::new();
        for (name, part) in self.shards.lock().values().flat_map(|report| &report.busy_tenants) {
            let (shards, sum) = tenants.entry(name.clone()).or_default();
            *shards += 1;
            sum.lanes += part.lanes;
            sum.turns = sum.turns.max(part.turns);
            sum.cost_max = sum.cost_max.max(part.cost_max);
        }
        let mut busy = BTreeMap::new();
        for (name, (shards, sum)) in tenants {
            // Each shard gets as many of the tenant's turns as the one that needs the most.
            busy.insert(name, BusyTenant { turns: sum.turns.saturating_mul(shards), ..sum });
        }
        busy
    }

    /// Returns the lanes that have waited longest for a reason that only this host knows.
    pub(super) fn blocked_lanes(&self) -> Vec<BlockedLane> {
        let mut lanes = Vec::from_iter(self.shards.lock().values().flat_map(|report| report.blocked.iter().cloned()));
        lanes.sort_by_key(|(lag, _)| Reverse(*lag));
        lanes.into_iter().map(|(_, lane)| lane).take(BlockedLane::REPORTED_MAX).collect()
    }

    /// Returns the series of the worst lanes, in the Prometheus text format.
    pub(super) fn render(&self) -> String {
        recorder::render_once(|| {
            describe_gauge!(PENDING, "Messages queued in a lane, due or not");
            describe_gauge!(FAILING, "Lanes that are failing to deliver");
            describe_gauge!(IN_FLIGHT, "Claimed messages in a lane that have no outcome yet");
            describe_gauge!(PENDING_BYTES, Unit::Bytes, "Size of the messages queued in a lane");
            describe_gauge!(
                IN_FLIGHT_BYTES,
                Unit::Bytes,
                "Size of the claimed messages in a lane that have no outcome yet"
            );
            describe_gauge!(LAG, Unit::Seconds, "Time for which the oldest message of a lane has been eligible");
            describe_gauge!(LIMIT, "Present limit on unordered messages in flight");
            describe_gauge!(WRITE_LIMIT, "Present limit on unordered writes in flight");
            for (&shard, report) in self.shards.lock().iter() {
                if let Some(other) = report.other {
                    other.record(shard, "other", "other");
                }
                for EndpointReport { tenant, destination, limit, write_limit, sums, .. } in &report.worst {
                    sums.record(shard, tenant.as_str(), destination.as_str());
                    let labels = labels(shard, tenant.as_str(), destination.as_str());
                    gauge!(LIMIT, &labels).set(limit.0);
                    gauge!(WRITE_LIMIT, &labels).set(write_limit.0);
                }
            }
        })
    }
}
