//! Rate limiting for log messages that requests can trigger.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Minimum interval between messages. Suppressed occurrences are not logged later.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Limits one kind of log message to once in ten seconds.
#[derive(Default)]
pub struct RateLimitedLog {
    /// Monotonic time in milliseconds.
    suppressed_until: AtomicU64,
}

impl RateLimitedLog {
    /// Returns whether a message may be logged at `now`. If so, starts a new interval.
    pub fn should_log(&self, now: Duration) -> bool {
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let next = now.saturating_add(u64::try_from(LOG_INTERVAL.as_millis()).unwrap_or(u64::MAX));
        self.suppressed_until
            .try_update(Ordering::AcqRel, Ordering::Acquire, |until| (now >= until).then_some(next))
            .is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_at_most_once_per_interval() {
        let log = RateLimitedLog::default();
        let seconds = [0, 1, 9, 10, 11, 25];
        let decisions = seconds.map(|second| log.should_log(Duration::from_secs(second)));
        assert_eq!(decisions, [true, false, false, true, false, true]);
    }
}
