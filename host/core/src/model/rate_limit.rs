//! Rate limits, and the leaky bucket that enforces them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::time::Timestamp;
use crate::text::{string_schema, text_form};

const REQUESTS_MAX: u32 = 100_000_000;
const DAY_SECONDS: u32 = 86_400;
const UNITS: [(char, u32); 4] = [('d', DAY_SECONDS), ('h', 3_600), ('m', 60), ('s', 1)];
/// Debt of one request. Fine enough that one request per day still drains every millisecond.
const REQUEST_DEBT: u128 = 1_000_000_000;

/// A sustained rate with a burst allowance, written as `100/10s` or `5000/h burst 50`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimit {
    requests: u32,
    seconds: u32,
    burst: u32,
}

/// Error returned when parsing an invalid [`RateLimit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must look like `10/s`, `100/10s` or `5000/h burst 50`, with a period (s, m, h, d) of at most one day")]
pub struct ParseRateLimitError;

impl RateLimit {
    /// Returns the most requests that should be reserved at once: a quarter of a second's worth.
    ///
    /// The bucket is in the database, which all hosts share. To avoid a write for each request, a host reserves a
    /// *block* of requests and spends it from memory.
    pub fn block_max(self) -> u32 {
        (self.requests / self.seconds / 4).clamp(1, self.burst)
    }

    fn default_burst(requests: u32, seconds: u32) -> u32 {
        (requests / seconds).max(1)
    }

    fn parse(text: &str) -> Option<Self> {
        let count = |text: &str| text.parse::<u32>().ok().filter(|count| (1..=REQUESTS_MAX).contains(count));
        let (rate, burst) = match text.split_once(" burst ") {
            Some((rate, burst)) => (rate, Some(count(burst)?)),
            None => (text, None),
        };
        let (requests, period) = rate.split_once('/')?;
        let (units, unit) = UNITS.into_iter().find_map(|(suffix, unit)| Some((period.strip_suffix(suffix)?, unit)))?;
        let requests = count(requests)?;
        let seconds = if units.is_empty() { unit } else { count(units)?.checked_mul(unit)? };
        let burst = burst.unwrap_or(Self::default_burst(requests, seconds));
        (seconds <= DAY_SECONDS).then_some(Self { requests, seconds, burst })
    }
}

impl FromStr for RateLimit {
    type Err = ParseRateLimitError;

    fn from_str(text: &str) -> Result<Self, ParseRateLimitError> {
        Self::parse(text).ok_or(ParseRateLimitError)
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, seconds, burst } = *self;
        let (suffix, unit) = UNITS.into_iter().find(|(_, unit)| seconds.is_multiple_of(*unit)).unwrap_or(('s', 1));
        match seconds / unit {
            1 => write!(f, "{requests}/{suffix}")?,
            units => write!(f, "{requests}/{units}{suffix}")?,
        }
        if burst == Self::default_burst(requests, seconds) { Ok(()) } else { write!(f, " burst {burst}") }
    }
}

text_form!(RateLimit, string_schema().pattern(Some("^[+]?[0-9]+/([+]?[0-9]+)?[smhd]( burst [+]?[0-9]+)?$")));

/// A leaky bucket that may be overdrawn, so that callers are served in the order of their reservations.
///
/// The debt is measured in requests rather than time, so a changed limit takes effect at once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bucket {
    /// Reserved requests that had not drained at `updated_at`, in billionths.
    pub debt: u64,
    /// Time of the latest reservation.
    pub updated_at: Timestamp,
}

impl Bucket {
    /// Reserves `requests`, and returns how long the caller must wait before making them.
    pub fn reserve(&mut self, limit: RateLimit, requests: u32, now: Timestamp) -> Duration {
        let per_period = u128::from(limit.requests) * REQUEST_DEBT;
        let period_ms = u128::from(limit.seconds) * 1_000;
        let drained = now.since(self.updated_at).as_millis() * per_period / period_ms;
        let debt = u128::from(self.debt).saturating_sub(drained) + u128::from(requests) * REQUEST_DEBT;
        // Transactions may commit slightly out of time order, which must not drain an interval twice. A larger gap is
        // a clock jump, which must not stop the bucket from draining.
        if self.updated_at < now || self.updated_at.since(now) > Duration::from_secs(10) {
            self.updated_at = now;
        }
        self.debt = u64::try_from(debt).unwrap_or(u64::MAX);
        let excess = debt.saturating_sub(u128::from(limit.burst) * REQUEST_DEBT);
        Duration::from_millis(u64::try_from((excess * period_ms).div_ceil(per_period)).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_displays() {
        for text in ["10/s", "110/10s", "5000/h burst 50", "1/d"] {
            assert_eq!(text.parse::<RateLimit>().unwrap().to_string(), text);
        }
        for text in ["", "10", "0/s", "1/0s", "1/2d", "1/ms", "1/s burst 0", "1/99999999d"] {
            assert_eq!(text.parse::<RateLimit>(), Err(ParseRateLimitError), "{text}");
        }
    }

    // CRD-6
    #[test]
    fn bucket_allows_a_burst_then_queues() {
        let mut bucket = Bucket::default();
        let mut wait =
            |limit: &str, at| bucket.reserve(limit.parse().unwrap(), 1, Timestamp::from_millis(at)).as_millis();
        assert_eq!([0, 0, 0, 0, 1_000].map(|at| wait("2/s", at)), [0, 0, 500, 1_000, 500]);
        assert_eq!([60_000; 3].map(|at| wait("2/s", at)), [0, 0, 500], "idle time earns only one burst");
        assert_eq!([0, 2_000].map(|at| wait("2/s", at)), [1_000, 0], "the bucket drains after a clock jump");
        assert_eq!(["1/d", "100/s"].map(|limit| wait(limit, 2_000)), [86_400_000, 0]);
    }
}
