//! Response types for `GET /api/v1/clock`.
//!
//! They describe a [clock jump](forebay_core::clock) that is pending.

use forebay_core::clock::ClockName;
use forebay_core::model::time::Timestamp;
use macro_rules_attribute::apply;

/// What a host believes of its clocks.
#[apply(response!)]
pub struct Clock {
    /// The trusted time. On a database server, it comes from that server's clock.
    pub now: Timestamp,
    /// The jumps that were pending when the request arrived.
    pub jumps: Vec<ClockJump>,
}

/// A sudden change of a clock, which may be an error or a correction.
#[apply(response!)]
pub struct ClockJump {
    /// The clock that has jumped.
    pub clock: ClockName,
    /// The time that it shows minus the trusted time, in milliseconds.
    pub jump_ms: i64,
    /// Milliseconds until the host accepts the jump without any confirmation.
    pub accepted_in_ms: u64,
}
