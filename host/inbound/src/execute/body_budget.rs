//! Per-pack memory budget for loaded Event bodies.
//!
//! A row acquires a permit before its Event is loaded and keeps it until the outcome is recorded, because a flow's
//! output is roughly as large as its input and stays in memory until then. Permits are granted in FIFO order, so small
//! bodies cannot starve a large one. A pack that receives huge bodies throttles only itself.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Accounting granularity. Every body costs at least one unit.
const UNIT_BYTES: u64 = 1_024;

/// The body memory budget of one pack.
pub(super) struct BodyBudget {
    units: u32,
    semaphore: Arc<Semaphore>,
}

/// Memory reserved for one body. Released on drop.
pub(super) type BodyPermit = OwnedSemaphorePermit;

impl BodyBudget {
    /// Creates a budget of `bytes_max`, rounded down to whole units (at least one).
    pub(super) fn new(bytes_max: u64) -> Self {
        let units = u32::try_from(bytes_max / UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        Self { units, semaphore: Arc::new(Semaphore::new(units as usize)) }
    }

    /// Reserves `bytes` without waiting. Returns `None` if capacity is short or other rows are queued.
    pub(super) fn try_acquire(&self, bytes: u64) -> Option<BodyPermit> {
        // The semaphore assigns free permits to its first waiter, so this cannot jump the queue.
        Arc::clone(&self.semaphore).try_acquire_many_owned(self.cost(bytes)).ok()
    }

    /// Shrinks a permit to `bytes` and releases the surplus.
    pub(super) fn shrink(&self, mut permit: BodyPermit, bytes: u64) -> BodyPermit {
        let surplus = permit.num_permits().saturating_sub(self.cost(bytes) as usize);
        drop(permit.split(surplus));
        permit
    }

    /// Reserves `bytes`, waiting in FIFO order.
    pub(super) async fn acquire(&self, bytes: u64) -> BodyPermit {
        let permit = Arc::clone(&self.semaphore).acquire_many_owned(self.cost(bytes)).await;
        permit.expect("the semaphore is never closed")
    }

    /// Returns the cost in units. It is capped at the whole budget, so that an oversized body can run alone.
    fn cost(&self, bytes: u64) -> u32 {
        u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX).clamp(1, self.units)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn cost_is_rounded_up_and_clamped() {
        let budget = BodyBudget::new(4 * UNIT_BYTES);
        let costs = [0, 1, UNIT_BYTES, UNIT_BYTES + 1, 4 * UNIT_BYTES].map(|bytes| budget.cost(bytes));
        assert_eq!(costs, [1, 1, 1, 2, 4]);
        assert_eq!([5 * UNIT_BYTES, u64::MAX].map(|bytes| budget.cost(bytes)), [4, 4], "capped at the budget");
        assert_eq!(BodyBudget::new(0).cost(u64::MAX), 1);
    }

    #[test]
    fn permit_is_released_on_drop() {
        let budget = BodyBudget::new(2 * UNIT_BYTES);
        let (first, second) = (budget.try_acquire(1), budget.try_acquire(1));
        assert!(first.is_some() && second.is_some() && budget.try_acquire(1).is_none());
        drop(first);
        assert!(budget.try_acquire(2 * UNIT_BYTES).is_none());
        assert!(budget.try_acquire(1).is_some());
    }

    #[test]
    fn shrink_releases_surplus() {
        let budget = BodyBudget::new(4 * UNIT_BYTES);
        let permit = budget.try_acquire(4 * UNIT_BYTES).unwrap();
        let permit = budget.shrink(permit, UNIT_BYTES + 1);
        assert!(budget.try_acquire(3 * UNIT_BYTES).is_none());
        let rest = budget.try_acquire(2 * UNIT_BYTES);
        assert!(rest.is_some());
        // Shrinking to a larger size has no effect.
        let permit = budget.shrink(permit, 4 * UNIT_BYTES);
        assert!(budget.try_acquire(1).is_none());
        drop(permit);
        assert!(budget.try_acquire(2 * UNIT_BYTES).is_some());
    }

    #[test]
    fn small_bodies_do_not_overtake_large_waiter() {
        let budget = BodyBudget::new(4 * UNIT_BYTES);
        let permit = budget.try_acquire(2 * UNIT_BYTES);
        let mut large = pin!(budget.acquire(4 * UNIT_BYTES));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(budget.try_acquire(1).is_none(), "free capacity is reserved for the first waiter");
        let mut small = pin!(budget.acquire(1));
        assert!(small.as_mut().now_or_never().is_none());
        drop(permit);
        assert!(small.as_mut().now_or_never().is_none());
        let large = large.now_or_never().expect("the whole budget should be free");
        drop(large);
        assert!(small.now_or_never().is_some());
    }
}
