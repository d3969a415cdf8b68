//! Slows or stops the sending of messages while a resource that attempts need is running out.
//!
//! A started attempt must be able to finish: it needs a file descriptor, disk space for its outcome, and an index
//! write. New claims are therefore reduced while a resource is tight and stopped while it is exhausted. The remainder
//! is reserved for outcomes, operators' commands and the renewal of the shard's lease; this reserve is not
//! configurable.
//!
//! A resource that cannot be measured counts as [`PressureLevel::Normal`], so a failed measurement never stops
//! delivery.

use macro_rules_attribute::apply;

use crate::model::headroom::Headroom;
use crate::named_enum;

/// The claim limit is divided by this while a resource is tight.
const TIGHT_CLAIMS_DIVISOR: usize = 4;

/// A resource is exhausted when less than `floor / EXHAUSTED_DIVISOR` is free.
const EXHAUSTED_DIVISOR: u64 = 4;

/// Disk space to keep free, in bytes: about one minute of deliveries at full speed, including their log.
pub const DISK_FLOOR: u64 = 256 << 20;

/// File descriptors to keep free for RocksDB, SQLite and admin connections.
pub const DESCRIPTORS_FLOOR: u64 = 64;

/// Pressure on one resource.
#[apply(named_enum!)]
#[derive(Default)]
pub enum PressureLevel {
    /// No pressure, or not measurable.
    #[default]
    Normal,
    /// The resource is running low.
    Tight,
    /// The resource is almost used up.
    Exhausted,
}

impl PressureLevel {
    /// Returns the gauge value used in metrics: 0, 1 or 2, in the order of the variants.
    pub const fn code(self) -> u32 {
        self as u32
    }

    /// Like [`Self::from_free`], but caps `floor` at a quarter of the total so that a small resource is not permanently
    /// tight.
    pub fn from_headroom(headroom: Headroom, floor: u64) -> Self {
        Self::from_free(headroom.free, floor.min(headroom.total / EXHAUSTED_DIVISOR))
    }

    /// Returns `Tight` if `free` is below `floor`, and `Exhausted` if it is below a quarter of `floor`.
    pub fn from_free(free: u64, floor: u64) -> Self {
        match free {
            free if free < floor / EXHAUSTED_DIVISOR => PressureLevel::Exhausted,
            free if free < floor => PressureLevel::Tight,
            _ => PressureLevel::Normal,
        }
    }

    /// Classifies `used` against two inclusive thresholds.
    pub fn from_usage(used: u64, tight: u64, exhausted: u64) -> Self {
        match used {
            used if used >= exhausted => PressureLevel::Exhausted,
            used if used >= tight => PressureLevel::Tight,
            _ => PressureLevel::Normal,
        }
    }
}

/// A resource that attempts need in addition to permits and queue capacity.
#[apply(named_enum!)]
pub enum Resource {
    /// Space on the disk that holds the indexes, where outcomes are written.
    Disk,
    /// File descriptors of the process.
    Descriptors,
    /// Connections to destinations.
    Channels,
    /// Write capacity of the shard's index.
    Index,
    /// Budget for attempts without a recorded outcome, each of which needs recovery.
    UnrecordedAttempts,
    /// Buffer for evidence of service gaps that has not been stored yet.
    // The host records service gaps to show that it keeps its promised bounds, and holds the records in memory while
    // the database does not take them.
    ServiceEvidence,
}

/// Number of [`Resource`] variants.
pub const RESOURCE_COUNT: usize = Resource::ALL.len();

/// Pressure level of each resource, for one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResourcePressure {
    levels: [PressureLevel; RESOURCE_COUNT],
}

impl ResourcePressure {
    /// Returns a copy with `resource` set to `level`.
    #[must_use]
    pub fn with(mut self, resource: Resource, level: PressureLevel) -> Self {
        self.levels[resource as usize] = level;
        self
    }

    /// Returns the level of `resource`.
    pub fn level(&self, resource: Resource) -> PressureLevel {
        self.levels[resource as usize]
    }

    /// Iterates over the resources that are tight or exhausted.
    pub fn constrained(&self) -> impl Iterator<Item = (Resource, PressureLevel)> + '_ {
        Resource::ALL
            .into_iter()
            .map(|resource| (resource, self.level(resource)))
            .filter(|(_, level)| *level > PressureLevel::Normal)
    }

    /// Scales the shard's normal claim limit `max` by the highest pressure level.
    pub fn claims_max(&self, max: usize) -> usize {
        match self.levels.iter().max().copied().unwrap_or_default() {
            PressureLevel::Normal => max,
            // Allow at least one claim, because only an attempt can show that the pressure has eased.
            PressureLevel::Tight => (max / TIGHT_CLAIMS_DIVISOR).max(1).min(max),
            PressureLevel::Exhausted => 0,
        }
    }

    /// Returns `true` if new messages may be written to the index. Otherwise its capacity is reserved for outcomes.
    pub fn index_accepts_new(&self) -> bool {
        self.level(Resource::Index) < PressureLevel::Exhausted
    }
}

/// Returns the pressure from attempts without a recorded outcome. Each must be *recovered*: the shard finds its outcome
/// in the database, or records it as unknown.
///
/// The level is tight from a quarter of the shard's claim limit `max` and exhausted from half, which leaves the other
/// half for recovery.
pub fn unrecorded_attempts_level(unrecorded: usize, max: usize) -> PressureLevel {
    let threshold = |divisor: usize| max.div_ceil(divisor).max(1) as u64;
    PressureLevel::from_usage(unrecorded as u64, threshold(4), threshold(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each resource that admission to a destination accounts for lowers the limit, and the most constrained one
    /// decides.
    #[test]
    fn pressure_reduces_claim_limit() {
        assert_eq!(ResourcePressure::default().claims_max(1_024), 1_024);
        for resource in Resource::ALL {
            let with = |level| ResourcePressure::default().with(resource, level);
            assert_eq!(with(PressureLevel::Tight).claims_max(1_024), 256, "{resource:?}");
            assert_eq!(with(PressureLevel::Tight).claims_max(1), 1, "{resource:?}: one claim should remain");
            assert_eq!(with(PressureLevel::Exhausted).claims_max(1_024), 0, "{resource:?}");
            assert_eq!(with(PressureLevel::Exhausted).index_accepts_new(), resource != Resource::Index);
            assert_eq!(
                with(PressureLevel::Tight).constrained().collect::<Vec<_>>(),
                [(resource, PressureLevel::Tight)]
            );
            // The most constrained resource decides.
            for other in Resource::ALL.into_iter().filter(|other| *other != resource) {
                assert_eq!(with(PressureLevel::Exhausted).with(other, PressureLevel::Tight).claims_max(1_024), 0);
            }
        }
    }

    #[test]
    fn claim_limit_is_monotonic_in_pressure() {
        let levels = [PressureLevel::Normal, PressureLevel::Tight, PressureLevel::Exhausted];
        let pressure = |combination: usize| {
            let digit =
                |index: usize| levels[combination / levels.len().pow(u32::try_from(index).unwrap()) % levels.len()];
            Resource::ALL
                .into_iter()
                .enumerate()
                .fold(ResourcePressure::default(), |pressure, (index, resource)| pressure.with(resource, digit(index)))
        };
        for combination in 0..levels.len().pow(u32::try_from(RESOURCE_COUNT).unwrap()) {
            let current = pressure(combination);
            for (resource, level) in
                Resource::ALL.into_iter().flat_map(|resource| levels.map(|level| (resource, level)))
            {
                if level >= current.level(resource) {
                    assert!(current.with(resource, level).claims_max(64) <= current.claims_max(64));
                }
            }
        }
    }

    #[test]
    fn unrecorded_attempts_exhaust_at_half_the_claim_limit() {
        let level = |unrecorded| unrecorded_attempts_level(unrecorded, 64);
        assert_eq!([0, 15, 16, 31, 32, 64].map(level), {
            use PressureLevel::{Exhausted, Normal, Tight};
            [Normal, Normal, Tight, Tight, Exhausted, Exhausted]
        });
        assert_eq!(
            (unrecorded_attempts_level(0, 1), unrecorded_attempts_level(1, 1)),
            (PressureLevel::Normal, PressureLevel::Exhausted)
        );
    }

    #[test]
    fn floor_is_capped_for_small_resources() {
        let level = |free, total| PressureLevel::from_headroom(Headroom { free, total }, 256);
        assert_eq!(level(256, 100_000), PressureLevel::Normal);
        assert_eq!(level(255, 100_000), PressureLevel::Tight);
        assert_eq!(level(63, 100_000), PressureLevel::Exhausted);
        assert_eq!(
            (level(30, 100), level(24, 100), level(5, 100)),
            (PressureLevel::Normal, PressureLevel::Tight, PressureLevel::Exhausted)
        );
    }
}
