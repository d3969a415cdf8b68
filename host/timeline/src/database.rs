//! RocksDB wrapper with checksummed values and atomic batch writes.
//!
//! Each database holds the *index* of one shard: a local copy of the queues of one partition of the pending messages.
//! Writes go to the write-ahead log without fsync, because SQL is the source of truth. A process crash loses nothing. A
//! machine crash rolls the index back to an earlier consistent state. That state records which changes from SQL it
//! includes, so the shard can catch up from there.

#[cfg(test)]
mod testing;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamilyDescriptor, CompactOptions,
    DB, DBCompressionType, DBRawIterator, ErrorKind, Options, ReadOptions, WriteBatch, WriteBufferManager,
    WriteOptions,
};

use super::frame;
use super::keys::{self, ColumnFamily};
#[cfg(test)]
use super::tests::failpoint;

/// The file that names the manifest, by which RocksDB itself tells whether a directory holds a database.
const CURRENT_FILE: &str = "CURRENT";
/// Level 0 file counts per column family at which RocksDB slows and stops writes. These are its defaults.
pub(super) const LEVEL0_SLOWDOWN: i32 = 20;
pub(super) const LEVEL0_STOP: i32 = 36;
/// Memtables per column family, including the active one. RocksDB slows writes when all others await a flush.
pub(super) const MEMTABLES_MAX: i32 = 4;
/// Pending compaction bytes per column family at which RocksDB slows and stops writes.
pub(super) const PENDING_SLOWDOWN: usize = 8 << 30;
pub(super) const PENDING_STOP: usize = 32 << 30;

/// Write buffers get the memory budget divided by this value.
const WRITE_BUFFER_DIVISOR: usize = 2;
/// Maximum write buffer size per column family.
const WRITE_BUFFER_BYTES_MAX: usize = 8 << 20;
/// Total WAL size at which RocksDB flushes and deletes old logs.
const WAL_BYTES_MAX: u64 = 64 << 20;
/// Size at which the manifest is rewritten. It grows with every flush, by default to 1 GiB, and each checkpoint copies it.
const MANIFEST_BYTES_MAX: usize = 1 << 20;
/// Bytes after which a log or table file starts being written back. Otherwise each flush would sync many megabytes at
/// once, and delay the commits of an SQLite database on the same disk.
const WRITEBACK_BYTES: u64 = 512 << 10;
/// Number of tombstones within [`DELETIONS_WINDOW`] keys that triggers a compaction. Published messages leave
/// tombstones directly in front of the next due messages.
const DELETIONS_TRIGGER: usize = 2_048;
const DELETIONS_WINDOW: usize = 4_096;
/// A column family is rewritten once it has this many files, if they are smaller than [`SMALL_FILE_BYTES`] on average.
const SMALL_FILES_MAX: usize = 4;
const SMALL_FILE_BYTES: usize = 1 << 20;
/// Maximum open files per shard.
pub(super) const OPEN_FILES_MAX: i32 = 256;
/// Open files of a shard with a small backlog: logs, manifest, directories and one table per column family.
pub(super) const OPEN_FILES_MIN: usize = 16;
/// Allocation unit of memtables. The default of up to 1 MiB would spend the budget on nearly idle shards.
const ARENA_BLOCK_BYTES: usize = 64 << 10;
/// Concurrent flushes and compactions across all shards.
const BACKGROUND_JOBS: i32 = 2;
/// Bloom filter bits per key in the `id` family, for a false positive rate of about 1%.
const BLOOM_BITS: f64 = 10.0;
/// Partition size of table indexes and filters.
const METADATA_BLOCK_BYTES: usize = 4 << 10;
/// Retention limits for RocksDB's info logs.
const INFO_LOGS_MAX: usize = 2;
const INFO_LOG_BYTES_MAX: usize = 1 << 20;

/// An error that makes the index unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum IndexError {
    /// A value failed its checksum or is inconsistent with the rest of the index.
    #[error("corrupt value in column family `{}`", family.as_str())]
    Corrupt { family: ColumnFamily },
    /// An operation on the index directory failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// RocksDB returned an error.
    #[error("RocksDB: {0}")]
    Storage(#[from] rocksdb::Error),
}

impl IndexError {
    /// Returns `true` for data corruption, as opposed to an I/O failure.
    pub(super) fn is_corruption(&self) -> bool {
        match self {
            IndexError::Corrupt { .. } => true,
            IndexError::Io(_) => false,
            IndexError::Storage(error) => matches!(error.kind(), ErrorKind::Corruption | ErrorKind::InvalidArgument),
        }
    }
}

/// Block cache and write buffers shared by all shards.
pub(super) struct MemoryBudget {
    cache: Cache,
    buffers: WriteBufferManager,
    buffer_bytes: usize,
}

impl MemoryBudget {
    /// Creates a cache and write buffers with a combined budget of `bytes`.
    pub(super) fn new(bytes: usize) -> Self {
        let cache = Cache::new_lru_cache(bytes);
        let buffer_bytes = bytes / WRITE_BUFFER_DIVISOR;
        let buffers = WriteBufferManager::new_write_buffer_manager_with_cache(buffer_bytes, false, cache.clone());
        Self { cache, buffers, buffer_bytes }
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.cache.get_usage()
    }
}

/// An open RocksDB instance.
pub(super) struct Database {
    db: DB,
    batches_written: AtomicU64,
}

impl Database {
    /// Opens the database at `path`, creating it if necessary.
    pub(super) fn open(path: &Path, memory: &MemoryBudget) -> Result<Self, IndexError> {
        // Preallocated logs would take several megabytes for each idle shard.
        let mut options = Options::default().get_options_from_string("allow_fallocate=false")?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_write_buffer_manager(&memory.buffers);
        options.set_max_total_wal_size(WAL_BYTES_MAX);
        options.set_bytes_per_sync(WRITEBACK_BYTES);
        options.set_wal_bytes_per_sync(WRITEBACK_BYTES);
        options.set_recycle_log_file_num(1);
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_max_background_jobs(BACKGROUND_JOBS);
        options.set_keep_log_file_num(INFO_LOGS_MAX);
        options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
        options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
        options.set_max_file_opening_threads(1);
        options.set_stats_dump_period_sec(0);
        let families = ColumnFamily::ALL
            .map(|family| ColumnFamilyDescriptor::new(family.as_str(), Self::family_options(family, memory)));
        Ok(Self { db: DB::open_cf_descriptors(&options, path, families)?, batches_written: AtomicU64::new(0) })
    }

    /// Returns `true` if there is a database at `path`, and not just what an interrupted [`Self::destroy`] has left.
    pub(super) fn exists(path: &Path) -> bool {
        path.join(CURRENT_FILE).exists()
    }

    /// Deletes the database at `path`, or its remains. After a crash, it is either whole or does not
    /// [exist](Self::exists).
    pub(super) fn destroy(path: &Path) -> std::io::Result<()> {
        // Without one of its tables, a database would be reported as corrupt. Without its log, it would even open, with
        // each column family as of its own last flush. Unlike renaming the directory, this works on a full disk.
        if Self::exists(path) {
            std::fs::remove_file(path.join(CURRENT_FILE))?;
            std::fs::File::open(path)?.sync_all()?;
        }
        match std::fs::remove_dir_all(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn family_options(family: ColumnFamily, memory: &MemoryBudget) -> Options {
        let mut blocks = BlockBasedOptions::default();
        blocks.set_block_cache(&memory.cache);
        blocks.set_cache_index_and_filter_blocks(true);
        // Partition indexes and filters. A filter over millions of keys would not fit in a cache shard, so every lookup
        // would have to reread and verify it.
        blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
        blocks.set_partition_filters(true);
        blocks.set_metadata_block_size(METADATA_BLOCK_BYTES);
        blocks.set_pin_top_level_index_and_filter(true);
        blocks.set_pin_l0_filter_and_index_blocks_in_cache(true);
        let mut options = Options::default();
        match family {
            // This family is read by single keys, and the lookup for each new message misses. Filters make that cheap.
            ColumnFamily::Id => {
                blocks.set_bloom_filter(BLOOM_BITS, false);
                options.set_memtable_prefix_bloom_ratio(0.02);
                options.set_memtable_whole_key_filtering(true);
            }
            // These families are scanned, and a scan has to step over every tombstone in its range.
            ColumnFamily::Timeline | ColumnFamily::InFlight | ColumnFamily::Meta => {
                options.add_compact_on_deletion_collector_factory(DELETIONS_WINDOW, DELETIONS_TRIGGER, 0.0);
            }
        }
        options.set_block_based_table_factory(&blocks);
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_level_compaction_dynamic_level_bytes(true);
        let share = memory.buffer_bytes / ColumnFamily::ALL.len();
        options.set_arena_block_size(ARENA_BLOCK_BYTES);
        options.set_max_write_buffer_number(MEMTABLES_MAX);
        options.set_level_zero_slowdown_writes_trigger(LEVEL0_SLOWDOWN);
        options.set_level_zero_stop_writes_trigger(LEVEL0_STOP);
        options.set_soft_pending_compaction_bytes_limit(PENDING_SLOWDOWN);
        options.set_hard_pending_compaction_bytes_limit(PENDING_STOP);
        options.set_write_buffer_size(share.clamp(64 << 10, WRITE_BUFFER_BYTES_MAX));
        options
    }

    /// Reads the value at `key`, verifies its checksum and decodes it. A failure of either is corruption.
    pub(super) fn get<T>(
        &self,
        family: ColumnFamily,
        key: &[u8],
        decode: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<Option<T>, IndexError> {
        let Some(framed) = self.db.get_pinned_cf(self.handle(family), key)? else { return Ok(None) };
        match frame::decode(key, &framed).and_then(decode) {
            Some(value) => Ok(Some(value)),
            None => Err(IndexError::Corrupt { family }),
        }
    }

    /// Scans the key range `from..end`.
    pub(super) fn scan(&self, family: ColumnFamily, from: &[u8], end: Vec<u8>) -> Scan<'_> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        let mut iterator = self.db.raw_iterator_cf_opt(self.handle(family), options);
        iterator.seek(from);
        Scan { iterator, family }
    }

    /// Scans all keys that have `tag`.
    pub(super) fn scan_all(&self, family: ColumnFamily, tag: u8) -> Scan<'_> {
        self.scan(family, &keys::start(tag), keys::start(tag + 1))
    }

    /// Scans the key range `first..=from` backwards, with [`Scan::retreat`].
    pub(super) fn scan_back(&self, family: ColumnFamily, from: &[u8], first: Vec<u8>) -> Scan<'_> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(first);
        let mut iterator = self.db.raw_iterator_cf_opt(self.handle(family), options);
        iterator.seek_for_prev(from);
        Scan { iterator, family }
    }

    /// Writes a batch atomically, without syncing.
    pub(super) fn write(&self, batch: WriteBatch) -> Result<(), IndexError> {
        self.write_with(batch, &WriteOptions::default())
    }

    /// Writes a batch atomically and syncs it, along with all earlier writes.
    pub(super) fn write_sync(&self, batch: WriteBatch) -> Result<(), IndexError> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.write_with(batch, &options)
    }

    fn write_with(&self, batch: WriteBatch, options: &WriteOptions) -> Result<(), IndexError> {
        #[cfg(test)]
        failpoint::evaluate(self.db.path(), failpoint::WritePhase::Before);
        self.db.write_opt(batch, options)?;
        self.batches_written.fetch_add(1, Ordering::Relaxed);
        #[cfg(test)]
        failpoint::evaluate(self.db.path(), failpoint::WritePhase::After);
        Ok(())
    }

    /// Adds a checksummed value to `batch`.
    pub(super) fn put(&self, batch: &mut WriteBatch, family: ColumnFamily, key: &[u8], payload: &[u8]) {
        batch.put_cf(self.handle(family), key, frame::encode(key, payload));
    }

    /// Adds a deletion to `batch`.
    pub(super) fn delete(&self, batch: &mut WriteBatch, family: ColumnFamily, key: &[u8]) {
        batch.delete_cf(self.handle(family), key);
    }

    /// Returns the number of batches written since the database was opened.
    pub(super) fn batches_written(&self) -> u64 {
        self.batches_written.load(Ordering::Relaxed)
    }

    /// Returns a numeric property of a column family or the whole database, or 0 if the property is unknown.
    pub(super) fn property(&self, family: Option<ColumnFamily>, name: &str) -> Result<u64, IndexError> {
        let value = match family {
            Some(family) => self.db.property_value_cf(self.handle(family), name)?,
            None => self.db.property_value(name)?,
        };
        Ok(value.and_then(|value| value.trim().parse().ok()).unwrap_or(0))
    }

    /// Creates a consistent RocksDB checkpoint at `path`, which must not exist.
    ///
    /// Table files are hard-linked. Concurrent writes are allowed. The shard uploads such copies periodically, so that
    /// its next owner need not rebuild the index from SQL.
    pub(super) fn create_checkpoint(&self, path: &Path) -> Result<(), IndexError> {
        self.merge_small_files()?;
        Ok(Checkpoint::new(&self.db)?.create_checkpoint(path)?)
    }

    /// Compacts the column families that consist mostly of small files.
    ///
    /// Each checkpoint flushes a file. Its keys are usually above all earlier ones, so RocksDB moves it to the last
    /// level unchanged, and keeps it there forever, even if it contains only tombstones.
    fn merge_small_files(&self) -> Result<(), IndexError> {
        let files = self.db.live_files()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for family in ColumnFamily::ALL {
            let own = || files.iter().filter(|file| file.column_family_name == family.as_str());
            let count = own().count();
            let bytes = own().map(|file| file.size).sum::<usize>();
            if count >= SMALL_FILES_MAX && bytes / count < SMALL_FILE_BYTES {
                self.db.compact_range_cf_opt(self.handle(family), None::<&[u8]>, None::<&[u8]>, &options);
            }
        }
        Ok(())
    }

    /// Flushes all memtables, so that the next open has no WAL to replay.
    pub(super) fn flush(&self) -> Result<(), IndexError> {
        for family in ColumnFamily::ALL {
            self.db.flush_cf(self.handle(family))?;
        }
        Ok(())
    }

    fn handle(&self, family: ColumnFamily) -> &rocksdb::ColumnFamily {
        self.db.cf_handle(family.as_str()).expect("all column families are opened")
    }
}

/// A range scan that verifies each value's checksum.
pub(super) struct Scan<'a> {
    iterator: DBRawIterator<'a>,
    family: ColumnFamily,
}

impl Scan<'_> {
    /// Decodes the current key and payload. Returns `None` at the end of the range.
    pub(super) fn peek<T>(&self, decode: impl FnOnce(&[u8], &[u8]) -> Option<T>) -> Result<Option<T>, IndexError> {
        let Some((key, framed)) = self.iterator.item() else {
            self.iterator.status()?;
            return Ok(None);
        };
        match frame::decode(key, framed).and_then(|payload| decode(key, payload)) {
            Some(value) => Ok(Some(value)),
            None => Err(IndexError::Corrupt { family: self.family }),
        }
    }

    /// Decodes the remaining keys and payloads, reading no further than the iterator is driven.
    pub(super) fn items<T>(
        mut self,
        decode: impl Fn(&[u8], &[u8]) -> Option<T>,
    ) -> impl Iterator<Item = Result<T, IndexError>> {
        let mut has_started = false;
        std::iter::from_fn(move || {
            if has_started {
                self.advance();
            }
            has_started = true;
            self.peek(&decode).transpose()
        })
    }

    /// Moves to the next key.
    pub(super) fn advance(&mut self) {
        self.iterator.next();
    }

    /// Moves to the previous key.
    pub(super) fn retreat(&mut self) {
        self.iterator.prev();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_do_not_accumulate_files() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(&dir.path().join("index"), &MemoryBudget::new(8 << 20)).unwrap();
        for round in 0..40_u64 {
            let (mut batch, key) = (WriteBatch::new(), round.to_be_bytes());
            database.put(&mut batch, ColumnFamily::Id, &key, b"due next year");
            database.put(&mut batch, ColumnFamily::InFlight, &key, b"published at once");
            database.delete(&mut batch, ColumnFamily::InFlight, &key);
            database.write(batch).unwrap();
            database.create_checkpoint(&dir.path().join(round.to_string())).unwrap();
            let files = database.db.live_files().unwrap().len();
            assert!(files <= 2 * SMALL_FILES_MAX, "{files} files after {round} checkpoints");
        }
        for round in 0..40_u64 {
            assert!(database.get(ColumnFamily::Id, &round.to_be_bytes(), |_| Some(())).unwrap().is_some());
        }
    }
}
