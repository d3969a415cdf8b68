//! Opens the SQLite database in a host's data directory.
//!
//! A host or a maintenance command first locks the directory with a [`DataDir`], so that only one process writes to it.
//! [`open`] then checks the file and applies pending migrations. This module also has the connection options for the
//! writer, the readers and the checkpoint task, and turns failures to open the file into advice for the operator.

use std::ffi::c_int;
use std::fs::{DirBuilder, File, TryLockError};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::time::Duration;

use libsqlite3_sys as ffi;
use sqlx::sqlite::{SqliteConnectOptions, SqliteConnection, SqliteJournalMode, SqliteSynchronous};
use sqlx::{ConnectOptions, Connection as _};

use crate::connection::Connection;
use crate::error::{Class, SqlError};
use crate::migrations::{self, MIGRATIONS, MigrationError, MigrationReport};
use crate::url::DatabaseUrl;
use crate::{query, scrub};

/// Name of the SQLite database in the data directory.
pub const DATABASE_FILE: &str = "forebay.sqlite";

/// The lock uses a separate file, because closing any descriptor of the database file would release SQLite's locks.
const LOCK_FILE: &str = "forebay.lock";

/// Marks a data directory whose contents have been moved to a database server.
const MOVED_FILE: &str = "moved";

/// Permissions of a new data directory: owner only.
const DIRECTORY_MODE: u32 = 0o700;

/// ASCII "Fbay", written to the file header by the first migration.
pub(crate) const APPLICATION_ID: i64 = 0x4662_6179;

/// Largest database that gets an integrity check on open. Checking this much takes well under a second.
const QUICK_CHECK_BYTES_MAX: i64 = 64 * 1024 * 1024;

/// Busy timeout of the writer: long enough for a backup's brief locks, short enough to fail callers promptly.
const WRITER_BUSY_MAX: Duration = Duration::from_secs(1);

/// Busy timeout of read connections, which rarely block in WAL mode.
const READER_BUSY_MAX: Duration = Duration::from_secs(1);

/// Page size of a new database. A body of a few kilobytes fits without the overflow pages that 4 KiB would need.
const PAGE_BYTES: u32 = 8 * 1024;

/// Size to which a larger WAL is cut back when it restarts. It is several times the usual length, because syncing a
/// file that grows is slower.
pub(crate) const WAL_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Statement cache capacity per connection. Exceeds the number of distinct statements.
pub(crate) const STATEMENTS_MAX: usize = 512;

/// Rows that the driver thread may buffer: enough for a whole batch of claimed runs or page of pending messages.
const ROW_BUFFER: usize = 1_024;

/// Checks that no other process has locked the data directory `data`. Creates the directory if necessary.
///
/// # Errors
///
/// Fails as [`DataDir::lock`] does.
pub fn check_unlocked(data: &Path) -> Result<(), SqlError> {
    DataDir::lock(data).map(drop)
}

/// Returns `true` if the directory `data` contains no database, or one that was never written to.
pub fn is_missing(data: &Path) -> bool {
    let is_empty = |name: &str| std::fs::metadata(data.join(name)).is_ok_and(|metadata| metadata.len() == 0);
    let is_absent = |name: &str| !data.join(name).exists();
    let wal = format!("{DATABASE_FILE}-wal");
    is_absent(DATABASE_FILE) || is_empty(DATABASE_FILE) && (is_absent(&wal) || is_empty(&wal))
}

/// Records that the database in `data` is out of date, because its deployment has moved to a server.
///
/// The move can still be repeated to `target`, which is `None` once a host has used that.
///
/// # Errors
///
/// Fails if the marker file cannot be written.
pub fn mark_moved(data: &Path, target: Option<&DatabaseUrl>) -> Result<(), SqlError> {
    let path = data.join(MOVED_FILE);
    let write = || {
        let mut file = File::create(&path)?;
        inherit_owner(&path, data);
        file.write_all(target.map(DatabaseUrl::place).unwrap_or_default().as_bytes())?;
        file.sync_all()?;
        File::open(data)?.sync_all()
    };
    write().map_err(|error: std::io::Error| access_error(&path, &error))
}

/// Like [`check_not_moved`], but allows the repetition of a move to `target`.
pub(crate) fn check_not_moved_elsewhere(data: &Path, target: &DatabaseUrl) -> Result<(), SqlError> {
    let is_repeated = std::fs::read_to_string(data.join(MOVED_FILE)).is_ok_and(|place| place == target.place());
    if is_repeated { Ok(()) } else { check_not_moved(data) }
}

/// Fails after [`mark_moved`].
pub(crate) fn check_not_moved(data: &Path) -> Result<(), SqlError> {
    let path = data.join(MOVED_FILE);
    if !path.exists() {
        return Ok(());
    }
    let message = format!(
        "this deployment has moved to a database server, and its SQLite store is out of date: set `database.url`, or \
         delete {} to go back and lose all that has happened since",
        path.display()
    );
    Err(SqlError::unusable(message))
}

/// Returns the path of the WAL of `database`.
pub fn wal_path(database: &Path) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push("-wal");
    path.into()
}

/// Gives the new `path` to the owner of `directory`, so that the host can use what a command has created as root.
///
/// SQLite does the same for the journals of a database.
pub(crate) fn inherit_owner(path: &Path, directory: &Path) {
    // Only root may change an owner, and nobody else needs to.
    let _ = std::fs::metadata(directory).and_then(|owner| lchown(path, Some(owner.uid()), Some(owner.gid())));
}

/// Applies pending migrations to the SQLite database in `data`.
pub(crate) async fn migrate(data: &Path) -> Result<MigrationReport, SqlError> {
    if is_missing(data) {
        return Err(SqlError::unusable(format!(
            "no store found in {}: it is created and migrated when the host first starts",
            data.display()
        )));
    }
    let dir = DataDir::lock(data)?;
    let mut connection = dir.connect_or_create().await?;
    let report = run_migrations(&mut connection, &dir.database_path()).await?;
    connection.close().await?;
    Ok(report)
}

/// An option of a connection that only `sqlite3_db_config` can set.
#[derive(Debug, Clone, Copy)]
#[repr(i32)]
pub(crate) enum Switch {
    /// Without this, SQLite plans a statement again for each execution if a bound value is its `LIMIT`, or might select
    /// a partial index.
    StableQueryPlans = ffi::SQLITE_DBCONFIG_ENABLE_QPSG,
    NoCheckpointOnClose = ffi::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE,
}

/// A connection to the SQLite database for setting it up, inspecting or repairing it. Its commits are synced.
pub struct FileConnection(pub(crate) SqliteConnection);

impl FileConnection {
    /// Connects to any SQLite database at `path` with SQLite's default settings, creating it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if SQLite can neither open nor create the file.
    #[cfg(feature = "test-util")]
    pub async fn open_plain(path: &Path) -> Result<Self, SqlError> {
        Ok(Self(SqliteConnectOptions::new().filename(path).create_if_missing(true).connect().await?))
    }

    /// Adds the instructions that SQLite executes on this connection to `counter`.
    #[cfg(feature = "test-util")]
    pub async fn count_instructions(&mut self, counter: std::sync::Arc<std::sync::atomic::AtomicU64>) {
        self.0.lock_handle().await.expect("the connection is open").set_progress_handler(1, move || {
            counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            true
        });
    }

    /// Connects to the existing database at `path`, without checking its schema.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or SQLite cannot open it.
    pub async fn open(path: &Path) -> Result<Self, SqlError> {
        Ok(Self(writer_options(path).create_if_missing(false).connect().await?))
    }

    /// Connects to the database in the directory `data` in order to read it, even while a host has it open.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing or SQLite cannot open it.
    pub async fn open_unlocked(data: &Path) -> Result<Self, SqlError> {
        Ok(Self(options(&data.join(DATABASE_FILE)).pragma("query_only", "ON").connect().await?))
    }

    /// Turns `switch` on for this connection.
    pub(crate) async fn enable(&mut self, switch: Switch) -> Result<(), SqlError> {
        let mut handle = self.0.lock_handle().await?;
        let database = handle.as_raw_handle().as_ptr();
        // SAFETY: the handle is open and locked, and every switch takes an integer and a pointer that may be null.
        #[expect(unsafe_code, reason = "neither sqlx nor a pragma sets these options")]
        let code = unsafe { ffi::sqlite3_db_config(database, switch as c_int, 1, null_mut::<i32>()) };
        if code != ffi::SQLITE_OK {
            return Err(SqlError::from_sqlite(code, &format!("failed to enable the option {switch:?}")));
        }
        Ok(())
    }

    /// Borrows the connection to send statements.
    pub fn connection(&mut self) -> Connection<'_> {
        Connection::sqlite(&mut self.0)
    }

    /// Closes the connection.
    ///
    /// # Errors
    ///
    /// Fails if the connection's thread has already exited.
    pub async fn close(self) -> Result<(), SqlError> {
        Ok(self.0.close().await?)
    }
}

/// A data directory, exclusively locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Locks the directory, creating it if necessary.
    ///
    /// # Errors
    ///
    /// [`Class::Unusable`] if another process holds the lock. Otherwise fails as [`DataDir::try_lock`] does.
    pub fn lock(path: &Path) -> Result<Self, SqlError> {
        Self::try_lock(path)?.ok_or_else(|| {
            SqlError::unusable(format!(
                "the data directory {} is locked by another process: stop that process or choose another directory",
                path.display()
            ))
        })
    }

    /// Locks the directory, creating it if necessary. Returns `None` if another process holds the lock.
    ///
    /// # Errors
    ///
    /// Fails if the directory or its lock file cannot be created or opened, or the file system cannot lock it.
    pub fn try_lock(path: &Path) -> Result<Option<Self>, SqlError> {
        let created = DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path);
        created.map_err(|error| access_error(path, &error))?;
        let file = path.join(LOCK_FILE);
        let to_error = |error: std::io::Error| access_error(&file, &error);
        if File::create_new(&file).is_ok() {
            inherit_owner(&file, path);
        }
        let lock = File::options().create(true).truncate(false).write(true).open(&file).map_err(to_error)?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(Self { path: path.to_owned(), _lock: lock })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(to_error(error)),
        }
    }

    /// Returns the path of the SQLite database.
    pub fn database_path(&self) -> PathBuf {
        self.path.join(DATABASE_FILE)
    }

    /// Connects to the database, creating it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the database is not writable or SQLite cannot open it. An empty file may have been created.
    pub async fn connect_or_create(&self) -> Result<FileConnection, SqlError> {
        let path = self.database_path();
        self.check_writable()?;
        // SQLite would make the file world-readable, and gives its journals the same mode. `connect` reports any
        // failure.
        let _ = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let result = writer_options(&path).create_if_missing(true).connect().await;
        result.map(FileConnection).map_err(|error| open_error(&path, &error.into()))
    }

    /// Fails early if an existing database file is read-only, which SQLite would only report on a later statement.
    /// Opening the files is safe here because SQLite holds no locks on them yet.
    fn check_writable(&self) -> Result<(), SqlError> {
        check_not_moved(&self.path)?;
        for suffix in ["", "-wal", "-shm"] {
            let path = self.path.join(format!("{DATABASE_FILE}{suffix}"));
            match File::options().write(true).open(&path) {
                Ok(_) => {}
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(access_error(&path, &error)),
            }
        }
        Ok(())
    }
}

/// Opens or creates the database for the writer, migrates it and releases the previous host's leases.
///
/// # Errors
///
/// Fails if the database cannot be opened or written, is corrupt, belongs to another program or needs a newer binary.
/// Migrations may have been committed anyway.
pub async fn open(dir: &DataDir) -> Result<FileConnection, SqlError> {
    let mut connection = dir.connect_or_create().await?;
    run_migrations(&mut connection, &dir.database_path()).await?;
    // We hold the directory lock, so the previous owner has exited.
    let mut setup = connection.connection();
    release_leases(&mut setup);
    setup.flush().await?;
    drop(setup);
    Ok(connection)
}

/// Reconnects the writer. The file may have been replaced meanwhile, so it must still have what the running host was
/// set up for: its schema, and its number of `shards`.
///
/// # Errors
///
/// [`Class::Disconnected`] if the schema version or shard count has changed. Also fails if the file cannot be read.
pub async fn reconnect(path: &Path, shards: u16) -> Result<FileConnection, SqlError> {
    let mut connection = FileConnection::open(path).await?;
    let is_current = match migrations::pending(&mut connection.connection(), MIGRATIONS).await {
        Err(MigrationError::Database(error)) => return Err(error),
        result => result.is_ok_and(|pending| pending.applied.is_empty()),
    };
    let shard_count = query!("SELECT count(*) FROM shard");
    if is_current && connection.connection().query_one::<i64, _>(shard_count).await? == i64::from(shards) {
        return Ok(connection);
    }
    Err(SqlError::new(Class::Disconnected, format!("{} was replaced by an incompatible database", path.display())))
}

pub(crate) fn options(path: &Path) -> SqliteConnectOptions {
    // This makes SQLite zero the unused space in its pages, where `secure_delete` leaves copies of deleted rows.
    scrub::install();
    SqliteConnectOptions::new()
        .filename(path)
        .foreign_keys(false)
        .statement_cache_capacity(STATEMENTS_MAX)
        .row_buffer_size(ROW_BUFFER)
        .pragma("temp_store", "MEMORY")
        // Overwrites deleted data. Enabling this only while a tenant is erased would miss the copies of its rows that
        // earlier updates and deletions have left behind.
        .pragma("secure_delete", "ON")
        // On macOS, `fsync` leaves the data in the drive's cache. Other systems ignore this.
        .pragma("fullfsync", "ON")
        // Otherwise SQLite may index the small parameter batch and drive the join with a full table scan.
        .pragma("automatic_index", "OFF")
        .disable_statement_logging()
}

/// Returns the options for migrations and other writes that sync by themselves.
pub(crate) fn writer_options(path: &Path) -> SqliteConnectOptions {
    options(path)
        .thread_name(|_| "store-sqlite".to_owned())
        .page_size(PAGE_BYTES)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Full)
        .busy_timeout(WRITER_BUSY_MAX)
        .pragma("journal_size_limit", WAL_BYTES_MAX.to_string())
}

/// Returns the options for the WAL checkpoint connection.
pub(crate) fn checkpoint_options(path: &Path) -> SqliteConnectOptions {
    writer_options(path).thread_name(|_| "store-checkpoint".to_owned()).pragma("cache_size", "-64")
}

/// Returns the options for a pooled read connection.
pub(crate) fn read_options(path: &Path) -> SqliteConnectOptions {
    options(path)
        .thread_name(|number| format!("store-read-{number}"))
        .read_only(true)
        .busy_timeout(READER_BUSY_MAX)
        // 4 MiB per connection.
        .pragma("cache_size", "-4096")
}

async fn run_migrations(connection: &mut FileConnection, path: &Path) -> Result<MigrationReport, SqlError> {
    pending_migrations(connection, path).await?;
    quick_check(connection, path).await?;
    migrations::run(&mut connection.connection(), MIGRATIONS).await.map_err(|error| migration_error(path, &error))
}

/// Connects to the database, if it exists, and reports its pending migrations without applying them. Small databases
/// also get an integrity check.
///
/// # Errors
///
/// Fails if the database is not writable, is corrupt, belongs to another program or does not match this binary's
/// migrations.
pub async fn inspect(dir: &DataDir) -> Result<Option<(FileConnection, MigrationReport)>, SqlError> {
    let path = dir.database_path();
    if !path.exists() {
        return Ok(None);
    }
    dir.check_writable()?;
    // The writer's options would modify the file, which may belong to another application.
    let result = options(&path).create_if_missing(false).connect().await;
    let mut connection = result.map(FileConnection).map_err(|error| open_error(&path, &error.into()))?;
    let report = pending_migrations(&mut connection, &path).await?;
    quick_check(&mut connection, &path).await?;
    Ok(Some((connection, report)))
}

/// Returns the pending migrations. Fails if the database belongs to another application or a newer binary.
async fn pending_migrations(connection: &mut FileConnection, path: &Path) -> Result<MigrationReport, SqlError> {
    let application = sqlx::query_scalar::<_, i64>("PRAGMA application_id").fetch_one(&mut connection.0).await;
    // Zero is the ID of a new database that no migration has marked yet.
    if ![0, APPLICATION_ID].contains(&application.map_err(|error| open_error(path, &error.into()))?) {
        return Err(foreign_error(path));
    }
    let pending = migrations::pending(&mut connection.connection(), MIGRATIONS).await;
    pending.map_err(|error| migration_error(path, &error))
}

pub(crate) fn migration_error(path: &Path, error: &MigrationError) -> SqlError {
    match error {
        MigrationError::Foreign(_) => foreign_error(path),
        MigrationError::Database(error) => open_error(path, error),
        error => SqlError::unusable(format!("{}: {error}", path.display())),
    }
}

fn foreign_error(path: &Path) -> SqlError {
    SqlError::unusable(format!(
        "{} belongs to another program: move it or choose another data directory",
        path.display()
    ))
}

/// Runs an integrity check if the database is small. In larger ones, corruption surfaces when a page is read.
async fn quick_check(connection: &mut FileConnection, path: &Path) -> Result<(), SqlError> {
    let to_error = |error: sqlx::Error| open_error(path, &error.into());
    let pages: i64 = sqlx::query_scalar("PRAGMA page_count").fetch_one(&mut connection.0).await.map_err(to_error)?;
    let page_size: i64 = sqlx::query_scalar("PRAGMA page_size").fetch_one(&mut connection.0).await.map_err(to_error)?;
    if pages.saturating_mul(page_size) > QUICK_CHECK_BYTES_MAX {
        return Ok(());
    }
    let result: String =
        sqlx::query_scalar("PRAGMA quick_check(1)").fetch_one(&mut connection.0).await.map_err(to_error)?;
    if result == "ok" { Ok(()) } else { Err(corruption_error(path, &result)) }
}

/// Releases the shards of a host that has exited, and expires its WorkItem leases, so that the next host need not wait.
///
/// A shard and a WorkItem each belong to one host until a lease ends. For a processing WorkItem, `sort_key` is that
/// time. The second condition on `state` is implied by the first, but SQLite uses a partial index only if the query
/// repeats its predicate.
pub fn release_leases(connection: &mut Connection<'_>) {
    connection.buffer(query!("UPDATE shard SET owner = NULL WHERE owner IS NOT NULL"));
    connection
        .buffer(query!("UPDATE work_item SET sort_key = 0 WHERE state = {processing} AND state IN ({claimable})"));
}

/// SQLite result codes that point to the environment and not to corruption: PERM, BUSY, LOCKED, NOMEM, READONLY,
/// INTERRUPT, IOERR, FULL and CANTOPEN (<https://www.sqlite.org/rescode.html>).
const ENVIRONMENT_CODES: [i64; 9] = [3, 5, 6, 7, 8, 9, 10, 13, 14];

pub(crate) fn is_environment_error(error: &SqlError) -> bool {
    let code = error.code().and_then(|code| code.parse::<i64>().ok());
    // The low byte of an extended result code is the primary code.
    code.is_some_and(|code| ENVIRONMENT_CODES.contains(&(code & 0xff)))
        || matches!(error.class(), Class::Disconnected | Class::MissingFile)
}

/// Describes a failure to open the database. Only suggests replacing it if the error indicates corruption.
pub(crate) fn open_error(path: &Path, error: &SqlError) -> SqlError {
    if is_environment_error(error) { access_error(path, error) } else { corruption_error(path, error) }
}

fn access_error(path: &Path, cause: &dyn std::fmt::Display) -> SqlError {
    SqlError::unusable(format!(
        "cannot access {} ({cause}): make the file and its directory writable by the host's user (chown, chmod u+w) \
         and check the free disk space; this error does not indicate corruption",
        path.display()
    ))
}

fn corruption_error(path: &Path, cause: &dyn std::fmt::Display) -> SqlError {
    SqlError::unusable(format!(
        "{} is corrupt or not a Forebay database ({cause}): restore it from a backup, or move it and its `-wal` and \
         `-shm` files elsewhere to start with an empty store",
        path.display()
    ))
}
