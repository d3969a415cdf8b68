//! The syntax of durations, which fixtures share with the command line.

use jiff::{Span, SpanRelativeTo};

/// Why a text is not a valid duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseDurationError {
    /// The text does not have the syntax of a duration.
    #[error("use a duration like 90s, 15m, 2h or 1d")]
    Malformed,
    /// The duration has months or years.
    #[error("months and years vary in length: use days")]
    VariableLength,
    /// The duration is negative.
    #[error("duration must not be negative")]
    Negative,
}

/// Parses a duration such as `90s`, `2h 30m` or `1d` into milliseconds. A day is 24 hours.
///
/// # Errors
///
/// Fails if the duration is malformed or negative, or has months or years.
pub fn parse_delay_ms(text: &str) -> Result<u64, ParseDurationError> {
    let span: Span = text.parse().map_err(|_| ParseDurationError::Malformed)?;
    let duration =
        span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| ParseDurationError::VariableLength)?;
    u64::try_from(duration.as_millis()).map_err(|_| ParseDurationError::Negative)
}
