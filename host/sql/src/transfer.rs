//! Copies the rows of a SQLite store to a database server, and reads them back (MOV-1 to MOV-3).
//!
//! The tables and columns are those that the migrations create, so none can be forgotten. Values take the same path as
//! in any other statement, which encodes them for each engine. One batch of rows is in memory at a time.

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use rusqlite::OpenFlags;
use rusqlite::config::DbConfig;

use crate::connection::Connection;
use crate::error::{Class, SqlError};
use crate::inline::InlineConnection;
use crate::migrations::{self, MIGRATIONS};
use crate::query::{Query, Sql};
use crate::row::Row;
use crate::schema::{self, DataDir};
use crate::values::{Kind, Value};

/// Bounds of one transaction. As literals, its values still fit the smallest `max_allowed_packet`.
const BATCH_ROWS: usize = 4_096;
const BATCH_BYTES: usize = 2 * 1024 * 1024;

/// The tables that the caller fills. Hosts that try to start meanwhile read the first, and write probes to the second.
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
    sqlite: InlineConnection,
    tables: Vec<Table>,
    /// The tables that another program has created in the file. They are not copied.
    pub foreign_tables: Vec<String>,
    opened_with: [Option<(u64, SystemTime)>; 2],
    dir: DataDir,
}

struct Table {
    name: String,
    /// Starts with the columns of the primary key.
    columns: Vec<(String, Kind)>,
    key_columns: usize,
    rows: u64,
}

impl Source {
    /// Locks the directory `data`, and opens its store.
    ///
    /// # Errors
    ///
    /// Fails if the store is missing, locked, moved or unreadable, or does not have exactly the schema of this binary.
    pub async fn open(data: &Path) -> Result<Self, SqlError> {
        if schema::is_missing(data) {
            return Err(SqlError::unusable(format!(
                "no store found in {}: pass the host's directory with --data",
                data.display()
            )));
        }
        let dir = DataDir::lock(data)?;
        let path = dir.database_path();
        let opened_with = file_states(&path);
        let mut sqlite = read_untouched(data)?;
        let version = migrations::pending(&mut Connection::inline(&mut sqlite), MIGRATIONS).await;
        require_version(version.map_err(|error| schema::migration_error(&path, &error))?.from, "the source")?;
        let (tables, foreign_tables) = list_tables(sqlite.0.get_mut())?;
        Ok(Self { sqlite, tables, foreign_tables, opened_with, dir })
    }

    /// Borrows the connection, which can only read.
    pub fn connection(&mut self) -> Connection<'_> {
        Connection::inline(&mut self.sqlite)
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
                let result = table.pass(stage, self.sqlite.0.get_mut(), target, fence, advance).await;
                // The directory's lock does not keep out a legacy worker or SQLite's shell.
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
/// Fails if the store has been moved or SQLite cannot open it.
pub fn read_untouched(data: &Path) -> Result<InlineConnection, SqlError> {
    schema::check_not_moved(data)?;
    let path = data.join(schema::DATABASE_FILE);
    open_untouched(&path).map_err(|error| schema::open_error(&path, &error.into()))
}

/// Opens a database without writing to it, or to any file beside it.
///
/// Even a read-only connection would create a WAL, and rebuild its index in the `-shm` file. In exclusive mode, SQLite
/// keeps that index in memory, but a read-only file cannot be locked for it. Hence the VFS without locks.
fn open_untouched(path: &Path) -> rusqlite::Result<InlineConnection> {
    let mode = if schema::wal_path(path).exists() { "vfs=unix-none" } else { "immutable=1" };
    let uri = format!("file:{}?{mode}", percent_encode(path.as_os_str().as_bytes(), NON_ALPHANUMERIC));
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = rusqlite::Connection::open_with_flags(uri, flags)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
    connection.execute_batch("PRAGMA locking_mode = EXCLUSIVE")?;
    Ok(InlineConnection(Mutex::new(connection)))
}

/// Returns the size and the time of the last change of a database and its WAL.
fn file_states(database: &Path) -> [Option<(u64, SystemTime)>; 2] {
    [database, &schema::wal_path(database)].map(|path| {
        let metadata = path.metadata().ok().filter(|metadata| metadata.len() > 0)?;
        Some((metadata.len(), metadata.modified().ok()?))
    })
}

/// Returns the tables to copy, and the names of the tables in `source` that no migration has created.
fn list_tables(source: &rusqlite::Connection) -> rusqlite::Result<(Vec<Table>, Vec<String>)> {
    let model = rusqlite::Connection::open_in_memory()?;
    MIGRATIONS.iter().try_for_each(|migration| model.execute_batch(migration.sqlite))?;
    let names = |database: &rusqlite::Connection| -> rusqlite::Result<Vec<String>> {
        database.prepare(TABLES)?.query_map([], |row| row.get(0))?.collect()
    };
    let own = names(&model)?;
    let mut foreign = names(source)?;
    foreign.retain(|name| !own.contains(name) && name != "schema_migration");
    let mut tables = Vec::new();
    for name in own.into_iter().filter(|name| !RESERVED_TABLES.contains(&name.as_str())) {
        let rows: i64 = source.query_row(&format!("SELECT count(*) FROM `{name}`"), [], |row| row.get(0))?;
        let mut table = Table { name, columns: Vec::new(), key_columns: 0, rows: rows.unsigned_abs() };
        let mut statement = model.prepare(COLUMNS)?;
        let mut columns = statement.query([&table.name])?;
        while let Some(column) = columns.next()? {
            let kind = match column.get::<_, String>(1)?.as_str() {
                "INTEGER" => Kind::Integer,
                "TEXT" => Kind::Text,
                _ => Kind::Blob,
            };
            table.columns.push((column.get(0)?, kind));
            table.key_columns += usize::from(column.get::<_, bool>(2)?);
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
        source: &mut rusqlite::Connection,
        target: &mut Connection<'_>,
        fence: &Query,
        mut advance: impl FnMut(u64),
    ) -> Result<(), SqlError> {
        let name = &self.name;
        let names = Vec::from_iter(self.columns.iter().map(|(name, _)| name.as_str()));
        let list = format!("`{}`", names.join("`, `"));
        let key = &names[..self.key_columns];
        let matches = Vec::from_iter(key.iter().map(|name| format!("`{name}` = :{name}"))).join(" AND ");
        let insert = Sql::leak(format!("INSERT INTO `{name}` ({list}) VALUES {{batch}}"), &names);
        // Looking rows up by their keys works whatever order an engine sorts them in.
        let select = Sql::leak(format!("SELECT {list} FROM {{batch}} {{join}} `{name}` ON {matches}"), key);
        let mut scan = source.prepare(&format!("SELECT {list} FROM `{name}`"))?;
        let mut rows = scan.raw_query();
        while let batch = self.read_batch(&mut rows)?
            && let count @ 1.. = batch.len() as u64
        {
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

    fn read_batch(&self, rows: &mut rusqlite::Rows<'_>) -> rusqlite::Result<Vec<Vec<Value>>> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_ROWS
            && bytes < BATCH_BYTES
            && let Some(row) = rows.next()?
        {
            let read = |(index, (_, kind)): (usize, &(String, Kind))| match kind {
                Kind::Integer => row.get::<_, Option<i64>>(index).map(Value::from),
                Kind::Text => row.get::<_, Option<String>>(index).map(Value::from),
                Kind::Blob => row.get::<_, Option<Vec<u8>>>(index).map(Value::from),
            };
            let values = self.columns.iter().enumerate().map(read).collect::<Result<Vec<_>, _>>()?;
            bytes += values.iter().map(Value::encoded_size).sum::<usize>();
            batch.push(values);
        }
        Ok(batch)
    }

    fn decode(&self, row: &Row) -> Result<Vec<Value>, SqlError> {
        let decode = |(index, (_, kind)): (usize, &(String, Kind))| match kind {
            Kind::Integer => row.at::<Option<i64>>(index).map(Value::from),
            Kind::Text => row.at::<Option<String>>(index).map(Value::from),
            Kind::Blob => row.at::<Option<Bytes>>(index).map(Value::from),
        };
        self.columns.iter().enumerate().map(decode).collect()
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
