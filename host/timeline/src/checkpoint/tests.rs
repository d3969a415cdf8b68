//! Checkpoint tests against in-memory, local and S3 object stores, with a real SQL store.

use std::time::Duration;

use bytes::Bytes;
use forebay_store::testing::{Fixture, START};
use forebay_store::{CheckpointRow, ShardLease};
use object_store::memory::InMemory;
use object_store::{ObjectStoreExt as _, PutPayload};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use rocksdb::WriteBatch;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::database::{Database, MemoryBudget};
use crate::index::{FeedBounds, Index, Owner, RebuildReason};
use crate::keys::ColumnFamily;
use forebay_publisher::objects::{S3Location, fake_s3};

const SHARD: ShardId = ShardId(0);
const LEASE: Duration = Duration::from_secs(10);
const RETAINED: u32 = 2;
/// Large enough that table files dominate the upload size.
const VALUE_BYTES: usize = 1 << 10;

/// A leased shard with an index and checkpoint storage.
struct Harness {
    fixture: Fixture,
    dir: TempDir,
    objects: Arc<dyn ObjectStore>,
    checkpoints: Checkpoints,
    lease: ShardLease,
    index: Index,
    value_count: u64,
}

fn options(location: ObjectLocation) -> CheckpointOptions {
    CheckpointOptions { location, interval: None, retained: RETAINED }
}

fn memory() -> MemoryBudget {
    MemoryBudget::new(1 << 20)
}

impl Harness {
    async fn with_objects(objects: Arc<dyn ObjectStore>) -> Self {
        // The location is never opened, because the object store is passed in.
        Self::with_location(ObjectLocation::Directory("/nowhere".into()), objects).await
    }

    async fn with_location(location: ObjectLocation, objects: Arc<dyn ObjectStore>) -> Self {
        let fixture = Fixture::starting_at(START).await;
        let dir = TempDir::new().unwrap();
        let identity = fixture.store.identity().await.unwrap();
        let location = options(location);
        let store = fixture.store.clone();
        let checkpoints = Checkpoints::new(Arc::clone(&objects), identity, &location, store, fixture.env.clone());
        let lease = acquire(&fixture).await;
        let index = Index::create(&dir.path().join("index"), &memory(), owner(&lease)).unwrap();
        let mut harness = Self { fixture, dir, objects, checkpoints, lease, index, value_count: 0 };
        harness.write(100);
        harness
    }

    async fn new() -> Self {
        Self::with_objects(Arc::new(InMemory::new())).await
    }

    /// Writes `count` more values to the index.
    fn write(&mut self, count: u64) {
        let database = self.index.database();
        let mut batch = WriteBatch::new();
        for number in self.value_count..self.value_count + count {
            // Random bytes defeat compression.
            let mut random = vec![0; VALUE_BYTES];
            SmallRng::seed_from_u64(number).fill_bytes(&mut random);
            database.put(&mut batch, ColumnFamily::InFlight, &number.to_be_bytes(), &random);
        }
        database.write(batch).unwrap();
        self.value_count += count;
        let mut batch = self.index.begin();
        batch.set_applied(self.value_count);
        batch.commit().unwrap();
    }

    fn job(&self, number: u64) -> CheckpointJob {
        CheckpointJob {
            lease: self.lease,
            number,
            database: self.index.database(),
            staging: self.dir.path().join("staging"),
            stop: CancellationToken::new(),
        }
    }

    async fn create(&self, number: u64) -> CreatedCheckpoint {
        self.checkpoints.create(self.job(number)).await.unwrap()
    }

    async fn rows(&self) -> Vec<CheckpointRow> {
        self.fixture.store.shards().shard_checkpoints(SHARD).await.unwrap()
    }

    async fn fetch(&self, row: &CheckpointRow) -> Result<(), CheckpointRejection> {
        self.checkpoints.fetch(row, &self.dir.path().join("fetched")).await
    }

    /// Fetches a checkpoint and opens it as the shard's next owner.
    async fn open(&self, row: &CheckpointRow) -> Result<Index, RebuildReason> {
        self.fetch(row).await.unwrap();
        let next = Owner { epoch: self.lease.epoch + 1, ..owner(&self.lease) };
        Index::open(&self.dir.path().join("fetched"), &memory(), next, FeedBounds { trimmed: 0, end: self.value_count })
    }

    async fn paths(&self) -> Vec<ObjectPath> {
        let mut paths: Vec<ObjectPath> = self.checkpoints.list(SHARD).await.unwrap().into_keys().collect();
        paths.sort();
        paths
    }

    async fn bytes(&self, path: &ObjectPath) -> Vec<u8> {
        self.objects.get(path).await.unwrap().bytes().await.unwrap().to_vec()
    }

    async fn put(&self, path: &ObjectPath, bytes: Vec<u8>) {
        self.objects.put(path, PutPayload::from(bytes)).await.unwrap();
    }
}

async fn acquire(fixture: &Fixture) -> ShardLease {
    let host_id = fixture.host_id();
    fixture.store.shards().acquire(SHARD, host_id, LEASE, fixture.now()).await.unwrap().expect("shard is unowned")
}

fn owner(lease: &ShardLease) -> Owner {
    Owner { shard: SHARD, epoch: lease.epoch }
}

fn count_values(index: &Index) -> u64 {
    let database = index.database();
    let mut scan = database.scan(ColumnFamily::InFlight, &[], vec![0xff]);
    let mut count = 0;
    while scan.peek(|_, _| Some(())).unwrap().is_some() {
        count += 1;
        scan.advance();
    }
    count
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoints_are_complete_and_incremental() {
    let dir = TempDir::new().unwrap();
    let local = ObjectLocation::Directory(dir.path().join("made")).open().unwrap();
    for objects in [Arc::new(InMemory::new()) as Arc<dyn ObjectStore>, local] {
        let mut harness = Harness::with_objects(objects).await;
        harness.write(2_000);
        let first = harness.create(1).await;
        assert!(first.uploaded_bytes >= 1 << 20, "{first:?}");
        assert_eq!((first.row.epoch, first.row.applied), (harness.lease.epoch, 2_100));
        harness.write(10);
        let second = harness.create(2).await;
        assert!(second.uploaded_bytes < first.uploaded_bytes / 10, "upload should be incremental: {second:?}");
        assert_eq!(harness.rows().await, [second.row.clone(), first.row.clone()]);
        for (row, expected) in [(&first.row, 2_100), (&second.row, 2_110)] {
            let index = harness.open(row).await.unwrap();
            assert_eq!((index.applied(), count_values(&index)), (expected, expected));
        }
        assert!(!harness.dir.path().join("staging").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_or_missing_object_is_rejected() {
    let harness = Harness::new().await;
    let row = harness.create(1).await.row;
    let target = harness.dir.path().join("fetched");
    let paths = harness.paths().await;
    assert!(paths.len() > 1, "expected a manifest and its files: {paths:?}");
    for path in paths {
        let original = harness.bytes(&path).await;
        // An empty WAL file cannot be flipped or truncated.
        if let Some((_, truncated)) = original.split_last() {
            let mut flipped = original.clone();
            flipped[original.len() / 2] ^= 1;
            harness.put(&path, flipped).await;
            assert_eq!(harness.fetch(&row).await, Err(CheckpointRejection::Corrupt), "{path}");
            harness.put(&path, truncated.to_vec()).await;
            assert_eq!(harness.fetch(&row).await, Err(CheckpointRejection::Corrupt), "{path}");
        }
        let extended = [&original[..], b"x"].concat();
        harness.put(&path, extended).await;
        assert_eq!(harness.fetch(&row).await, Err(CheckpointRejection::Corrupt), "{path}");
        harness.objects.delete(&path).await.unwrap();
        assert_eq!(harness.fetch(&row).await, Err(CheckpointRejection::Missing), "{path}");
        assert!(!target.exists() && !target.with_extension("download").exists());
        harness.put(&path, original).await;
    }
    harness.fetch(&row).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_or_outdated_manifest_is_rejected() {
    let harness = Harness::new().await;
    let row = harness.create(1).await.row;
    let path = harness.checkpoints.manifest_path(SHARD, row.epoch, row.number);
    let manifest = harness.checkpoints.fetch_manifest(&row, &harness.checkpoints.limiter.backup).await.unwrap();
    for foreign in [
        manifest::Manifest { store: "another".to_owned(), ..manifest.clone() },
        manifest::Manifest { shard: ShardId(1), ..manifest.clone() },
        manifest::Manifest { epoch: 77, ..manifest.clone() },
    ] {
        let document = foreign.encode();
        let recorded = CheckpointRow { digest: manifest::digest(&document), ..row.clone() };
        harness.put(&path, document.clone()).await;
        assert_eq!(harness.fetch(&recorded).await, Err(CheckpointRejection::Foreign));
        assert_eq!(harness.fetch(&row).await, Err(CheckpointRejection::Corrupt), "digest should not match the row");
    }
    harness.put(&path, manifest.encode()).await;
    let older = manifest::Manifest { index_version: manifest.index_version - 1, ..manifest.clone() }.encode();
    let recorded = CheckpointRow { digest: manifest::digest(&older), ..row.clone() };
    harness.put(&path, older).await;
    assert_eq!(harness.fetch(&recorded).await, Err(CheckpointRejection::Outdated));
    harness.put(&path, manifest.encode()).await;

    // Another store in the same bucket uses a different prefix.
    let location = options(ObjectLocation::Directory(harness.dir.path().into()));
    let (objects, store, env) =
        (Arc::clone(&harness.objects), harness.fixture.store.clone(), harness.fixture.env.clone());
    let other = Checkpoints::new(objects, [7; 16], &location, store, env);
    assert_eq!(other.fetch(&row, &harness.dir.path().join("fetched")).await, Err(CheckpointRejection::Missing));
    assert_eq!(other.list(SHARD).await.unwrap().len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn cleanup_keeps_only_retained_checkpoints() {
    let mut harness = Harness::new().await;
    for number in 1..=5 {
        harness.write(10);
        harness.create(number).await;
    }
    let rows = harness.rows().await;
    assert_eq!(rows.iter().map(|row| row.number).collect::<Vec<_>>(), [5, 4]);
    let mut referenced = std::collections::BTreeSet::new();
    for row in &rows {
        referenced.insert(harness.checkpoints.manifest_path(SHARD, row.epoch, row.number));
        let manifest = harness.checkpoints.fetch_manifest(row, &harness.checkpoints.limiter.backup).await.unwrap();
        referenced
            .extend(manifest.files.iter().map(|file| harness.checkpoints.file_path(SHARD, file.epoch, &file.sha256)));
    }
    assert_eq!(harness.paths().await, referenced.into_iter().collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn fenced_owner_cannot_record_or_delete_checkpoints() {
    let mut old = Harness::new().await;
    old.write(1_000);
    let first = old.create(1).await.row;
    let stale_rows = old.rows().await;

    // A new owner restores the checkpoint and creates two more.
    old.fixture.advance(2 * LEASE);
    let lease = acquire(&old.fixture).await;
    assert_eq!(lease.epoch, old.lease.epoch + 1);
    old.fetch(&first).await.unwrap();
    let path = old.dir.path().join("fetched");
    let mut index =
        Index::open(&path, &memory(), owner(&lease), FeedBounds { trimmed: 0, end: old.value_count }).unwrap();
    index.set_epoch(lease.epoch).unwrap();
    let job = |number, stop| CheckpointJob {
        lease,
        number,
        database: index.database(),
        staging: old.dir.path().join("successor-staging"),
        stop,
    };
    let created = old.checkpoints.create(job(1, CancellationToken::new())).await.unwrap();
    assert!(created.uploaded_bytes < first.bytes / 10, "table files should be reused: {created:?}");
    let newer = old.checkpoints.create(job(2, CancellationToken::new())).await.unwrap().row;

    // The old owner continues, unaware that it is fenced.
    let error = old.checkpoints.create(old.job(2)).await.unwrap_err();
    assert!(matches!(error, CheckpointError::Fenced), "{error}");
    let all_objects = old.checkpoints.list(SHARD).await.unwrap();
    old.checkpoints.clean_up(&old.lease, &stale_rows, &all_objects).await;
    assert_eq!(old.rows().await, [newer.clone(), created.row.clone()]);
    for row in [&newer, &created.row] {
        old.checkpoints.fetch(row, &old.dir.path().join("again")).await.unwrap();
    }
    // The successor's next cleanup deletes the orphaned manifest.
    old.checkpoints.create(job(3, CancellationToken::new())).await.unwrap();
    let orphan = old.checkpoints.manifest_path(SHARD, old.lease.epoch, 2);
    assert!(!old.paths().await.contains(&orphan));
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_checkpoint_leaves_no_row_or_snapshot() {
    let harness = Harness::new().await;
    let job = harness.job(1);
    job.stop.cancel();
    let error = harness.checkpoints.create(job).await.unwrap_err();
    assert!(matches!(error, CheckpointError::Stopped), "{error}");
    assert_eq!(harness.rows().await, []);
    assert!(!harness.dir.path().join("staging").exists());
    // A leftover staging directory does not block the next checkpoint.
    std::fs::create_dir(harness.dir.path().join("staging")).unwrap();
    harness.create(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalidating_checkpoints_requires_current_lease() {
    let harness = Harness::new().await;
    harness.create(1).await;
    let stale = ShardLease { epoch: harness.lease.epoch + 1, ..harness.lease };
    assert!(!harness.fixture.store.shards().clear_checkpoints(stale).await.unwrap());
    assert_eq!(harness.rows().await.len(), 1);
    assert!(harness.fixture.store.shards().clear_checkpoints(harness.lease).await.unwrap());
    assert_eq!(harness.rows().await, []);
}

#[test]
fn invalid_directory_is_reported_as_io_error() {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("file"), Bytes::from_static(b"x")).unwrap();
    let error = ObjectLocation::Directory(dir.path().join("file/below")).open().unwrap_err().to_string();
    assert!(error.contains("file/below"), "{error}");
    let is_corruption = Database::open(&dir.path().join("file"), &memory()).err().map(|error| error.is_corruption());
    assert_eq!(is_corruption, Some(false), "an I/O error is not corruption");
}

/// Returns `FOREBAY_S3_ENDPOINT` if set, and otherwise starts a fake S3 server.
async fn endpoint() -> String {
    match std::env::var("FOREBAY_S3_ENDPOINT") {
        Ok(endpoint) => endpoint,
        Err(_) => format!("http://{}", fake_s3::start().await),
    }
}

async fn check_upload_and_cleanup(endpoint: String) {
    let location = fake_s3::location(endpoint);
    let bucket = S3Location { prefix: String::new(), ..location.clone() }.open().unwrap();
    let location = ObjectLocation::S3(location);
    let objects = location.open().unwrap();
    let mut harness = Harness::with_location(location, objects).await;
    harness.write(3 * PART_BYTES as u64 / VALUE_BYTES as u64);
    let first = harness.create(1).await;
    let largest = harness.checkpoints.list(SHARD).await.unwrap().into_values().max().unwrap();
    assert!(largest > 2 * PART_BYTES as u64, "expected an object with more than two parts: {largest}");
    assert_eq!(
        count_values(&harness.open(&first.row).await.unwrap()),
        harness.value_count,
        "restored index should be complete"
    );
    for number in 2..=4 {
        harness.write(10);
        harness.create(number).await;
    }
    let rows = harness.rows().await;
    assert_eq!(rows.iter().map(|row| row.number).collect::<Vec<_>>(), [4, 3]);
    let index = harness.open(&rows[0]).await.unwrap();
    assert_eq!(count_values(&index), harness.value_count);
    let manifests = harness.paths().await.iter().filter(|path| path.as_ref().ends_with(".manifest")).count();
    assert_eq!(manifests, 2, "obsolete manifests should be deleted");
    let keys = futures_util::TryStreamExt::try_collect::<Vec<_>>(bucket.list(None)).await.unwrap();
    assert!(!keys.is_empty() && keys.iter().all(|object| object.location.as_ref().starts_with("forebay/")));
    harness.objects.delete(&harness.checkpoints.manifest_path(SHARD, rows[0].epoch, 4)).await.unwrap();
    assert_eq!(harness.fetch(&rows[0]).await, Err(CheckpointRejection::Missing));
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_auth_failure_does_not_leak_secret() {
    let location = S3Location {
        bucket: fake_s3::BUCKET.to_owned(),
        prefix: String::new(),
        region: "us-east-1".to_owned(),
        endpoint: Some(format!("http://{}", fake_s3::start().await)),
        is_virtual_hosted: false,
        credentials: fake_s3::key("unknown-key"),
        ca_file: None,
    };
    let harness = Harness::with_objects(ObjectLocation::S3(location).open().unwrap()).await;
    let error = harness.checkpoints.create(harness.job(1)).await.unwrap_err().to_string();
    assert!(error.starts_with("object store request failed: "), "{error}");
    assert!(!error.contains("test-secret"), "{error}");
    assert_eq!(harness.rows().await, []);
}

#[tokio::test]
async fn cleanup_deletes_interrupted_uploads_except_those_of_successors() {
    let dir = TempDir::new().unwrap();
    let location = ObjectLocation::Directory(dir.path().to_owned());
    let harness = Harness::with_location(location.clone(), location.open().unwrap()).await;
    let own = harness.lease.epoch;
    let paths = [own - 1, own + 1].map(|epoch| harness.checkpoints.file_path(SHARD, epoch, "digest"));
    let mut uploads = Vec::new();
    for path in &paths {
        // Dropping an upload would delete its file, which a crash does not.
        uploads.push(harness.objects.put_multipart(path).await.unwrap());
    }

    let created = harness.create(1).await;
    let has_directory = paths.map(|path| dir.path().join(path.as_ref()).parent().unwrap().exists());
    assert_eq!(has_directory, [false, true]);
    uploads[1].complete().await.unwrap();
    harness.open(&created.row).await.unwrap();
}

#[tokio::test]
async fn cleanup_deletes_objects_of_removed_shards() {
    let harness = Harness::new().await;
    let removed = ShardId(harness.fixture.store.shard_count());
    harness.put(&harness.checkpoints.file_path(removed, 99, "digest"), vec![1]).await;

    let created = harness.create(1).await;
    assert_eq!(harness.checkpoints.list(removed).await.unwrap().len(), 0);
    harness.open(&created.row).await.unwrap();
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs s3"]
    async fn moto_multipart_upload_and_cleanup() {
        let moto = forebay_testkit::moto::Server::start(fake_s3::BUCKET).await.unwrap();
        check_upload_and_cleanup(moto.endpoint()).await;
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn s3_multipart_upload_and_cleanup() {
        check_upload_and_cleanup(endpoint().await).await;
    }
}
