//! Timestamps. Only `forebay_platform::env` reads the clock; all other code receives the time as a parameter.

use std::fmt;
use std::ops::{Add, Sub};
use std::str::FromStr;
use std::time::Duration;

use jiff::civil;
use jiff::fmt::temporal::Pieces;
use utoipa::openapi::{KnownFormat, SchemaFormat};

use crate::text::{string_schema, text_form};

/// Difference from which the watchdog reports a wrong clock. For example, a lease that ends this much later than any
/// lease could was written by a clock that was ahead.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(30);

/// Milliseconds since the Unix epoch, ignoring leap seconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timestamp(i64);

impl Timestamp {
    /// The largest timestamp, later than any scheduled time.
    pub const MAX: Timestamp = Timestamp(i64::MAX);

    /// Creates a timestamp from milliseconds since the Unix epoch.
    pub const fn from_millis(millis: i64) -> Self {
        Self(millis)
    }

    /// Returns the milliseconds since the Unix epoch.
    pub const fn as_millis(self) -> i64 {
        self.0
    }

    /// Returns the time that is `millis` later, or earlier if that is negative.
    #[must_use]
    pub const fn shifted(self, millis: i64) -> Self {
        Self(self.0.saturating_add(millis))
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub fn since(self, earlier: Timestamp) -> Duration {
        Duration::from_millis(u64::try_from(self.0.saturating_sub(earlier.0)).unwrap_or(0))
    }
}

/// Due time of a message, timer, sleep or timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// As soon as it is stored.
    Now,
    /// This long after it is stored.
    After(Duration),
    /// At an absolute time.
    At(Timestamp),
}

impl Due {
    /// Returns the delay relative to the time of storage, or `None` for an absolute due time.
    pub fn delay(self) -> Option<Duration> {
        match self {
            Due::Now => Some(Duration::ZERO),
            Due::After(delay) => Some(delay),
            Due::At(_) => None,
        }
    }

    /// Returns the due time if the time of storage is `now`.
    pub fn at(self, now: Timestamp) -> Timestamp {
        match self {
            Due::Now => now,
            Due::After(delay) => now + delay,
            Due::At(at) => at,
        }
    }
}

impl Add<Duration> for Timestamp {
    type Output = Timestamp;

    fn add(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(millis(duration)))
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Timestamp;

    fn sub(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_sub(millis(duration)))
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}ms", self.0)
    }
}

/// Formats the time as RFC 3339 in UTC, with milliseconds. Times beyond the year 9999 are clamped.
impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = self.0.clamp(jiff::Timestamp::MIN.as_millisecond(), jiff::Timestamp::MAX.as_millisecond());
        write!(f, "{:.3}", jiff::Timestamp::from_millisecond(millis).unwrap_or(jiff::Timestamp::MAX))
    }
}

/// Error returned when parsing an invalid [`Timestamp`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be an RFC 3339 time, like 2030-01-31T08:00:00Z")]
pub struct ParseTimestampError;

/// Accepts every RFC 3339 time, so that a request that matches its schema is never malformed. `jiff::Timestamp`
/// rejects the last day of the year 9999, and fractions of more than nine digits.
impl FromStr for Timestamp {
    type Err = ParseTimestampError;

    fn from_str(text: &str) -> Result<Self, ParseTimestampError> {
        let mut text = text.to_owned();
        // Cut the fraction to milliseconds, so that `jiff` never sees too many digits.
        if let Some(point) = text.find('.') {
            let digits = text[point + 1..].bytes().take_while(u8::is_ascii_digit).count();
            text.replace_range(point + 1 + digits.min(3)..point + 1 + digits, "");
        }
        let pieces = Pieces::parse(&text).map_err(|_| ParseTimestampError)?;
        let (time, offset) = pieces.time().zip(pieces.to_numeric_offset()).ok_or(ParseTimestampError)?;
        let local = pieces.date().to_datetime(time).duration_since(civil::date(1970, 1, 1).at(0, 0, 0, 0));
        let millis = local.as_millis() - i128::from(offset.seconds()) * 1_000;
        i64::try_from(millis).map(Self).map_err(|_| ParseTimestampError)
    }
}

text_form!(Timestamp, string_schema().format(Some(SchemaFormat::KnownFormat(KnownFormat::DateTime))));

/// Converts to milliseconds, rounding up so that a non-zero duration stays non-zero.
fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_every_rfc_3339_time() {
        let parse = |text: &str| text.parse().map(Timestamp::as_millis);
        assert_eq!(parse("1970-01-01T01:00:01.5+01:00"), Ok(1_500));
        assert_eq!(parse("1970-01-01t00:00:00.123456789012z"), Ok(123));
        assert_eq!(parse("9999-12-31T23:59:59Z"), Ok(253_402_300_799_000));
        for invalid in ["", "1970-01-01", "1970-01-01T00:00:00", "1970-02-30T00:00:00Z", "1970-01-01T00:00:00.Z"] {
            assert_eq!(parse(invalid), Err(ParseTimestampError), "{invalid}");
        }
    }
}
