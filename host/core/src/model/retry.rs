//! Capped exponential backoff. Jitter is derived from a hash, so the same history always yields the same delays.
//!
//! During an outage, a delay stops doubling at a tenth of the sum of the earlier delays, so that work resumes soon
//! after the outage ends. That sum is computed from the number of failures, and is not read from a clock. It
//! therefore includes no clock jump, and no time in which delivery was paused or the host was stopped.
//!
//! A backoff that only doubled could wait for as long again as the outage has lasted. Refunded attempts are unlimited
//! in number, so only their waits are computed from the clock.

use std::time::Duration;

use sha2::{Digest, Sha256};

/// Length of an outage that default settings survive: a long weekend.
pub const OUTAGE_HORIZON: Duration = Duration::from_secs(72 * 3_600);

/// Longest wait early in an outage. It leaves time to send the request within ten seconds.
const EARLY_WAIT_MAX: Duration = Duration::from_secs(8);

/// Returns the longest wait for something that has been failing for this long.
pub const fn outage_wait_max(failing_for: Duration) -> Duration {
    longer(EARLY_WAIT_MAX, divided(failing_for, 10))
}

// The operators of `Duration` are not available in constants.
const fn longer(a: Duration, b: Duration) -> Duration {
    if a.as_nanos() > b.as_nanos() { a } else { b }
}

const fn shorter(a: Duration, b: Duration) -> Duration {
    if a.as_nanos() < b.as_nanos() { a } else { b }
}

const fn divided(duration: Duration, divisor: u32) -> Duration {
    duration.checked_div(divisor).expect("the divisor is not zero")
}

/// A point in the sequence of waits during an outage.
struct OutageWait {
    /// The number of the failure that this wait follows.
    failures: u32,
    /// Its length before jitter.
    ceiling: Duration,
    /// The sum of the earlier waits, if jitter has halved each.
    waited: Duration,
}

impl OutageWait {
    /// Returns the wait after failure number `failures`, or an earlier one from which the waits no longer grow.
    const fn after(failures: u32, initial: Duration, max: Duration) -> Self {
        let mut wait = Self { failures: 1, ceiling: shorter(initial, max), waited: Duration::ZERO };
        while wait.failures < failures
            && !wait.ceiling.is_zero()
            && wait.ceiling.as_nanos() < max.as_nanos()
            && wait.waited.as_nanos() < OUTAGE_HORIZON.as_nanos()
        {
            wait.failures += 1;
            wait.waited = wait.waited.saturating_add(divided(wait.ceiling, 2));
            let bound = shorter(longer(initial, outage_wait_max(wait.waited)), max);
            wait.ceiling = shorter(wait.ceiling.saturating_mul(2), bound);
        }
        wait
    }
}

/// Backoff parameters and attempt limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Upper bound of the first delay.
    pub initial: Duration,
    /// Upper bound of all delays.
    pub max: Duration,
    /// Number of failures after which retries stop.
    pub failures_max: u32,
}

impl RetryPolicy {
    /// Returns a policy whose last attempt comes after [`OUTAGE_HORIZON`], even if jitter halves every
    /// [delay](Self::outage_delay_after).
    pub const fn outlasting_outage(initial: Duration, max: Duration) -> Self {
        let last = OutageWait::after(u32::MAX, initial, max);
        let remaining = OUTAGE_HORIZON.saturating_sub(last.waited);
        // If the waits reach `max` before the horizon, the rest of it is covered by equal waits of at least half of
        // `last.ceiling` each. Waits of zero never cover it, so they get no limit.
        let failures_max = match (2 * remaining.as_nanos()).checked_div(last.ceiling.as_nanos()) {
            Some(equal_waits) => (last.failures + 1).saturating_add(equal_waits as u32),
            None => u32::MAX,
        };
        Self { initial, max, failures_max }
    }

    /// Like [`Self::delay_after`], but the delay also stays within [`outage_wait_max`], unless `initial` is longer.
    pub fn outage_delay_after(&self, failures: u32, seed: &[u8]) -> Option<Duration> {
        Self { max: OutageWait::after(failures, self.initial, self.max).ceiling, ..*self }.delay_after(failures, seed)
    }

    /// Returns the delay after failure number `failures`, or `None` if retries are exhausted.
    ///
    /// The delay is uniform between half and all of `min(max, initial * 2^(failures - 1))`. Full jitter would allow an
    /// immediate retry against a failing receiver. `seed` identifies the item being retried.
    ///
    /// # Panics
    ///
    /// Panics if `failures` is zero.
    pub fn delay_after(&self, failures: u32, seed: &[u8]) -> Option<Duration> {
        assert!(failures > 0, "failure count must be at least 1");
        if failures >= self.failures_max {
            return None;
        }
        Some(self.jittered(failures, seed))
    }

    /// Returns the delay after failure number `failures`, ignoring `failures_max`.
    pub fn jittered(&self, failures: u32, seed: &[u8]) -> Duration {
        let half = exponential_delay(self.initial, self.max, failures.saturating_sub(1)) / 2;
        half + half.mul_f64(fraction(seed, failures))
    }
}

/// A delay that doubles with each consecutive failure, without jitter.
#[derive(Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff that grows from `initial` to `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, failures: 0 }
    }

    /// Records a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = exponential_delay(self.initial, self.max, self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Restores the initial delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns `min(max, initial * 2^doublings)`. Growth stops after 31 doublings.
pub fn exponential_delay(initial: Duration, max: Duration, doublings: u32) -> Duration {
    initial.saturating_mul(1 << doublings.min(31)).min(max)
}

/// Hashes `seed` and `round` to a number in `0.0..1.0`.
fn fraction(seed: &[u8], round: u32) -> f64 {
    let digest = Sha256::new().chain_update(seed).chain_update(round.to_be_bytes()).finalize();
    let high = std::array::from_fn(|index| digest[index]);
    // An f64 represents 53 bits exactly.
    (u64::from_be_bytes(high) >> 11) as f64 / (1u64 << 53) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: RetryPolicy =
        RetryPolicy { initial: Duration::from_secs(1), max: Duration::from_secs(60), failures_max: 12 };

    #[test]
    fn backoff_doubles_to_cap_and_stops_at_limit() {
        for failures in 1..POLICY.failures_max {
            let ceiling = Duration::from_secs(1 << (failures - 1)).min(POLICY.max);
            let delay = POLICY.delay_after(failures, b"wi").unwrap();
            assert!(delay >= ceiling / 2 && delay <= ceiling, "{failures}: {delay:?}");
        }
        assert_eq!(POLICY.delay_after(12, b"wi"), None);
        assert_eq!(POLICY.delay_after(u32::MAX, b"wi"), None);
    }

    #[test]
    fn shortest_delays_just_outlast_an_outage() {
        for (initial, max) in [(1, 3_600), (1, 600), (60, 60), (7, 86_400), (86_400, 86_400)] {
            let policy = RetryPolicy::outlasting_outage(Duration::from_secs(initial), Duration::from_secs(max));
            let shortest = |failures| OutageWait::after(failures, policy.initial, policy.max).ceiling / 2;
            let total: Duration = (1..policy.failures_max).map(shortest).sum();
            assert!(OUTAGE_HORIZON < total && total <= OUTAGE_HORIZON + policy.max, "{policy:?}: {total:?}");
        }
    }

    #[test]
    fn doubles_up_to_max_and_resets() {
        let seconds = Duration::from_secs;
        let mut backoff = Backoff::new(seconds(2), seconds(5));
        assert_eq!(
            [backoff.next_delay(), backoff.next_delay(), backoff.next_delay(), backoff.next_delay()],
            [2, 4, 5, 5].map(seconds)
        );
        backoff.reset();
        assert_eq!(backoff.next_delay(), seconds(2));
    }

    #[test]
    fn jitter_is_deterministic_per_seed() {
        let delays = |seed: &[u8]| (1..12).map(|n| POLICY.jittered(n, seed)).collect::<Vec<_>>();
        assert_eq!(delays(b"a"), delays(b"a"));
        assert_ne!(delays(b"a"), delays(b"b"));
    }
}
