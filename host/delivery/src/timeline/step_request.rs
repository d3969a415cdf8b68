//! What a run sends to a session in order to get permits for its new steps.

use tokio::sync::oneshot;

use crate::publish::{ClaimedMessage, ClaimedSteps, Place};

/// Number of steps that a run can claim at once. Further ones become messages.
pub(super) const STEPS_MAX: usize = 256;

/// A request to claim those of a run's new steps that belong to one shard.
pub(super) struct StepRequest {
    /// At least one.
    pub steps: Vec<ClaimedMessage>,
    /// The run's answered steps, in any shard. There are none if it executes under a claim.
    pub places: Vec<Place>,
    /// Dropped if nothing is claimed.
    pub reply: oneshot::Sender<ClaimedSteps>,
}
