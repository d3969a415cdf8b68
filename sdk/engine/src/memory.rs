//! The allocator of QuickJS and of this crate. A run takes its memory from the [`Arena`], and then from the system.
//!
//! It ends the call when the host refuses more memory, as Node.js ends its process. QuickJS would throw, but it cannot
//! always create the error, and drops one that arises between two promises.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::arena::Arena;
use crate::progress;

struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// It is opened when the snapshot is complete.
pub(crate) static ARENA: Arena = Arena::closed();

// SAFETY: every block returns to the allocator that it came from, with the layout that it was allocated with.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match ARENA.allocate(layout) {
            Some(block) => block.as_ptr(),
            None => or_abort(unsafe { System.alloc(layout) }),
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        let Some(block) = ARENA.allocate(layout) else {
            return or_abort(unsafe { System.alloc_zeroed(layout) });
        };
        unsafe { block.write_bytes(0, layout.size()) };
        block.as_ptr()
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !ARENA.contains(block) {
            return or_abort(unsafe { System.realloc(block, layout, size) });
        }
        unsafe {
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            moved.copy_from_nonoverlapping(block, size.min(layout.size()));
            ARENA.free(block, layout);
            moved
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if ARENA.contains(block) {
            unsafe { ARENA.free(block, layout) }
        } else {
            unsafe { System.dealloc(block, layout) }
        }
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
