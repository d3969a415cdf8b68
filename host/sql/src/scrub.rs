//! Keeps deleted data out of the SQLite file.
//!
//! With `secure_delete`, SQLite overwrites the cells and pages that it frees. But when it moves cells to balance a
//! b-tree, it leaves their old copies in the unallocated middle of the page, where they outlive the row. This module
//! wraps SQLite's file layer, its *VFS*, and zeroes that space in every page on its way to the database file. In WAL
//! mode only checkpoints write there, so commits do no extra work, and an erasure need not search the file.
//!
//! The WAL has the pages as they were committed. `wal_checkpoint::Truncator` empties it.
//!
//! The layout of a page is described at <https://www.sqlite.org/fileformat2.html#b_tree_pages>.
//!
//! `VACUUM` would remove those copies too, but stops all tenants while it copies the whole file.
#![expect(unsafe_code, reason = "SQLite has only a C interface for its file layer")]

use std::ffi::{c_int, c_void};
use std::ops::Range;
use std::ptr;
use std::sync::{Once, OnceLock};

use libsqlite3_sys as ffi;
use parking_lot::Mutex;

/// A checkpoint is assumed to grow the file by fewer pages than this, which is 128 GiB. A page may refer to one that
/// the same checkpoint writes later, so only a number beyond this margin is certainly not a page number.
const GROWTH_PAGES_MAX: i64 = 1 << 24;

/// The first byte of each kind of b-tree page that holds keys or rows.
const INDEX_INTERIOR: u8 = 2;
const INDEX_LEAF: u8 = 10;
const TABLE_LEAF: u8 = 13;

type Open = unsafe extern "C" fn(
    *mut ffi::sqlite3_vfs,
    ffi::sqlite3_filename,
    *mut ffi::sqlite3_file,
    c_int,
    *mut c_int,
) -> c_int;

/// The `xOpen` of the system's VFS.
static SYSTEM_OPEN: OnceLock<Open> = OnceLock::new();

/// One entry for each table of methods that the system's VFS has used. It has a few, for different kinds of locks.
static METHODS: Mutex<Vec<&'static Methods>> = Mutex::new(Vec::new());

/// A table of methods with [`write()`] in it. SQLite sees only the first field.
#[repr(C)]
struct Methods {
    own: ffi::sqlite3_io_methods,
    system: &'static ffi::sqlite3_io_methods,
}

/// Makes every connection that is opened from now on scrub the pages that it writes to its database file.
pub(crate) fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        // SAFETY: a null name selects the default VFS, which is static. The result is null if SQLite cannot start.
        let Some(system) = (unsafe { ffi::sqlite3_vfs_find(ptr::null()).as_ref() }) else { return };
        let Some(system_open) = system.xOpen else { return };
        SYSTEM_OPEN.get_or_init(|| system_open);
        let vfs = ffi::sqlite3_vfs { zName: c"forebay".as_ptr(), pNext: ptr::null_mut(), xOpen: Some(open), ..*system };
        // SAFETY: the VFS is never freed. It has the system's `pAppData`, which is all that the other methods read of
        // it.
        unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(vfs)), 1) };
    });
}

/// Opens a file as the system's VFS does. If it is a database, replaces the method that writes to it.
unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    let Some(system_open) = SYSTEM_OPEN.get() else { return ffi::SQLITE_MISUSE };
    // SAFETY: the arguments are SQLite's own. A file that has been opened points to a static table of methods.
    unsafe {
        let code = system_open(vfs, name, file, flags, out_flags);
        if code == ffi::SQLITE_OK && flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
            (*file).pMethods = ptr::from_ref(wrap(&*(*file).pMethods)).cast();
        }
        code
    }
}

fn wrap(system: &'static ffi::sqlite3_io_methods) -> &'static Methods {
    let mut known = METHODS.lock();
    if let Some(methods) = known.iter().find(|methods| ptr::eq(methods.system, system)) {
        return methods;
    }
    let own = ffi::sqlite3_io_methods { xWrite: Some(write), ..*system };
    let methods = &*Box::leak(Box::new(Methods { own, system }));
    known.push(methods);
    methods
}

/// Writes a page with its unallocated space zeroed. SQLite writes only whole pages to a database file.
unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, data: *const c_void, bytes: c_int, offset: i64) -> c_int {
    // SAFETY: only `open` hands out this function, in a `Methods`. SQLite passes `bytes` readable bytes.
    let (system, page) = unsafe {
        ((*(*file).pMethods.cast::<Methods>()).system, std::slice::from_raw_parts(data.cast::<u8>(), bytes as usize))
    };
    let (Some(system_write), Some(system_size)) = (system.xWrite, system.xFileSize) else { return ffi::SQLITE_MISUSE };
    let mut file_bytes = 0;
    // SAFETY: the file is open, and belongs to these methods.
    let code = unsafe { system_size(file, &raw mut file_bytes) };
    if code != ffi::SQLITE_OK {
        return code;
    }
    let mut page = page.to_vec();
    // The first page begins with the file's header, and holds only the schema.
    if offset > 0
        && let Some(range) = unallocated(&page, file_bytes.max(offset) / i64::from(bytes.max(1)))
    {
        page[range].fill(0);
    }
    // SAFETY: as above, and the copy is as long as the original.
    unsafe { system_write(file, page.as_ptr().cast(), bytes, offset) }
}

/// Returns the space between the cell pointers and the cells of a b-tree page, or `None` if it may be another kind of
/// page.
fn unallocated(page: &[u8], file_pages: i64) -> Option<Range<usize>> {
    let &[kind, second, third, count_high, count_low, start_high, start_low] = page.first_chunk()?;
    // Overflow and freelist pages begin with a page number, and go on with data that must not be taken for a header. A
    // b-tree page begins with its type, which reads as the number of a page far beyond the end of the file.
    if i64::from(u32::from_be_bytes([kind, second, third, count_high])) <= file_pages + GROWTH_PAGES_MAX {
        return None;
    }
    let cells = usize::from(u16::from_be_bytes([count_high, count_low]));
    // An operator may turn `auto_vacuum` on. The file then has pointer maps, whose entries have a type from 1 to 5 and
    // a page number. With the type 2 that number is zero, whereas an interior page always has cells. The type 5 could
    // be an interior page of a table, but that has only row IDs.
    let header_bytes = match kind {
        INDEX_INTERIOR if cells > 0 => 12,
        INDEX_LEAF | TABLE_LEAF => 8,
        _ => return None,
    };
    // The header is followed by a pointer of two bytes for each cell, and the cells fill the page from its end.
    let start = header_bytes + 2 * cells;
    let end = usize::from(u16::from_be_bytes([start_high, start_low]));
    (start <= end && end <= page.len()).then_some(start..end)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use sqlx::{ConnectOptions as _, Connection as _};

    use super::*;
    use crate::schema;
    use crate::sync_failure::SyncFailure;
    use crate::wal_checkpoint::Truncator;

    /// Inserts rows of many sizes in a scattered order, and deletes every third one, which has the marker.
    const CHURN: &str = "
        CREATE TABLE t (id INTEGER PRIMARY KEY, k TEXT, body TEXT);
        CREATE INDEX by_key ON t (k);
        BEGIN;
        WITH RECURSIVE n (i, owner) AS (
            SELECT 1, 'keeper' UNION ALL SELECT i + 1, iif(i % 3 = 2, 'MARKER', 'keeper') FROM n WHERE i < 3000)
        INSERT INTO t SELECT i * 7919 % 3001, printf('%d-%s', i * 31 % 97, owner),
            printf('%.*c%s', i * i % iif(i % 50 = 0, 20000, 900), 'x', owner) FROM n;
        UPDATE t SET body = body || substr(body, -40) WHERE id % 5 = 0;
        DELETE FROM t WHERE id % 2 = 0 AND k NOT LIKE '%MARKER';
        DELETE FROM t WHERE k LIKE '%MARKER';
        COMMIT";

    fn markers(path: &Path) -> usize {
        // Closing a descriptor of the database would release this process's locks on it.
        let output = std::process::Command::new("cat").arg(path).arg(schema::wal_path(path)).output().unwrap();
        String::from_utf8_lossy(&output.stdout).matches("MARKER").count()
    }

    #[tokio::test]
    async fn deleted_rows_are_in_neither_file_once_the_readers_let_the_wal_be_emptied() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("test.sqlite");
        let options = schema::writer_options(&path).create_if_missing(true).pragma("wal_autocheckpoint", "0");
        let mut writer = options.connect().await.unwrap();
        let mut reader = schema::options(&path).connect().await.unwrap();
        sqlx::raw_sql("BEGIN; SELECT count(*) FROM sqlite_schema").execute(&mut reader).await.unwrap();
        sqlx::raw_sql(CHURN).execute(&mut writer).await.unwrap();
        let truncator = Truncator::new(path.clone(), SyncFailure::default());
        assert!(!truncator.truncate().await.unwrap());
        assert!(markers(&path) > 0);

        reader.close().await.unwrap();
        assert!(truncator.truncate().await.unwrap());
        assert_eq!(markers(&path), 0);
        // The writer's cache had the pages with their stale copies, and must not bring them back.
        sqlx::raw_sql("UPDATE t SET body = upper(body), k = upper(k)").execute(&mut writer).await.unwrap();
        assert_eq!(markers(&path), 0);
        let check: String = sqlx::query_scalar("PRAGMA integrity_check").fetch_one(&mut writer).await.unwrap();
        let intact = "SELECT count(*) = sum(body LIKE '%keeper' AND instr(body, char(0)) = 0) FROM t";
        let is_intact: bool = sqlx::query_scalar(intact).fetch_one(&mut writer).await.unwrap();
        assert_eq!((check.as_str(), is_intact), ("ok", true));
    }

    #[tokio::test]
    async fn file_with_auto_vacuum_stays_intact() {
        // The second map begins with a leaf of `c`, whose parent has a low number. So it looks like an interior page.
        const FILL: &str = "
            CREATE TABLE a AS WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 350)
                SELECT printf('%.*c', 3000, 'x') AS body FROM n;
            CREATE TABLE b AS SELECT body FROM a;
            CREATE TABLE c AS SELECT body FROM a;
            CREATE TABLE d AS SELECT body FROM a UNION ALL SELECT body FROM b UNION ALL SELECT body FROM c";
        let directory = tempfile::tempdir().unwrap();
        let [original, copy] = ["original", "copy"].map(|name| directory.path().join(name));
        let options = schema::options(&original).create_if_missing(true);
        let options = options.page_size(4096).auto_vacuum(sqlx::sqlite::SqliteAutoVacuum::Full);
        let mut writer = options.pragma("cache_size", "10").connect().await.unwrap();
        sqlx::raw_sql(FILL).execute(&mut writer).await.unwrap();
        // This is how a backup is made. The copy gets its header last, after the maps that have left the cache.
        sqlx::query("VACUUM INTO ?").bind(copy.to_str().unwrap()).execute(&mut writer).await.unwrap();
        writer.close().await.unwrap();

        for path in [original, copy] {
            let mut reader = schema::options(&path).connect().await.unwrap();
            let check: String = sqlx::query_scalar("PRAGMA integrity_check").fetch_one(&mut reader).await.unwrap();
            assert_eq!(check, "ok", "{}", path.display());
        }
    }

    #[test]
    fn page_that_may_begin_with_a_page_number_is_left_alone() {
        let page = |kind: u8| [[kind, 0, 0, 0, 1, 1, 0].as_slice(), &[7; 505]].concat();
        assert_eq!(unallocated(&page(13), 100), Some(10..256));
        assert_eq!(unallocated(&page(2), 100), Some(14..256));
        assert_eq!(unallocated(&page(0), 100), None);
        assert_eq!(unallocated(&page(2), 2 << 24), None);
        assert_eq!(unallocated(&page(13)[..255], 100), None);
    }

    #[test]
    fn pointer_map_is_left_alone() {
        // Each entry has a type and a parent. Those of the type 2 are for free pages, which have none.
        for first in [[1, 0, 0, 0, 0], [2, 0, 0, 0, 0], [3, 0, 0, 0, 9], [4, 0, 0, 0, 9], [5, 0, 0, 0, 9]] {
            assert_eq!(unallocated(&[first.to_vec(), [5, 0, 0, 0, 9].repeat(800)].concat(), 100), None, "{first:?}");
        }
    }
}
