//! Makes the iteration order of the standard library's hash maps depend only on the simulation's seed, so that the same
//! seed always does the same.
//!
//! A thread draws random keys once, and increments them for each new map. How many maps a library creates may depend on
//! its threads: RocksDB's decide how many files a checkpoint has, and the object store creates maps for each file. That
//! would shift the keys of all later maps.

#![allow(unsafe_code, reason = "the keys are private")]

use std::hash::RandomState;

/// Number of maps that [`in_fixed_range`] accounts for at a time.
const RANGE: u64 = 1024;

/// Returns a number that grows by one with each new map, and with each call.
pub(super) fn position() -> u64 {
    // SAFETY: `RandomState` consists of two `u64`. If its size changed, this would no longer compile.
    let [first, second]: [u64; 2] = unsafe { std::mem::transmute(RandomState::new()) };
    first.wrapping_add(second)
}

/// Runs `action`, and then skips keys, so that those of later maps do not depend on how many it has created.
pub(super) fn in_fixed_range(action: impl FnOnce()) {
    let start = position();
    action();
    let used = position().wrapping_sub(start);
    for _ in used..used.next_multiple_of(RANGE) {
        let _ = RandomState::new();
    }
}

#[test]
fn number_of_maps_does_not_shift_later_keys() {
    let shifts = [0, 1, 100].map(|maps| {
        let start = position();
        in_fixed_range(|| (0..maps).for_each(|_| _ = RandomState::new()));
        position().wrapping_sub(start)
    });
    assert_eq!(shifts, [shifts[0]; 3]);
}
