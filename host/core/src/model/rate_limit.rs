//! Rate limits, and the leaky buckets that enforce them.
//!
//! A limit of `N` requests per period holds for every interval of that length, because that is how a provider may
//! count. A bucket allows its burst at once and then drains, so it drains only the rest of `N` in a period. It takes
//! a little longer than the period for that, because a host may use a grant for a short [time](RateLimit::grant_ttl).
//!
//! The buckets are in the database. To avoid a write for each request, a host reserves a *block* of requests and spends
//! it from memory. Each limit has two [`Buckets`]. A block first waits for its *turn* in one, which can take long, so
//! the caller may come back late. Only then is it granted by the other, which is the one that the limit depends on.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::time::Timestamp;
use crate::text::{string_schema, text_form};

const REQUESTS_MAX: u32 = 100_000_000;
const DAY_SECONDS: u32 = 86_400;
const UNITS: [(char, u32); 4] = [('d', DAY_SECONDS), ('h', 3_600), ('m', 60), ('s', 1)];
/// Debt of one request. Fine enough that one request per day still drains every millisecond.
const REQUEST_DEBT: u128 = 1_000_000_000;
/// A grant lasts for the period divided by this, which is the part of the rate that it costs.
const GRANT_TTL_DIVISOR: u32 = 50;
const GRANT_TTL_MIN: Duration = Duration::from_millis(100);
/// The default burst is at most the limit divided by this.
const DEFAULT_BURST_DIVISOR: u32 = 10;

/// The most requests in any one period, and how many of them may be sent at once: `100/10s` or `5000/h burst 50`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimit {
    requests: u32,
    seconds: u32,
    burst: u32,
}

/// Error returned when parsing an invalid [`RateLimit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must look like `10/s`, `100/10s` or `5000/h burst 50`, with a period (s, m, h, d) of at most one day")]
pub struct ParseRateLimitError;

impl RateLimit {
    /// Returns the most requests that should be reserved at once: a quarter of a second's worth, and half of the burst,
    /// whose other half makes up for the time between two blocks.
    pub fn block_max(self) -> u32 {
        (self.requests / self.seconds / 4).clamp(1, self.usable_burst().div_ceil(2))
    }

    /// Returns for how long a granted block may be used.
    pub fn grant_ttl(self) -> Duration {
        (Duration::from_secs(self.seconds.into()) / GRANT_TTL_DIVISOR).max(GRANT_TTL_MIN)
    }

    /// Returns the time in which a bucket drains one request.
    pub fn spacing(self) -> Duration {
        self.drain_time() / self.drained_requests()
    }

    /// Returns the burst, up to half of the limit. A larger one would leave too little for the rest of the period.
    fn usable_burst(self) -> u32 {
        self.burst.min(self.requests.div_ceil(2))
    }

    /// Returns the requests that a bucket drains in [`Self::drain_time`]. The last of them falls into the next period.
    fn drained_requests(self) -> u32 {
        self.requests - self.usable_burst() + 1
    }

    fn drain_time(self) -> Duration {
        Duration::from_secs(self.seconds.into()) + self.grant_ttl()
    }

    /// Returns the debt that a bucket drains in `time`.
    fn debt_of(self, time: Duration) -> u128 {
        time.as_millis() * u128::from(self.drained_requests()) * REQUEST_DEBT / self.drain_time().as_millis()
    }

    fn default_burst(requests: u32, seconds: u32) -> u32 {
        (requests / seconds.max(DEFAULT_BURST_DIVISOR)).max(1)
    }

    fn parse(text: &str) -> Option<Self> {
        let count = |text: &str| text.parse::<u32>().ok().filter(|count| (1..=REQUESTS_MAX).contains(count));
        let (rate, burst) = match text.split_once(" burst ") {
            Some((rate, burst)) => (rate, Some(count(burst)?)),
            None => (text, None),
        };
        let (requests, period) = rate.split_once('/')?;
        let (units, unit) = UNITS.into_iter().find_map(|(suffix, unit)| Some((period.strip_suffix(suffix)?, unit)))?;
        let requests = count(requests)?;
        let seconds = if units.is_empty() { unit } else { count(units)?.checked_mul(unit)? };
        let burst = burst.unwrap_or(Self::default_burst(requests, seconds));
        (seconds <= DAY_SECONDS).then_some(Self { requests, seconds, burst })
    }
}

impl FromStr for RateLimit {
    type Err = ParseRateLimitError;

    fn from_str(text: &str) -> Result<Self, ParseRateLimitError> {
        Self::parse(text).ok_or(ParseRateLimitError)
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { requests, seconds, burst } = *self;
        let (suffix, unit) = UNITS.into_iter().find(|(_, unit)| seconds.is_multiple_of(*unit)).unwrap_or(('s', 1));
        match seconds / unit {
            1 => write!(f, "{requests}/{suffix}")?,
            units => write!(f, "{requests}/{units}{suffix}")?,
        }
        if burst == Self::default_burst(requests, seconds) { Ok(()) } else { write!(f, " burst {burst}") }
    }
}

text_form!(RateLimit, string_schema().pattern(Some("^[+]?[0-9]+/([+]?[0-9]+)?[smhd]( burst [+]?[0-9]+)?$")));

/// A leaky bucket that may be overdrawn, so that callers are served in the order of their reservations.
///
/// The debt is measured in requests rather than time, so a changed limit takes effect at once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bucket {
    /// Reserved requests that had not drained at `updated_at`, in billionths.
    pub debt: u64,
    /// Time of the latest reservation.
    pub updated_at: Timestamp,
}

impl Bucket {
    /// Reserves `requests`, and returns how long the caller must wait before making them.
    fn reserve(&mut self, limit: RateLimit, requests: u32, now: Timestamp) -> Duration {
        let drained = limit.debt_of(now.since(self.updated_at));
        let debt = u128::from(self.debt).saturating_sub(drained) + u128::from(requests) * REQUEST_DEBT;
        // Transactions may commit slightly out of time order, which must not drain an interval twice. A larger gap is
        // a clock jump, which must not stop the bucket from draining.
        if self.updated_at < now || self.updated_at.since(now) > Duration::from_secs(10) {
            self.updated_at = now;
        }
        self.debt = u64::try_from(debt).unwrap_or(u64::MAX);
        let excess = debt.saturating_sub(u128::from(limit.usable_burst()) * REQUEST_DEBT);
        let wait_ms = (excess * limit.drain_time().as_millis()).div_ceil(limit.debt_of(limit.drain_time()));
        Duration::from_millis(u64::try_from(wait_ms).unwrap_or(u64::MAX))
    }

    /// Delays all later reservations by `time`.
    fn stall(&mut self, limit: RateLimit, time: Duration) {
        self.debt = self.debt.saturating_add(u64::try_from(limit.debt_of(time)).unwrap_or(u64::MAX));
    }
}

/// A limit with its state.
#[derive(Debug, Clone, Copy)]
pub struct Buckets {
    /// The limit.
    pub limit: RateLimit,
    /// Orders the callers.
    pub turns: Bucket,
    /// Counts the blocks that may be sent.
    pub grants: Bucket,
}

/// What a block has to get next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Its turn under the tenant's limit. This comes first, so that a throttled tenant takes nothing from the others.
    TenantTurn,
    /// Its turn under the limit for all tenants.
    TotalTurn,
    /// The grant of both limits.
    Grant,
}

/// A request for a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockRequest {
    /// Where it starts. It goes on through the later stages until it has to wait.
    pub stage: Stage,
    /// The size of the block.
    pub requests: u32,
    /// By how much the grant is to outlast [`RateLimit::grant_ttl`]. All other callers are delayed by as much.
    pub grace: Duration,
    /// Whether it stops before [`Stage::Grant`] even if it need not wait, because the caller may be slow to notice.
    pub defers_grant: bool,
}

/// The reply to a [`BlockRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockReply {
    /// The time until the block's next step.
    pub wait: Duration,
    /// The stage to ask for then, or `None` if the block can then be used.
    pub next: Option<Stage>,
}

impl BlockRequest {
    /// Takes the block as far as it gets at `now`.
    pub fn apply(
        self,
        mut tenant: Option<&mut Buckets>,
        mut total: Option<&mut Buckets>,
        now: Timestamp,
    ) -> BlockReply {
        for (buckets, next) in [(tenant.as_deref_mut(), Stage::TotalTurn), (total.as_deref_mut(), Stage::Grant)] {
            if let Some(Buckets { limit, turns, .. }) = buckets
                && self.stage < next
            {
                let wait = turns.reserve(*limit, self.requests, now);
                if !wait.is_zero() {
                    return BlockReply { wait, next: Some(next) };
                }
            }
        }
        if self.defers_grant {
            return BlockReply { wait: Duration::ZERO, next: Some(Stage::Grant) };
        }
        // The limit that grants a block earlier is stalled until the other does too, which must not be the total one.
        if let (Some(Buckets { limit, mut grants, .. }), Some(_)) = (tenant.as_deref().copied(), &total) {
            let wait = grants.reserve(limit, self.requests, now);
            if !wait.is_zero() {
                return BlockReply { wait, next: Some(Stage::Grant) };
            }
        }
        let mut wait = Duration::ZERO;
        for Buckets { limit, turns, grants } in total.into_iter().chain(tenant) {
            let own_wait = grants.reserve(*limit, self.requests, now);
            wait = wait.max(own_wait);
            // A block that is sent late takes up a part of a later period.
            let lateness = wait - own_wait + self.grace;
            grants.stall(*limit, lateness);
            turns.stall(*limit, lateness);
        }
        BlockReply { wait, next: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_displays() {
        for text in ["10/s", "110/10s", "5000/h burst 50", "1/d"] {
            assert_eq!(text.parse::<RateLimit>().unwrap().to_string(), text);
        }
        for text in ["", "10", "0/s", "1/0s", "1/2d", "1/ms", "1/s burst 0", "1/99999999d"] {
            assert_eq!(text.parse::<RateLimit>(), Err(ParseRateLimitError), "{text}");
        }
    }

    #[test]
    fn bucket_allows_a_burst_then_queues() {
        const LIMIT: &str = "3/s burst 2";
        let mut bucket = Bucket::default();
        let mut wait =
            |limit: &str, at| bucket.reserve(limit.parse().unwrap(), 1, Timestamp::from_millis(at)).as_millis();
        assert_eq!([0, 0, 0, 0, 1_100].map(|at| wait(LIMIT, at)), [0, 0, 550, 1_100, 550]);
        assert_eq!([60_000; 3].map(|at| wait(LIMIT, at)), [0, 0, 550], "idle time earns only one burst");
        assert_eq!([0, 2_200].map(|at| wait(LIMIT, at)), [1_100, 0], "the bucket drains after a clock jump");
        assert_eq!(["1/d", "100/s"].map(|limit| wait(limit, 2_200)), [88_128_000, 0]);
    }

    #[test]
    fn tenant_that_is_over_its_limit_takes_nothing_from_the_total() {
        let buckets = |limit: &str| Buckets {
            limit: limit.parse().unwrap(),
            turns: Bucket::default(),
            grants: Bucket::default(),
        };
        let mut tenant = buckets("1/h");
        let mut total = buckets("100/s");
        let mut ask = |stage| {
            let request = BlockRequest { stage, requests: 1, grace: Duration::ZERO, defers_grant: false };
            let reply = request.apply(Some(&mut tenant), Some(&mut total), Timestamp::from_millis(0));
            (reply.next, total.turns, total.grants)
        };
        let (next, turns, grants) = ask(Stage::TenantTurn);
        assert_eq!(next, None);
        assert_eq!(ask(Stage::TenantTurn), (Some(Stage::TotalTurn), turns, grants));
        assert_eq!(ask(Stage::Grant), (Some(Stage::Grant), turns, grants));
    }
}
