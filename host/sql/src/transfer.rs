//! Copies the rows of a stopped SQLite store to a database server, and reads them back to verify the copy. This is the
//! core of a *move*, which an operator starts with `forebay migrate --to`.
//!
//! The tables and columns are those that the migrations create, so none can be forgotten. Values take the same path as
//! in any other statement, which encodes them for each engine. One batch of rows is in memory at a time.
//!
//! Every write includes a *fence*: a statement from the caller that matches its row only while this move owns the
//! target. A second move can therefore take over from an interrupted one, which cannot write any more.

use std::collections::HashMap;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use futures_util::stream::FusedStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use sqlx::sqlite::{SqliteConnection, SqliteLockingMode, SqliteRow};
use sqlx::{AssertSqlSafe, ConnectOptions as _};

use crate::connection::Connection;
use crate::error::{Class, SqlError};
use crate::migrations::{self, MIGRATIONS};
use crate::query::{Query, Sql};
use crate::row::Row;
use crate::schema::{self, DataDir, FileConnection, Switch};
use crate::url::DatabaseUrl;
use crate::values::{Kind, Value};

/// Bounds of one transaction. As literals, its values still fit the smallest `max_allowed_packet`.
const BATCH_ROWS: usize = 4_096;
const BATCH_BYTES: usize = 2 * 1024 * 1024;

/// Rows that the driver's thread reads beyond the current batch. They are few, because each may have megabytes.
const READ_AHEAD_ROWS: usize = 8;

/// The tables that are neither cleared nor copied, because the caller fills them. `shard_layout` has the row of the
/// fence, which also tells a starting host that a move is unfinished. Such a host still writes a scratch row to
/// `sequence` in order to test the server, which could make the verification fail.
const RESERVED_TABLES: [&str; 2] = ["shard_layout", "sequence"];

const TABLES: &str = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%' ORDER BY name";

/// Lists the primary key first. Generated columns are left out.
const COLUMNS: &str = "SELECT name, type, pk > 0 FROM pragma_table_info(?) ORDER BY pk = 0, pk, cid";

/// The stages of a move, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[allow(missing_docs, reason = "the names are shown to the operator")]
pub enum MoveStage {
    #[strum(serialize = "blobs copied")]
    Blobs,
    #[strum(serialize = "old rows deleted")]
    Clear,
    #[strum(serialize = "rows copied")]
    Copy,
    #[strum(serialize = "rows verified")]
    Verify,
}

/// Receives the number of blobs or rows that a stage has finished, and their total if it is known.
pub type MoveProgress<'a> = &'a dyn Fn(MoveStage, u64, Option<u64>);

/// A stopped SQLite store that is read without changing a byte of its files.
pub struct Source {
    sqlite: FileConnection,
    tables: Vec<Table>,
    /// The tables that another program has created in the file. They are not copied.
    pub foreign_tables: Vec<String>,
    /// The state of the database file and its WAL when they were opened, by which a change is noticed.
    opened_with: [Option<FileState>; 2],
    dir: DataDir,
}

#[derive(PartialEq)]
struct FileState {
    bytes: u64,
    modified_at: SystemTime,
}

struct Table {
    name: String,
    /// Starts with the columns of the primary key.
    columns: Vec<(String, Kind)>,
    key_columns: usize,
    rows: u64,
}

impl Source {
    /// Locks the directory `data`, and opens its store in order to copy it to `target`.
    ///
    /// # Errors
    ///
    /// Fails if the store is missing, locked, moved elsewhere or unreadable, or does not have exactly the schema of
    /// this binary.
    pub async fn open(data: &Path, target: &DatabaseUrl) -> Result<Self, SqlError> {
        if schema::is_missing(data) {
            return Err(SqlError::unusable(format!(
                "no store found in {}: pass the host's directory with --data",
                data.display()
            )));
        }
        let dir = DataDir::lock(data)?;
        schema::check_not_moved_elsewhere(data, target)?;
        let path = dir.database_path();
        let opened_with = file_states(&path);
        let mut sqlite = read_untouched(data).await?;
        let version = migrations::pending(&mut sqlite.connection(), MIGRATIONS).await;
        let version = version.map_err(|error| schema::migration_error(&path, &error))?.from;
        require_version(version.unwrap_or(0), "the source")?;
        let (tables, foreign_tables) = list_tables(&mut sqlite.0).await?;
        Ok(Self { sqlite, tables, foreign_tables, opened_with, dir })
    }

    /// Borrows the connection, which can only read.
    pub fn connection(&mut self) -> Connection<'_> {
        self.sqlite.connection()
    }

    /// Replaces the rows in `target` with those of this store, compares them, and returns their number.
    ///
    /// Every transaction includes `fence`, which must match one row.
    ///
    /// # Errors
    ///
    /// Fails if either database or `fence` does, a row differs, or another program changes the source. `target` may
    /// then be partly cleared or filled.
    pub async fn copy_to(
        &mut self,
        target: &mut Connection<'_>,
        fence: &Query,
        progress: MoveProgress<'_>,
    ) -> Result<u64, SqlError> {
        let mut deleted = 0;
        for table in &self.tables {
            loop {
                let rows = table.clear(target, fence).await.map_err(|error| table.explain(&error))?;
                deleted += rows;
                progress(MoveStage::Clear, deleted, None);
                if rows == 0 {
                    break;
                }
            }
        }
        let total = self.tables.iter().map(|table| table.rows).sum();
        for stage in [MoveStage::Copy, MoveStage::Verify] {
            let mut done = 0;
            for table in &self.tables {
                let advance = |rows| {
                    done += rows;
                    progress(stage, done, Some(total));
                };
                let result = table.pass(stage, &mut self.sqlite.0, target, fence, advance).await;
                // Only Forebay respects the directory's lock. SQLite's shell does not, and nor does a legacy worker.
                if file_states(&self.dir.database_path()) != self.opened_with {
                    return Err(SqlError::unusable("another program has changed the source during the move"));
                }
                result.map_err(|error| table.explain(&error))?;
            }
        }
        Ok(total)
    }
}

/// Checks that `version` is the schema version of this binary.
///
/// # Errors
///
/// Fails if it is older or newer. The message calls the database `side`.
pub fn require_version(version: i64, side: &str) -> Result<(), SqlError> {
    let own = MIGRATIONS.last().map_or(0, |migration| migration.version);
    if version == own {
        return Ok(());
    }
    Err(SqlError::unusable(format!(
        "{side} has schema version {version}, but this binary has {own}: run `forebay migrate` of the newer release on \
         the source, and move it with that release"
    )))
}

/// Opens the store in `data`, whose lock the caller holds, without changing any file.
///
/// # Errors
///
/// Fails if SQLite cannot open it.
pub async fn read_untouched(data: &Path) -> Result<FileConnection, SqlError> {
    let path = data.join(schema::DATABASE_FILE);
    open_untouched(&path).await.map_err(|error| schema::open_error(&path, &error))
}

/// Opens a database without writing to it, or to any file beside it.
///
/// Even a read-only connection would create a WAL, and rebuild its index in the `-shm` file. In exclusive mode, SQLite
/// keeps that index in memory, but a read-only file cannot be locked for it. Hence the VFS without locks.
async fn open_untouched(path: &Path) -> Result<FileConnection, SqlError> {
    let options = schema::options(path)
        .read_only(true)
        .locking_mode(SqliteLockingMode::Exclusive)
        .row_buffer_size(READ_AHEAD_ROWS);
    // Without a WAL, all data is in the file itself, and `immutable` keeps SQLite from creating one.
    let options = if schema::wal_path(path).exists() { options.vfs("unix-none") } else { options.immutable(true) };
    let mut connection = FileConnection(options.connect().await?);
    // Closing would otherwise delete an empty WAL. This is early enough, because none of the options opens the WAL.
    connection.enable(Switch::NoCheckpointOnClose).await?;
    Ok(connection)
}

/// Returns the states of a database file and its WAL.
fn file_states(database: &Path) -> [Option<FileState>; 2] {
    [file_state(database), file_state(&schema::wal_path(database))]
}

/// Returns `None` if the file is missing or empty.
fn file_state(path: &Path) -> Option<FileState> {
    let metadata = path.metadata().ok().filter(|metadata| metadata.len() > 0)?;
    Some(FileState { bytes: metadata.len(), modified_at: metadata.modified().ok()? })
}

/// Returns the tables to copy, and the names of the tables in `source` that no migration has created.
async fn list_tables(source: &mut SqliteConnection) -> Result<(Vec<Table>, Vec<String>), SqlError> {
    // An empty database that the migrations have built shows which tables and columns are ours.
    let mut model = schema::options(Path::new(":memory:")).connect().await?;
    for migration in MIGRATIONS {
        sqlx::raw_sql(migration.sqlite).execute(&mut model).await?;
    }
    let mut own: Vec<String> = sqlx::query_scalar(TABLES).fetch_all(&mut model).await?;
    let mut foreign: Vec<String> = sqlx::query_scalar(TABLES).fetch_all(&mut *source).await?;
    // `schema_migration` is ours too, but no migration creates it, and the target has its own.
    foreign.retain(|name| !own.contains(name) && name != "schema_migration");
    own.retain(|name| !RESERVED_TABLES.contains(&name.as_str()));
    let mut tables = Vec::new();
    for name in own {
        let count = AssertSqlSafe(format!("SELECT count(*) FROM `{name}`"));
        let rows: u64 = sqlx::query_scalar(count).fetch_one(&mut *source).await?;
        let columns: Vec<(String, String, bool)> = sqlx::query_as(COLUMNS).bind(&name).fetch_all(&mut model).await?;
        let mut table = Table { name, columns: Vec::new(), key_columns: 0, rows };
        for (column, declared_type, is_key) in columns {
            let kind = match declared_type.as_str() {
                "INTEGER" => Kind::Integer,
                "TEXT" => Kind::Text,
                _ => Kind::Blob,
            };
            table.columns.push((column, kind));
            table.key_columns += usize::from(is_key);
        }
        tables.push(table);
    }
    Ok((tables, foreign))
}

impl Table {
    /// Deletes rows from the target. Returns 0 once it has none.
    async fn clear(&self, target: &mut Connection<'_>, fence: &Query) -> Result<u64, SqlError> {
        let name = &self.name;
        // MySQL would commit before a `TRUNCATE`, which would then not be fenced.
        let delete = format!("DELETE FROM `{name}` LIMIT {BATCH_ROWS}");
        target.begin();
        target.buffer_exact(fence.clone());
        let rows =
            target.modify(Query::built(target.engine().unless_mysql(format!("TRUNCATE `{name}`"), delete))).await?;
        target.commit().await?;
        Ok(rows)
    }

    /// Copies or verifies all rows, and calls `advance` with the size of each batch.
    async fn pass(
        &self,
        stage: MoveStage,
        source: &mut SqliteConnection,
        target: &mut Connection<'_>,
        fence: &Query,
        mut advance: impl FnMut(u64),
    ) -> Result<(), SqlError> {
        let name = &self.name;
        let names = Vec::from_iter(self.columns.iter().map(|(name, _)| name.as_str()));
        let list = format!("`{}`", names.join("`, `"));
        let key = &names[..self.key_columns];
        let matches = Vec::from_iter(key.iter().map(|name| format!("`{name}` = :{name}"))).join(" AND ");
        // `{batch}` stands for a table of the values of many rows, so that one statement handles them together.
        let insert = Sql::leak(format!("INSERT INTO `{name}` ({list}) VALUES {{batch}}"), &names);
        // Looking rows up by their keys works whatever order an engine sorts them in.
        let select = Sql::leak(format!("SELECT {list} FROM {{batch}} {{join}} `{name}` ON {matches}"), key);
        let mut rows = sqlx::query(AssertSqlSafe(format!("SELECT {list} FROM `{name}`"))).fetch(source).fuse();
        loop {
            let batch = self.read_batch(&mut rows).await?;
            if batch.is_empty() {
                break;
            }
            let count = batch.len() as u64;
            if stage == MoveStage::Copy {
                target.begin();
                target.buffer_exact(fence.clone());
                target.buffer(batch.into_iter().map(|row| insert.bind(row)));
                target.commit().await?;
            } else {
                let found = target.query(batch.iter().map(|row| select.bind(row[..key.len()].to_vec()))).await?;
                self.compare(&batch, &found.all(|row| self.decode(row))?)?;
            }
            advance(count);
        }
        if stage == MoveStage::Verify {
            let found: u64 = target.query_one(Query::built(format!("SELECT count(*) FROM `{name}`"))).await?;
            if found != self.rows {
                return Err(differs(format_args!("it has {found} rows instead of {}", self.rows)));
            }
        }
        Ok(())
    }

    /// Returns the next batch of `rows`, which is empty once they have ended.
    async fn read_batch(
        &self,
        rows: &mut (impl FusedStream<Item = sqlx::Result<SqliteRow>> + Unpin),
    ) -> Result<Vec<Vec<Value>>, SqlError> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_ROWS
            && bytes < BATCH_BYTES
            && let Some(row) = rows.try_next().await?
        {
            let values = self.decode(&Row::Sqlite(row))?;
            bytes += values.iter().map(Value::encoded_size).sum::<usize>();
            batch.push(values);
        }
        Ok(batch)
    }

    fn decode(&self, row: &Row) -> Result<Vec<Value>, SqlError> {
        let mut values = Vec::with_capacity(self.columns.len());
        for (index, (_, kind)) in self.columns.iter().enumerate() {
            values.push(match kind {
                Kind::Integer => Value::from(row.at::<Option<i64>>(index)?),
                Kind::Text => Value::from(row.at::<Option<String>>(index)?),
                Kind::Blob => Value::from(row.at::<Option<Bytes>>(index)?),
            });
        }
        Ok(values)
    }

    fn compare(&self, expected: &[Vec<Value>], found: &[Vec<Value>]) -> Result<(), SqlError> {
        let found: HashMap<_, _> = found.iter().map(|row| (&row[..self.key_columns], row)).collect();
        for row in expected {
            let copy = found.get(&row[..self.key_columns]).ok_or_else(|| differs("a row is missing"))?;
            if let Some(index) = row.iter().zip(*copy).position(|(ours, theirs)| ours != theirs) {
                return Err(differs(format_args!("a row has another `{}`", self.columns[index].0)));
            }
        }
        Ok(())
    }

    fn explain(&self, error: &SqlError) -> SqlError {
        let remedy = match error.class() {
            Class::Conflict => ": another move has taken over, or something else is writing to the target",
            Class::Unstorable => ": raise the server's limit, or shorten the value in the source",
            _ => "",
        };
        SqlError::unusable(format!("table `{}`: {error}{remedy}", self.name))
    }
}

fn differs(detail: impl std::fmt::Display) -> SqlError {
    SqlError::unusable(format!(
        "the copy differs from the source ({detail}): find what changes the target, such as a trigger"
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs::{self, File};
    use std::path::PathBuf;

    use tempfile::TempDir;

    use super::*;

    /// Writes one row to a database and another to its WAL, and executes `last`. Returns a copy of the files with these
    /// `suffixes`, as a kill would leave them.
    async fn stopped_store(last: &'static str, suffixes: &[&str]) -> TempDir {
        let live = TempDir::new().unwrap();
        let mut writer = DataDir::lock(live.path()).unwrap().connect_or_create().await.unwrap();
        let rows = "CREATE TABLE t AS SELECT 1; PRAGMA wal_checkpoint(TRUNCATE); INSERT INTO t VALUES (2)";
        writer.connection().execute_raw(rows).await.unwrap();
        writer.connection().execute_raw(last).await.unwrap();
        // SQLite receives the path as a URI, in which these characters have a meaning.
        let copy = TempDir::with_prefix("a?b#c%20").unwrap();
        for suffix in suffixes {
            let name = format!("{}{suffix}", schema::DATABASE_FILE);
            fs::copy(live.path().join(&name), copy.path().join(&name)).unwrap();
        }
        writer.close().await.unwrap();
        copy
    }

    fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
    }

    #[tokio::test]
    async fn reading_a_stopped_store_changes_no_file() {
        let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
        for (case, last, suffixes) in [
            ("no WAL", checkpoint, &[""][..]),
            ("an empty WAL", checkpoint, &["", "-wal", "-shm"]),
            ("a row in the WAL", "SELECT 1", &["", "-wal", "-shm"]),
            ("a WAL without its index", "SELECT 1", &["", "-wal"]),
        ] {
            let data = stopped_store(last, suffixes).await;
            let before = contents(data.path());
            // A read-only directory would not stop root. This time shows even a file that is created and deleted again.
            let directory = File::open(data.path()).unwrap();
            directory.set_modified(SystemTime::UNIX_EPOCH).unwrap();

            let mut reader = read_untouched(data.path()).await.unwrap();
            let rows: i64 = sqlx::query_scalar("SELECT count(*) FROM t").fetch_one(&mut reader.0).await.unwrap();
            reader.close().await.unwrap();

            assert_eq!(rows, 2, "{case}");
            assert!(contents(data.path()) == before, "{case}: a file has changed");
            assert_eq!(directory.metadata().unwrap().modified().unwrap(), SystemTime::UNIX_EPOCH, "{case}");
        }
    }
}
