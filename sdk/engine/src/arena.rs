//! The memory from which a run allocates first.
//!
//! The system's allocator would fill the gaps of the snapshot, and so write to pages all over it. The arena is static,
//! which puts it just above the stack and the engine's data, in the part of the memory that the host keeps resident and
//! resets by copying (`KEPT_BYTES_MAX` in `host/wasm`). Writing to it therefore causes no page fault.
//!
//! Sizes are rounded up to a class, and a freed block is reused only within its class. That wastes at most the arena.

use std::alloc::Layout;
use std::cell::{Cell, UnsafeCell};
use std::mem::MaybeUninit;
use std::ptr::NonNull;

const BYTES: usize = 176 * 1024;
/// The alignment of every block, and the smallest size.
const ALIGN: usize = 8;
/// Each doubling of the size is divided into two to the power of this many classes.
const CLASS_BITS: u32 = 3;
const CLASSES: usize = Class::of(BYTES).index + 1;

/// The next block of a list of freed blocks, which each of them stores at its start.
type Link = Option<NonNull<u8>>;

pub(crate) struct Arena {
    memory: UnsafeCell<MaybeUninit<[u64; BYTES / ALIGN]>>,
    /// The bytes at the end of `memory` that have never been allocated. There are none until the arena is opened.
    unused_bytes: Cell<usize>,
    freed: [Cell<Link>; CLASSES],
}

// SAFETY: an instance has one thread.
unsafe impl Sync for Arena {}

impl Arena {
    /// Creates an arena that refuses every allocation.
    pub(crate) const fn closed() -> Self {
        Self {
            memory: UnsafeCell::new(MaybeUninit::uninit()),
            unused_bytes: Cell::new(0),
            freed: [const { Cell::new(None) }; CLASSES],
        }
    }

    /// Makes the memory available.
    ///
    /// # Safety
    ///
    /// The arena must be closed.
    pub(crate) unsafe fn open(&self) {
        self.unused_bytes.set(BYTES);
    }

    /// Returns an uninitialized block, if there is room.
    pub(crate) fn allocate(&self, layout: Layout) -> Option<NonNull<u8>> {
        if layout.size() > BYTES || layout.align() > ALIGN {
            return None;
        }
        let class = Class::of(layout.size());
        if let Some(block) = self.freed[class.index].get() {
            // SAFETY: `free` has written this link.
            self.freed[class.index].set(unsafe { block.cast::<Link>().read() });
            return Some(block);
        }
        let unused_bytes = self.unused_bytes.get();
        self.unused_bytes.set(unused_bytes.checked_sub(class.bytes)?);
        NonNull::new(self.start().wrapping_add(BYTES - unused_bytes))
    }

    /// Makes a block available again.
    ///
    /// # Safety
    ///
    /// `block` must have been allocated here with `layout`, and must not be used again.
    pub(crate) unsafe fn free(&self, block: *mut u8, layout: Layout) {
        let next = self.freed[Class::of(layout.size()).index].replace(NonNull::new(block));
        // SAFETY: every block is large enough and aligned for a link.
        unsafe { block.cast::<Link>().write(next) };
    }

    pub(crate) fn contains(&self, block: *mut u8) -> bool {
        block.addr().wrapping_sub(self.start().addr()) < BYTES
    }

    fn start(&self) -> *mut u8 {
        self.memory.get().cast()
    }
}

/// The sizes that share a list of freed blocks.
struct Class {
    index: usize,
    /// The largest of them.
    bytes: usize,
}

impl Class {
    /// Rounds up like a floating-point number with a mantissa of [`CLASS_BITS`]. `size` must not be zero.
    const fn of(size: usize) -> Self {
        let last_word = (size - 1) / ALIGN;
        let exponent = (last_word | 1 << CLASS_BITS).ilog2() - CLASS_BITS;
        let mantissa = last_word >> exponent;
        Self { index: ((exponent as usize) << CLASS_BITS) + mantissa, bytes: ((mantissa + 1) << exponent) * ALIGN }
    }
}
