//! What a response says about repeating its request.
//!
//! Every outbound request that no rule of its destination matches is judged here, by its status and its headers. The
//! [`Verdict`] decides whether the host retries, and whether the other requests to the same destination should wait
//! too.

use std::collections::HashMap;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::delay::{exhausted_quota, retry_after};
use crate::model::time::Timestamp;

/// Statuses under which APIs report a limit on the caller as a whole, rather than a problem of one request.
const THROTTLING: [u16; 8] = [400, 403, 420, 429, 430, 503, 509, 529];
/// Statuses that point to a wrong URL or credential, which an operator can correct. A message must survive
/// until then, so these never count as `Refused`, even if the server forbids a retry.
const MISCONFIGURED: [u16; 4] = [403, 404, 405, 407];

/// The meaning of a response. Delays are unbounded, so the caller must cap them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// A 2xx status. The request is never repeated, whatever the headers say.
    Success,
    /// The caller is over a rate limit, so its other requests should wait as well.
    Throttled(Option<Duration>),
    /// The request was not carried out, but may succeed later.
    Transient(Option<Duration>),
    /// The server has failed, perhaps after carrying the request out.
    Uncertain(Option<Duration>),
    /// The credential was not accepted.
    Unauthorized(Option<Duration>),
    /// The server has said that the request must not be repeated.
    Refused,
    /// Any other answer, such as `404`. A step receives it. For a message, the caller decides by the status.
    Answer,
}

impl Verdict {
    /// Judges a response that has arrived at `now` by its status and headers.
    pub fn of(status: StatusCode, headers: &HeaderMap, now: Timestamp) -> Self {
        let code = status.as_u16();
        match code {
            200..=299 => return Self::Success,
            // Redirects are handled elsewhere, and `410 Gone` is final whatever delay its headers name.
            ..=399 | 410 => return Self::Answer,
            401 => return Self::Unauthorized(retry_after(headers, now)),
            _ => {}
        }
        let should_retry = should_retry(headers);
        if should_retry == Some(false) {
            return if MISCONFIGURED.contains(&code) { Self::Answer } else { Self::Refused };
        }
        // Every response reports the quota, so a `404` that has used up the last of it is still a `404`.
        let may_blame_quota = THROTTLING.contains(&code) || matches!(code, 409 | 423 | 500..=599);
        let reset = if may_blame_quota { exhausted_quota(headers, now) } else { None };
        let requested = retry_after(headers, now).or(reset);
        let delay = requested.filter(|delay| !delay.is_zero());
        // Statuses such as `400` and `503` usually mean something else, so they count as throttling only with a delay
        // or an exhausted quota.
        if code == 429 || requested.is_some() && THROTTLING.contains(&code) {
            Self::Throttled(delay)
        } else if should_retry == Some(true) || matches!(code, 408 | 425 | 529) {
            Self::Transient(delay)
        } else if status.is_server_error() {
            Self::Uncertain(delay)
        } else if requested.is_some() {
            Self::Transient(delay)
        } else {
            Self::Answer
        }
    }

    /// Returns `true` if the same request may succeed later.
    pub const fn is_retried(self) -> bool {
        matches!(self, Self::Throttled(_) | Self::Transient(_) | Self::Uncertain(_) | Self::Unauthorized(_))
    }

    /// Returns the status that usually has this verdict, if the request has failed although `status` is below 400.
    ///
    /// Returns `None` if any of the request may have been carried out. GraphQL says so with `data` beside its errors.
    pub fn counts_as(self, status: StatusCode, body: &[u8]) -> Option<u16> {
        let usual = match self {
            _ if status.as_u16() >= 400 => return None,
            Self::Success | Self::Uncertain(_) | Self::Answer => return None,
            Self::Refused => 400,
            Self::Unauthorized(_) => 401,
            Self::Transient(_) => 408,
            Self::Throttled(_) => 429,
        };
        let is_partial = serde_json::from_slice(body).is_ok_and(|result: GraphqlResult| result.has_data());
        (!is_partial).then_some(usual)
    }

    /// Returns how long the server has asked the caller to wait.
    pub const fn delay(self) -> Option<Duration> {
        match self {
            Self::Throttled(delay) | Self::Transient(delay) | Self::Uncertain(delay) | Self::Unauthorized(delay) => {
                delay
            }
            Self::Success | Self::Refused | Self::Answer => None,
        }
    }
}

/// A GraphQL response, whose `data` has `null` for each field that has failed.
#[derive(Deserialize)]
struct GraphqlResult {
    data: HashMap<String, Option<IgnoredAny>>,
}

impl GraphqlResult {
    fn has_data(&self) -> bool {
        self.data.values().any(Option::is_some)
    }
}

/// Reads a header such as `x-should-retry`, whatever its prefix.
fn should_retry(headers: &HeaderMap) -> Option<bool> {
    let (_, value) = headers.iter().find(|(name, _)| name.as_str().ends_with("should-retry"))?;
    value.to_str().ok()?.to_ascii_lowercase().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Answer, Refused, Success, Throttled, Transient, Unauthorized, Uncertain};
    use super::*;

    const WAIT: Option<Duration> = Some(Duration::from_secs(30));
    const SPENT: &str = "x-ratelimit-remaining: 0\nx-ratelimit-reset: 30";

    fn verdict(status: u16, headers: &str) -> Verdict {
        let headers = headers.lines().filter_map(|line| line.split_once(": "));
        let headers = headers.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        Verdict::of(StatusCode::from_u16(status).unwrap(), &headers, Timestamp::from_millis(1_700_000_000_000))
    }

    #[test]
    fn failure_with_a_200_counts_as_its_usual_status_unless_a_part_may_have_succeeded() {
        for (verdict, status, body, expected) in [
            (Refused, 200, r#"{"ok":false}"#, Some(400)),
            (Refused, 200, "<Error/>", Some(400)),
            (Refused, 200, r#"{"data":null,"errors":[{}]}"#, Some(400)),
            (Refused, 200, r#"{"data":{"a":null},"errors":[{}]}"#, Some(400)),
            (Refused, 200, r#"{"data":{"a":null,"b":{"id":1}},"errors":[{}]}"#, None),
            (Refused, 429, "", None),
            (Unauthorized(None), 200, "", Some(401)),
            (Transient(None), 202, "", Some(408)),
            (Throttled(WAIT), 200, "", Some(429)),
            (Uncertain(None), 200, "", None),
            (Success, 200, "", None),
            (Answer, 304, "", None),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(verdict.counts_as(status, body.as_bytes()), expected, "{verdict:?} {status} {body}");
        }
    }

    /// The host retries 5xx, 408, 425 and rate limits, and a 401 if it has authenticated the request. Other statuses go
    /// to the flow.
    #[test]
    fn status_and_headers_decide_the_verdict() {
        for (statuses, headers, expected) in [
            (&[200, 202][..], "retry-after: 30\nx-should-retry: true", Success),
            (&[304, 400, 403, 404, 409, 410, 420, 422], "", Answer),
            (&[408, 425, 529], "", Transient(None)),
            (&[500, 502, 503, 504], "", Uncertain(None)),
            (&[429], "", Throttled(None)),
            (&[401], "x-should-retry: false", Unauthorized(None)),
            (&[400, 403, 420, 429, 503, 529], "retry-after: 30", Throttled(WAIT)),
            (&[404, 409, 413, 423], "retry-after: 30", Transient(WAIT)),
            (&[500, 502], "retry-after: 30", Uncertain(WAIT)),
            (&[403, 404], "retry-after: 0", Answer),
            (&[400, 403, 420, 429, 503], SPENT, Throttled(WAIT)),
            (&[409, 423], SPENT, Transient(WAIT)),
            (&[500], SPENT, Uncertain(WAIT)),
            (&[304, 404, 422], SPENT, Answer),
            (&[403], "x-ratelimit-remaining: 0\nx-ratelimit-reset: 1699999999", Throttled(None)),
            (&[400, 409, 500], "acme-should-retry: true", Transient(None)),
            (&[400, 429, 500], "x-should-retry: false\nretry-after: 30", Refused),
            (&[403, 404], "x-should-retry: false\nretry-after: 30", Answer),
        ] {
            for status in statuses {
                assert_eq!(verdict(*status, headers), expected, "{status} {headers}");
            }
        }
    }
}
