//! Copies of a database that use the original's location, and databases that have replaced their original.

use std::fs;

use forebay_store::testing::RawConnection;
use forebay_testkit::database::Backend as Engine;
use forebay_testkit::paths::scratch_directory;

use super::*;

const WEEK: Duration = Duration::from_secs(7 * 86_400);

/// Opens the blobs of `fixture` at `location`, and checks them as a starting host does.
async fn start(fixture: &Fixture, location: &Path) -> Arc<Blobs> {
    let blobs = open(fixture, ObjectLocation::Directory(location.to_owned()), 0).await;
    blobs.inspect(fixture.host_id()).await.unwrap();
    blobs
}

/// Returns a started host with one blob, and its location.
async fn original(fixture: Fixture) -> (Harness, Blob, PathBuf) {
    let location = fixture.directory.path().join("objects");
    let (blobs, (_, run)) = (start(&fixture, &location).await, fixture.deliver("a", None).await);
    let harness = Harness { fixture, blobs, run };
    let blob = harness.write(&content(7)).await.unwrap();
    (harness, blob, location)
}

fn copy_files(source: &Path, target: &Path) {
    for entry in fs::read_dir(source).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_file()) {
        fs::copy(entry.path(), target.join(entry.file_name())).unwrap();
    }
}

/// Stops the host, and opens a copy of its data directory.
async fn copy_of(fixture: &Fixture) -> Fixture {
    fixture.store.close().await;
    let copy = fixture.peer_with(0, |options| {
        fs::create_dir(&options.data).unwrap();
        copy_files(&data(fixture), &options.data);
    });
    copy.await
}

/// Runs every deletion, and returns whether the object of `blob` is still there.
async fn survives(blobs: &Blobs, blob: Blob) -> bool {
    blobs.delete_discarded().await;
    blobs.delete_orphans().await.unwrap();
    blobs.objects.head(&object_path(blob.id)).await.is_ok()
}

async fn problems(fixture: &Fixture, blobs: &Blobs) -> String {
    let findings = blobs.inspect(fixture.host_id()).await.unwrap();
    findings.iter().filter(|finding| finding.is_problem()).map(Finding::to_string).collect()
}

/// A host on a copy of the database deletes no object of an original that is in use, and reports that.
#[tokio::test]
async fn copy_of_a_data_directory_deletes_nothing_of_the_original() {
    let (mut harness, old, location) = original(Fixture::starting_at(Env::system().now()).await).await;
    let copy = copy_of(&harness.fixture).await;
    // The copy starts first, and erases a blob that the original needs.
    let copied = start(&copy, &location).await;
    copy.store.blobs().discard(old.id).await.unwrap();
    assert!(survives(&copied, old).await);
    assert_eq!(copy.store.blobs().discarded(None).await.unwrap().len(), 1, "its erasure must not claim to be done");
    assert!(problems(&copy, &copied).await.contains("another copy of this database"));

    harness.fixture.reopen().await;
    harness.blobs = start(&harness.fixture, &location).await;
    let new = harness.write(&content(7)).await.unwrap();
    for _ in 0..3 {
        for fixture in [&harness.fixture, &copy] {
            fixture.advance(WEEK);
        }
        assert_eq!(problems(&harness.fixture, &harness.blobs).await, "");
        assert!(survives(&copied, old).await && survives(&copied, new).await);
    }
    harness.fixture.store.blobs().discard(old.id).await.unwrap();
    assert!(!survives(&harness.blobs, old).await);
}

/// A database that has replaced its original deletes its objects within a week.
#[tokio::test]
async fn database_in_another_place_takes_over_once_the_original_is_gone() {
    for is_released in [false, true] {
        let (harness, blob, location) = original(Fixture::starting_at(Env::system().now()).await).await;
        let successor = copy_of(&harness.fixture).await;
        // It does not count how long the original had been stopped before.
        successor.advance(2 * WEEK);
        let blobs = start(&successor, &location).await;
        successor.store.blobs().discard(blob.id).await.unwrap();
        successor.advance(WEEK / 2);
        assert!(survives(&blobs, blob).await);
        if is_released {
            blobs.objects.delete(&"owner".into()).await.unwrap();
        } else {
            successor.advance(WEEK / 2);
        }
        assert!(!survives(&blobs, blob).await);
        assert_eq!(problems(&successor, &blobs).await, "");
    }
}

#[tokio::test]
async fn old_state_in_the_same_place_owns_the_location_only_if_its_host_did() {
    for is_clone in [false, true] {
        let (mut harness, blob, location) = original(Fixture::starting_at(Env::system().now()).await).await;
        let (data, snapshot) = (data(&harness.fixture), scratch_directory());
        harness.fixture.store.close().await;
        copy_files(&data, snapshot.path());
        harness.fixture.reopen().await;
        start(&harness.fixture, &location).await;
        harness.fixture.store.close().await;

        // A restore replaces the database, whereas a snapshot of the disk has all files as they were.
        for entry in fs::read_dir(&data).unwrap().map(Result::unwrap) {
            if entry.file_name().to_string_lossy().starts_with("forebay.sqlite-") {
                fs::remove_file(entry.path()).unwrap();
            }
        }
        if !is_clone {
            let _ = fs::remove_file(snapshot.path().join("blob_owner"));
        }
        copy_files(snapshot.path(), &data);
        harness.fixture.reopen().await;
        let blobs = start(&harness.fixture, &location).await;
        harness.fixture.store.blobs().discard(blob.id).await.unwrap();
        assert_eq!(survives(&blobs, blob).await, is_clone);
        harness.fixture.advance(DAY);
        assert!(!survives(&blobs, blob).await);
    }
}

#[tokio::test]
async fn empty_mount_point_does_not_end_an_erasure() {
    let (harness, blob, location) = original(Fixture::starting_at(Env::system().now()).await).await;
    let (fixture, empty) = (&harness.fixture, scratch_directory());
    fixture.store.blobs().discard(blob.id).await.unwrap();
    start(fixture, empty.path()).await.delete_discarded().await;
    assert_eq!(fixture.store.blobs().discarded(None).await.unwrap().len(), 1);
    assert!(!survives(&*start(fixture, &location).await, blob).await);
    assert_eq!(fixture.store.blobs().discarded(None).await.unwrap(), []);
}

#[tokio::test]
async fn move_hands_over_the_location_only_if_its_source_owns_it() {
    let fixture = Fixture::starting_at(Env::system().now()).await;
    let objects = fixture.directory.path().join("objects");
    start(&fixture, &objects.join("blobs")).await;
    let prefix = HEXLOWER.encode(&fixture.store.blobs().original_identity().await.unwrap());
    let owner = objects.join("blobs").join(&prefix).join("owner");
    let (copy, stored) = (copy_of(&fixture).await, forebay_store::StoredBlobs { prefix, blobs: Vec::new() });
    for (source, is_owned) in [(&copy, true), (&fixture, false)] {
        import(&stored, &data(source), Some(&ObjectLocation::Directory(objects.clone())), &|_, _, _| {}).await.unwrap();
        assert_eq!(owner.exists(), is_owned);
    }
}

#[forebay_testkit::apply(forebay_testkit::local_servers)]
#[tokio::test]
async fn dump_in_another_database_deletes_nothing_but_any_host_of_the_original_does() {
    let (harness, blob, location) = original(Fixture::on_server().await).await;
    let identity = HEXLOWER.encode(&harness.fixture.store.blobs().original_identity().await.unwrap());
    let literal = match Engine::current() {
        Engine::Postgres => format!("decode('{identity}', 'hex')"),
        _ => format!("x'{identity}'"),
    };
    // This stands for a dump from before the blob.
    let copy = Fixture::on_server().await;
    RawConnection::open(&copy).await.execute(&format!("UPDATE store_identity SET id = {literal}")).await;
    copy.advance(Env::system().now().since(copy.now()) + 2 * WEEK);
    assert!(survives(&*start(&copy, &location).await, blob).await);

    let peer = harness.fixture.peer(0).await;
    peer.store.blobs().discard(blob.id).await.unwrap();
    assert!(!survives(&*start(&peer, &location).await, blob).await);
}
