//! Operator requests to a locally owned shard, and their responses.
//!
//! The session serves requests in a dedicated work class, visiting a limited number of lanes per turn. Each view is a
//! consistent snapshot, but different views may be taken at different times.

use forebay_api::{LaneView, ShardView};
use forebay_core::lanes::BlockReason;
use forebay_core::model::message::MessageEntry;
use forebay_store::CheckpointRow;
use tokio::sync::{mpsc, oneshot};

use super::session::Audit;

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
    /// Judges messages that are due in SQL, for the watchdog.
    Audit(Vec<MessageEntry>, oneshot::Sender<Audit>),
}

/// Reply channel of a checkpoint request.
pub(super) type CheckpointReply = oneshot::Sender<Result<CheckpointRow, String>>;

/// Request channel of a shard, or `None` if the shard has no session on this host.
pub(super) type RequestSender = Option<mpsc::Sender<ShardRequest>>;
