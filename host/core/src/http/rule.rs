//! Turns the meaning of a [`ResponseRule`] into a [`Verdict`], with the delay that the response asks for.

use std::time::Duration;

use http::HeaderMap;

use super::Verdict;
use super::delay::{exhausted_quota, retry_after};
use crate::model::response_rule::{ResponseMeaning, ResponseRule};
use crate::model::time::Timestamp;

impl ResponseRule {
    /// Returns the verdict on a response that the rule [applies to](Self::applies_to), if it matches.
    ///
    /// The response has arrived at `now`, and `body` may be incomplete.
    pub fn judge(&self, headers: &HeaderMap, body: &[u8], now: Timestamp) -> Option<Verdict> {
        if !self.matches(headers, body) {
            return None;
        }
        let requested = retry_after(headers, now);
        // For a rate limit, the time until the exhausted quota is reset serves as a delay too. A reset that is already
        // due says nothing, so the rule's own `wait_ms` then applies.
        let reset = || exhausted_quota(headers, now).filter(|delay| !delay.is_zero());
        let wait = self.wait_ms.map(|millis| Duration::from_millis(millis.into()));
        Some(match self.means {
            ResponseMeaning::Unauthorized => Verdict::Unauthorized(requested.or(wait)),
            ResponseMeaning::Throttled => Verdict::Throttled(requested.or_else(reset).or(wait)),
            ResponseMeaning::Transient => Verdict::Transient(requested.or(wait)),
            ResponseMeaning::Uncertain => Verdict::Uncertain(requested.or(wait)),
            ResponseMeaning::Refused => Verdict::Refused,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A delay that the response asks for replaces the delay of the rule.
    #[test]
    fn delay_of_the_response_takes_precedence() {
        let keys = json!({"statuses": [200], "means": "throttled", "wait_ms": 5_000});
        let throttled: ResponseRule = serde_json::from_value(keys).unwrap();
        for (headers, seconds) in [
            ("retry-after: 1", 1),
            ("x-ratelimit-remaining: 0\nx-ratelimit-reset: 2", 2),
            ("x-ratelimit-remaining: 0\nx-ratelimit-reset: 0", 5),
            ("", 5),
        ] {
            let expected = Verdict::Throttled(Some(Duration::from_secs(seconds)));
            let pairs = headers.lines().filter_map(|line| line.split_once(": "));
            let map = pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            assert_eq!(throttled.judge(&map, b"", Timestamp::from_millis(0)), Some(expected), "{headers}");
        }
    }
}
