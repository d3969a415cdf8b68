//! Reasons why a due message is not admitted.

use strum::{IntoStaticStr, VariantArray};

/// Reason why a due message is not admitted. If several apply, the first variant takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum BlockReason {
    /// The lane's gate is closed.
    LaneClosed,
    /// The lane's gate is paused.
    LanePaused,
    /// An earlier message in the same ordered lane is not settled.
    OrderingHead,
    /// The clock is not trusted.
    ClockUntrusted,
    /// The shard has no owner, or its owner is still catching up.
    Recovering,
    /// This host cannot call the destination.
    Capability,
    /// The circuit is open, or half-open with all probes in flight.
    CircuitOpen,
    /// The message is waiting for a retry.
    RetryBackoff,
    /// The destination requested a backoff.
    Throttled,
    /// The lane has reached its in-flight limit.
    LaneFull,
    /// No host-wide or per-destination permit is available, or the store is not admitting attempts.
    Capacity,
    /// The scheduler is serving other lanes first.
    Fairness,
}

impl BlockReason {
    /// All variants, in order of precedence.
    pub const ALL: [Self; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns the label used in metrics and JSON.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // OBS-4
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
