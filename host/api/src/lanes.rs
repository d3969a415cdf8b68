//! Request and response types for Destination Lanes and gates.
//!
//! The host also measures how long lanes wait for service.

use forebay_core::lanes::{BlockReason, Envelope, HostLoad, LaneHealth, LimitReason};
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::{EndpointName, Gate};
use forebay_core::model::ids::ShardId;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Response to `GET /api/v1/lanes`.
#[apply(response!)]
pub struct Lanes {
    /// Matching lanes of this host's shards, sorted by name and limited to [`LANES_LISTED_MAX`].
    pub items: Vec<LaneView>,
    /// Whether the list was truncated.
    pub has_more: bool,
    /// All matching gates that are paused or closed, regardless of shard ownership.
    pub gates: Vec<GateStatus>,
    /// Shards that this host does not own. Their lanes are not listed.
    pub remote_shards: Vec<ShardId>,
}

/// Maximum number of lanes in a response.
pub const LANES_LISTED_MAX: usize = 1_000;

/// A Destination Lane.
#[apply(response!)]
pub struct LaneView {
    /// Lane name: `tenant/destination`, then `@number` if it has a `connection`, and then `#bulk` for the lane of bulk
    /// runs, or `#domain` or `:key` for an ordered lane.
    // `bulk` is the lowest priority of runs. An ordered destination has a lane for each ordering key, or for each
    // *domain*, which is a bucket into which keys are hashed.
    pub lane: String,
    /// Tenant name.
    pub tenant: TenantName,
    /// Destination name.
    pub destination: DestinationName,
    /// Number of its connection, such as 2 for `gmail.2`. Null for the first, or if the destination needs none.
    pub connection: Option<u32>,
    /// Whether messages are delivered in order, one at a time.
    pub ordered: bool,
    /// Shard that contains the lane.
    pub shard: ShardId,
    /// Whether it delivers.
    pub health: LaneHealth,
    /// Why the tenant's latest message to the destination was not delivered. Null once an attempt has succeeded.
    pub last_error: Option<LaneError>,
    /// Effective gate.
    pub gate: Gate,
    /// Circuit breaker state: `closed`, `open`, `half_open` or `ramping`.
    pub circuit: String,
    /// Time until which the circuit is open.
    pub circuit_until: Option<Timestamp>,
    /// Time until which the destination is throttling requests.
    pub throttled_until: Option<Timestamp>,
    /// Number of pending messages, including those not yet due.
    pub pending: u64,
    /// Total size of the pending messages, in bytes.
    pub pending_bytes: u64,
    /// Number of claimed messages without a recorded outcome.
    pub in_flight_messages: u32,
    /// Total size of the in-flight messages, in bytes.
    pub in_flight_bytes: u64,
    /// Number of messages that may be in flight at present. A lane for bulk runs shares it with the regular lane.
    pub limit: u32,
    /// Why the limit has that value.
    pub limit_reason: LimitReason,
    /// Earliest time at which a pending message becomes eligible.
    pub eligible_from: Option<Timestamp>,
    /// Reason why the lane's head is due but not being sent, or null if the lane is not blocked.
    pub blocked_by: Option<BlockReason>,
}

/// Why a message of a lane was not delivered.
#[apply(response!)]
pub struct LaneError {
    /// When that happened.
    pub at: Timestamp,
    /// HTTP status of the response, if there was one.
    pub status: Option<u16>,
    /// What has failed, or is missing.
    pub message: String,
}

impl LaneView {
    /// Returns the lane's endpoint.
    pub fn endpoint(&self) -> EndpointName {
        let connection = self.connection.map(ConnectionNumber).unwrap_or_default();
        EndpointName { tenant: self.tenant.clone(), destination: self.destination.clone(), connection }
    }
}

/// The longest waits of ready lanes for service.
#[apply(response!)]
pub struct ServiceGaps {
    /// The bounds that are registered on this host.
    pub envelope: Envelope,
    /// Up to 100 periods from all hosts, longest wait first. Those of other hosts appear within a minute.
    pub items: Vec<ServiceWindow>,
}

// A shard serves its lanes in a round robin, and *claims* a message in order to send it. The *discovery delay* lasts
// from a message being due until its lane joins the round robin. The *service gap* lasts from then, or from the lane's
// previous claim, until the Publish Admission of its next claim.
/// The longest waits of ready, healthy lanes, during up to a minute on one shard. Tenants with too many lanes or too slow
/// destinations for the envelope have a separate window.
#[apply(response!)]
#[derive(Eq)]
pub struct ServiceWindow {
    /// Shard number.
    pub shard: ShardId,
    /// Time of the period's first observation.
    pub started_at: Timestamp,
    /// Time of the period's last observation.
    pub ended_at: Timestamp,
    /// Number of claims that were admitted in the period.
    pub claims: u64,
    /// The longest service gap, in milliseconds. It may not have ended in the period.
    pub gap_max_ms: u64,
    /// The longest discovery delay, in milliseconds.
    pub discovery_max_ms: u64,
    /// Tenant of the lane that had the longer of the two.
    pub tenant: TenantName,
    /// Destination of that lane.
    pub destination: DestinationName,
    /// The load of the shard's host, and of that tenant.
    pub load: HostLoad,
}

impl ServiceWindow {
    /// Returns the longest wait of either kind, in milliseconds.
    pub fn longest_wait_ms(&self) -> u64 {
        self.gap_max_ms.max(self.discovery_max_ms)
    }

    /// Returns `true` if a wait exceeded its bound, whatever the load.
    pub fn breaches(&self, envelope: &Envelope) -> bool {
        self.gap_max_ms > envelope.service_gap_ms || self.discovery_max_ms > envelope.discovery_ms
    }
}

/// A paused or closed gate.
#[apply(response!)]
#[derive(Eq)]
pub struct GateStatus {
    /// Destination name.
    pub destination: DestinationName,
    /// Tenant, or null if the gate applies to all tenants.
    pub tenant: Option<TenantName>,
    /// Gate state: `paused` or `closed`.
    pub gate: Gate,
    /// Reason recorded when the gate was set. A tenant's token sees it only for its own destinations.
    pub reason: Option<String>,
    /// When the gate was last changed.
    pub changed_at: Timestamp,
    /// Whether an operator has set it. A tenant's token can then change no gate of the destination.
    pub by_operator: bool,
}

/// Request body of `POST /api/v1/lanes/gate`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetGate {
    /// Destination name.
    pub destination: DestinationName,
    /// Tenant to apply the gate to. Defaults to all tenants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantName>,
    /// New state of the gate.
    pub gate: Gate,
    /// Free-form reason, displayed with the gate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Response to `POST /api/v1/lanes/gate`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct GateUpdated {
    /// Destination name.
    pub destination: DestinationName,
    /// Tenant of the gate. Absent if the gate applies to all tenants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<TenantName>,
    /// New state of the gate.
    pub gate: Gate,
    /// The reason that was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// After an opening, what still holds the messages, and what has become of the tenants' own gates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}
