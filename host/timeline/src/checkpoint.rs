//! Index checkpoints in an object store, which let a new owner avoid a full rebuild.
//!
//! A *checkpoint* is a copy of a shard's index, so a host that restores one only has to apply the rest of the feed.
//!
//! ```text
//!   snapshot (hard links) ──> hash ──> upload files ──> upload manifest ──> record in SQL ──> clean up
//! ```
//!
//! An owner is *fenced* once a later epoch has begun, and SQL then refuses its writes.
//!
//! A checkpoint consists of a manifest and content-addressed files. Files shared with the previous checkpoint are not
//! uploaded again. Object paths contain the store identity, the shard and the writer's epoch:
//!
//! ```text
//!   {store}/shard-00003/{epoch}/{digest}.file
//!   {store}/shard-00003/{epoch}/{number}.manifest
//! ```
//!
//! Invariants:
//! - A checkpoint exists only once SQL records it, with its manifest digest, under the shard's lease. Objects written
//!   by a fenced owner are never read. A crash leaves at most unreferenced objects, which a later owner deletes.
//! - In its shard, an owner deletes only objects of its own or earlier epochs, and none that a checkpoint referenced
//!   when SQL last confirmed its lease. Successors reference only files of their own epochs and of checkpoints recorded
//!   when they started, so a fenced owner cannot delete anything that they need.
//! - Every file is verified against its digest before RocksDB opens it. On a mismatch, an error is logged and the next
//!   older checkpoint is tried. If none is left, the index is rebuilt from SQL.
//! - Checkpoints never block the shard's writer. A host buffers at most one upload part at a time.

mod error;
mod leftovers;
mod limiter;
mod manifest;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
pub use error::CheckpointFailure;
pub(super) use error::{CheckpointError, CheckpointRejection};
use forebay_platform::env::{self, Env};
use forebay_store::{CheckpointRow, ShardId, ShardLease, Store};
use futures_util::TryStreamExt as _;
pub(super) use limiter::{CONNECTIONS_MAX, describe};
use object_store::path::Path as ObjectPath;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::limiter::{PermitPool, RequestLimiter};
use self::manifest::{MANIFEST_BYTES_MAX, Manifest, ManifestFile};
use super::TimelineError;
use super::database::{Database, IndexError};
use super::directory::{self, DOWNLOAD_EXTENSION};
use super::keys::{self, ColumnFamily};
use super::values::ShardState;
use forebay_publisher::objects::ObjectLocation;

/// Buffer size for hashing files.
const READ_BYTES: usize = 1 << 20;

/// Maximum number of concurrent checkpoints per host.
const CONCURRENCY: usize = 1;
/// Part size of multipart uploads.
const PART_BYTES: usize = 8 << 20;
/// Limit on objects listed per shard. Reached only if something else writes under the same prefix.
const OBJECTS_MAX: usize = 65_536;

/// Checkpoint configuration.
#[derive(Debug, Clone)]
pub struct CheckpointOptions {
    /// Storage location.
    pub location: ObjectLocation,
    /// Interval between checkpoints of a changing index. `None` creates checkpoints only on request.
    pub interval: Option<Duration>,
    /// Number of checkpoints retained per shard.
    pub retained: u32,
}

/// Checkpoint storage shared by a host's shards.
pub(super) struct Checkpoints {
    objects: Arc<dyn ObjectStore>,
    /// The location of `objects`, unless that is a bucket.
    directory: Option<PathBuf>,
    /// Prefix of all object paths. Ends with the store identity, which is an ID of the SQL database. A database that is
    /// restored from a backup reuses epochs, so it gets a new identity, and cannot touch the original's objects.
    root: String,
    pub(super) interval: Option<Duration>,
    retained: u32,
    permits: Semaphore,
    limiter: RequestLimiter,
    store: Store,
    env: Env,
}

/// Parameters for creating one checkpoint.
pub(super) struct CheckpointJob {
    /// Lease that fences the checkpoint's row.
    pub lease: ShardLease,
    /// Checkpoint number within the lease's epoch.
    pub number: u64,
    pub database: Arc<Database>,
    /// Directory for the snapshot. Must be on the index's file system, because files are hard-linked.
    pub staging: PathBuf,
    /// Cancelled when this host stops running the shard.
    pub stop: CancellationToken,
}

/// A successfully recorded checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CreatedCheckpoint {
    pub row: CheckpointRow,
    /// Bytes uploaded, excluding files reused from the previous checkpoint.
    pub uploaded_bytes: u64,
}

/// A local snapshot of an index.
struct IndexSnapshot {
    dir: PathBuf,
    /// Index state read just before the snapshot was taken. The shard goes on writing meanwhile, so its feed position
    /// is a lower bound on the snapshot's.
    state: ShardState,
    files: Vec<ManifestFile>,
}

impl Checkpoints {
    /// Opens the configured checkpoint location.
    pub(super) async fn open(options: CheckpointOptions, store: Store, env: Env) -> Result<Self, TimelineError> {
        let objects = options.location.open().map_err(TimelineError::CheckpointStorage)?;
        let identity = store.identity().await.map_err(TimelineError::Identity)?;
        Ok(Self::new(objects, identity, &options, store, env))
    }

    fn new(
        objects: Arc<dyn ObjectStore>,
        identity: [u8; 16],
        options: &CheckpointOptions,
        store: Store,
        env: Env,
    ) -> Self {
        let root = HEXLOWER.encode(&identity);
        let permits = Semaphore::new(CONCURRENCY);
        let limiter = RequestLimiter::new();
        let directory = match &options.location {
            ObjectLocation::Directory(path) => Some(path.clone()),
            ObjectLocation::S3(_) => None,
        };
        Self {
            objects,
            directory,
            root,
            interval: options.interval,
            retained: options.retained,
            permits,
            limiter,
            store,
            env,
        }
    }

    fn shard_prefix(&self, shard: ShardId) -> String {
        format!("{}/{}", self.root, directory::shard_name(shard))
    }

    fn file_path(&self, shard: ShardId, epoch: u64, sha256: &str) -> ObjectPath {
        format!("{}/{epoch:020}/{sha256}.file", self.shard_prefix(shard)).into()
    }

    fn manifest_path(&self, shard: ShardId, epoch: u64, number: u64) -> ObjectPath {
        format!("{}/{epoch:020}/{number:06}.manifest", self.shard_prefix(shard)).into()
    }

    /// Parses the writer's epoch from an object path.
    fn parse_epoch(&self, shard: ShardId, path: &ObjectPath) -> Option<u64> {
        let relative = path.as_ref().strip_prefix(&self.shard_prefix(shard))?.strip_prefix('/')?;
        relative.split_once('/')?.0.parse().ok()
    }

    /// Lists a shard's objects with their sizes in bytes.
    async fn list(&self, shard: ShardId) -> Result<HashMap<ObjectPath, u64>, CheckpointError> {
        let mut sizes = HashMap::new();
        let mut objects = self.objects.list(Some(&self.shard_prefix(shard).into()));
        while sizes.len() < OBJECTS_MAX
            && let Some(object) = self.limiter.backup.run(objects.try_next()).await?
        {
            sizes.insert(object.location, object.size);
        }
        Ok(sizes)
    }

    /// Deletes objects, stopping at the first error. The next cleanup retries the rest.
    async fn remove(&self, paths: impl Iterator<Item = &ObjectPath>) {
        for path in paths {
            if let Err(error) = self.limiter.backup.run(self.objects.delete(path)).await {
                tracing::warn!(%path, %error, "failed to delete obsolete checkpoint object");
                return;
            }
        }
    }

    /// Creates, uploads and records a checkpoint. Returns [`CheckpointError::Stopped`] promptly if cancelled.
    pub(super) async fn create(&self, job: CheckpointJob) -> Result<CreatedCheckpoint, CheckpointError> {
        let staging = job.staging.clone();
        let result = self.create_with_permit(job).await;
        if let Err(error) = Database::destroy(&staging) {
            tracing::warn!(path = %staging.display(), %error, "failed to delete index snapshot");
        }
        result
    }

    async fn create_with_permit(&self, job: CheckpointJob) -> Result<CreatedCheckpoint, CheckpointError> {
        let CheckpointJob { lease, number, database, staging, stop } = job;
        let _permit = tokio::select! {
            permit = self.permits.acquire() => permit.expect("semaphore is never closed"),
            () = stop.cancelled() => return Err(CheckpointError::Stopped),
        };
        // Always await the snapshot task, because it keeps the index open.
        let snapshot = take_snapshot(database, staging, lease.epoch, stop.clone()).await?;
        tokio::select! {
            result = self.upload_snapshot(lease, number, snapshot) => result,
            () = stop.cancelled() => Err(CheckpointError::Stopped),
        }
    }

    /// Uploads the snapshot's new files and its manifest, then records the checkpoint in SQL.
    async fn upload_snapshot(
        &self,
        lease: ShardLease,
        number: u64,
        snapshot: IndexSnapshot,
    ) -> Result<CreatedCheckpoint, CheckpointError> {
        let IndexSnapshot { dir, state, mut files } = snapshot;
        // `env::threaded` only matters in simulation tests, where it marks a future that waits for real threads.
        let existing = env::threaded(self.list(lease.shard)).await?;
        // These objects belong to shards that were removed when an operator lowered the number of shards. They must be
        // listed before `record_checkpoint` confirms the lease, because that confirmation shows that no later resize
        // has added those shards again.
        let ownerless = env::threaded(self.list_removed_shards()).await?;
        let reusable = self.reusable_files(&lease, &existing).await?;
        let uploaded_bytes = env::threaded(self.upload_files(lease.shard, &dir, &mut files, &reusable)).await?;
        let manifest = Manifest {
            format: manifest::FORMAT,
            store: self.root.clone(),
            shard: lease.shard,
            epoch: lease.epoch,
            number,
            applied: state.applied,
            index_version: keys::VERSION,
            files,
        };
        let document = manifest.encode();
        let digest = manifest::digest(&document);
        let path = self.manifest_path(lease.shard, lease.epoch, number);
        env::threaded(self.limiter.backup.run(self.objects.put(&path, PutPayload::from(document)))).await?;
        let row = CheckpointRow {
            shard: lease.shard,
            epoch: lease.epoch,
            number,
            applied: state.applied,
            bytes: manifest.bytes(),
            digest,
            created_at: self.env.now(),
        };
        let retained = self
            .store
            .shards()
            .record_checkpoint(lease, row.clone(), self.retained)
            .await?
            .ok_or(CheckpointError::Fenced)?;
        env::threaded(self.clean_up(&lease, &retained, &existing)).await;
        env::threaded(self.remove(ownerless.iter())).await;
        Ok(CreatedCheckpoint { row, uploaded_bytes })
    }

    /// Returns the files of the newest checkpoint that still exist, as a map from digest to upload epoch.
    async fn reusable_files(
        &self,
        lease: &ShardLease,
        existing: &HashMap<ObjectPath, u64>,
    ) -> Result<HashMap<String, u64>, CheckpointError> {
        let Some(newest) = self.store.shards().shard_checkpoints(lease.shard).await?.into_iter().next() else {
            return Ok(HashMap::new());
        };
        // Nothing can be reused if the manifest is unreadable. If the location is a local directory, the manifest may
        // also be on the disk of the previous owner.
        let Ok(manifest) = env::threaded(self.fetch_manifest(&newest, &self.limiter.backup)).await else {
            return Ok(HashMap::new());
        };
        let exists = |file: &ManifestFile| {
            let path = self.file_path(lease.shard, file.epoch, &file.sha256);
            existing.get(&path) == Some(&file.bytes)
        };
        Ok(manifest.files.iter().filter(|file| exists(file)).map(|file| (file.sha256.clone(), file.epoch)).collect())
    }

    /// Uploads those `files` in `dir` that are not `reusable`, and returns their total size.
    async fn upload_files(
        &self,
        shard: ShardId,
        dir: &Path,
        files: &mut [ManifestFile],
        reusable: &HashMap<String, u64>,
    ) -> Result<u64, CheckpointError> {
        let mut uploaded_bytes = 0;
        for file in files {
            if let Some(epoch) = reusable.get(&file.sha256) {
                file.epoch = *epoch;
            } else {
                self.upload(&self.file_path(shard, file.epoch, &file.sha256), &dir.join(&file.name)).await?;
                uploaded_bytes += file.bytes;
            }
        }
        Ok(uploaded_bytes)
    }

    async fn upload(&self, object: &ObjectPath, path: &Path) -> Result<(), CheckpointError> {
        let mut file = tokio::fs::File::open(path).await?;
        let first = read_part(&mut file).await?;
        if first.len() < PART_BYTES {
            self.limiter.backup.run(self.objects.put(object, PutPayload::from(first))).await?;
            return Ok(());
        }
        let mut upload = self.limiter.backup.run(self.objects.put_multipart(object)).await?;
        let mut part = first;
        let upload_parts = async {
            while !part.is_empty() {
                self.limiter.backup.run(upload.put_part(PutPayload::from(part))).await?;
                part = read_part(&mut file).await?;
            }
            self.limiter.backup.run(upload.complete()).await
        };
        match upload_parts.await {
            Ok(_) => Ok(()),
            Err(error) => {
                // Best effort. If the abort fails, the object store has to expire the parts.
                let _ = self.limiter.backup.run(upload.abort()).await;
                Err(error)
            }
        }
    }

    /// Deletes objects that no retained checkpoint references.
    async fn clean_up(&self, lease: &ShardLease, retained: &[CheckpointRow], existing: &HashMap<ObjectPath, u64>) {
        if let Err(error) = self.delete_interrupted_uploads(lease).await {
            tracing::warn!(shard = lease.shard.0, %error, "failed to delete interrupted checkpoint uploads");
        }
        let mut referenced = HashSet::new();
        // A missing manifest may reference any file up to its epoch, so those files must be kept.
        let mut protected_through = None;
        for row in retained {
            referenced.insert(self.manifest_path(row.shard, row.epoch, row.number));
            match self.fetch_manifest(row, &self.limiter.backup).await {
                Ok(manifest) => {
                    let paths = manifest.files.iter().map(|file| self.file_path(row.shard, file.epoch, &file.sha256));
                    referenced.extend(paths);
                }
                // Either the manifest is in another host's local directory, or the lease was lost and the next owner
                // has replaced the checkpoint while reusing its files.
                Err(CheckpointRejection::Missing) => protected_through = protected_through.max(Some(row.epoch)),
                Err(rejection) => {
                    let reason = rejection.as_str();
                    tracing::warn!(shard = row.shard.0, reason, "failed to read checkpoint manifest; skipping cleanup");
                    return;
                }
            }
        }
        let is_deletable_epoch = |epoch: u64| epoch <= lease.epoch && Some(epoch) > protected_through;
        let is_deletable = |path: &&ObjectPath| self.parse_epoch(lease.shard, path).is_some_and(is_deletable_epoch);
        self.remove(existing.keys().filter(is_deletable).filter(|path| !referenced.contains(path))).await;
    }

    /// Downloads and verifies a checkpoint, then moves it to `path`. Never leaves a partial download there.
    pub(super) async fn fetch(&self, row: &CheckpointRow, path: &Path) -> Result<(), CheckpointRejection> {
        let download_dir = path.with_extension(DOWNLOAD_EXTENSION);
        let download = env::threaded(self.fetch_into(row, &download_dir)).await;
        let result = download.and_then(|()| Ok(install(&download_dir, path)?));
        if result.is_err()
            && let Err(error) = Database::destroy(&download_dir)
        {
            tracing::warn!(path = %download_dir.display(), %error, "failed to delete partial checkpoint download");
        }
        result
    }

    async fn fetch_into(&self, row: &CheckpointRow, dir: &Path) -> Result<(), CheckpointRejection> {
        let manifest = self.fetch_manifest(row, &self.limiter.restore).await?;
        if manifest.index_version != keys::VERSION {
            return Err(CheckpointRejection::Outdated);
        }
        Database::destroy(dir)?;
        std::fs::create_dir_all(dir)?;
        for file in &manifest.files {
            self.fetch_file(row, file, dir).await?;
        }
        Ok(())
    }

    /// Downloads a manifest and verifies it against its row.
    async fn fetch_manifest(&self, row: &CheckpointRow, pool: &PermitPool) -> Result<Manifest, CheckpointRejection> {
        let path = self.manifest_path(row.shard, row.epoch, row.number);
        let object = pool.run(self.objects.get(&path)).await?;
        if object.meta.size > MANIFEST_BYTES_MAX {
            return Err(CheckpointRejection::Corrupt);
        }
        let document = pool.run(object.bytes()).await?;
        if manifest::digest(&document) != row.digest {
            return Err(CheckpointRejection::Corrupt);
        }
        let manifest = Manifest::decode(&document, &self.root).ok_or(CheckpointRejection::Foreign)?;
        let matches_row = (manifest.shard, manifest.epoch, manifest.number) == (row.shard, row.epoch, row.number);
        if matches_row { Ok(manifest) } else { Err(CheckpointRejection::Foreign) }
    }

    async fn fetch_file(
        &self,
        row: &CheckpointRow,
        file: &ManifestFile,
        dir: &Path,
    ) -> Result<(), CheckpointRejection> {
        let path = self.file_path(row.shard, file.epoch, &file.sha256);
        let object = self.limiter.restore.run(self.objects.get(&path)).await?;
        if object.meta.size != file.bytes {
            return Err(CheckpointRejection::Corrupt);
        }
        let mut stream = object.into_stream();
        let mut output = tokio::fs::File::create_new(dir.join(&file.name)).await?;
        let mut hasher = Sha256::new();
        let mut remaining = file.bytes;
        while let Some(chunk) = self.limiter.restore.run(stream.try_next()).await? {
            remaining = remaining.checked_sub(chunk.len() as u64).ok_or(CheckpointRejection::Corrupt)?;
            hasher.update(&chunk);
            output.write_all(&chunk).await?;
        }
        // Tokio writes in the background, and `sync_all` does not report a failure of the last write.
        output.flush().await?;
        // RocksDB assumes that existing table files are durable.
        output.sync_all().await?;
        let sha256 = HEXLOWER.encode(&hasher.finalize());
        if remaining == 0 && sha256 == file.sha256 { Ok(()) } else { Err(CheckpointRejection::Corrupt) }
    }
}

/// Snapshots an index into `dir` and hashes its files, on a blocking thread.
async fn take_snapshot(
    database: Arc<Database>,
    dir: PathBuf,
    epoch: u64,
    stop: CancellationToken,
) -> Result<IndexSnapshot, CheckpointError> {
    let task = env::spawn_blocking(move || {
        Database::destroy(&dir)?;
        let state = database.get(ColumnFamily::Meta, &keys::state(), ShardState::decode)?;
        let state = state.ok_or(IndexError::Corrupt { family: ColumnFamily::Meta })?;
        database.create_checkpoint(&dir)?;
        drop(database);
        let files = hash_files(&dir, epoch, &stop)?;
        Ok(IndexSnapshot { dir, state, files })
    });
    match task.await {
        Ok(result) => result,
        Err(_panicked_or_cancelled) => Err(CheckpointError::Stopped),
    }
}

fn hash_files(dir: &Path, epoch: u64, stop: &CancellationToken) -> Result<Vec<ManifestFile>, CheckpointError> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        if stop.is_cancelled() {
            return Err(CheckpointError::Stopped);
        }
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else {
            return Err(CheckpointError::Io(std::io::Error::other("index file name is not valid UTF-8")));
        };
        let (bytes, digest) = hash_file(&entry.path())?;
        files.push(ManifestFile { name, bytes, sha256: HEXLOWER.encode(&digest), epoch });
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}

fn hash_file(path: &Path) -> std::io::Result<(u64, [u8; 32])> {
    let mut file = std::fs::File::open(path)?;
    let mut hasher = Sha256::new();
    let mut buffer = vec![0; READ_BYTES];
    let mut bytes = 0;
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok((bytes, hasher.finalize().into())),
            len => {
                bytes += len as u64;
                hasher.update(&buffer[..len]);
            }
        }
    }
}

/// Reads up to [`PART_BYTES`]. A shorter result indicates the end of the file.
async fn read_part(file: &mut tokio::fs::File) -> std::io::Result<Vec<u8>> {
    let mut part = Vec::new();
    file.take(PART_BYTES as u64).read_to_end(&mut part).await?;
    Ok(part)
}

/// Replaces `path` with the downloaded directory. A power failure cannot leave the download partially installed.
fn install(download_dir: &Path, path: &Path) -> std::io::Result<()> {
    std::fs::File::open(download_dir)?.sync_all()?;
    Database::destroy(path)?;
    std::fs::rename(download_dir, path)?;
    match path.parent() {
        Some(dir) => std::fs::File::open(dir)?.sync_all(),
        None => Ok(()),
    }
}
