//! A message that a shard has claimed, and the possible results of publishing it.
//!
//! A shard hands a [`ClaimedMessage`] to the publisher, and gets exactly one [`ClaimResult`] back. Nothing is sent
//! until the message is admitted.

use std::time::Duration;

use forebay_core::lanes::{AttemptHealth, Load, Withholding};
use forebay_core::model::connection::ConnectionNumber;
use forebay_core::model::destination_lane::EndpointName;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_core::model::time::Timestamp;
use forebay_store::DirectAttempt;

/// A message claimed by a shard. The claim reserves capacity for sending it, but exists only in memory.
#[derive(Debug, Clone)]
pub struct ClaimedMessage {
    /// Message ID.
    pub id: MessageId,
    /// Where it comes from. The publisher returns this with the result, so that the shard can find the claim.
    pub kind: ClaimKind,
    /// Owning tenant.
    pub tenant: TenantName,
    /// Target destination.
    pub destination: DestinationName,
    /// The connection that it is sent with.
    pub connection: ConnectionNumber,
    /// Size of body and headers, in bytes.
    pub bytes: u32,
    /// Expiry time, if any.
    pub expire_at: Option<Timestamp>,
    /// For how long it had been eligible when it was claimed.
    pub lateness: Duration,
    /// For how long its lane had waited by then. Zero except for the first message of the lane's turn.
    pub service_gap: ServiceGap,
}

/// The time since a ready lane joined the round robin, or was last served.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceGap {
    /// All of that time.
    pub total: Duration,
    /// The part since the tenant last had to wait because of the destination itself. Only this is the host's
    /// responsibility, so only this has a bound.
    pub while_healthy: Duration,
}

/// The row that records the attempt of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ClaimKind {
    /// The row of a message from the lane's queue.
    Queued {
        /// The version of the message that was claimed. It starts at 1, and increases when the message is rescheduled
        /// or an operator has it sent again, which makes an older claim stale.
        generation: u32,
        /// Distinguishes claims of the same generation.
        seq: u64,
    },
    /// The journal row of a step, which its run is about to store. Such a direct attempt bypasses the queue,
    /// so the step has no message row unless it must be retried.
    Direct {
        /// The run.
        run: WorkItemId,
        /// Number of the step.
        number: u32,
    },
    /// No row, because the claim is for an application's relayed call. It bypasses the queue too.
    Relayed,
}

impl ClaimedMessage {
    /// Returns the endpoint of its lane.
    pub fn endpoint(&self) -> EndpointName {
        EndpointName { tenant: self.tenant.clone(), destination: self.destination.clone(), connection: self.connection }
    }

    /// Opens the span whose IDs the log lines about this message carry. `run` is the run that has caused it, if known.
    pub(super) fn log_span(&self, run: Option<WorkItemId>) -> tracing::Span {
        forebay_platform::trace::message_span(self.id, Some((&self.tenant, &self.destination)), run)
    }

    /// Returns the generation that was claimed. A step that becomes a message has the first.
    pub(super) fn generation(&self) -> u32 {
        match self.kind {
            ClaimKind::Queued { generation, .. } => generation,
            ClaimKind::Direct { .. } | ClaimKind::Relayed => 1,
        }
    }

    /// Returns the attempt's place in its journal, unless it belongs to a message.
    pub(super) fn direct(&self) -> Option<DirectAttempt> {
        match self.kind {
            ClaimKind::Queued { .. } | ClaimKind::Relayed => None,
            ClaimKind::Direct { run, number } => Some(DirectAttempt { run, number, id: self.id }),
        }
    }
}

/// Result of handing a claim to the publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClaimResult {
    /// Not admitted: the message was cancelled, rescheduled or finished. The shard will read its new state.
    Stale,
    /// Not admitted: the shard has a new owner.
    Fenced,
    /// Not admitted: the message may have expired while queued. The shard decides whether it has.
    MaybeExpired,
    /// Not admitted: the store failed, or its clock was set back. The message is unchanged.
    NotAdmitted,
    /// Not admitted: the claim was recalled, timed out, or has an unknown destination. The message is unchanged, and no
    /// store failure is implied.
    Recalled,
    /// Not admitted: the whole lane must wait this long, as for a credential or a rate limit. The message is unchanged.
    LanePostponed(Duration),
    /// Not admitted: this message must wait, but the rest of its lane may go on. The message is unchanged.
    ///
    /// There are three causes. The tenant may be connecting an account at a provider, and then only the steps of the
    /// flows that try the new credential may use it, which can be in the same lane. The message's run may be over a
    /// storage quota. Or the clock has jumped back to before the message's due time.
    Postponed,
    /// Not admitted: requests like this one must wait, but the rest of its lane may go on. The message is unchanged.
    Withheld(Withholding),
    /// Admitted, and the outcome is durable.
    Outcome {
        /// Transition applied to the message.
        after: AfterAttempt,
        /// End of a backoff that applies to the whole lane.
        backoff_until: Option<Timestamp>,
        /// What the attempt tells the destination's circuit breaker.
        health: AttemptHealth,
        /// What the attempt shows about the destination's load, to which the lane adapts its number of requests in
        /// flight.
        load: Load,
    },
    /// Possibly admitted, but no outcome was recorded. The message may still be `publishing`, so the shard must look it
    /// up and recover the attempt.
    Unrecorded,
}
