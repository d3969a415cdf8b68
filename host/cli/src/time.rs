//! The parser for arguments that are times.

use forebay_authoring::duration::parse_delay_ms;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;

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
