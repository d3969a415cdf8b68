//! Limits the number of long-running guest calls that execute concurrently.
//!
//! A segment's first epoch tick is free. Every further tick requires a permit, and there are fewer permits than threads,
//! so a thread remains available for short calls however many guests are spinning.
//!
//! ```text
//! first tick ──> acquire permit ──> run one tick ──> release permit ─┐
//!                      ^─────────────────────────────────────────────┘
//! ```
//!
//! Tenants take turns, and so do the calls of each, so a tenant gains no CPU time by running more calls (SHR-6).

use std::sync::Arc;

use forebay_core::model::names::TenantName;
use forebay_platform::env;
use forebay_platform::semaphore::{FairPermit, FairSemaphore};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Returns the default limit on concurrent long calls: all cores but one, and at least one.
///
/// The spare core is for short calls, which would otherwise wait several milliseconds for the OS scheduler.
pub fn long_calls_max() -> usize {
    (env::cores() - 1).max(1)
}

/// Permits for long-running calls.
#[derive(Clone)]
pub(super) struct LongCallLimiter(Arc<FairSemaphore>);

/// One call's handle to the limiter. Releases its permit when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Turn {
    limiter: LongCallLimiter,
    tenant: Option<TenantName>,
    permit: Arc<Mutex<Option<FairPermit>>>,
}

impl LongCallLimiter {
    /// Creates a limiter with `count` permits, but at least one.
    pub(super) fn new(count: usize) -> Self {
        Self(FairSemaphore::strict(count))
    }

    /// Returns a handle for a new call, initially without a permit.
    pub(super) fn turn(&self, tenant: Option<&TenantName>) -> Turn {
        Turn { limiter: self.clone(), tenant: tenant.cloned(), permit: Arc::new(Mutex::new(None)) }
    }
}

impl Turn {
    /// Releases the current permit, yields, and waits for another one.
    ///
    /// At the deadline it returns without a permit, so that the guest resumes and traps with a backtrace.
    pub(super) async fn next(self, deadline: Instant) {
        self.release();
        tokio::task::yield_now().await;
        let permit = self.limiter.0.acquire(self.tenant.as_ref(), 1);
        if let Ok(permit) = tokio::time::timeout_at(deadline, permit).await {
            *self.permit.lock() = Some(permit);
        }
    }

    /// Releases the current permit, if there is one.
    pub(super) fn release(&self) {
        *self.permit.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    // GST-2
    #[tokio::test]
    async fn permits_rotate_and_are_released_on_drop() {
        let limiter = LongCallLimiter::new(1);
        let deadline = env::deadline(Duration::from_secs(60));
        let (first, second) = (limiter.turn(None), limiter.turn(None));
        first.clone().next(deadline).await;
        let mut waiting = std::pin::pin!(second.clone().next(deadline));
        assert!(futures_util::poll!(&mut waiting).is_pending());
        assert!(futures_util::poll!(&mut waiting).is_pending(), "the first call should hold the permit");
        // The first call now queues behind the second.
        let mut requeued = std::pin::pin!(first.clone().next(deadline));
        assert!(futures_util::poll!(&mut requeued).is_pending());
        waiting.await;
        assert!(futures_util::poll!(&mut requeued).is_pending());
        drop(second);
        requeued.await;
        drop(first);
        assert_eq!(limiter.0.held(), 0);
    }

    // SHR-6
    #[tokio::test]
    async fn quiet_tenant_waits_for_one_tick_of_a_tenant_with_many_calls() {
        let (limiter, deadline) = (LongCallLimiter::new(1), env::deadline(Duration::from_secs(60)));
        let next = |tenant: &str| Box::pin(limiter.turn(tenant.parse().ok().as_ref()).next(deadline));
        let running = limiter.turn(None);
        running.clone().next(deadline).await;
        let mut calls = ["noisy", "noisy", "noisy", "quiet"].map(next);
        for call in &mut calls {
            // The first poll only yields.
            assert!(futures_util::poll!(&mut *call).is_pending() && futures_util::poll!(call).is_pending());
        }
        drop(running);
        let [first, .., quiet] = &mut calls;
        first.await;
        assert!(futures_util::poll!(quiet).is_ready());
    }

    // GST-2
    #[tokio::test]
    async fn waiting_stops_at_deadline() {
        let limiter = LongCallLimiter::new(1);
        let holder = limiter.turn(None);
        holder.clone().next(env::deadline(Duration::from_secs(60))).await;
        limiter.turn(None).next(env::deadline(Duration::from_millis(1))).await;
        assert_eq!(limiter.0.held(), 1);
    }
}
