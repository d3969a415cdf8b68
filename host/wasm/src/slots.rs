//! Bounds what an instance leaves in its slot of the instance pool.
//!
//! The pool resets a slot by restoring the pages that the instance has written, and frees those beyond its budget. It
//! looks for them only up to the size of that instance. The pages that it has kept for a larger one would stay forever,
//! and add up over ever smaller instances. So after an instance that has grown by more than a slot can spare, the idle
//! slots are emptied. Most instances do not grow at all.

use std::ops::{Deref, DerefMut};

use wasmtime::{Engine, Store};

use super::imports::CallState;

/// The store of one instance, which occupies a slot until it is dropped.
pub(super) struct Occupant {
    store: Store<CallState>,
    growth_bytes_max: u64,
    /// Declared after `store`, so that the slot is idle when this is dropped.
    cleanup: Option<EmptyIdleSlots>,
}

impl Occupant {
    /// Creates a store that may leave its pages in its slot unless it grows by more than `growth_bytes_max`.
    pub(super) fn new(engine: &Engine, state: CallState, growth_bytes_max: u64) -> Self {
        let mut store = Store::new(engine, state);
        store.limiter_async(|state| &mut state.memory);
        Self { store, growth_bytes_max, cleanup: None }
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
        if self.store.data().memory.grown_bytes() > self.growth_bytes_max {
            self.cleanup = Some(EmptyIdleSlots(self.store.engine().clone()));
        }
    }
}

struct EmptyIdleSlots(Engine);

impl Drop for EmptyIdleSlots {
    fn drop(&mut self) {
        self.0.release_idle_pool_memory();
    }
}
