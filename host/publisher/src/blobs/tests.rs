//! Blobs in a directory and in buckets, with a real SQL store.

mod ownership;

use std::path::Path;

use forebay_core::model::blob::Attachment;
use forebay_core::model::ids::{HostId, MessageId, WorkItemId};
use forebay_core::model::retention::DAY;
use forebay_store::testing::{CommitFault, Fixture, pack, tenant};
use forebay_store::{BlobOrigin, BlobReservation, BlobRoom};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};

use super::*;
use crate::objects::fake_s3;

/// The size of chunks, which does not divide that of a part.
const CHUNK_BYTES: usize = 100_003;

struct Harness {
    fixture: Fixture,
    blobs: Arc<Blobs>,
    run: WorkItemId,
}

impl Harness {
    /// Opens a bucket at `endpoint`, or else a directory.
    async fn open(endpoint: Option<String>, disk_reserve_bytes: u64) -> Self {
        Self::with_fixture(Fixture::starting_at(Env::system().now()).await, endpoint, disk_reserve_bytes).await
    }

    async fn with_fixture(fixture: Fixture, endpoint: Option<String>, disk_reserve_bytes: u64) -> Self {
        let location = match endpoint {
            Some(endpoint) => ObjectLocation::S3(fake_s3::location(endpoint)),
            None => ObjectLocation::Directory(fixture.directory.path().join("blobs")),
        };
        let blobs = open(&fixture, location, disk_reserve_bytes).await;
        let (_, run) = fixture.deliver("a", None).await;
        Self { fixture, blobs, run }
    }

    fn new_blob<'a>(&self, tenant: &'a TenantName, failed_attempts: u32) -> NewBlob<'a> {
        let origin = BlobOrigin { run: self.run, step: 0, message: MessageId::from_bytes([1; 16]), failed_attempts };
        NewBlob {
            tenant,
            origin,
            expected_bytes: None,
            bytes_max: 1 << 30,
            inline_bytes_max: 0,
            is_repeatable: true,
            wait_until: env::deadline(DAY),
        }
    }

    async fn write(&self, bytes: &Bytes) -> Result<Blob, WriteError<()>> {
        self.blobs.write(self.new_blob(&tenant(), 1), chunks(bytes)).await
    }

    async fn splice(&self, body: &'static str, attachments: &[Attachment]) -> Result<Vec<u8>, AttachError> {
        let body = self.blobs.splice(&tenant(), self.run, body.into(), attachments).await?;
        let bytes = body.stream().try_collect::<Vec<_>>().await?.concat();
        assert_eq!(bytes.len() as u64, body.size());
        Ok(bytes)
    }

    /// Deletes what is discarded, and returns the number of objects and the bytes that count towards the quota.
    async fn remaining(&self) -> (usize, i64) {
        self.blobs.delete_discarded().await;
        let spools = std::fs::read_dir(data(&self.fixture).join("spool")).unwrap();
        assert_eq!(spools.flat_map(|spool| std::fs::read_dir(spool.unwrap().path()).unwrap()).count(), 0);
        assert_eq!((self.fixture.store.blobs().discarded(None).await.unwrap(), self.blobs.buffers.held()), (vec![], 0));
        assert_eq!(self.fixture.store.health().counter_mismatches().await.unwrap(), []);
        let usage = self.fixture.store.tenants().usage(&[tenant()]).await.unwrap().get(&tenant());
        let objects = self.blobs.objects.list(None).try_collect::<Vec<_>>().await.unwrap();
        (objects.iter().filter(|object| object.location.as_ref() != "owner").count(), usage.blob_bytes)
    }
}

fn data(fixture: &Fixture) -> PathBuf {
    fixture.directory.path().join("data")
}

async fn open(fixture: &Fixture, location: ObjectLocation, disk_reserve_bytes: u64) -> Arc<Blobs> {
    let database_url = fixture.database_url();
    let options =
        BlobOptions { location, is_location_configured: true, disk_reserve_bytes, data: data(fixture), database_url };
    Blobs::open(options, fixture.store.clone(), fixture.env.clone()).await.unwrap()
}

fn content(size: usize) -> Bytes {
    Vec::from_iter(0..251).repeat(size / 251 + 1)[..size].to_vec().into()
}

fn chunks(bytes: &Bytes) -> impl futures_util::Stream<Item = Result<Bytes, ()>> + use<> {
    stream::iter(Vec::from_iter(bytes.chunks(CHUNK_BYTES).map(|chunk| Ok(bytes.slice_ref(chunk)))))
}

fn attach(position: u64, blob: Blob, range: Range<u64>) -> Attachment {
    Attachment { position, blob: blob.id, offset: range.start, length: range.end - range.start }
}

async fn check_life_cycle(endpoint: Option<String>) {
    let harness = Harness::open(endpoint, 0).await;
    let (blobs, tenant) = (&harness.blobs, tenant());
    let bytes = content(blobs.part_bytes() + 2 * CHUNK_BYTES);

    let cut_off = blobs.write(harness.new_blob(&tenant, 0), chunks(&bytes).chain(stream::iter([Err(())]))).await;
    assert_eq!((cut_off, harness.remaining().await), (Err(WriteError::Source(())), (0, 0)));

    // The host is killed after the first part, and the next attempt cleans up.
    let (stalled, is_stalled) = tokio::sync::oneshot::channel();
    let stall = stream::once(async {
        stalled.send(()).unwrap();
        std::future::pending().await
    });
    tokio::select! {
        result = blobs.write(harness.new_blob(&tenant, 0), chunks(&bytes).chain(stall)) => panic!("{result:?}"),
        _ = is_stalled => {}
    }
    let (large, small) = (harness.write(&bytes).await.unwrap(), harness.write(&"small".into()).await.unwrap());
    let empty = harness.write(&Bytes::new()).await.unwrap();
    assert_eq!(harness.remaining().await, (3, bytes.len() as i64 + 5));
    assert_eq!(blobs.find(&tenant, &pack(), large.id).await, Ok(Some(Blob { size: bytes.len() as u64, ..large })));
    assert_eq!(blobs.read(large, 7..1_000).await.unwrap(), bytes.slice(7..1_000));

    let attachments = [attach(1, large, 3..large.size), attach(2, empty, 0..0), attach(2, small, 1..4)];
    let expected = [&b"["[..], &bytes[3..], b",mal]"].concat();
    assert!(harness.splice("[,]", &attachments).await.unwrap() == expected);
    for blob in [large, small, empty] {
        harness.fixture.store.blobs().discard(blob.id).await.unwrap();
    }
    assert_eq!((harness.remaining().await, blobs.check()), ((0, 0), None));
}

#[tokio::test(flavor = "multi_thread")]
async fn life_cycle_in_a_directory() {
    check_life_cycle(None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn life_cycle_in_a_bucket() {
    check_life_cycle(Some(format!("http://{}", fake_s3::start().await))).await;
}

#[tokio::test]
async fn download_does_not_keep_waiting_for_reads_that_fail() {
    let fixture = Fixture::with(|options| options.read_timeout = Duration::from_secs(1)).await;
    let harness = Harness::with_fixture(fixture, None, 0).await;
    let _connections = harness.fixture.store.hold_read_pool().await;
    harness.write(&content(3 << 20)).await.unwrap();
    let timeouts = harness.fixture.store.take_pool_waits().timeouts;
    assert!(timeouts <= 2, "only the two reads before the first byte may wait, but {timeouts} did");
}

#[tokio::test]
async fn only_the_response_to_a_write_is_kept_if_its_bucket_refuses_it() {
    // The client library does not retry this status by itself.
    let remaining = Arc::new(Mutex::new(vec![http::StatusCode::FORBIDDEN; 2]));
    let refusals = Arc::clone(&remaining);
    let router = axum::Router::new().fallback(move |method: http::Method, _body: Bytes| {
        let refusal = if method == http::Method::PUT { refusals.lock().pop() } else { None };
        std::future::ready((refusal.unwrap_or(http::StatusCode::OK), [(http::header::ETAG, "\"1\"")]))
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    env::spawn("test bucket", async move { axum::serve(listener, router).await });
    let harness = Harness::open(Some(endpoint), 0).await;
    assert_eq!(harness.write(&content(7)).await, Err(Unavailable::Objects.into()));
    let tenant = tenant();
    let response_to_write = NewBlob { is_repeatable: false, ..harness.new_blob(&tenant, 1) };
    let blob = harness.blobs.write(response_to_write, chunks(&content(7))).await.unwrap();
    assert_eq!(harness.blobs.read(blob, 0..7).await, Ok(content(7)));
    assert!(remaining.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn response_to_a_write_reaches_the_bucket_with_and_without_the_spool() {
    let (tenant, bytes) = (tenant(), content(BUCKET_PART_BYTES + 1));
    for has_spool in [true, false] {
        let harness = Harness::open(Some(format!("http://{}", fake_s3::start().await)), 0).await;
        if !has_spool {
            let spool = std::fs::read_dir(data(&harness.fixture).join("spool")).unwrap().next().unwrap();
            std::fs::remove_dir(spool.unwrap().path()).unwrap();
        }
        let response_to_write = NewBlob { is_repeatable: false, ..harness.new_blob(&tenant, 1) };
        let blob = harness.blobs.write(response_to_write, chunks(&bytes)).await.unwrap();
        assert!(harness.blobs.read(blob, 0..blob.size).await.unwrap() == bytes);
        assert_eq!(harness.remaining().await, (1, bytes.len() as i64));
    }
}

#[tokio::test]
async fn response_to_a_write_outlasts_an_outage_of_the_object_store() {
    let (harness, tenant, bytes) = (Harness::open(None, 0).await, tenant(), content(5 * FILE_PART_BYTES + 1));
    let location = harness.fixture.directory.path().join("blobs");
    let unmounted = harness.fixture.directory.path().join("unmounted");
    std::fs::rename(&location, &unmounted).unwrap();
    assert_eq!(harness.write(&bytes).await, Err(Unavailable::Objects.into()));
    let response_to_write = NewBlob { is_repeatable: false, ..harness.new_blob(&tenant, 1) };
    let kept = harness.blobs.write(response_to_write, chunks(&bytes)).await.unwrap();
    let erased = harness.blobs.write(response_to_write, chunks(&bytes)).await.unwrap();
    harness.fixture.store.blobs().discard(erased.id).await.unwrap();
    assert_eq!(harness.splice("", &[attach(0, kept, 7..1_000)]).await.unwrap(), bytes.slice(7..1_000));

    // The host's disk is lost too.
    std::fs::remove_dir_all(data(&harness.fixture).join("spool")).unwrap();
    std::fs::rename(&unmounted, &location).unwrap();
    let restarted = Harness { blobs: open(&harness.fixture, ObjectLocation::Directory(location), 0).await, ..harness };
    assert_eq!(restarted.remaining().await, (0, bytes.len() as i64));
    for range in [0..kept.size, 131_071..131_073, kept.size - 1..kept.size] {
        let expected = bytes.slice(range.start as usize..range.end as usize);
        assert!(restarted.blobs.read(kept, range).await.unwrap() == expected);
    }
    let catalog = restarted.fixture.store.blobs();
    assert_eq!(catalog.catalog(8).await.unwrap().blobs, [], "the object store need not have it");
    // It is not taken for the unused component of a pack.
    assert!(!restarted.fixture.store.packs().purge_component(restarted.fixture.now() + DAY).await.unwrap());
    catalog.discard(kept.id).await.unwrap();
    assert_eq!(restarted.remaining().await, (0, 0));
    assert!(catalog.with_parts(&[kept.id, erased.id]).await.unwrap().is_empty());
}

#[tokio::test]
async fn blob_that_an_earlier_release_has_left_in_the_spool_is_kept() {
    let (harness, bytes) = (Harness::open(None, 0).await, content(FILE_PART_BYTES));
    let blob = harness.write(&bytes).await.unwrap();
    let prefix = HEXLOWER.encode(&harness.fixture.store.blobs().original_identity().await.unwrap());
    let (location, spool) = (harness.fixture.directory.path().join("blobs"), data(&harness.fixture).join("spool"));
    let file = |directory: &Path, id: BlobId| directory.join(&prefix).join(id.to_string());
    std::fs::rename(file(&location, blob.id), file(&spool, blob.id)).unwrap();
    std::fs::write(file(&spool, BlobId::from_bytes([7; 16])), "incomplete").unwrap();
    let restarted = Harness { blobs: open(&harness.fixture, ObjectLocation::Directory(location), 0).await, ..harness };
    assert_eq!(restarted.remaining().await, (0, bytes.len() as i64));
    assert!(restarted.blobs.read(blob, 0..blob.size).await.unwrap() == bytes);
}

#[tokio::test]
async fn response_waits_for_the_store_until_that_closes() {
    let harness = Harness::open(None, 0).await;
    harness.fixture.store.inject_faults(CommitFault::BeforeCommit, 5);
    harness.write(&content(7)).await.unwrap();
    assert_eq!(harness.remaining().await, (1, 7));
    harness.fixture.store.close().await;
    assert_eq!(harness.write(&content(7)).await, Err(WriteError::Unavailable(Unavailable::Database)));
}

#[tokio::test(flavor = "multi_thread")]
async fn blobs_of_a_data_directory_are_imported_into_a_bucket() {
    let harness = Harness::open(None, 0).await;
    let Fixture { store, directory, .. } = &harness.fixture;
    let bytes = content(BUCKET_PART_BYTES + 1);
    let blob = harness.write(&bytes).await.unwrap();
    let lost = Blob { id: BlobId::from_bytes([1; 16]), size: 1 };
    let prefix = HEXLOWER.encode(&store.blobs().original_identity().await.unwrap());
    let stored = forebay_store::StoredBlobs { prefix, blobs: vec![blob, lost] };
    let bucket = ObjectLocation::S3(fake_s3::location(format!("http://{}", fake_s3::start().await)));
    // The second time, only the bucket has the blob.
    for data in [directory.path(), &directory.path().join("empty")] {
        assert_eq!(import(&stored, data, Some(&bucket), &|_, _, _| {}).await.unwrap(), 1);
    }
    let blobs = open(&harness.fixture, bucket.join("blobs"), 0).await;
    assert!(blobs.read(blob, 0..blob.size).await.unwrap() == bytes);
}

#[tokio::test]
async fn body_beyond_a_limit_is_not_kept() {
    let (harness, tenant, bytes) = (Harness::open(None, 0).await, tenant(), content(3 * FILE_PART_BYTES));
    let limited = |bytes_max| NewBlob { bytes_max, ..harness.new_blob(&tenant, 0) };
    let size = bytes.len() as u64;
    assert_eq!(harness.blobs.write(limited(size - 1), chunks(&bytes)).await, Err(WriteError::OverLimit));
    let announced = NewBlob { expected_bytes: Some(size), ..limited(size - 1) };
    assert_eq!(harness.blobs.write(announced, stream::pending::<Result<_, ()>>()).await, Err(WriteError::OverLimit));
    assert_eq!(harness.remaining().await, (0, 0));
    assert!(harness.blobs.write(limited(size), chunks(&bytes)).await.is_ok());

    let full = Harness::open(None, u64::MAX).await;
    assert_eq!((full.write(&bytes).await, full.remaining().await), (Err(Unavailable::Disk.into()), (0, 0)));
    assert!(full.blobs.check().unwrap().to_string().contains("objects.reserve_mib"));
}

/// Returns a body that runs `action` before its first chunk, which is when its blob has been recorded.
fn after(action: impl Future<Output = ()>, bytes: &Bytes) -> impl futures_util::Stream<Item = Result<Bytes, ()>> {
    stream::once(action.map(|()| Ok(Bytes::new()))).chain(chunks(bytes))
}

/// If the object store is a directory, blobs leave a reserve of the disk free, and no tenant can take all of the rest.
#[tokio::test]
async fn share_of_the_disk_covers_blobs_that_began_later() {
    let (harness, tenant, bytes) = (Harness::open(None, 0).await, tenant(), content(1_000));
    let new = NewBlob { expected_bytes: Some(1_000), ..harness.new_blob(&tenant, 0) };
    let later = async {
        let needed = 4 * env::disk(harness.fixture.directory.path()).unwrap().total;
        let (id, room) = (BlobId::from_bytes([7; 16]), BlobRoom { needed, spare: 0 });
        let reservation = harness.fixture.store.blobs().begin(id, new.origin, room).await.unwrap();
        assert_eq!(reservation, BlobReservation::Granted { bytes: needed, other_bytes: 1_000 });
    };
    assert_eq!(harness.blobs.write(new, after(later, &bytes)).await, Err(Unavailable::Disk.into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_stops_when_its_blob_is_discarded() {
    let (tenant, bytes) = (tenant(), content(BUCKET_PART_BYTES + 1));
    let bucket = Some(format!("http://{}", fake_s3::start().await));
    for (endpoint, sent) in [(None, bytes.clone()), (None, Bytes::new()), (bucket, bytes)] {
        let harness = Harness::open(endpoint, 0).await;
        let discard = async {
            let (store, id) = (&harness.fixture.store, BlobId::from_bytes([7; 16]));
            store
                .blobs()
                .begin(id, harness.new_blob(&tenant, 1).origin, BlobRoom { needed: 0, spare: 0 })
                .await
                .unwrap();
            harness.blobs.delete_discarded().await;
        };
        let new = NewBlob { expected_bytes: Some(20 << 20), ..harness.new_blob(&tenant, 0) };
        let result = harness.blobs.write(new, after(discard, &sent).chain(stream::pending())).await;
        assert_eq!((result, harness.remaining().await), (Err(Unavailable::Abandoned.into()), (0, 0)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_downloads_do_not_hold_up_files_small_bodies_or_responses_to_writes() {
    let (tenant, bytes) = (tenant(), content(1 << 20));
    let directory = Harness::open(None, 0).await;
    let bucket = Harness::open(Some(format!("http://{}", fake_s3::start().await)), 0).await;
    for (harness, inline_bytes_max, is_repeatable) in
        [(&directory, 0, true), (&bucket, 1 << 20, true), (&bucket, 0, false)]
    {
        let _downloads = harness.blobs.buffers.acquire(Some(&tenant), u64::MAX).await;
        let new = NewBlob { inline_bytes_max, is_repeatable, ..harness.new_blob(&tenant, 0) };
        assert_eq!(harness.blobs.write(new, chunks(&bytes)).await.unwrap().size, 1 << 20);
    }
}

/// A request with an unknown blob, or with a range beyond a blob's end, fails before anything is sent.
#[tokio::test]
async fn attachment_must_be_a_range_of_an_intact_blob() {
    let harness = Harness::open(None, 0).await;
    let (blobs, blob) = (&harness.blobs, harness.write(&"content".into()).await.unwrap());
    let unknown = Blob { id: BlobId::from_bytes([7; 16]), ..blob };
    let overflowing = Attachment { length: u64::MAX, ..attach(0, blob, 1..2) };
    for attachment in [attach(0, blob, 0..8), attach(0, blob, 8..8), overflowing, attach(0, unknown, 0..0)] {
        assert!(matches!(harness.splice("", &[attachment]).await, Err(AttachError::Invalid(_))), "{attachment:?}");
    }
    assert_eq!(blobs.check(), None);

    blobs.objects.put(&object_path(blob.id), "cont".into()).await.unwrap();
    for _ in ["truncated", "missing"] {
        assert_eq!(blobs.read(blob, 0..7).await, Err(Unavailable::Missing));
        assert_eq!(harness.splice("", &[attach(0, blob, 0..1)]).await, Err(Unavailable::Missing.into()));
        blobs.delete_object(blob.id, None).await.unwrap();
    }
    assert!(blobs.check().unwrap().to_string().contains("the same `objects.location`"));
    harness.fixture.advance(FAILURE_SHOWN_FOR);
    assert_eq!(blobs.check(), None);
}

#[tokio::test]
async fn object_without_a_row_is_deleted_after_a_week() {
    let harness = Harness::open(None, 0).await;
    let (blobs, _known) = (&harness.blobs, harness.write(&"known".into()).await.unwrap());
    let marker = HostId::from_bytes([1; 16]).to_string();
    for path in [object_path(BlobId::from_bytes([7; 16])), marker.into(), "foreign".into()] {
        blobs.objects.put(&path, "lost".into()).await.unwrap();
    }
    for (days, objects) in [(6, 4), (2, 2)] {
        harness.fixture.advance(days * DAY);
        blobs.delete_orphans().await.unwrap();
        assert_eq!(harness.remaining().await, (objects, 5));
    }
}

#[tokio::test]
async fn bucket_that_is_emptied_or_read_only_fails_the_check() {
    let endpoint = format!("http://{}", fake_s3::start().await);
    let harness = Harness::open(Some(endpoint.clone()), 0).await;
    let blobs = &harness.blobs;
    let host = HostId::from_bytes([1; 16]);
    let report = async |blobs: &Blobs| blobs.inspect(host).await.unwrap().remove(0).detail;
    let blob = harness.write(&"content".into()).await.unwrap();
    assert_eq!(report(blobs).await, "has all 1 blobs that were checked");
    assert!(blobs.has_marker(host).await);

    for object in blobs.objects.list(None).try_collect::<Vec<_>>().await.unwrap() {
        blobs.objects.delete(&object.location).await.unwrap();
    }
    assert!(!blobs.has_marker(host).await);
    assert!(report(blobs).await.contains(&format!("are missing or incomplete ({})", blob.id)));

    let mut bucket = fake_s3::location(endpoint);
    bucket.clone().check().await.unwrap();
    bucket.credentials = fake_s3::key("read-only-key");
    assert!(bucket.clone().check().await.unwrap_err().to_string().starts_with("failed to write"));
    let read_only = open(&harness.fixture, ObjectLocation::S3(bucket), 0).await;
    assert!(report(&read_only).await.starts_with("failed to write"));
}

#[tokio::test]
async fn isolated_host_stores_only_what_cannot_be_fetched_again() {
    let harness = Harness::open(None, 0).await;
    let blobs = &harness.blobs;
    let body = Bytes::from("content");
    blobs.is_isolated.store(true, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(harness.write(&body).await, Err(Unavailable::Isolated.into()));
    let tenant = tenant();
    let response_to_write = NewBlob { is_repeatable: false, ..harness.new_blob(&tenant, 1) };
    let blob = blobs.write(response_to_write, chunks(&body)).await.unwrap();
    harness.fixture.store.blobs().discard(blob.id).await.unwrap();
    blobs.delete_discarded().await;
    assert_eq!(harness.fixture.store.blobs().discarded(None).await.unwrap().len(), 1, "another host must delete it");
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs s3"]
    async fn life_cycle_in_moto() {
        let moto = forebay_testkit::moto::Server::start(fake_s3::BUCKET).await.unwrap();
        check_life_cycle(Some(moto.endpoint())).await;
    }
}
