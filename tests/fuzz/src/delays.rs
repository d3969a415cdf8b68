//! Fuzzes the parsing of `Retry-After` and rate limit headers, and the host's decision whether and when to retry after
//! a response that has them.
//!
//! The input is a line with a status and a line with headers.
//!
//! - No header makes the host repeat a successful request, or wait for no time.
//! - A plain `Retry-After` in seconds is obeyed exactly.
//! - If the response has a `Date`, the host's clock does not matter.
//! - A time that is read equals itself in RFC 3339.

use std::time::Duration;

use forebay_core::http::{Verdict, parse_time, retry_after};
use forebay_core::model::time::Timestamp;
use http::header::{DATE, RETRY_AFTER};
use http::{HeaderValue, StatusCode};

use crate::{NOW, Subject, parse_headers, split_lines};

/// The properties above, and their seeds.
pub const SUBJECT: Subject = Subject::new(check, seeds);

/// Larger numbers are Unix times.
const SECONDS_MAX: u64 = 999_999_999;

fn check(input: &[u8]) -> bool {
    let Some(([status, headers], _)) = split_lines(input) else { return false };
    let Ok(status) = status.parse::<StatusCode>() else { return false };
    let headers = parse_headers(headers);
    let verdict = Verdict::of(status, &headers, NOW);
    assert_eq!(verdict == Verdict::Success, status.is_success());
    assert_ne!(verdict.delay(), Some(Duration::ZERO));

    let has_suffix = |suffix| headers.keys().any(|name| name.as_str().ends_with(suffix));
    if let Some(seconds) = headers.get(RETRY_AFTER).and_then(plain_seconds).filter(|_| !has_suffix("retry-after-ms")) {
        assert_eq!(retry_after(&headers, NOW), Some(seconds));
        if status == StatusCode::TOO_MANY_REQUESTS && !has_suffix("should-retry") {
            assert_eq!(verdict, Verdict::Throttled(Some(seconds)));
        }
    }
    let time = |value: &HeaderValue| parse_time(value.to_str().ok()?);
    if headers.get(DATE).and_then(time).is_some() {
        assert_eq!(Verdict::of(status, &headers, Timestamp::from_millis(0)), verdict, "the host's clock matters");
    }
    for time in headers.values().filter_map(time) {
        assert_eq!(parse_time(&time.to_string()), Some(time));
    }
    verdict.delay().is_some()
}

fn plain_seconds(value: &HeaderValue) -> Option<Duration> {
    let digits = value.to_str().ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok().filter(|seconds| (1..=SECONDS_MAX).contains(seconds)).map(Duration::from_secs)
}

fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "429\nretry-after:120",
        "503\nretry-after:Fri, 15 Jan 2027 08:01:00 GMT|date:Fri, 15 Jan 2027 08:00:30 GMT",
        "503\nretry-after:Friday, 15-Jan-27 08:01:00 GMT|date:Fri Jan 15 08:00:30 2027",
        "500\nretry-after:2027-01-15T09:01:00.5+01:00|date:2027-01-15 08:00:00 UTC|x-should-retry:true",
        "401\nretry-after:1m30s|x-ms-retry-after-ms:1.5e3",
        "403\nx-ratelimit-remaining:0|x-ratelimit-limit:60, 60;w=1|x-ratelimit-reset:1800000060",
        "429\nx-rate-limit-remaining-tokens:0.0|x-rate-limit-reset-after-tokens:1800000060000",
        "429\nratelimit:\"hour\";r=0;t=30, \"day\";r=9;t=600|ratelimit:limit=9, remaining=0, reset=2.5",
        "200\nretry-after:5, 5|x-should-retry:false",
    ];
    seeds.map(Vec::from).into()
}
