//! Per-pack limits on concurrent executions and on outcomes waiting to be recorded.
//!
//! A slot is reserved before the claim. When the flow returns, the row exchanges its slot for a *finishing* permit, so
//! that new executions do not wait for the disk. If no such permit is free, the row keeps its slot, which applies
//! backpressure to claims. Both are released on drop, even on panic, and every release notifies the waiters.
//!
//! A slot keeps the shape it was reserved for until it is released. A reservation never exceeds the current layout's
//! count for its shape, but the layout may change while slots are in use.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use forebay_core::lanes::{Layout, Shape};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Finishing permits per slot: enough to fill one transaction while the previous one commits.
const FINISHING_PER_SLOT: u32 = 2;

/// The slots of one pack.
pub(super) struct Slots {
    total: u32,
    free: Arc<Semaphore>,
    finishing_total: u32,
    finishing_free: Arc<Semaphore>,
    usage: Arc<SlotUsage>,
}

/// Reserved slots that have not been assigned to rows yet.
pub struct Reservation(Slot);

/// A row's execution slot or finishing permit. Released on drop.
pub(super) struct Slot {
    permits: Option<OwnedSemaphorePermit>,
    /// `None` for a finishing permit.
    pub(super) shape: Option<Shape>,
    usage: Arc<SlotUsage>,
}

/// Usage counts and release notifications, shared by all permits.
#[derive(Default)]
struct SlotUsage {
    /// Slots in use, indexed by shape.
    in_use: [AtomicU32; Shape::COUNT],
    /// Wakes the scheduler. Stores one notification if it is not waiting.
    scheduler: Notify,
    /// Wakes the tasks waiting for all permits to be released.
    idle: Notify,
}

impl Slots {
    pub(super) fn new(total: u32) -> Self {
        assert!(total > 0, "a pack needs at least one slot");
        let finishing_total = rows_in_flight_max(total) - total;
        Self {
            total,
            free: Arc::new(Semaphore::new(total as usize)),
            finishing_total,
            finishing_free: Arc::new(Semaphore::new(finishing_total as usize)),
            usage: Arc::default(),
        }
    }

    pub(super) fn total(&self) -> u32 {
        self.total
    }

    pub(super) fn free(&self) -> u32 {
        available(&self.free)
    }

    /// Returns the number of free slots of `shape`.
    pub(super) fn free_for(&self, layout: &Layout, shape: Shape) -> u32 {
        let in_use = self.usage.in_use[shape.index()].load(Ordering::Acquire);
        layout.count(shape).saturating_sub(in_use).min(self.free())
    }

    /// Returns the number of slots and finishing permits in use.
    pub(super) fn in_use(&self) -> u32 {
        self.total - self.free() + self.finishing_total - available(&self.finishing_free)
    }

    /// Returns the upper bound of [`Self::in_use`].
    pub(super) fn in_use_max(&self) -> u32 {
        rows_in_flight_max(self.total)
    }

    /// Reserves `count` slots of `shape`, or returns `None` if fewer are free. Must not be called concurrently.
    pub(super) fn reserve(&self, layout: &Layout, shape: Shape, count: u32) -> Option<Reservation> {
        if self.free_for(layout, shape) < count {
            return None;
        }
        let permits = Arc::clone(&self.free).try_acquire_many_owned(count).ok()?;
        self.usage.in_use[shape.index()].fetch_add(count, Ordering::AcqRel);
        Some(Reservation(Slot { permits: Some(permits), shape: Some(shape), usage: Arc::clone(&self.usage) }))
    }

    /// Waits for a finishing permit and releases `slot` in exchange.
    pub(super) async fn begin_finish(&self, slot: Slot) -> Slot {
        let permit = Arc::clone(&self.finishing_free).acquire_owned().await.expect("the semaphore is never closed");
        drop(slot);
        Slot { permits: Some(permit), shape: None, usage: Arc::clone(&self.usage) }
    }

    /// Waits until a permit has been released since the previous call. Supports only one waiter at a time.
    pub(super) async fn released(&self) {
        self.usage.scheduler.notified().await;
    }

    /// Waits until all slots and finishing permits are free.
    pub(super) async fn wait_idle(&self) {
        loop {
            let released = self.usage.idle.notified();
            if self.in_use() == 0 {
                return;
            }
            released.await;
        }
    }
}

impl Reservation {
    /// Splits off one slot. Panics if the reservation is empty.
    pub(super) fn take_one(&mut self) -> Slot {
        let permits = self.0.permits.as_mut().and_then(|permits| permits.split(1));
        let permits = permits.expect("claim should not exceed the reserved slots");
        Slot { permits: Some(permits), shape: self.0.shape, usage: Arc::clone(&self.0.usage) }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        // Release before notifying, so that woken tasks see the free permits.
        if let Some(permits) = self.permits.take()
            && let Some(shape) = self.shape
        {
            let count = u32::try_from(permits.num_permits()).expect("permit count should fit in u32");
            self.usage.in_use[shape.index()].fetch_sub(count, Ordering::AcqRel);
        }
        self.usage.scheduler.notify_one();
        self.usage.idle.notify_waiters();
    }
}

/// Returns the maximum number of in-flight rows for `slots`, including rows whose outcome is being recorded.
pub const fn rows_in_flight_max(slots: u32) -> u32 {
    slots.saturating_mul(1 + FINISHING_PER_SLOT)
}

fn available(semaphore: &Semaphore) -> u32 {
    u32::try_from(semaphore.available_permits()).expect("permit count should fit in u32")
}
