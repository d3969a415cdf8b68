//! RAII guard for a message that a shard has claimed and handed to the publisher.
//!
//! To *settle* a claim is to report its result to the shard, which then releases the claim's permits. That happens
//! exactly once. The settlement is sent on drop, so early returns, panics and cancelled tasks cannot lose it. It
//! carries the last result that was set.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::lanes::DeliveryError;
use forebay_core::model::destination::DeliveryPolicy;
use forebay_core::model::ids::{MessageId, WorkItemId};
use forebay_core::model::message::AfterAttempt;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Clock;
use forebay_tenants::Access;
use tokio::sync::mpsc;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::adapter::Adapter;
use super::message::{ClaimKind, ClaimResult, ClaimedMessage};
use super::metrics::DestinationMetrics;
use super::permits::InFlightPermit;
use super::screen::Screen;
use super::send_deadline::SendDeadline;
use super::service_log::Stopwatch;
use super::write_guards::Ticket;

/// Wall and monotonic time diverge by at most `1 / DRIFT_DIVISOR` (500 ppm), the maximum slew rate on Linux.
const DRIFT_DIVISOR: u32 = 2_000;

/// Adapter, policy and metrics of one destination.
pub(super) struct Route {
    pub(super) adapter: Box<dyn Adapter>,
    pub(super) policy: DeliveryPolicy,
    pub(super) metrics: DestinationMetrics,
    /// `None` unless it is an HTTP destination.
    pub(super) screen: Option<Arc<Screen>>,
}

/// Reports the result of a [`ClaimedMessage`] to its shard, which then releases the claim's permits.
#[derive(Debug)]
pub struct Settlement {
    /// Message ID.
    pub id: MessageId,
    /// The claim's [`ClaimedMessage::kind`].
    pub kind: ClaimKind,
    /// Result of the claim.
    pub result: ClaimResult,
    /// Why the message was not delivered, if that says something about its lane.
    pub error: Option<Box<DeliveryError>>,
    /// The claim's in-flight permit, released on drop.
    pub permit: Option<InFlightPermit>,
}

impl Settlement {
    /// Returns `true` if a direct attempt has succeeded. That leaves the shard's queues as they were, so it need not
    /// look for due or expired messages.
    pub fn is_direct_success(&self) -> bool {
        matches!(self.kind, ClaimKind::Direct { .. } | ClaimKind::Relayed)
            && matches!(self.result, ClaimResult::Outcome { after: AfterAttempt::Published, .. })
    }
}

/// A claimed message that has not settled yet.
pub(super) struct Claim {
    pub(super) message: ClaimedMessage,
    pub(super) route: Arc<Route>,
    /// Base URL and credential, granted just before admission.
    pub(super) access: Access,
    /// Deadline for starting to send, after which other hosts may consider this one dead. While a claim has it, the
    /// host's heartbeat tells later owners of the shard to wait for the outcome, instead of recording it as unknown.
    pub(super) send_deadline: SendDeadline,
    /// Monotonic time of the claim.
    pub(super) claimed_at: Duration,
    /// Measures the time from the claim until its admission, which is part of its lane's wait for service.
    pub(super) gap: Stopwatch,
    /// Set if it is a write that tests whether its API has recovered.
    pub(super) trial: Option<Ticket>,
    /// The run and the number of the step, if Publish Admission has found it to be the timer of a sleep.
    pub(super) sleep: Option<(WorkItemId, u32)>,
    /// What the claim reports when it is dropped.
    pub(super) result: ClaimResult,
    /// See [`Settlement::error`].
    pub(super) error: Option<Box<DeliveryError>>,
    pub(super) settlements: mpsc::Sender<Settlement>,
    /// The claim's place in the host's limit on messages in flight. A run can get a step's response before the claim
    /// settles, and its next step may then take the permit over, which leaves `None`.
    pub(super) permit: Option<InFlightPermit>,
    /// Makes the publisher's shutdown wait until the claim has settled.
    pub(super) _drain_token: TaskTrackerToken,
}

impl Claim {
    /// Sets the result that the claim reports if it is dropped.
    pub(super) fn settle_on_drop(&mut self, result: ClaimResult) {
        self.result = result;
    }

    /// Settles the claim with `result`.
    pub(super) fn settle(mut self, result: ClaimResult) {
        self.result = result;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        // The shard's next claim must find the trial refunded.
        self.trial = None;
        send_settlement(&self.settlements, &self.message, self.result, self.error.take(), self.permit.take());
    }
}

/// Sends a settlement to the shard.
///
/// The permit travels with it. If it were released earlier, the shard could reuse it for the same destination before
/// learning that the destination is failing.
pub(super) fn send_settlement(
    settlements: &mpsc::Sender<Settlement>,
    message: &ClaimedMessage,
    result: ClaimResult,
    error: Option<Box<DeliveryError>>,
    permit: Option<InFlightPermit>,
) {
    let settlement = Settlement { id: message.id, kind: message.kind, result, error, permit };
    match settlements.try_send(settlement) {
        // A closed channel means that the shard has stopped. Its next owner finds the outcome in SQL.
        Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => {}
        // This would be a bug, because the shard gives the channel a slot for every claim that it can have.
        Err(mpsc::error::TrySendError::Full(_)) => {
            tracing::error!(parent: &message.log_span(None), "settlement channel is full; dropping settlement");
        }
    }
}

/// Upper bound on the current time: a trusted clock reading, advanced by the monotonic clock.
///
/// The shard knows the time only within an interval. The publisher checks expiry against the later end, so that a
/// message is never sent after it has expired.
#[derive(Debug, Clone, Copy)]
pub struct TimeUpperBound {
    wall: Timestamp,
    monotonic: Duration,
}

impl TimeUpperBound {
    /// Creates a bound from the upper bound `wall` and the monotonic time at which it was read.
    pub fn new(wall: Timestamp, monotonic: Duration) -> Self {
        Self { wall, monotonic }
    }

    /// Returns the earliest monotonic time at which the wall clock may reach `at`, allowing for drift.
    pub(super) fn to_monotonic(self, at: Timestamp) -> Duration {
        let remaining = at.since(self.wall);
        self.monotonic + (remaining - remaining / DRIFT_DIVISOR)
    }

    /// Returns the upper bound on the current time.
    pub(super) fn now(self, clock: &dyn Clock) -> Timestamp {
        self.wall + clock.monotonic().saturating_sub(self.monotonic)
    }
}
