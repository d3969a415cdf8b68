//! Parsers for time and duration arguments.

use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use jiff::{Span, SpanRelativeTo};

/// Parses a duration such as `90s`, `2h 30m` or `1d` into milliseconds. A day is 24 hours.
pub(super) fn parse_delay_ms(text: &str) -> Result<u64, String> {
    let span: Span = text.parse().map_err(|_| "use a duration like 90s, 15m, 2h or 1d".to_owned())?;
    let duration = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| "months and years vary in length: use days".to_owned())?;
    u64::try_from(duration.as_millis()).map_err(|_| "duration must not be negative".to_owned())
}

/// Parses an RFC 3339 time, or a duration that counts back from now.
pub(super) fn parse_time_or_age(text: &str) -> Result<Timestamp, String> {
    let from_age = || {
        let millis = Env::system().now().as_millis().checked_sub_unsigned(parse_delay_ms(text).ok()?)?;
        Some(Timestamp::from_millis(millis))
    };
    text.parse()
        .ok()
        .or_else(from_age)
        .ok_or_else(|| "use an RFC 3339 time like 2030-01-31T08:00:00Z, or an age like 2h".to_owned())
}
