//! Requests to a locally owned shard from operators and the watchdog, and their responses.
//!
//! The watchdog periodically compares SQL with the session's answers, and restarts the session or rebuilds the index if
//! messages are stuck.
//!
//! The session serves each [`ShardRequest`] between its other work, and visits a limited number of lanes at a time.
//! Each view is a consistent snapshot, but different views may be taken at different times.

use forebay_api::{LaneView, ShardView};
use forebay_core::lanes::BlockReason;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::ids::MessageId;
use forebay_core::model::message::MessageEntry;
use forebay_store::CheckpointRow;
use tokio::sync::{mpsc, oneshot};

use crate::checkpoint::CheckpointFailure;

/// Capacity of a session's request channel.
pub(super) const REQUESTS_MAX: usize = 16;

/// A request to a session, with its reply channel.
#[derive(Debug)]
pub(super) enum ShardRequest {
    /// Returns views of the shard and its lanes.
    Inspect(oneshot::Sender<(ShardView, Vec<LaneView>)>),
    /// Closes the circuit breaker of an endpoint, because the credential that was rejected has been replaced.
    CloseCircuit(EndpointName),
    /// Creates a checkpoint immediately. That is a copy of the index in the object store, for the shard's next owner.
    Checkpoint(CheckpointReply),
    /// Returns the reason why a queued message would be blocked if it were due.
    BlockReason(Box<MessageEntry>, oneshot::Sender<BlockReason>),
    /// Judges messages that are due in SQL, for the watchdog.
    Audit(Vec<MessageEntry>, oneshot::Sender<Audit>),
    /// Looks for orphans, for the watchdog. A flow's request that can be sent at once has no message, and bypasses the
    /// index. It is an *orphan* if SQL shows it as started, but the session is not tracking it. The session turns it
    /// into a message, so that it gets an outcome.
    FindOrphans,
}

/// Reply channel of a checkpoint request.
pub(super) type CheckpointReply = oneshot::Sender<Result<CheckpointRow, CheckpointFailure>>;

/// Request channel of a shard, or `None` if the shard has no session on this host.
pub(super) type RequestSender = Option<mpsc::Sender<ShardRequest>>;

/// A session's reply to the watchdog.
#[derive(Debug)]
pub(super) struct Audit {
    /// Epoch of the session's lease, which rises each time that the shard is acquired.
    pub epoch: u64,
    /// Sequence number up to which the feed has been applied.
    pub applied: u64,
    /// Whether backpressure from the index holds back the feed. The watchdog then does not count the feed as stalled.
    pub is_feed_paused: bool,
    /// The number of claims that the session has made, or `None` while one is outstanding. If two audits have the same
    /// number, the session was idle in between, so it has overlooked any message that is `Ready`.
    pub idle_after: Option<u64>,
    /// One verdict per message, or `None` while the session is catching up or the clock is untrusted.
    pub verdicts: Option<Vec<Verdict>>,
}

/// What a session makes of a message that is due or `publishing` in SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The index lacks the message, or contradicts its row.
    Unknown,
    /// The message is claimed.
    Claimed,
    /// The message has a [`BlockReason`], is postponed, or is about to expire.
    Blocked,
    /// The message is in an ordered lane whose head is not due. The id is that of the head, which the watchdog checks
    /// in turn.
    Behind(MessageId),
    /// Nothing keeps the message from being claimed.
    Ready,
}
