//! Response types for Delay Shards.

use forebay_core::lanes::{PressureLevel, Resource};
use forebay_delivery::timeline::{self, FaultRecovery, ShardFault, ShardView};
use forebay_store::{CheckpointRow, ShardRow, Withdrawal};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::rfc3339;

/// Response to `GET /api/v1/shards`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Shards {
    /// All shards, sorted by number.
    pub items: Vec<Shard>,
}

/// A Delay Shard.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Shard {
    /// Shard number.
    pub shard: u16,
    /// ID of the owning host, or null if the shard is unowned.
    #[schema(required = true)]
    pub owner: Option<String>,
    /// Ownership epoch, incremented on every change of owner.
    pub epoch: u64,
    /// When the owner's lease expires unless it is renewed.
    pub lease_until: String,
    /// Sequence number of the latest change in the shard's feed.
    pub last_seq: u64,
    /// Latest checkpoint, if any.
    #[schema(required = true)]
    pub checkpoint: Option<Checkpoint>,
    /// Hosts that failed to open the shard and have temporarily withdrawn from owning it.
    pub withdrawals: Vec<HostWithdrawal>,
    /// Panic status of the shard's actor on this host, or null if it has not panicked since startup.
    #[serde(default)]
    #[schema(required = true)]
    pub fault: Option<ShardFaultStatus>,
    /// Live status, or null if this host does not own the shard.
    #[schema(required = true)]
    pub local: Option<LocalShardStatus>,
}

/// Panic status of a shard's actor.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ShardFaultStatus {
    /// Number of consecutive panics.
    pub panics: u32,
    /// Message of the last panic.
    pub reason: String,
    /// Recovery state: `restarted`, `waiting` for a scheduled restart, `released` to another host, or `down` until the
    /// host is restarted.
    pub state: String,
    /// Time of the scheduled restart, if any.
    #[schema(required = true)]
    pub at: Option<String>,
}

/// A checkpoint of a shard's index.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Checkpoint {
    /// Ownership epoch in which the checkpoint was created.
    pub epoch: u64,
    /// Sequence number up to which the checkpoint is guaranteed to be complete.
    pub applied: u64,
    /// Size in bytes.
    pub bytes: u64,
    /// When the checkpoint was recorded.
    pub created_at: String,
}

/// A host's temporary withdrawal from a shard that it failed to open.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct HostWithdrawal {
    /// Host ID.
    pub host: String,
    /// Earliest time at which the host will retry.
    pub until: String,
    /// Error that prevented the host from opening the shard.
    pub reason: String,
}

/// Response to `POST /api/v1/shards/{shard}/checkpoint`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CheckpointResponse {
    /// The checkpoint, or null if it is still in progress.
    #[schema(required = true)]
    pub checkpoint: Option<Checkpoint>,
}

/// Live status of a shard, available only from its owner.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct LocalShardStatus {
    /// Sequence number of the last applied change.
    pub applied: u64,
    /// Number of changes not yet applied.
    pub lag: u64,
    /// Number of pending messages, including those not yet due.
    pub pending: u64,
    /// Number of claimed messages without a recorded outcome.
    pub in_flight: u64,
    /// Number of lanes.
    pub lanes: u64,
    /// Reason why the whole shard is not publishing, or null if it is not blocked.
    #[schema(required = true)]
    pub blocked_by: Option<String>,
    /// Resources under pressure. A `tight` resource reduces concurrency, and an `exhausted` one stops publishing.
    #[serde(default)]
    #[schema(required = true)]
    pub pressure: Vec<ShardPressure>,
    /// Source from which the index was restored: `local`, `checkpoint` or `store`.
    pub restored: String,
    /// Number of rows read from the store while the index caught up.
    pub rows_read: u64,
    /// Scheduling delay of each work class.
    #[serde(default)]
    #[schema(required = true)]
    pub waits: Vec<WorkWait>,
}

/// Pressure on one of a shard's resources.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ShardPressure {
    /// Resource: `disk`, `descriptors`, `channels`, `index` or `unrecorded_attempts`.
    pub resource: String,
    /// Pressure level: `tight` or `exhausted`.
    pub level: String,
}

/// How long a work class waited for its turn, measured in records processed by other classes.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct WorkWait {
    /// Work class name.
    pub class: String,
    /// Longest wait since this host acquired the shard.
    pub longest: u64,
    /// Guaranteed upper bound on the wait.
    pub bound: u64,
}

impl From<CheckpointRow> for Checkpoint {
    fn from(row: CheckpointRow) -> Self {
        Self { epoch: row.epoch, applied: row.applied, bytes: row.bytes, created_at: rfc3339(row.created_at) }
    }
}

impl From<Withdrawal> for HostWithdrawal {
    fn from(row: Withdrawal) -> Self {
        Self { host: row.host.to_string(), until: rfc3339(row.until), reason: row.reason }
    }
}

impl From<ShardFault> for ShardFaultStatus {
    fn from(fault: ShardFault) -> Self {
        let (state, at) = match fault.recovery {
            FaultRecovery::Restarted => ("restarted", None),
            FaultRecovery::RestartAt(at) => ("waiting", Some(rfc3339(at))),
            FaultRecovery::Withdrawn => ("released", None),
            FaultRecovery::Down => ("down", None),
        };
        Self { panics: fault.panics, reason: fault.reason, state: state.to_owned(), at }
    }
}

impl ShardFaultStatus {
    /// Describes the fault in one line, without a trailing period.
    pub fn describe(&self, shard: u16) -> String {
        let outcome = match (self.state.as_str(), &self.at) {
            ("restarted", _) => "was restarted".to_owned(),
            (_, Some(at)) => format!("will restart at {at}"),
            ("released", _) => "released the shard to another host".to_owned(),
            (_, None) => "stays down until the host is restarted".to_owned(),
        };
        format!("the actor of shard {shard} panicked {} times in a row and {outcome}: {}", self.panics, self.reason)
    }
}

impl From<ShardRow> for Shard {
    fn from(row: ShardRow) -> Self {
        Self {
            shard: row.shard.0,
            owner: row.owner.map(|owner| owner.to_string()),
            epoch: row.epoch,
            lease_until: rfc3339(row.lease_until),
            last_seq: row.last_seq,
            checkpoint: None,
            withdrawals: Vec::new(),
            fault: None,
            local: None,
        }
    }
}

impl From<ShardView> for LocalShardStatus {
    fn from(view: ShardView) -> Self {
        Self {
            applied: view.applied,
            lag: view.lag,
            pending: view.pending,
            in_flight: view.in_flight,
            lanes: view.lanes,
            blocked_by: view.blocked.map(|reason| reason.as_str().to_owned()),
            pressure: view.pressure.into_iter().map(ShardPressure::from).collect(),
            restored: view.restored_from.as_str().to_owned(),
            rows_read: view.rows_read,
            waits: view.waits.iter().map(WorkWait::from).collect(),
        }
    }
}

impl From<(Resource, PressureLevel)> for ShardPressure {
    fn from((resource, level): (Resource, PressureLevel)) -> Self {
        Self { resource: resource.as_str().to_owned(), level: level.as_str().to_owned() }
    }
}

impl From<&timeline::WorkWait> for WorkWait {
    fn from(wait: &timeline::WorkWait) -> Self {
        Self { class: wait.class.as_str().to_owned(), longest: wait.longest, bound: wait.bound }
    }
}
