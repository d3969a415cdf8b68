//! Maps resource measurements to pressure levels.
//!
//! Performs no I/O: `probes` takes the measurements and `limiter` acts on the levels.
//!
//! While a resource is `Tight`, the scheduler claims fewer queue rows at a time. While one is `Exhausted`, it starts no
//! new work. For memory and disk space, a *floor* is the free amount below which they are tight, and they are exhausted
//! below a quarter of it.

use std::time::Duration;

use forebay_core::lanes::DISK_FLOOR;
pub use forebay_core::lanes::PressureLevel;
use forebay_core::model::headroom::Headroom;

/// Connection wait at which the pool counts as tight. Short waits are normal when readers outnumber connections; longer
/// ones mean that reads arrive faster than they complete.
const POOL_WAIT_TIGHT: Duration = Duration::from_millis(100);

/// Connection wait at which the pool counts as exhausted, because reads are about to time out.
const POOL_WAIT_EXHAUSTED: Duration = Duration::from_secs(1);

/// The free-memory floor is total memory divided by this, clamped to the bounds below.
const MEMORY_FLOOR_DIVISOR: u64 = 20;
const MEMORY_FLOOR_MIN: u64 = 64 * MIB;
const MEMORY_FLOOR_MAX: u64 = 512 * MIB;

const MIB: u64 = 1024 * 1024;

/// Result of the store's most recent readiness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ProbeStatus {
    /// The probe succeeded or has not run yet.
    #[default]
    Succeeded,
    /// The probe failed or timed out.
    Failed,
}

/// Host-wide resource pressure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HostPressure {
    /// Whether the last readiness probe of the store succeeded.
    pub probe: ProbeStatus,
    /// Pressure on the store's connection pool.
    pub pool: PressureLevel,
    /// Memory pressure.
    pub memory: PressureLevel,
    /// Pressure on the disk that holds the data directory.
    pub disk: PressureLevel,
}

/// Returns the pool level for the longest wait and the number of timeouts since the last measurement.
pub(super) fn pool_level(longest_wait: Duration, timeouts: u64) -> PressureLevel {
    if timeouts > 0 || longest_wait >= POOL_WAIT_EXHAUSTED {
        PressureLevel::Exhausted
    } else if longest_wait >= POOL_WAIT_TIGHT {
        PressureLevel::Tight
    } else {
        PressureLevel::Normal
    }
}

/// Returns the level for the given free and total memory.
pub(super) fn memory_level(capacity: Headroom) -> PressureLevel {
    PressureLevel::from_free(
        capacity.free,
        (capacity.total / MEMORY_FLOOR_DIVISOR).clamp(MEMORY_FLOOR_MIN, MEMORY_FLOOR_MAX),
    )
}

/// Returns the level for the given free and total disk space.
pub(super) fn disk_level(capacity: Headroom) -> PressureLevel {
    PressureLevel::from_headroom(capacity, DISK_FLOOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_level_reflects_wait_time_and_timeouts() {
        let ms = Duration::from_millis;
        assert_eq!(pool_level(ms(99), 0), PressureLevel::Normal);
        assert_eq!(pool_level(ms(100), 0), PressureLevel::Tight);
        assert_eq!(pool_level(ms(1_000), 0), PressureLevel::Exhausted);
        assert_eq!(pool_level(ms(0), 1), PressureLevel::Exhausted);
    }

    #[test]
    fn memory_and_disk_levels_reflect_free_space() {
        let gib = 1024 * MIB;
        let memory = |free, total| memory_level(Headroom { free, total });
        assert_eq!(memory(513 * MIB, 64 * gib), PressureLevel::Normal);
        assert_eq!(memory(511 * MIB, 64 * gib), PressureLevel::Tight);
        assert_eq!(memory(127 * MIB, 64 * gib), PressureLevel::Exhausted);
        assert_eq!(memory(64 * MIB, gib / 2), PressureLevel::Normal, "a small machine has a lower floor");
        assert_eq!(memory(63 * MIB, gib / 2), PressureLevel::Tight);
        let disk = |free, total| disk_level(Headroom { free, total });
        assert_eq!(disk(256 * MIB, 100 * gib), PressureLevel::Normal);
        assert_eq!(disk(255 * MIB, 100 * gib), PressureLevel::Tight);
        assert_eq!(disk(63 * MIB, 100 * gib), PressureLevel::Exhausted);
        assert_eq!(disk(30 * MIB, 100 * MIB), PressureLevel::Normal);
        assert_eq!(disk(5 * MIB, 100 * MIB), PressureLevel::Exhausted);
    }
}
