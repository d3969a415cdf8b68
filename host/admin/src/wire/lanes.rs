//! Request and response types for Destination Lanes and gates.

use forebay_core::model::destination_lane::{Gate, OrderingDomain};
use forebay_delivery::timeline::LaneView;
use forebay_store::{GateRow, ServiceWindow};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa::openapi::schema::Object;

use super::{one_of, rfc3339, syntax, variant_names};

/// Response to `GET /api/v1/lanes`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Lanes {
    /// Matching lanes of this host's shards, sorted by name and limited to [`LANES_LISTED_MAX`].
    pub items: Vec<Lane>,
    /// Whether the list was truncated.
    pub has_more: bool,
    /// All matching gates that are paused or closed, regardless of shard ownership.
    pub gates: Vec<GateStatus>,
    /// Shards that this host does not own. Their lanes are not listed.
    pub remote_shards: Vec<u16>,
}

/// Maximum number of lanes in a response.
pub const LANES_LISTED_MAX: usize = 1_000;

/// A Destination Lane.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Lane {
    /// Lane name: `tenant/destination`, followed by `#domain` or `:key` for an ordered lane.
    pub lane: String,
    /// Tenant name.
    pub tenant: String,
    /// Destination name.
    pub destination: String,
    /// Whether messages are delivered in order, one at a time.
    pub ordered: bool,
    /// Shard that contains the lane.
    pub shard: u16,
    /// Gate state: `open`, `paused` or `closed`.
    #[schema(schema_with = gate)]
    pub gate: String,
    /// Circuit breaker state: `closed`, `open`, `half_open` or `ramping`.
    pub circuit: String,
    /// Time until which the circuit is open.
    #[schema(required = true)]
    pub circuit_until: Option<String>,
    /// Time until which the destination is throttling requests.
    #[schema(required = true)]
    pub throttled_until: Option<String>,
    /// Number of pending messages, including those not yet due.
    pub pending: u64,
    /// Total size of the pending messages, in bytes.
    pub pending_bytes: u64,
    /// Number of claimed messages without a recorded outcome.
    pub in_flight_messages: u32,
    /// Total size of the in-flight messages, in bytes.
    pub in_flight_bytes: u64,
    /// Earliest time at which a pending message becomes eligible.
    #[schema(required = true)]
    pub eligible_from: Option<String>,
    /// Reason why the lane's head is due but not being sent, or null if the lane is not blocked.
    #[schema(required = true)]
    pub blocked_by: Option<String>,
}

/// Response to `GET /api/v1/lanes/gaps`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceGaps {
    /// Up to 100 periods from all hosts, longest gap first.
    pub items: Vec<ServiceGap>,
}

/// The longest time that a ready lane waited for service, during about a minute on one shard.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ServiceGap {
    /// Shard number.
    pub shard: u16,
    /// Time of the period's first claim.
    pub started_at: String,
    /// Time of the period's last claim.
    pub ended_at: String,
    /// Number of messages that the shard claimed in the period.
    pub claims: u64,
    /// Duration of the wait, in milliseconds.
    pub gap_ms: u64,
    /// Tenant of the lane.
    pub tenant: String,
    /// Destination of the lane.
    pub destination: String,
}

impl From<ServiceWindow> for ServiceGap {
    fn from(window: ServiceWindow) -> Self {
        Self {
            shard: window.shard.0,
            started_at: rfc3339(window.started_at),
            ended_at: rfc3339(window.ended_at),
            claims: window.claims,
            gap_ms: window.gap_max_ms,
            tenant: window.tenant.to_string(),
            destination: window.destination.to_string(),
        }
    }
}

/// A paused or closed gate.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct GateStatus {
    /// Destination name.
    pub destination: String,
    /// Tenant, or null if the gate applies to all tenants.
    #[schema(required = true)]
    pub tenant: Option<String>,
    /// Gate state: `paused` or `closed`.
    pub gate: String,
    /// Reason recorded when the gate was set. A tenant's token sees it only for its own destinations.
    #[schema(required = true)]
    pub reason: Option<String>,
    /// When the gate was last changed.
    pub changed_at: String,
}

/// Request and response body of `POST /api/v1/lanes/gate`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetGate {
    /// Destination name.
    #[schema(value_type = syntax::DestinationName)]
    pub destination: String,
    /// Tenant to apply the gate to. Defaults to all tenants.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<syntax::Name>)]
    pub tenant: Option<String>,
    /// New gate state: `open`, `paused` or `closed`.
    #[schema(schema_with = gate)]
    pub gate: String,
    /// Free-form reason, displayed with the gate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

fn gate() -> Object {
    one_of(variant_names(&Gate::ALL, Gate::as_str))
}

impl From<LaneView> for Lane {
    fn from(lane: LaneView) -> Self {
        Self {
            lane: lane.name.to_string(),
            tenant: lane.name.tenant.to_string(),
            destination: lane.name.destination.to_string(),
            ordered: lane.name.ordering != OrderingDomain::Unordered,
            shard: lane.shard.0,
            gate: lane.gate.as_str().to_owned(),
            circuit: lane.circuit.to_owned(),
            circuit_until: lane.circuit_until.map(rfc3339),
            throttled_until: lane.throttled_until.map(rfc3339),
            pending: lane.pending,
            pending_bytes: lane.pending_bytes,
            in_flight_messages: lane.in_flight_messages,
            in_flight_bytes: lane.in_flight_bytes,
            eligible_from: lane.eligible_from.map(rfc3339),
            blocked_by: lane.blocked.map(|reason| reason.as_str().to_owned()),
        }
    }
}

impl From<GateRow> for GateStatus {
    fn from(gate: GateRow) -> Self {
        Self {
            destination: gate.destination.to_string(),
            tenant: gate.tenant.map(|tenant| tenant.to_string()),
            gate: gate.gate.as_str().to_owned(),
            reason: gate.reason,
            changed_at: rfc3339(gate.changed_at),
        }
    }
}
