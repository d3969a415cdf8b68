//! The global allocator of the test binary, which counts what the simulated host allocates.
//!
//! The crate `allocation-counter` counts a single thread, and would miss the rows that SQLite's threads read. What
//! C and C++ libraries allocate for themselves is not counted.

#![allow(unsafe_code, reason = "an allocator cannot be written without it")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

static COUNT: AtomicU64 = AtomicU64::new(0);
static BYTES: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Set on the simulation's thread, except while it polls a task of the host.
    pub(super) static IS_OUTSIDE_HOST: Cell<bool> = const { Cell::new(false) };
}

/// A number of allocations, and their total size. A reallocation counts as a new allocation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Allocated {
    pub(super) count: u64,
    pub(super) bytes: u64,
}

/// Returns what the host has allocated since the previous call.
pub(super) fn take() -> Allocated {
    Allocated { count: COUNT.swap(0, Ordering::Relaxed), bytes: BYTES.swap(0, Ordering::Relaxed) }
}

fn record(bytes: usize) {
    if !IS_OUTSIDE_HOST.get() {
        COUNT.fetch_add(1, Ordering::Relaxed);
        BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: Each method passes its arguments on to the system's allocator, and counting does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        record(new_size);
        unsafe { System.realloc(pointer, layout, new_size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        unsafe { System.dealloc(pointer, layout) }
    }
}
