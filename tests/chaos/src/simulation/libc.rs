//! Replaces functions of the C library in the simulation's binary, so that random bytes come from the seed, and syncs
//! go to the simulated disk. Their callers are libraries such as SQLite, which cannot be given a fake in another way.

#![allow(unsafe_code, reason = "the linker prefers these symbols to those of the C library")]

use std::cell::RefCell;
use std::ffi::{c_int, c_uint};
use std::sync::atomic::{AtomicU64, Ordering};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::io::Errno;

use super::disk::DISK;

/// The seed of the threads that have yet to ask for random bytes.
pub(super) static THREAD_SEED: AtomicU64 = AtomicU64::new(0);

unsafe extern "C" {
    pub(super) safe fn _exit(status: c_int) -> !;
    safe fn __errno_location() -> *mut c_int;
}

/// The standard library gets the keys of its hash maps here, and tokio derives its choices in `select!` from those.
///
/// Each thread has a generator of its own, so that no background thread can shift what the simulation's thread gets.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: c_uint) -> isize {
    thread_local! {
        static RNG: RefCell<StdRng> = RefCell::new(StdRng::seed_from_u64(THREAD_SEED.load(Ordering::Relaxed)));
    }
    let mut bytes = vec![0; length];
    RNG.with_borrow_mut(|rng| rng.fill_bytes(&mut bytes));
    // SAFETY: The caller provides `length` writable bytes.
    unsafe { buffer.copy_from_nonoverlapping(bytes.as_ptr(), length) };
    length.cast_signed()
}

/// Every sync of the host, SQLite and RocksDB goes to the simulated disk, and none to the real one.
#[unsafe(no_mangle)]
extern "C" fn fsync(descriptor: c_int) -> c_int {
    let Ok(path) = std::fs::read_link(format!("/proc/self/fd/{descriptor}")) else { return 0 };
    if DISK.lock().sync(path) {
        return 0;
    }
    // SAFETY: The pointer is to this thread's `errno`.
    unsafe { __errno_location().write(Errno::IO.raw_os_error()) };
    -1
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(descriptor: c_int) -> c_int {
    fsync(descriptor)
}
