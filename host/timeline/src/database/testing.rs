//! Access to RocksDB that only tests need.

use rocksdb::WriteBatch;

use super::Database;
use crate::keys::ColumnFamily;

impl Database {
    pub(crate) fn set_auto_compaction(&self, enabled: bool) {
        let value = if enabled { "false" } else { "true" };
        for family in ColumnFamily::ALL {
            self.db.set_options_cf(self.handle(family), &[("disable_auto_compactions", value)]).unwrap();
        }
    }

    pub(crate) fn compact_all(&self) {
        for family in ColumnFamily::ALL {
            self.db.compact_range_cf(self.handle(family), None::<&[u8]>, None::<&[u8]>);
        }
    }

    /// Returns a stored value, including its frame header: the length and the checksum that precede every value.
    pub(crate) fn get_raw(&self, family: ColumnFamily, key: &[u8]) -> Vec<u8> {
        self.db.get_cf(self.handle(family), key).unwrap().unwrap()
    }

    /// Adds a value to `batch` without that header, so that a test can store a corrupt one.
    pub(crate) fn put_raw(&self, batch: &mut WriteBatch, family: ColumnFamily, key: &[u8], value: &[u8]) {
        batch.put_cf(self.handle(family), key, value);
    }
}
