//! The parser for arguments that are times.

use forebay_authoring::duration::parse_delay_ms;
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;

/// An argument is neither a time nor an age.
#[derive(Debug, thiserror::Error)]
#[error("use an RFC 3339 time like 2030-01-31T08:00:00Z, or an age like 2h")]
pub(super) struct InvalidTime;

/// Parses an RFC 3339 time, or a duration that counts back from now.
pub(super) fn parse_time_or_age(text: &str) -> Result<Timestamp, InvalidTime> {
    if let Ok(time) = text.parse::<Timestamp>() {
        return Ok(time);
    }
    let age_ms = parse_delay_ms(text).map_err(|_| InvalidTime)?;
    let millis = Env::system().now().as_millis().checked_sub_unsigned(age_ms).ok_or(InvalidTime)?;
    Ok(Timestamp::from_millis(millis))
}
