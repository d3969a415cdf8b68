//! What operators are told about the health of a Destination Lane. It follows from the lane's attempts, and not from its
//! circuit, which stays closed if only some messages are tried, and stays in its ramp if there is nothing to send.

use macro_rules_attribute::apply;

use crate::model::time::Timestamp;
use crate::named_enum;

/// Whether a lane delivers. If several apply, the first variant takes precedence.
#[apply(named_enum!)]
pub enum LaneHealth {
    /// Its gate is closed.
    Closed,
    /// Its gate is paused, or its tenant is not active.
    Paused,
    /// It cannot send its messages, their latest attempt has failed, or the destination has refused the last for good.
    Failing,
    /// It waits for a rate limit, or for a pause that the destination has asked for.
    Throttled,
    /// None of the above.
    Healthy,
}

/// Why the latest message of an [`Endpoint`](super::Endpoint) was not delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryError {
    /// When that happened.
    pub at: Timestamp,
    /// The HTTP status, if there was a response.
    pub status: Option<u16>,
    /// The text for operators.
    pub message: String,
    /// Whether the destination has refused the message for good, as with `410`. Such a lane never has a backlog, so it is
    /// failing even without one.
    pub is_refusal: bool,
}
