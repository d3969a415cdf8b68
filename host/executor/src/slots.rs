//! Per-pack limits on concurrent executions and on outcomes waiting to be recorded.
//!
//! A slot is reserved before the claim. When the flow returns, the row exchanges its slot for a *finishing* permit, so
//! that new executions do not wait for the disk. If no such permit is free, the row keeps its slot, which applies
//! backpressure to claims. Both are released on drop, even on panic, and every release notifies the waiters.
//!
//! The *layout* says how many slots each shape has. A slot keeps the shape it was reserved for until it is released. A
//! reservation never exceeds the current layout's count for its shape, but the layout may change while slots are in
//! use.
//!
//! Slow flows must not keep other tenants waiting. A host with several tenants therefore has a second set of
//! slots of the same size, the *overdraft* slots. They have no shape, and are only for tenants that are below their
//! [share](forebay_core::share). There are none if an operator has set the number of slots.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use forebay_core::lanes::{Layout, Shape};
use forebay_core::model::names::TenantName;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::share::Ledger;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// Finishing permits per slot: enough to fill one transaction while the previous one commits.
const FINISHING_PER_SLOT: u32 = 2;

/// The slots of one pack. Clones share state.
#[derive(Clone)]
pub struct Slots {
    total: u32,
    free: Arc<Semaphore>,
    overdraft_total: u32,
    overdraft_free: Arc<Semaphore>,
    finishing_total: u32,
    finishing_free: Arc<Semaphore>,
    usage: Arc<SlotUsage>,
}

/// Reserved slots that have not been assigned to rows yet.
pub struct Reservation(Slot);

/// A row's execution slot or finishing permit. Released on drop.
pub(super) struct Slot {
    permits: Option<OwnedSemaphorePermit>,
    /// `None` for an overdraft slot or a finishing permit.
    pub(super) shape: Option<Shape>,
    /// Set while the slot executes a row.
    tenant: Option<TenantName>,
    usage: Arc<SlotUsage>,
}

/// Usage counts and release notifications, shared by all permits.
struct SlotUsage {
    tenants: TenantDirectory,
    /// The slots of both kinds that each tenant occupies.
    holdings: Mutex<Ledger<TenantName>>,
    /// Wakes the scheduler when a tenant's holding shrinks. Stores one notification if it is not waiting.
    execution_ended: Notify,
    /// Slots in use, indexed by shape.
    in_use: [AtomicU32; Shape::COUNT],
    /// Wakes the scheduler. Stores one notification if it is not waiting.
    scheduler: Notify,
    /// Wakes the tasks waiting for all permits to be released.
    idle: Notify,
}

impl Slots {
    pub(super) fn new(total: u32, overdraft_total: u32, tenants: TenantDirectory) -> Self {
        assert!(total > 0, "a pack needs at least one slot");
        let finishing_total = rows_in_flight_max(total) - total;
        Self {
            total,
            free: Arc::new(Semaphore::new(total as usize)),
            overdraft_total,
            overdraft_free: Arc::new(Semaphore::new(overdraft_total as usize)),
            finishing_total,
            finishing_free: Arc::new(Semaphore::new(finishing_total as usize)),
            usage: Arc::new(SlotUsage {
                tenants,
                holdings: Mutex::new(Ledger::new(total.into())),
                execution_ended: Notify::new(),
                in_use: Default::default(),
                scheduler: Notify::new(),
                idle: Notify::new(),
            }),
        }
    }

    /// Returns the total number of slots.
    pub fn total(&self) -> u32 {
        self.total
    }

    /// Returns the number of free slots.
    pub fn free(&self) -> u32 {
        available(&self.free)
    }

    /// Returns the number of free slots of `shape`.
    pub fn free_for(&self, layout: &Layout, shape: Shape) -> u32 {
        let in_use = self.usage.in_use[shape.index()].load(Ordering::Acquire);
        layout.count(shape).saturating_sub(in_use).min(self.free())
    }

    /// Returns the number of rows in flight: those that occupy a slot or wait for their outcome to be recorded.
    pub fn in_use(&self) -> u32 {
        let slots = self.total + self.overdraft_total - self.free() - available(&self.overdraft_free);
        slots + self.finishing_total - available(&self.finishing_free)
    }

    /// Returns the number of free overdraft slots, or `None` if the pack has none, or the host has no tenant to protect
    /// from another.
    pub fn overdraft_free(&self) -> Option<u32> {
        (self.overdraft_total > 0 && self.usage.tenants.count() > 1).then(|| available(&self.overdraft_free))
    }

    /// Returns a function that tells how many more slots a tenant may have, given its weight and what the other tenants
    /// hold. A claim for overdraft slots takes at most that many of its rows.
    pub(super) fn room(&self) -> impl Fn(&TenantName) -> usize + use<> {
        let usage = Arc::clone(&self.usage);
        move |tenant| {
            let weight = usage.tenants.weight(tenant);
            let holdings = usage.holdings.lock();
            holdings.limit(tenant, weight).saturating_sub(holdings.held(tenant)) as usize
        }
    }

    /// Returns the limit that the scheduler keeps [`Self::in_use`] to.
    pub fn in_use_max(&self) -> u32 {
        rows_in_flight_max(self.total)
    }

    /// Reserves `count` slots of `shape`, or returns `None` if fewer are free. Must not be called concurrently.
    pub fn reserve(&self, layout: &Layout, shape: Shape, count: u32) -> Option<Reservation> {
        if self.free_for(layout, shape) < count {
            return None;
        }
        let permits = Arc::clone(&self.free).try_acquire_many_owned(count).ok()?;
        self.usage.in_use[shape.index()].fetch_add(count, Ordering::AcqRel);
        Some(Reservation(self.slot(permits, Some(shape))))
    }

    /// Reserves `count` overdraft slots, or returns `None` if fewer are free.
    pub fn reserve_overdraft(&self, count: u32) -> Option<Reservation> {
        Some(Reservation(self.slot(Arc::clone(&self.overdraft_free).try_acquire_many_owned(count).ok()?, None)))
    }

    fn slot(&self, permits: OwnedSemaphorePermit, shape: Option<Shape>) -> Slot {
        Slot { permits: Some(permits), shape, tenant: None, usage: Arc::clone(&self.usage) }
    }

    /// Waits for a finishing permit and puts it in the place of `slot`, which is released.
    pub(super) async fn begin_finish(&self, slot: &mut Slot) {
        let permit = Arc::clone(&self.finishing_free).acquire_owned().await.expect("the semaphore is never closed");
        *slot = self.slot(permit, None);
    }

    /// Waits until a permit has been released since the previous call.
    ///
    /// May wake spuriously. Supports only one waiter at a time.
    pub async fn released(&self) {
        self.usage.scheduler.notified().await;
    }

    /// Like [`Self::released`], but only for slots that have executed a row.
    ///
    /// The scheduler waits for this between overdraft claims. With `released`, it would be woken by the unused slots of
    /// its own last claim.
    pub async fn execution_ended(&self) {
        self.usage.execution_ended.notified().await;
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
    /// Splits off one slot for a row of `tenant`. Panics if the reservation is empty.
    pub(super) fn take_one(&mut self, tenant: &TenantName) -> Slot {
        let permits = self.0.permits.as_mut().and_then(|permits| permits.split(1));
        let permits = permits.expect("claim should not exceed the reserved slots");
        let usage = Arc::clone(&self.0.usage);
        let weight = usage.tenants.weight(tenant);
        usage.holdings.lock().take(tenant, weight, 1);
        Slot { permits: Some(permits), shape: self.0.shape, tenant: Some(tenant.clone()), usage }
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
        if let Some(tenant) = &self.tenant {
            self.usage.holdings.lock().release(tenant, 1);
            self.usage.execution_ended.notify_one();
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

#[cfg(test)]
mod tests {
    use forebay_platform::env::wakeups::Sleeper;

    use super::*;

    #[test]
    fn dropped_slot_wakes_the_scheduler_and_the_drain() {
        let slots = Slots::new(1, 1, TenantDirectory::default());
        let mut reservation = slots.reserve(&Layout::all_shared(1), Shape::Shared, 1).unwrap();
        let slot = reservation.take_one(&"acme".parse().unwrap());
        let released = Sleeper::new(slots.released());
        let ended = Sleeper::new(slots.execution_ended());
        let idle = Sleeper::new(slots.wait_idle());
        drop(slot);
        released.finish();
        ended.finish();
        idle.finish();
    }
}
