//! The syntax of durations, which fixtures share with the command line.

use jiff::{Span, SpanRelativeTo};

/// Parses a duration such as `90s`, `2h 30m` or `1d` into milliseconds. A day is 24 hours.
///
/// # Errors
///
/// A message for the user if the duration is malformed or negative, or has months or years.
pub fn parse_delay_ms(text: &str) -> Result<u64, String> {
    let span: Span = text.parse().map_err(|_| "use a duration like 90s, 15m, 2h or 1d".to_owned())?;
    let duration = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| "months and years vary in length: use days".to_owned())?;
    u64::try_from(duration.as_millis()).map_err(|_| "duration must not be negative".to_owned())
}
