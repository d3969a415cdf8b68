//! Derives backpressure from RocksDB's flush and compaction backlog.
//!
//! Each shard queues its messages in RocksDB, from a single thread. RocksDB slows and eventually stalls writes when the
//! backlog grows. A stall would keep that thread from applying the outcomes of requests, so the shard throttles new
//! work before that point. At the level *tight* it sends fewer messages at once. At *exhausted* it sends none, and
//! stops taking in new ones from SQL.

use forebay_core::lanes::PressureLevel;

use super::database::{
    Database, IndexError, LEVEL0_SLOWDOWN, LEVEL0_STOP, MEMTABLES_MAX, PENDING_SLOWDOWN, PENDING_STOP,
};
use super::keys::ColumnFamily;

/// Fraction of a slowdown threshold at which the level becomes tight.
const TIGHT_FRACTION: f64 = 0.75;
/// Fraction of a stop threshold at which the level becomes exhausted.
const EXHAUSTED_FRACTION: f64 = 0.75;

/// RocksDB backlog statistics. Each count is the maximum over all column families.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct IndexStats {
    pub level0_files: u64,
    /// Immutable memtables awaiting a flush.
    pub memtables: u64,
    /// Estimated bytes awaiting compaction.
    pub pending_bytes: u64,
    /// Whether RocksDB is slowing writes.
    pub is_delayed: bool,
    /// Whether RocksDB has stopped writes.
    pub is_stopped: bool,
}

impl IndexStats {
    /// Reads the current statistics.
    pub(super) fn read(database: &Database) -> Result<Self, IndexError> {
        let mut stats = Self {
            is_delayed: database.property(None, "rocksdb.actual-delayed-write-rate")? > 0,
            is_stopped: database.property(None, "rocksdb.is-write-stopped")? > 0,
            ..Self::default()
        };
        for family in ColumnFamily::ALL.map(Some) {
            let property = |name| database.property(family, name);
            stats.level0_files = stats.level0_files.max(property("rocksdb.num-files-at-level0")?);
            stats.memtables = stats.memtables.max(property("rocksdb.num-immutable-mem-table")?);
            stats.pending_bytes = stats.pending_bytes.max(property("rocksdb.estimate-pending-compaction-bytes")?);
        }
        Ok(stats)
    }

    /// Returns the highest pressure level indicated by any statistic.
    pub(super) fn level(&self) -> PressureLevel {
        let threshold = |fraction: f64, limit: f64| (fraction * limit).ceil() as u64;
        let tight = TIGHT_FRACTION;
        let exhausted = EXHAUSTED_FRACTION;
        let files = PressureLevel::from_usage(
            self.level0_files,
            threshold(tight, f64::from(LEVEL0_SLOWDOWN)),
            threshold(exhausted, f64::from(LEVEL0_STOP)),
        );
        let pending = PressureLevel::from_usage(
            self.pending_bytes,
            threshold(tight, PENDING_SLOWDOWN as f64),
            threshold(exhausted, PENDING_STOP as f64),
        );
        // RocksDB slows writes at `immutable_max`, so start throttling one memtable earlier.
        let immutable_max = u64::from(MEMTABLES_MAX.unsigned_abs()) - 1;
        let memtables = PressureLevel::from_usage(self.memtables, immutable_max - 1, immutable_max);
        let writes = match (self.is_stopped, self.is_delayed) {
            (true, _) => PressureLevel::Exhausted,
            (false, true) => PressureLevel::Tight,
            (false, false) => PressureLevel::Normal,
        };
        [files, pending, memtables, writes].into_iter().max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use rocksdb::WriteBatch;

    use super::*;
    use crate::database::MemoryBudget;

    #[test]
    fn backpressure_precedes_write_stall() {
        let files = |level0_files| IndexStats { level0_files, ..IndexStats::default() }.level();
        assert_eq!([0, 14, 15, 26, 27].map(files), {
            use PressureLevel::{Exhausted, Normal, Tight};
            [Normal, Normal, Tight, Tight, Exhausted]
        });
        let memtables = |memtables| IndexStats { memtables, ..IndexStats::default() }.level();
        assert_eq!([1, 2, 3].map(memtables), [PressureLevel::Normal, PressureLevel::Tight, PressureLevel::Exhausted]);
        let pending = |pending_bytes| IndexStats { pending_bytes, ..IndexStats::default() }.level();
        assert_eq!(
            [1 << 30, 6 << 30, 24 << 30].map(pending),
            [PressureLevel::Normal, PressureLevel::Tight, PressureLevel::Exhausted]
        );
        assert_eq!(IndexStats { is_delayed: true, ..IndexStats::default() }.level(), PressureLevel::Tight);
        assert_eq!(IndexStats { is_stopped: true, ..IndexStats::default() }.level(), PressureLevel::Exhausted);
    }

    #[test]
    fn pressure_tracks_compaction_backlog() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), &MemoryBudget::new(8 << 20)).unwrap();
        assert_eq!(IndexStats::read(&database).unwrap().level(), PressureLevel::Normal);
        database.set_auto_compaction(false);
        let mut levels = vec![PressureLevel::Normal];
        for files in 1..=27_u64 {
            let mut batch = WriteBatch::new();
            database.put(&mut batch, ColumnFamily::Id, &files.to_be_bytes(), b"an entry");
            database.write(batch).unwrap();
            database.flush().unwrap();
            let stats = IndexStats::read(&database).unwrap();
            assert_eq!(stats.level0_files, files);
            levels.push(stats.level());
        }
        levels.dedup();
        assert_eq!(levels, [PressureLevel::Normal, PressureLevel::Tight, PressureLevel::Exhausted]);
        database.set_auto_compaction(true);
        database.compact_all();
        assert_eq!(IndexStats::read(&database).unwrap().level(), PressureLevel::Normal);
    }
}
