//! The headers in which servers say how long to wait.
//!
//! A time is compared with the response's `Date`, if present, which cancels out clock skew.

use std::time::Duration;

use http::header::{DATE, HeaderMap, HeaderValue, RETRY_AFTER};
use jiff::SignedDuration;
use jiff::civil::DateTime;
use jiff::fmt::rfc2822;
use jiff::tz::Offset;

use crate::model::time::Timestamp;

/// Returns the delay that a response asks for, or `None` if the header is missing, malformed or already in the past.
///
/// Zero asks for nothing, because some caches put `Retry-After: 0` on every error that they generate.
pub fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let mut precise = headers.iter().filter(|(name, _)| name.as_str().ends_with("retry-after-ms"));
    let millis = precise.find_map(|(_, value)| Duration::try_from_secs_f64(number(value)? / 1e3).ok());
    let delay = millis.or_else(|| parse_wait(headers.get(RETRY_AFTER)?, server_time(headers, now)))?;
    (!delay.is_zero()).then_some(delay)
}

/// If a response reports that a quota is used up, returns the time until all such quotas are reset, which may be zero.
///
/// A quota is a header with `ratelimit` or `rate-limit` and `remaining` in its name, together with the headers that have
/// `reset` and `limit` in place of `remaining`. It can also be an item of the IETF's `RateLimit` header.
pub(super) fn exhausted_quota(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let now = server_time(headers, now);
    let separate = headers.iter().filter_map(|(name, value)| quota_reset(headers, name.as_str(), value, now));
    let structured =
        headers.get_all("ratelimit").iter().filter_map(|value| structured_reset(value.to_str().ok()?, now));
    separate.chain(structured).max()
}

/// Returns the time until a quota is reset, if the header `name` says that nothing of it remains.
fn quota_reset(headers: &HeaderMap, name: &str, remaining: &HeaderValue, now: Timestamp) -> Option<Duration> {
    let is_quota = name.contains("remaining") && (name.contains("ratelimit") || name.contains("rate-limit"));
    if !is_quota || number(remaining)? > 0.0 {
        return None;
    }
    let sibling = |word| headers.get(name.replace("remaining", word));
    // With a limit of one, every response reports that nothing remains.
    if sibling("limit").and_then(number) == Some(1.0) {
        return None;
    }
    parse_wait(sibling("reset-after").or_else(|| sibling("reset"))?, now)
}

/// Reads `"hour";r=0;t=30, "day";r=9;t=600`, or `limit=9, remaining=0, reset=30` as earlier drafts had it.
fn structured_reset(text: &str, now: Timestamp) -> Option<Duration> {
    let items = text.split(',').filter_map(|item| item_reset(item, "r=", "t=", now));
    items.chain(item_reset(text, "remaining=", "reset=", now)).max()
}

/// Returns the time until an exhausted quota is reset, given the prefixes of its two parameters.
fn item_reset(item: &str, remaining: &str, reset: &str, now: Timestamp) -> Option<Duration> {
    let parameter = |name: &str| item.split([';', ',']).find_map(|parameter| parameter.trim().strip_prefix(name));
    let is_exhausted = parameter(remaining)? == "0" && parameter("limit=") != Some("1");
    if !is_exhausted {
        return None;
    }
    parse_delay(parameter(reset)?, now)
}

/// Returns the time at which a response was made according to its sender, or `now` if it does not say.
pub fn server_time(headers: &HeaderMap, now: Timestamp) -> Timestamp {
    headers.get(DATE).and_then(|date| parse_time(date.to_str().ok()?)).unwrap_or(now)
}

/// Parses the first number of a header. Some servers append the quota's policy, or repeat the value.
fn number(value: &HeaderValue) -> Option<f64> {
    value.to_str().ok()?.split([',', ';']).next()?.trim().parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses a delay or a time. Besides the forms in RFC 9110, this accepts those that servers send anyway: fractions
/// (`2.0`), units (`1m30s`), repeated values (`5, 5`), RFC 3339 times and Unix times.
fn parse_wait(value: &HeaderValue, now: Timestamp) -> Option<Duration> {
    let text = value.to_str().ok()?.trim();
    match parse_time(text) {
        Some(time) => Some(time.since(now)),
        None => parse_delay(text.split([',', ';']).next()?.trim(), now),
    }
}

fn parse_delay(text: &str, now: Timestamp) -> Option<Duration> {
    if !text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return text.parse::<SignedDuration>().ok()?.try_into().ok();
    }
    // No server asks for a delay of 30 years, so numbers of that size are Unix times.
    Some(match text.parse::<f64>().ok()? {
        seconds @ 1e9..1e10 => Timestamp::from_millis((seconds * 1e3) as i64).since(now),
        millis @ 1e12..1e13 => Timestamp::from_millis(millis as i64).since(now),
        seconds => Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX),
    })
}

/// Parses an HTTP date or an ISO 8601 time. One without an offset is in UTC.
pub fn parse_time(text: &str) -> Option<Timestamp> {
    // RFC 850, asctime, and ISO 8601 without an offset, also as SQL and Ruby write it.
    const UTC_FORMATS: [&str; 5] = [
        "%A, %d-%b-%y %H:%M:%S GMT",
        "%a %b %e %H:%M:%S %Y",
        "%Y-%m-%dT%H:%M:%S%.f",
        "%Y-%m-%d %H:%M:%S%.f",
        "%Y-%m-%d %H:%M:%S%.f UTC",
    ];
    let parse_utc = |format| Offset::UTC.to_timestamp(DateTime::strptime(format, text).ok()?).ok();
    let time = rfc2822::DateTimeParser::new().relaxed_weekday(true).parse_timestamp(text).or_else(|_| text.parse());
    let time = time.or_else(|_| jiff::Timestamp::strptime("%Y-%m-%d %H:%M:%S%.f %z", text));
    let time = time.ok().or_else(|| UTC_FORMATS.into_iter().find_map(parse_utc))?;
    Some(Timestamp::from_millis(time.as_millisecond()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Mon, 06 Nov 2023 08:00:00 GMT.
    const NOW: Timestamp = Timestamp::from_millis(1_699_257_600_000);

    fn parse(text: &str) -> Option<Duration> {
        retry_after(&HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]), NOW)
    }

    #[test]
    fn accepts_standard_and_common_forms() {
        let delays = ["90", "90.0", "90, 90", "90s", "1m30s", "90 seconds", "1699257690", "1699257690000"];
        let times = [
            "Mon, 06 Nov 2023 08:01:30 GMT",
            "Mon, 06 Nov 2023 08:01:30 UTC",
            "Monday, 06-Nov-23 08:01:30 GMT",
            "Mon Nov  6 08:01:30 2023",
            "2023-11-06T09:01:30+01:00",
            "2023-11-06T08:01:30",
        ];
        for text in delays.into_iter().chain(times) {
            assert_eq!(parse(text), Some(Duration::from_secs(90)), "{text}");
        }
        assert_eq!(parse("0.25"), Some(Duration::from_millis(250)));
        assert_eq!(parse(&"9".repeat(400)), Some(Duration::MAX));
    }

    #[test]
    fn ignores_malformed_and_past_values() {
        for text in ["", "0", "-1", "-5s", ".", "NaN", "inf", "soon", "1699257599", "Mon, 06 Nov 2023 07:59:59 GMT"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    fn header_map(text: &str) -> HeaderMap {
        let headers = text.lines().filter_map(|line| line.split_once(": "));
        headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn milliseconds_take_precedence() {
        for text in ["retry-after: 2\nretry-after-ms: 1500", "x-ms-retry-after-ms: 1500"] {
            assert_eq!(retry_after(&header_map(text), NOW), Some(Duration::from_millis(1_500)), "{text}");
        }
    }

    #[test]
    fn exhausted_quota_is_recognized_in_any_spelling() {
        for text in [
            "x-ratelimit-remaining: 0\nx-ratelimit-reset: 1699257690",
            "x-rate-limit-remaining: 0\nx-rate-limit-reset: 1699257690000",
            "ratelimit-remaining: 0.0\nratelimit-reset: 90",
            "x-ratelimit-remaining: 0\nx-ratelimit-reset: 5\nx-ratelimit-reset-after: 90",
            "x-ratelimit-remaining-tokens: 0\nx-ratelimit-reset-tokens: 1m30s",
            "acme-ratelimit-requests-remaining: 0\nacme-ratelimit-requests-reset: 2023-11-06T08:01:30Z",
            "ratelimit: limit=9, remaining=0, reset=90",
            "ratelimit: \"second\";r=0;t=1, \"hour\";r=0;t=90, \"day\";r=5;t=600",
        ] {
            assert_eq!(exhausted_quota(&header_map(text), NOW), Some(Duration::from_secs(90)), "{text}");
        }
        for text in [
            "x-ratelimit-remaining: 1\nx-ratelimit-reset: 90",
            "x-ratelimit-remaining: 0",
            "x-ratelimit-limit: 1\nx-ratelimit-remaining: 0\nx-ratelimit-reset: 90",
            "x-credits-remaining: 0\nx-credits-reset: 90",
            "ratelimit: \"day\";r=5;t=600",
        ] {
            assert_eq!(exhausted_quota(&header_map(text), NOW), None, "{text}");
        }
    }

    #[test]
    fn time_is_relative_to_the_date_header() {
        let headers = [(RETRY_AFTER, "Mon, 06 Nov 2023 07:00:05 GMT"), (DATE, "Mon, 06 Nov 2023 07:00:00 GMT")];
        let headers = HeaderMap::from_iter(headers.map(|(name, value)| (name, value.parse().unwrap())));
        assert_eq!(retry_after(&headers, NOW), Some(Duration::from_secs(5)));
    }
}
