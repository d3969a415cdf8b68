//! Transaction timeouts for a database server, which are derived from the duration of the host's leases.
//!
//! Lease renewals have a connection of their own, so other transactions do not delay them. But if that connection goes
//! silent, the renewal must time out early enough to be repeated before the lease expires.

use std::time::Duration;

/// Timeouts for transactions on a shared database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionTimeouts {
    /// Maximum wait for a row lock before the transaction is retried, in whole seconds.
    pub lock_wait: Duration,
    /// Timeout for one attempt, after which the server is considered unreachable.
    pub attempt: Duration,
    /// Timeout for all attempts combined.
    pub total: Duration,
    /// Time after which the server should abort an idle transaction (if supported), in whole seconds. `None` keeps the
    /// server's default.
    pub idle: Option<Duration>,
}

/// Fraction of a lease available to all attempts. One attempt gets half of the lease.
const LEASE_FRACTION: f64 = 0.75;

/// Lower bound on the total timeout, so that a busy server still works with very short leases.
const TOTAL_MIN: Duration = Duration::from_secs(3);

/// Upper bound on the total timeout, so that a long lease does not hide an unresponsive server.
const TOTAL_MAX: Duration = Duration::from_secs(60);

impl TransactionTimeouts {
    /// Derives the timeouts from the lease duration.
    pub fn for_lease(lease: Duration) -> Self {
        let total = lease.mul_f64(LEASE_FRACTION).clamp(TOTAL_MIN, TOTAL_MAX);
        // `lock_wait` is shorter than `attempt`, so that contention is not taken for an unreachable server. `idle` is
        // shorter than `total`, so that a transaction can still succeed once the server has released the locks of a
        // host that has stalled.
        Self {
            lock_wait: whole_seconds(total / 4),
            attempt: total * 2 / 3,
            total,
            idle: Some(whole_seconds(total / 2)),
        }
    }
}

/// Rounds down to whole seconds, with a minimum of one.
fn whole_seconds(duration: Duration) -> Duration {
    Duration::from_secs(duration.as_secs().max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempt_outlasts_a_listed_host_that_does_not_answer() {
        let url: crate::DatabaseUrl = "postgres://a,b/db".parse().unwrap();
        assert!(url.connect_timeout() < TransactionTimeouts::for_lease(Duration::from_secs(6)).attempt);
    }

    #[test]
    fn renewal_that_times_out_can_be_repeated() {
        for seconds in [6, 15, 30, 3_600] {
            let lease = Duration::from_secs(seconds);
            let timeouts = TransactionTimeouts::for_lease(lease);
            assert!(timeouts.attempt <= lease / 2, "{timeouts:?}");
            assert!(timeouts.attempt < timeouts.total && timeouts.lock_wait * 2 <= timeouts.attempt, "{timeouts:?}");
            assert!(timeouts.idle.unwrap() < timeouts.total, "{timeouts:?}");
        }
    }
}
