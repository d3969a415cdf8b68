//! Response types for Delay Shards.
//!
//! A shard's actor keeps a local index of its messages, by applying the shard's feed. The actor gives a turn to each
//! work class.

use std::fmt;

use forebay_core::lanes::{BlockReason, PressureLevel, Resource, WorkClass};
use forebay_core::model::ids::{HostId, ShardId};
use forebay_core::model::time::Timestamp;
use forebay_core::named_enum;
use macro_rules_attribute::apply;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ServiceGaps;

/// Response to `GET /api/v1/shards`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Shards {
    /// All shards, sorted by number.
    pub items: Vec<Shard>,
    /// Present only with `gap_hours=N`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    // These are the longest times for which a lane was ready but not served.
    pub gaps: Option<ServiceGaps>,
}

/// A Delay Shard.
#[apply(response!)]
pub struct Shard {
    /// Shard number.
    pub shard: ShardId,
    /// ID of the owning host, or null if the shard is unowned.
    pub owner: Option<HostId>,
    /// Ownership epoch, incremented on every change of owner.
    pub epoch: u64,
    /// When the owner's lease expires unless it is renewed.
    pub lease_until: Timestamp,
    /// Sequence number of the latest change in the shard's feed.
    pub last_seq: u64,
    /// Latest checkpoint, if any.
    pub checkpoint: Option<Checkpoint>,
    /// Hosts that failed to open the shard and have temporarily withdrawn from owning it.
    pub withdrawals: Vec<Withdrawal>,
    /// Panic status of the shard's actor on this host, or null if it has not panicked since startup.
    pub fault: Option<ShardFault>,
    /// Live status, or null if this host does not own the shard.
    pub local: Option<ShardView>,
}

/// Panic status of a shard's actor.
#[apply(response!)]
#[derive(Eq)]
pub struct ShardFault {
    /// Shard number.
    pub shard: ShardId,
    /// Number of consecutive panics.
    pub panics: u32,
    /// Message of the last panic.
    pub reason: String,
    /// What happens next.
    #[serde(flatten)]
    pub recovery: FaultRecovery,
}

/// Recovery state of a shard whose actor panicked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "state", content = "at", rename_all = "snake_case")]
pub enum FaultRecovery {
    /// The actor will restart at the given time.
    #[serde(rename = "waiting")]
    RestartAt(Timestamp),
    /// The actor has restarted.
    Restarted,
    /// This host withdrew so that another host can own the shard.
    #[serde(rename = "released")]
    Withdrawn,
    /// The shard is down until this host restarts.
    Down,
}

/// Describes the fault in one line, without a trailing period.
impl fmt::Display for ShardFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard: ShardId(shard), panics, reason, recovery } = self;
        let outcome = match recovery {
            FaultRecovery::RestartAt(at) => &format!("will restart at {at}"),
            FaultRecovery::Restarted => "was restarted",
            FaultRecovery::Withdrawn => "released the shard to another host",
            FaultRecovery::Down => "stays down until the host is restarted",
        };
        write!(f, "the actor of shard {shard} panicked {panics} times in a row and {outcome}: {reason}")
    }
}

/// A checkpoint of a shard's index.
#[apply(response!)]
pub struct Checkpoint {
    /// Ownership epoch in which the checkpoint was created.
    pub epoch: u64,
    /// Sequence number up to which the checkpoint is guaranteed to be complete.
    pub applied: u64,
    /// Size in bytes.
    pub bytes: u64,
    /// When the checkpoint was recorded.
    pub created_at: Timestamp,
}

/// A host's temporary withdrawal from a shard that it failed to open.
#[apply(response!)]
#[derive(Eq)]
pub struct Withdrawal {
    /// Shard number.
    pub shard: ShardId,
    /// Host ID.
    pub host: HostId,
    /// Earliest time at which the host will retry.
    pub until: Timestamp,
    /// Error that prevented the host from opening the shard.
    pub reason: String,
}

/// Response to `POST /api/v1/shards/{shard}/checkpoint`.
#[apply(response!)]
pub struct CheckpointResponse {
    /// The checkpoint, or null if it is still in progress.
    pub checkpoint: Option<Checkpoint>,
}

/// Live status of a shard, available only from its owner.
#[apply(response!)]
pub struct ShardView {
    /// Shard number.
    pub shard: ShardId,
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
    pub blocked_by: Option<BlockReason>,
    /// Resources under pressure. A `tight` resource reduces concurrency, and an `exhausted` one stops publishing.
    pub pressure: Vec<ShardPressure>,
    /// Source from which the index was restored.
    pub restored_from: RestoredFrom,
    /// Number of rows read from the store while the index caught up.
    pub rows_read: u64,
    /// Scheduling delay of each work class.
    pub waits: Vec<WorkWait>,
}

/// Pressure on one of a shard's resources.
#[apply(response!)]
#[derive(Copy, Eq)]
pub struct ShardPressure {
    /// Resource.
    pub resource: Resource,
    /// Pressure level.
    pub level: PressureLevel,
}

/// How long a work class waited for its turn, measured in records processed by other classes.
#[apply(response!)]
pub struct WorkWait {
    /// Work class name.
    pub class: WorkClass,
    /// Longest wait since this host acquired the shard.
    pub longest: u64,
    /// Guaranteed upper bound on the wait.
    pub bound: u64,
}

/// Source from which a shard's index was restored.
#[apply(named_enum!)]
pub enum RestoredFrom {
    /// The index on local disk was reused.
    Local,
    /// A checkpoint was downloaded from the object store.
    Checkpoint,
    /// The index was rebuilt from SQL.
    Store,
}
