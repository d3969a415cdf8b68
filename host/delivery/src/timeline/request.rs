//! Operator requests to a locally owned shard, and their responses.
//!
//! The session serves requests in a dedicated work class, visiting a limited number of lanes per turn. Each view is a
//! consistent snapshot, but different views may be taken at different times.

use forebay_core::lanes::{BlockReason, PressureLevel, Resource, WORK_CLASS_COUNT, WorkClass};
use forebay_core::model::destination_lane::{Gate, LaneName};
use forebay_core::model::message::MessageEntry;
use forebay_core::model::time::Timestamp;
use forebay_store::{CheckpointRow, ShardId};
use strum::IntoStaticStr;
use tokio::sync::{mpsc, oneshot};

/// Capacity of a session's request channel.
pub(super) const REQUESTS_MAX: usize = 16;

/// A request to a session, with its reply channel.
#[derive(Debug)]
pub(super) enum ShardRequest {
    /// Returns views of the shard and its lanes.
    Inspect(oneshot::Sender<(ShardView, Vec<LaneView>)>),
    /// Creates a checkpoint immediately.
    Checkpoint(CheckpointReply),
    /// Returns the reason why a queued message would be blocked if it were due.
    BlockReason(Box<MessageEntry>, oneshot::Sender<BlockReason>),
}

/// Reply channel of a checkpoint request.
pub(super) type CheckpointReply = oneshot::Sender<Result<CheckpointRow, String>>;

/// Request channel of a shard, or `None` if the shard has no session on this host.
pub(super) type RequestSender = Option<mpsc::Sender<ShardRequest>>;

/// Snapshot of a shard's state.
#[derive(Debug, Clone)]
pub struct ShardView {
    /// Shard id.
    pub shard: ShardId,
    /// Sequence number of the last applied feed row.
    pub applied: u64,
    /// Number of feed changes not yet applied.
    pub lag: u64,
    /// Number of queued messages, whether or not they are due.
    pub pending: u64,
    /// Number of claimed messages without an outcome.
    pub in_flight: u64,
    /// Number of lanes in use.
    pub lanes: u64,
    /// Reason why the entire shard is blocked, if any.
    pub blocked: Option<BlockReason>,
    /// Resources under pressure, with their levels.
    pub pressure: Vec<(Resource, PressureLevel)>,
    /// Source from which the index was restored.
    pub restored_from: RestoredFrom,
    /// Number of store rows read for catch-up and reconciliation.
    pub rows_read: u64,
    /// Scheduling delay of each work class.
    pub waits: [WorkWait; WORK_CLASS_COUNT],
}

/// Scheduling delay of a work class, measured in records processed by other classes while it waited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WorkWait {
    /// Work class.
    pub class: WorkClass,
    /// Longest wait observed in this session.
    pub longest: u64,
    /// Guaranteed upper bound on the wait.
    pub bound: u64,
}

/// Snapshot of a Destination Lane's state.
#[derive(Debug, Clone)]
pub struct LaneView {
    /// Lane name.
    pub name: LaneName,
    /// Shard that contains the lane.
    pub shard: ShardId,
    /// Effective gate.
    pub gate: Gate,
    /// Name of the circuit state.
    pub circuit: &'static str,
    /// End of the open period, if the circuit is open.
    pub circuit_until: Option<Timestamp>,
    /// End of the backoff requested by the destination, if any.
    pub throttled_until: Option<Timestamp>,
    /// Number of queued messages, whether or not they are due.
    pub pending: u64,
    /// Total size of the queued messages.
    pub pending_bytes: u64,
    /// Number of claimed messages without an outcome.
    pub in_flight_messages: u32,
    /// Total size of the in-flight messages.
    pub in_flight_bytes: u64,
    /// Lower bound on the next eligibility time.
    pub eligible_from: Option<Timestamp>,
    /// Reason why due messages are blocked, if any.
    pub blocked: Option<BlockReason>,
}

/// Source from which a shard's index was restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RestoredFrom {
    /// The index on local disk was reused.
    Local,
    /// A checkpoint was downloaded from the object store.
    Checkpoint,
    /// The index was rebuilt from SQL.
    Store,
}

impl RestoredFrom {
    /// Returns the name used in metrics and the API.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
