//! Readiness reporting for load balancers and operators.

use std::time::Duration;

use forebay_core::model::names::PackName;

/// Readiness of a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Readiness {
    /// Whether the host is ready.
    pub ready: bool,
    /// Reasons why the host is not ready. Empty if it is ready.
    pub reasons: Vec<String>,
}

/// Snapshot of a pool's liveness and progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct PoolHealth {
    pub(super) scheduler_alive: bool,
    pub(super) renewer_alive: bool,
    /// Monotonic time at which the pool last made progress or found its queue empty.
    pub(super) last_progress_at: Duration,
}

impl Readiness {
    pub(super) fn from_reasons(reasons: Vec<String>) -> Self {
        Self { ready: reasons.is_empty(), reasons }
    }
}

/// Interval at which a lasting stall is logged again.
const STALL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Reports stalls in the log and as a metric, for operators who do not poll the readiness endpoint.
#[derive(Default)]
pub(super) struct StallLog {
    /// Monotonic time at which the current stall was last logged.
    logged_at: Option<Duration>,
}

impl StallLog {
    pub(super) fn report(&mut self, reasons: &[String], now: Duration) {
        metrics::gauge!("forebay_stalls").set(reasons.len() as f64);
        if reasons.is_empty() {
            if self.logged_at.take().is_some() {
                tracing::info!("processing resumed");
            }
        } else if self.logged_at.is_none_or(|at| now >= at + STALL_LOG_INTERVAL) {
            tracing::warn!(reasons = reasons.join("; "), "processing is stalled");
            self.logged_at = Some(now);
        }
    }
}

/// Returns the reason why a pool is not ready, or `None` if it is healthy.
///
/// An idle pool records progress whenever it finds the queue empty, which happens at least once per poll interval. A
/// stall therefore means that work is not being processed or that the queue cannot be polled.
pub(super) fn unready_reason(
    pack: &PackName,
    health: PoolHealth,
    now: Duration,
    stall_timeout: Duration,
) -> Option<String> {
    if !health.scheduler_alive {
        return Some(format!("claim scheduler for pack `{pack}` is not running"));
    }
    if !health.renewer_alive {
        return Some(format!("lease renewer for pack `{pack}` is not running"));
    }
    let stalled_for = now.saturating_sub(health.last_progress_at);
    if stalled_for > stall_timeout {
        return Some(format!("pack `{pack}` has made no progress for {} s", stalled_for.as_secs()));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_secs(60);
    const HEALTHY: PoolHealth =
        PoolHealth { scheduler_alive: true, renewer_alive: true, last_progress_at: Duration::from_secs(100) };

    fn reason_at(health: PoolHealth, now_secs: u64) -> Option<String> {
        unready_reason(&"github".parse().unwrap(), health, Duration::from_secs(now_secs), STALL_TIMEOUT)
    }

    #[test]
    fn stalled_pool_is_not_ready() {
        assert_eq!(reason_at(HEALTHY, 160), None);
        assert_eq!(reason_at(HEALTHY, 161).unwrap(), "pack `github` has made no progress for 61 s");
    }

    #[test]
    fn pool_with_dead_task_is_not_ready() {
        let reason = reason_at(PoolHealth { scheduler_alive: false, ..HEALTHY }, 100);
        assert_eq!(reason.unwrap(), "claim scheduler for pack `github` is not running");
        let reason = reason_at(PoolHealth { renewer_alive: false, ..HEALTHY }, 100);
        assert_eq!(reason.unwrap(), "lease renewer for pack `github` is not running");
    }
}
