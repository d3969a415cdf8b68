//! Online backup and atomic restore of the SQLite store, for `forebay backup` and `forebay restore`.
//!
//! A backup is a plain SQLite file with a checksum. Both operations write a copy under a temporary name, verify and
//! sync it, and then rename it. A restore that is interrupted before that rename leaves the old store usable.
//!
//! Blobs are response bodies that are stored as files outside the database. They cannot be rebuilt, so those in the
//! data directory are copied to a directory beside the backup file.
//!
//! The copy is made with `VACUUM INTO`, which reads one snapshot, whereas SQLite's backup API restarts whenever another
//! process writes. The admin API offers no backups, because a token could then download every payload.

mod checksum;

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use forebay_core::model::blob::Blob;
use forebay_core::model::ids::BlobId;
use forebay_core::model::time::Timestamp;
use sqlx::sqlite::SqliteConnection;
use sqlx::{ConnectOptions, Connection as _};
use tempfile::{Builder, NamedTempFile};

use self::checksum::BlobDigests;
use crate::error::SqlError;
use crate::migrations::{self, MIGRATIONS};
use crate::schema::{self, APPLICATION_ID, DATABASE_FILE, DataDir, inherit_owner};
use crate::transfer::read_untouched;
use crate::witness::BACKUP_MARK;
use crate::{Connection, columns, query};

/// Subdirectory of the data directory in which [`restore`] prepares the new database.
pub const RESTORE_DIRECTORY: &str = "partial-restore";

/// Subdirectory of the data directory that holds the blobs, unless they are configured to be elsewhere.
pub const BLOB_DIRECTORY: &str = "blobs";

/// Subdirectory of the data directory that receives the responses to writes. An earlier release may have left the only
/// copy of a blob there.
pub const SPOOL_DIRECTORY: &str = "spool";

/// Prefix of the subdirectories of the data directory in which [`restore`] keeps the old stores.
const REPLACED_PREFIX: &str = "replaced-";

/// Suffixes of the files that SQLite would apply to whichever database has their name.
const JOURNAL_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

/// Copies hold tenants' data, so only their owner may read them.
const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

const SQLITE_CORRUPT: i64 = 11;
const SQLITE_NOTADB: i64 = 26;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Gives the restored store a new identity.
///
/// Hosts save checkpoints of the shards' indexes outside the database, under paths that contain the store's ID. The
/// restored store will reuse the lease epochs and message sequence numbers that came after the backup, so it must not
/// load the original's checkpoints. Blobs are filed under `original_id`, so they stay where they are.
const FORK: &str = "
    UPDATE store_identity SET original_id = coalesce(original_id, id), id = randomblob(16);
    DELETE FROM shard_checkpoint";

/// The ID of the row in the table `writer` that records when a backup was taken.
///
/// That table otherwise has a row for each time that a host has opened the store, and none of those has a negative ID.
/// A restore reads the time from it, to tell the operator from when on events may have been lost.
pub const BACKUP_WRITER: i64 = -1;

const PREFIX: &str = "SELECT lower(hex(coalesce(original_id, id))) FROM store_identity";

/// Leaves out the blobs whose contents are in the database.
const STORED_BLOBS: &str = "
    SELECT id, bytes FROM stored_blob
    WHERE state = {blob_stored} AND id NOT IN (SELECT substr(digest, 1, 16) FROM component_chunk WHERE position = 0)";

/// A host that has only been started, as a package does when it is installed, has none of these.
const IS_USED: &str = "
    SELECT EXISTS (SELECT 1 FROM event) OR EXISTS (SELECT 1 FROM message)
        OR EXISTS (SELECT 1 FROM resource WHERE kind = 'credential')";

const RECORD_BACKUP_TIME: &str = "INSERT OR REPLACE INTO writer (id, beat, seen_at) VALUES (?, 0, ?)";

/// State of a backup or restore, reported every few seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyProgress {
    /// This many bytes have been copied.
    Copied(u64),
    /// The copy's integrity is being checked.
    Verifying,
}

/// The result of [`backup`].
#[derive(Debug)]
pub struct Backup {
    /// Size of the file.
    pub bytes: u64,
    /// Number of blobs that the file names, but that were not in the data directory.
    pub missing_blobs: usize,
}

/// The result of [`restore`].
#[derive(Debug)]
pub struct Restored {
    /// The subdirectory that holds the old store, if there was one.
    pub replaced: Option<PathBuf>,
    /// Number of blobs that the restored store names, but that are not in the data directory.
    pub missing_blobs: usize,
}

/// The complete blobs that a database names, and whose contents it does not hold itself.
#[derive(Debug)]
pub struct StoredBlobs {
    /// Name of the subdirectory that holds their files.
    pub prefix: String,
    /// The ID and size of each.
    pub blobs: Vec<Blob>,
}

/// Writes a snapshot of the store in `data` to the new file `target`.
///
/// A host may be running. It is not blocked, but its WAL grows until the copy is complete.
///
/// # Errors
///
/// Fails if `target` exists, or the store is missing or corrupt. `target` appears only once it is complete.
/// Also fails if the store has been moved to a database server, because the file that remains is out of date.
pub async fn backup(
    data: &Path,
    target: &Path,
    now: Timestamp,
    progress: fn(CopyProgress),
) -> Result<Backup, SqlError> {
    if schema::is_missing(data) {
        return Err(failure(
            data,
            "no store found: pass the host's data directory, or use your database server's tools",
        ));
    }
    schema::check_not_moved(data)?;
    let blobs = backup_blobs_path(target);
    if let Some(path) = [target, &blobs].into_iter().find(|path| path.exists()) {
        return Err(failure(path, "already exists: choose a new file name"));
    }
    let io_error = |error: io::Error| failure(target, error);
    let directory = target.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // If a host has locked the directory, the data is current. Otherwise the directory may itself be an old copy, so
    // the time of the backup says nothing about the age of its data.
    let is_current = matches!(DataDir::try_lock(data), Ok(None));
    let (file, mut connection) = verified_copy(&data.join(DATABASE_FILE), directory, progress).await?;
    // A host that is started on the backup then holds its work.
    sqlx::query(RECORD_BACKUP_TIME).bind(BACKUP_MARK).bind(0).execute(&mut connection).await?;
    if is_current {
        sqlx::query(RECORD_BACKUP_TIME).bind(BACKUP_WRITER).bind(now.as_millis()).execute(&mut connection).await?;
    }
    let stored = StoredBlobs::load(&mut Connection::sqlite(&mut connection)).await?;
    connection.close().await?;
    // The blobs are copied after the database. A blob's file is complete before any row refers to it, so this order
    // misses none.
    let staging = private_directory("forebay-").suffix(".partial").tempdir_in(directory).map_err(io_error)?;
    let copy_from = |name: &str| stored.copy(&data.join(name), staging.path()).map_err(|error| failure(&blobs, error));
    let missing_blobs = copy_from(BLOB_DIRECTORY).and_then(|_| copy_from(SPOOL_DIRECTORY))?;
    let digests = stored.digests(staging.path()).map_err(|error| failure(&blobs, error))?;
    checksum::append(file.path(), &digests).map_err(io_error)?;
    // The backup gets a directory of blobs only if at least one was copied.
    if missing_blobs < stored.blobs.len() {
        fs::rename(staging.path(), &blobs).and_then(|()| sync_directory(directory)).map_err(io_error)?;
    }
    let file = file.persist_noclobber(target).map_err(|error| io_error(error.error))?;
    sync_directory(directory).map_err(io_error)?;
    Ok(Backup { bytes: file.metadata().map_err(io_error)?.len(), missing_blobs })
}

/// Returns the directory that holds the blobs of the backup `file`, if it has any.
pub fn backup_blobs_path(file: &Path) -> PathBuf {
    file.with_added_extension("blobs")
}

/// Replaces the store in `data` with the backup `source`.
///
/// The old database moves to a new subdirectory, and so do the `derived` subdirectories, whose indexes are valid only
/// for the database that they were built from. The backup's blobs are added to those in `data`. `prepare` changes the
/// copy before it takes the place of the store, which is how the caller records that commits have been lost.
///
/// # Errors
///
/// Fails if the store is in use, or if `source` is not an intact backup that this binary can open. Also fails if the
/// store has the work of another deployment.
pub async fn restore<T>(
    source: &Path,
    data: &Path,
    derived: &[&str],
    prepare: impl AsyncFnOnce(&mut Connection<'_>) -> Result<T, SqlError>,
    progress: fn(CopyProgress),
) -> Result<(Restored, T), SqlError> {
    let io_error = |error: io::Error| failure(data, error);
    let dir = DataDir::lock(data)?;
    schema::check_not_moved(data)?;
    if data.join(RESTORE_DIRECTORY).exists() {
        fs::remove_dir_all(data.join(RESTORE_DIRECTORY)).map_err(io_error)?;
    }
    let staging = private_directory(RESTORE_DIRECTORY).rand_bytes(0).tempdir_in(data).map_err(io_error)?;
    // This command may run as root, and the host must still be able to use what it creates.
    inherit_owner(staging.path(), data);

    let (file, mut connection, stored) = match open_backup(source, staging.path(), progress).await {
        // A changed byte can look like any other fault.
        Err(_) if checksum::is_damaged(source).unwrap_or(false) => return Err(failure(source, checksum::mismatch())),
        opened => opened?,
    };
    let digests = checksum::verify(source).map_err(|error| failure(source, error))?;
    let blobs = backup_blobs_path(source);
    let intact = stored.verify(&blobs, &digests)?;
    check_same_deployment(source, data, &stored.prefix).await?;
    sqlx::raw_sql(FORK).execute(&mut connection).await?;
    let prepared = prepare(&mut Connection::sqlite(&mut connection)).await?;
    connection.close().await?;
    inherit_owner(file.path(), data);
    file.as_file().sync_all().map_err(io_error)?;

    stored.remove_damaged(&data.join(BLOB_DIRECTORY), &intact).map_err(io_error)?;
    let missing_blobs = stored.copy(&blobs, &data.join(BLOB_DIRECTORY)).map_err(|error| failure(&blobs, error))?;

    merge_wal(&dir.database_path()).await?;
    let replaced = set_aside(data, derived)?;
    file.persist(dir.database_path()).map_err(|error| io_error(error.error))?;
    sync_directory(data).map_err(io_error)?;
    Ok((Restored { replaced, missing_blobs }, prepared))
}

/// Makes a [`verified_copy`] of the backup `source`, checks that this binary can open it, and lists its blobs.
async fn open_backup(
    source: &Path,
    directory: &Path,
    progress: fn(CopyProgress),
) -> Result<(NamedTempFile, SqliteConnection, StoredBlobs), SqlError> {
    let (file, mut connection) = verified_copy(source, directory, progress).await?;
    // SQLite notices missing pages, but pads a partial one with zeros.
    let page_bytes: u32 = sqlx::query_scalar("PRAGMA page_size").fetch_one(&mut connection).await?;
    if !fs::metadata(source).map_err(|error| failure(source, error))?.len().is_multiple_of(page_bytes.into()) {
        return Err(failure(source, "is truncated: copy it again, or use another backup"));
    }
    // This applies nothing. It only fails if this binary cannot open the backup's schema.
    let compatibility = migrations::pending(&mut Connection::sqlite(&mut connection), MIGRATIONS).await;
    compatibility.map_err(|error| failure(source, error))?;
    let stored = StoredBlobs::load(&mut Connection::sqlite(&mut connection)).await?;
    Ok((file, connection, stored))
}

/// Fails if the store in `data` has been used, and its ID is not `prefix`, which is that of the backup `source`.
async fn check_same_deployment(source: &Path, data: &Path, prefix: &str) -> Result<(), SqlError> {
    let directory = source.parent().and_then(Path::file_name);
    let is_undo = directory.is_some_and(|name| name.to_string_lossy().starts_with(REPLACED_PREFIX));
    let is_other = async {
        let mut store = read_untouched(data).await?;
        let mut connection = store.connection();
        let own: String = connection.query_one(query!(PREFIX)).await?;
        let is_used: bool = connection.query_one(query!(IS_USED)).await?;
        drop(connection);
        store.close().await?;
        Ok::<_, SqlError>(is_used && own != prefix)
    };
    // A missing or corrupt database is the usual reason for a restore.
    if is_undo || !is_other.await.unwrap_or(false) {
        return Ok(());
    }
    let reason = format!(
        "is the backup of another deployment than the one in {}: check the file and --data, or first move \
         {DATABASE_FILE} and its `-wal` and `-shm` files elsewhere",
        data.display()
    );
    Err(failure(source, reason))
}

/// Copies the database `source` to a private temporary file in `directory`, and returns it with a connection to it.
async fn verified_copy(
    source: &Path,
    directory: &Path,
    progress: fn(CopyProgress),
) -> Result<(NamedTempFile, SqliteConnection), SqlError> {
    let sql_error = |error: sqlx::Error| {
        let code = error.as_database_error().and_then(|error| error.code()?.parse::<i64>().ok());
        // The low byte of an extended result code is the primary code.
        match code.map(|code| code & 0xff) {
            Some(SQLITE_NOTADB) => failure(source, "is not a Forebay database"),
            Some(SQLITE_CORRUPT) => failure(source, "is corrupt or truncated"),
            _ => failure(source, format!("cannot be copied to {}: {error}", directory.display())),
        }
    };
    if !fs::metadata(source).map_err(|error| failure(source, error))?.is_file() {
        return Err(failure(source, "is not a regular file"));
    }
    let mut connection = schema::read_options(source).connect().await.map_err(sql_error)?;
    let application = sqlx::query_scalar::<_, i64>("PRAGMA application_id").fetch_one(&mut connection).await;
    if application.map_err(sql_error)? != APPLICATION_ID {
        return Err(failure(source, "is not a Forebay database"));
    }

    let file = Builder::new().prefix("forebay-").suffix(".partial").tempfile_in(directory);
    let file = file.map_err(|error| failure(directory, error))?;
    let path = file.path().to_str().ok_or_else(|| failure(directory, "is not a UTF-8 path"))?;
    let copy = sqlx::query("VACUUM INTO ?").bind(path).execute(&mut connection);
    let copied = || CopyProgress::Copied(file.as_file().metadata().map_or(0, |metadata| metadata.len()));
    with_progress(copy, || progress(copied())).await.map_err(sql_error)?;
    connection.close().await?;

    let mut connection = schema::options(file.path()).connect().await.map_err(sql_error)?;
    let check = sqlx::query_scalar::<_, String>("PRAGMA integrity_check(1)").fetch_one(&mut connection);
    match with_progress(check, || progress(CopyProgress::Verifying)).await.map_err(sql_error)?.as_str() {
        "ok" => Ok((file, connection)),
        problem => Err(failure(source, format!("is corrupt: {problem}"))),
    }
}

impl StoredBlobs {
    /// Lists the blobs of a SQLite store.
    ///
    /// # Errors
    ///
    /// Fails if a query does, or if the store's identity is missing or a row is malformed.
    pub async fn load(connection: &mut Connection<'_>) -> Result<Self, SqlError> {
        let prefix = connection.query_one(query!(PREFIX)).await?;
        let rows: Vec<(BlobId, u64)> = connection.query(query!(STORED_BLOBS)).await?.all(columns!(id, bytes))?;
        Ok(Self { prefix, blobs: rows.into_iter().map(|(id, size)| Blob { id, size }).collect() })
    }

    /// Copies the blobs that `target` lacks from `source`, and returns the number of those that neither has.
    ///
    /// # Errors
    ///
    /// Returns the first I/O error. The copies made so far stay, and the last may be incomplete.
    pub fn copy(&self, source: &Path, target: &Path) -> io::Result<usize> {
        if self.blobs.is_empty() {
            return Ok(0);
        }
        let source = source.join(&self.prefix);
        let directory = target.join(&self.prefix);
        for path in [target, &directory] {
            DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path)?;
            inherit_owner(path, path.parent().unwrap_or(path));
        }
        let mut missing = 0;
        for blob in &self.blobs {
            let path = directory.join(blob.id.to_string());
            if open_complete(&directory, *blob)?.is_some() {
                continue;
            }
            let Some(mut original) = open_complete(&source, *blob)? else {
                missing += 1;
                continue;
            };
            let mut copy = File::options().write(true).create(true).truncate(true).mode(FILE_MODE).open(&path)?;
            inherit_owner(&path, &directory);
            io::copy(&mut original, &mut copy)?;
            copy.sync_all()?;
        }
        sync_directory(&directory).and_then(|()| sync_directory(target)).map(|()| missing)
    }

    fn path(&self, directory: &Path, id: BlobId) -> PathBuf {
        directory.join(&self.prefix).join(id.to_string())
    }

    /// Returns the digests of the blobs that are in `directory`.
    fn digests(&self, directory: &Path) -> io::Result<BlobDigests> {
        let mut digests = BlobDigests::new();
        for blob in &self.blobs {
            digests.extend(checksum::of_file(&self.path(directory, blob.id))?.map(|digest| (blob.id, digest)));
        }
        Ok(digests)
    }

    /// Fails if a blob in `directory` differs from its `expected` digest. Returns the digests of those that are there.
    fn verify(&self, directory: &Path, expected: &BlobDigests) -> Result<BlobDigests, SqlError> {
        let mut intact = BlobDigests::new();
        for (&id, &digest) in expected {
            let path = self.path(directory, id);
            match checksum::of_file(&path).map_err(|error| failure(&path, error))? {
                Some(found) if found == digest => _ = intact.insert(id, digest),
                Some(_) => return Err(failure(&path, checksum::mismatch())),
                None => {}
            }
        }
        Ok(intact)
    }

    /// Deletes the files in `directory` that differ from their `intact` copies, so that those take their place.
    fn remove_damaged(&self, directory: &Path, intact: &BlobDigests) -> io::Result<()> {
        for (&id, digest) in intact {
            let path = self.path(directory, id);
            if checksum::of_file(&path)?.is_some_and(|found| found != *digest) {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Opens the file of `blob`, unless it is missing or has the wrong size.
fn open_complete(directory: &Path, blob: Blob) -> io::Result<Option<File>> {
    match File::open(directory.join(blob.id.to_string())) {
        Ok(file) => Ok((file.metadata()?.len() == blob.size).then_some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn private_directory(prefix: &'static str) -> Builder<'static, 'static> {
    let mut builder = Builder::new();
    builder.prefix(prefix).permissions(Permissions::from_mode(DIRECTORY_MODE));
    builder
}

/// Awaits `work`, and calls `report` every [`PROGRESS_INTERVAL`] until it completes.
async fn with_progress<T>(work: impl Future<Output = T>, report: impl Fn()) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            Ok(output) => return output,
            Err(_) => report(),
        }
    }
}

/// Makes the old database a single file, so that one rename can replace it. Fails if any program has it open.
async fn merge_wal(database: &Path) -> Result<(), SqlError> {
    let merge = async {
        let mut connection = schema::options(database).busy_timeout(Duration::ZERO).connect().await?;
        let result = sqlx::query("PRAGMA journal_mode = DELETE").execute(&mut connection).await;
        result.and(connection.close().await)
    };
    match merge.await.map_err(|error: sqlx::Error| SqlError::from(error)) {
        Err(error) if database.exists() && schema::is_environment_error(&error) => Err(failure(
            database,
            format!("cannot be replaced ({error}): close all programs that use it, or restore into a new directory"),
        )),
        // A missing or corrupt database is the usual reason for a restore.
        Err(_) => Ok(()),
        Ok(()) => {
            // Only an empty file has no header, and the store has been writable just now.
            let _ = checksum::remove(database);
            Ok(())
        }
    }
}

/// Links the old database into a new subdirectory, and moves there everything that depends on it.
fn set_aside(data: &Path, derived: &[&str]) -> Result<Option<PathBuf>, SqlError> {
    let io_error = |error: io::Error| failure(data, format!("failed to keep the old store: {error}"));
    let replaced = private_directory(REPLACED_PREFIX).tempdir_in(data).map_err(io_error)?.keep();
    inherit_owner(&replaced, data);
    // A link leaves the old database in place until the rename replaces it, in case the restore is interrupted.
    if data.join(DATABASE_FILE).exists() {
        fs::hard_link(data.join(DATABASE_FILE), replaced.join(DATABASE_FILE)).map_err(io_error)?;
    }
    let journals = JOURNAL_SUFFIXES.map(|suffix| format!("{DATABASE_FILE}{suffix}"));
    for name in derived.iter().copied().chain(journals.iter().map(String::as_str)) {
        let path = data.join(name);
        // A mount point cannot be moved, but it can be emptied.
        let is_empty = fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_none());
        if path.exists() && !is_empty {
            fs::rename(&path, replaced.join(name))
                .map_err(|error| failure(&path, format!("cannot be moved ({error}): empty it and try again")))?;
        }
    }
    sync_directory(&replaced).and_then(|()| sync_directory(data)).map_err(io_error)?;
    // Removal succeeds only for an empty directory, which means that there was no old store.
    let was_empty = fs::remove_dir(&replaced).is_ok();
    Ok((!was_empty).then_some(replaced))
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

fn failure(path: &Path, reason: impl std::fmt::Display) -> SqlError {
    SqlError::unusable(format!("{}: {reason}", path.display()))
}
