//! Logs and throttles requests with a wrong, revoked or expired token.
//!
//! `access` always checks a token first, and calls [`Throttle::refuse`] only if that fails. Nobody can therefore lock
//! out a valid token, even from the same proxy address. This lets all clients share one rate limit (a token bucket),
//! which needs no memory per address, and which an attacker cannot evade by changing addresses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use forebay_platform::env::{self, Clock};
use forebay_platform::listener::Connection;
use forebay_platform::rate_limited_log::RateLimitedLog;
use metrics::counter;

use crate::error::ApiError;
use crate::error_codes as codes;

pub(crate) const TOKEN_FAILURES: &str = "forebay_admin_token_failures_total";

/// Size of the bucket: the number of failures that are answered without a delay.
const BURST: u64 = 10;
/// Time in which the bucket regains room for one failure.
const REGAIN_MS: u64 = 1_000;
/// Delay of the response to any further failure.
const DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Throttle {
    clock: Arc<dyn Clock>,
    /// Monotonic time at which the whole burst is available again, in milliseconds.
    regained_at: AtomicU64,
    /// Number of failures since the last line in the log.
    unlogged: AtomicU64,
    log: RateLimitedLog,
}

impl Throttle {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, regained_at: AtomicU64::new(0), unlogged: AtomicU64::new(0), log: RateLimitedLog::default() }
    }

    /// Records the result of checking a token, and returns the error to respond with.
    ///
    /// While it waits, the request holds only its connection, which the listener may evict.
    pub(crate) async fn refuse(&self, error: ApiError, connection: &Connection) -> ApiError {
        let reason = match error {
            ApiError::Unauthorized => "invalid",
            ApiError::TokenExpired => "expired",
            _ => return error,
        };
        counter!(TOKEN_FAILURES, "reason" => reason).increment(1);
        self.unlogged.fetch_add(1, Ordering::Relaxed);
        let now = self.clock.monotonic();
        if self.log.should_log(now) {
            let address = connection.peer().ip();
            let failures = self.unlogged.swap(0, Ordering::Relaxed);
            tracing::warn!(%address, reason, failures, "refused an API token");
        }
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        if self.try_spend(now) {
            return error;
        }
        tokio::select! {
            () = env::sleep(DELAY) => {}
            () = connection.evicted() => {}
        }
        ApiError::new(
            codes::TOO_MANY_FAILURES,
            "the token is unknown, revoked or expired, and too many requests have had such a token: use a valid one",
        )
    }

    /// Counts a failure at the monotonic time `now_ms`. Returns `false` if the bucket is empty.
    fn try_spend(&self, now_ms: u64) -> bool {
        let updated = self.regained_at.try_update(Ordering::Relaxed, Ordering::Relaxed, |regained_at| {
            let regained_at = regained_at.max(now_ms) + REGAIN_MS;
            (regained_at - now_ms <= BURST * REGAIN_MS).then_some(regained_at)
        });
        updated.is_ok()
    }
}
