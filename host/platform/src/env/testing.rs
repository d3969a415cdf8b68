//! A clock and a source of randomness that tests control.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use forebay_core::model::time::Timestamp;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::{Clock, Entropy};

/// A manually advanced clock for tests.
pub struct ManualClock {
    /// Wall-clock time minus monotonic time. Advancing changes a single value, so no reader mistakes it for a jump.
    offset_millis: AtomicI64,
    monotonic_millis: AtomicI64,
}

impl ManualClock {
    /// Creates a clock set to `now`.
    pub fn at(now: Timestamp) -> Self {
        Self { offset_millis: AtomicI64::new(now.as_millis()), monotonic_millis: AtomicI64::new(0) }
    }

    /// Advances both wall-clock and monotonic time.
    pub fn advance(&self, by: Duration) {
        let millis = i64::try_from(by.as_millis()).unwrap_or(i64::MAX);
        self.monotonic_millis.fetch_add(millis, Ordering::SeqCst);
    }

    /// Sets the wall clock without changing monotonic time, as NTP does when it makes the clock jump.
    pub fn jump_to(&self, now: Timestamp) {
        self.offset_millis.store(now.as_millis() - self.monotonic_millis.load(Ordering::SeqCst), Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_millis(self.offset_millis.load(Ordering::SeqCst)) + self.monotonic()
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(u64::try_from(self.monotonic_millis.load(Ordering::SeqCst)).unwrap_or(0))
    }
}

/// A deterministic random number generator.
///
/// Use a separate seed per purpose, so that an extra draw in one place does not shift the others.
pub struct SeededEntropy {
    generator: Mutex<StdRng>,
}

impl SeededEntropy {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self { generator: Mutex::new(StdRng::seed_from_u64(seed)) }
    }
}

impl Entropy for SeededEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        self.generator.lock().fill_bytes(bytes);
    }
}
