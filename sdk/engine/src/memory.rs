//! Ends the call when the host refuses more memory, as Node.js ends its process.
//!
//! QuickJS would throw, but it cannot always create the error, and drops one that arises between two promises.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::progress;

struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

// SAFETY: every function passes its arguments and its result on unchanged.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        or_abort(unsafe { System.alloc(layout) })
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        or_abort(unsafe { System.alloc_zeroed(layout) })
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        or_abort(unsafe { System.realloc(block, layout, size) })
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { System.dealloc(block, layout) }
    }
}

fn or_abort(block: *mut u8) -> *mut u8 {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    if !block.is_null() {
        return block;
    }
    // If the report does not fit either, the host shows the previous one.
    if !HAS_FAILED.swap(true, Ordering::Relaxed) {
        progress::report();
    }
    std::process::abort()
}
