//! Bounds what an instance leaves in its slot of the instance pool.
//!
//! The pool resets a slot by restoring the pages that the instance has written, and frees those beyond its budget. It
//! looks for them only up to the size of that instance. The pages that it has kept for a larger one would stay forever,
//! and add up over ever smaller instances. So after an instance that has grown by more than a slot can spare, the idle
//! slots are emptied. Most instances do not grow at all.
//!
//! While the pool empties its idle slots, it cannot hand them out. An instantiation would then take a slot that has never
//! been used, and once none of those is left, it would fail. So the two never overlap.

use std::future::poll_fn;
use std::ops::{Deref, DerefMut};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use wasmtime::{Engine, Store};

use super::imports::CallState;

/// The slots of one engine.
pub(super) struct Slots {
    pub(super) engine: Engine,
    /// Read while an instantiation is polled, and written while the idle slots are emptied.
    in_use: RwLock<()>,
    needs_emptying: AtomicBool,
}

impl Slots {
    pub(super) fn new(engine: Engine) -> Arc<Self> {
        Arc::new(Self { engine, in_use: RwLock::new(()), needs_emptying: AtomicBool::new(false) })
    }

    /// Awaits an `instantiation`, which takes slots.
    pub(super) async fn fill<T>(&self, instantiation: impl Future<Output = T>) -> T {
        let mut instantiation = pin!(instantiation);
        poll_fn(|context| {
            let in_use = self.in_use.read();
            let poll = instantiation.as_mut().poll(context);
            drop(in_use);
            self.empty_if_needed();
            poll
        })
        .await
    }

    /// Never waits, because an instantiation may itself evict an instance. Whoever holds the lock checks again.
    fn empty_if_needed(&self) {
        while self.needs_emptying.load(Ordering::SeqCst)
            && let Some(_unused) = self.in_use.try_write()
        {
            self.needs_emptying.store(false, Ordering::SeqCst);
            self.engine.release_idle_pool_memory();
        }
    }
}

/// The store of one instance, which occupies a slot until it is dropped.
pub(super) struct Occupant {
    store: Store<CallState>,
    growth_bytes_max: u64,
    /// Declared after `store`, so that the slot is idle when this is dropped.
    departure: Departure,
}

impl Occupant {
    /// Creates a store that may leave its pages in its slot unless it grows by more than `growth_bytes_max`.
    pub(super) fn new(slots: &Arc<Slots>, state: CallState, growth_bytes_max: u64) -> Self {
        let mut store = Store::new(&slots.engine, state);
        store.limiter_async(|state| &mut state.memory);
        Self { store, growth_bytes_max, departure: Departure { slots: Arc::clone(slots), has_grown: false } }
    }
}

impl Deref for Occupant {
    type Target = Store<CallState>;

    fn deref(&self) -> &Store<CallState> {
        &self.store
    }
}

impl DerefMut for Occupant {
    fn deref_mut(&mut self) -> &mut Store<CallState> {
        &mut self.store
    }
}

impl Drop for Occupant {
    fn drop(&mut self) {
        self.departure.has_grown = self.store.data().memory.grown_bytes() > self.growth_bytes_max;
    }
}

struct Departure {
    slots: Arc<Slots>,
    has_grown: bool,
}

impl Drop for Departure {
    fn drop(&mut self) {
        if self.has_grown {
            self.slots.needs_emptying.store(true, Ordering::SeqCst);
            self.slots.empty_if_needed();
        }
    }
}
