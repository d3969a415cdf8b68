//! The reasons why a message that is due cannot start an attempt yet.
//!
//! A Destination Lane returns one when the scheduler asks it for a message and it cannot provide one. Operators see
//! them in the API and the metrics.

use macro_rules_attribute::apply;

use crate::named_enum;

/// Reason why a due message is not admitted. If several apply, the first variant takes precedence.
#[apply(named_enum!)]
pub enum BlockReason {
    /// The lane's gate is closed.
    LaneClosed,
    /// The lane's gate is paused.
    LanePaused,
    // An ordered lane sends the messages of an ordering key one after another.
    /// An earlier message in the same ordered lane is not settled.
    OrderingHead,
    // Either the clock is unstable, or it has jumped and the host does not know yet whether the new time is right. In
    // the second case, the message waits if it has expired by the new time.
    /// The clock is not trusted.
    ClockUntrusted,
    // The owner of the shard must first load its queues from the store.
    /// The shard has no owner, or its owner is still catching up.
    Recovering,
    // The destination is unknown or invalid on the host that owns the shard.
    /// This host cannot call the destination.
    Capability,
    // The circuit breaker stops attempts at a failing destination.
    /// The circuit is open, or half-open with all probes in flight.
    CircuitOpen,
    /// The message is waiting for a retry.
    RetryBackoff,
    /// The destination requested a backoff.
    Throttled,
    /// The lane has reached its in-flight limit.
    LaneFull,
    // A permit reserves capacity for one message in flight.
    /// No host-wide or per-destination permit is available, or the store is not admitting attempts.
    Capacity,
    /// The scheduler is serving other lanes first.
    Fairness,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_sorted_by_precedence() {
        assert!(BlockReason::ALL.is_sorted());
        let labels = BlockReason::ALL.map(BlockReason::as_str).join(", ");
        assert_eq!(
            labels,
            "lane_closed, lane_paused, ordering_head, clock_untrusted, recovering, capability, circuit_open, retry_backoff, \
             throttled, lane_full, capacity, fairness"
        );
    }
}
