//! Moves from SQLite to a database server.

use std::cell::Cell;
use std::panic::AssertUnwindSafe;
use std::path::Path;

use forebay_core::model::erasure_key::ErasureKey;
use futures_util::FutureExt as _;

use super::erasure::{populate, row_counts};
use super::*;

/// Keys that an engine might cut short, unescape or take for equal.
const KEYS: [&str; 8] = ["k", "K", "k ", "k\0", "k\u{1}", "k\u{1}\u{1}", "'\\", "é🙂"];

/// Returns a closed store on SQLite that has an event for each of [`KEYS`].
async fn source() -> Fixture {
    let fixture = Fixture::new().await;
    for key in KEYS {
        fixture.deliver(key, Some(key)).await;
    }
    fixture.store.close().await;
    fixture
}

fn file_url(fixture: &Fixture) -> String {
    format!("sqlite://{}", fixture.options.data.join("forebay.sqlite").display())
}

async fn move_with(data: &Path, url: &str, progress: MoveProgress<'_>) -> Result<Moved, String> {
    let moved = move_store(
        data,
        &url.parse().unwrap(),
        &Env::system(),
        async |_| Ok::<_, std::convert::Infallible>(0),
        progress,
    )
    .await;
    moved.map_err(|error| error.to_string())
}

async fn move_to(fixture: &Fixture, url: &str) -> Result<Moved, String> {
    move_with(&fixture.options.data, url, &|_, _, _| {}).await
}

async fn switch_to(fixture: &mut Fixture, url: &str) {
    fixture.options.database_url = Some(url.parse().unwrap());
    fixture.reopen().await;
}

/// Starts a host on the source of a move again.
async fn go_back(fixture: &mut Fixture) {
    std::fs::remove_file(fixture.options.data.join("moved")).unwrap();
    fixture.reopen().await;
}

#[track_caller]
fn assert_fails<T>(result: Result<T, impl ToString>, reason: &str) {
    let error = result.err().expect("it should have failed").to_string();
    assert!(error.contains(reason), "{error}");
}

#[apply(server_engines)]
#[tokio::test]
async fn every_table_is_moved_and_new_rows_follow_the_old() {
    let url = Backend::current().create_database();
    let mut fixture = Fixture::with(|options| options.shards = Some(1)).await;
    let lease = fixture.store.shards().acquire(ShardId(0), fixture.host_id(), LEASE, START).await.unwrap().unwrap();
    let running = populate(&fixture, &tenant(), lease).await;
    // Several batches, by rows and by bytes.
    let ticks = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 4200) \
                 INSERT INTO schedule_cursor SELECT 'acme', '', 'github', 's' || i, i, '' FROM n";
    RawConnection::open(&fixture).await.execute(ticks).await;
    let noise =
        |seed: u32| Vec::from_iter((0..40_000).flat_map(|n: u32| digest(&[n, seed].map(u32::to_be_bytes).concat())));
    fixture.enqueue(Vec::from_iter((0..3).map(|n| fixture.event(&format!("large {n}"), Some("c"), noise(n))))).await;
    let before = row_counts(&fixture).await;
    database::execute(&file_url(&fixture), "CREATE TABLE notes (text TEXT)").unwrap();
    let witness = fixture.store.rewinds().subscribe_witness().borrow().clone();
    let identity = fixture.store.identity().await.unwrap();
    assert_fails(move_to(&fixture, &url).await, "locked by another process");
    fixture.store.close().await;

    let moved = move_to(&fixture, &url).await.unwrap();
    assert_eq!((moved.shards, moved.blobs, moved.skipped_tables), (1, 1, vec!["notes".to_owned()]));
    switch_to(&mut fixture, &url).await;
    let store = &fixture.store;
    store.tenants().directory().set_erasure_key(ErasureKey::derive([7; 32]));
    assert_eq!(row_counts(&fixture).await, before);
    assert!(store.rewinds().contains(&witness).await.unwrap());
    assert_eq!(store.blobs().original_identity().await.unwrap(), identity);
    assert_ne!(store.identity().await.unwrap(), identity);
    // Neither lease has run out.
    assert!(fixture.claim(10).await.iter().any(|item| item.id == running.id));
    let lease = store.shards().acquire(ShardId(0), fixture.host_id(), LEASE, START).await.unwrap().unwrap();
    fixture.deliver("new", Some("new")).await;
    let item = fixture.claim(1).await.remove(0);
    let message = fixture.message("api", START);
    let id = message.id;
    assert_eq!(fixture.finish(&item, done(vec![message])).await, FinishOutcome::Applied);
    fixture.replay(item.id).await;
    store.sequence_all().await;
    super::publishing::admit(&fixture, lease, id, 1).await;
    store.assert_counters_match().await;
}

/// No host starts on the target until the move has succeeded.
#[apply(server_engines)]
#[tokio::test]
async fn interrupted_move_keeps_hosts_out_and_is_repeated() {
    let url = create_database_url();
    let mut fixture = source().await;
    let directory = TempDir::new().unwrap();
    let host = StoreOptions { database_url: Some(url.parse().unwrap()), ..options(&directory) };
    // The second stop has something to delete, and the last comes just before the end.
    for (stop_at, at_end) in [(MoveStage::Copy, false), (MoveStage::Clear, false), (MoveStage::Verify, true)] {
        let progress = |stage, done, total| {
            if stage == stop_at && (!at_end || total == Some(done)) {
                std::panic::resume_unwind(Box::new("interrupted"));
            }
        };
        let stopped = AssertUnwindSafe(move_with(&fixture.options.data, &url, &progress)).catch_unwind().await;
        assert!(stopped.unwrap_err().is::<&str>());
        let unfinished = "run `forebay migrate --to` again";
        assert_fails(Store::open(host.clone(), Env::system()).await, unfinished);
        assert_fails(resize_shards(&host.data, host.database_url.as_ref(), 2, &mut |_| {}).await, unfinished);
        assert_fails(repair(&host.data, host.database_url.as_ref(), &fixture.env, &no_rules).await, unfinished);
        let restored = record_restore(&host.data, host.database_url.as_ref(), AfterRestore::Hold, &fixture.env).await;
        assert_fails(restored, unfinished);
        assert!(inspect(&host, &fixture.env).await.findings.iter().any(|found| found.detail.contains(unfinished)));
    }
    assert_fails(move_to(&source().await, &url).await, "another deployment");
    move_to(&fixture, &url).await.unwrap();

    // The source goes on, with rows that are added, changed and deleted.
    go_back(&mut fixture).await;
    fixture.emit(Vec::new()).await;
    fixture.store.close().await;
    database::execute(&file_url(&fixture), "DELETE FROM component_chunk").unwrap();
    move_to(&fixture, &url).await.unwrap();
    let before = row_counts(&fixture).await;
    let data = std::mem::replace(&mut fixture.options.data, host.data);
    switch_to(&mut fixture, &url).await;
    assert_eq!((row_counts(&fixture).await, before["event"]), (before.clone(), 9));
    assert_eq!(database::query(&url, "SELECT count(*) FROM component_chunk").unwrap(), ["0"]);
    for key in KEYS {
        fixture.store.work().enqueue(fixture.webhook(vec![fixture.event(key, Some(key), key)])).await.unwrap();
    }
    assert_fails(move_with(&data, &url, &|_, _, _| {}).await, "has been used since");
    assert_eq!(row_counts(&fixture).await["event"], 9);
}

/// A move succeeds only after it has read back the rows that it copied, and has found the same values and no others.
#[apply(server_engines)]
#[tokio::test]
async fn interference_fails_the_move() {
    let url = create_database_url();
    let fixture = source().await;
    let file = file_url(&fixture);
    for (database, change, reason) in [
        (&url, "UPDATE event SET route = 'Push' WHERE ordinal = 3", "a row has another `route`"),
        (&url, "DELETE FROM lane WHERE id = 2", "table `lane`: the copy differs from the source (a row is missing)"),
        (&url, "INSERT INTO claim_budget VALUES ('a', 1)", "it has 1 rows instead of 0"),
        // This is what a second move does first.
        (&url, "UPDATE shard_layout SET mover = 2", "another move has taken over"),
        (&file, "INSERT INTO audit_entry VALUES (x'01', 0, '', '', '', '', '', '', 0, 0, 0)", "changed the source"),
    ] {
        let is_due = Cell::new(true);
        let progress = |stage, done, total| {
            let is_copied = stage == MoveStage::Copy && total == Some(done);
            if (is_copied || stage == MoveStage::Copy && change.contains("mover")) && is_due.take() {
                database::execute(database, change).unwrap();
            }
        };
        assert_fails(move_with(&fixture.options.data, &url, &progress).await, reason);
    }
}

#[apply(server_engines)]
#[tokio::test]
async fn database_of_another_deployment_is_not_touched() {
    let url = create_database_url();
    let other = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    other.deliver("a", None).await;
    assert_fails(move_to(&source().await, &url).await, "it holds another deployment");
    assert_eq!(other.claim(2).await.len(), 1);
}

/// A host with the source's data directory refuses an empty database, and refuses an unused copy that was made before
/// the SQLite store was last started. `forebay shard resize` refuses them too, and does not count as a use of the
/// target.
#[apply(server_engines)]
#[tokio::test]
async fn host_does_not_leave_its_sqlite_store_behind() {
    let url = create_database_url();
    let mut fixture = source().await;
    let on_server = |fixture: &Fixture| {
        let options = StoreOptions { database_url: Some(url.parse().unwrap()), ..fixture.options.clone() };
        Store::open(options, Env::system())
    };
    let resize = async |data: &Path| resize_shards(data, Some(&url.parse().unwrap()), 2, &mut |_| {}).await;
    assert_fails(resize(&fixture.options.data).await, "the database is empty");
    assert_fails(on_server(&fixture).await, "the database is empty");
    move_to(&fixture, &url).await.unwrap();
    // A resize is no use of the copy, which can still become outdated and be replaced.
    resize(&fixture.options.data).await.unwrap();
    go_back(&mut fixture).await;
    fixture.store.close().await;
    assert_fails(on_server(&fixture).await, "has been used since it was copied");
    move_to(&fixture, &url).await.unwrap();
    on_server(&fixture).await.unwrap().close().await;

    let data = &fixture.options.data;
    let restored = restore(&data.join("forebay.sqlite"), data, &[], AfterRestore::Hold, &fixture.env, |_| {}).await;
    assert_fails(restored, "has moved");
    let mut unrelated = source().await;
    on_server(&unrelated).await.unwrap().close().await;
    unrelated.reopen().await;
}

/// Before any host can use the target, the source is closed to hosts and to moves to other databases, until the
/// operator deletes its file `moved`.
#[apply(server_engines)]
#[tokio::test]
async fn move_keeps_hosts_and_other_moves_from_its_source() {
    let (url, fixture) = (create_database_url(), source().await);
    move_to(&fixture, &url).await.unwrap();
    assert_fails(Store::open(fixture.options.clone(), Env::system()).await, "has moved");
    assert_fails(move_to(&fixture, &create_database_url()).await, "has moved");
    move_to(&fixture, &url).await.unwrap();
    assert_fails(Store::open(fixture.options.clone(), Env::system()).await, "has moved");
}

#[apply(server_engines)]
#[tokio::test]
async fn older_copy_of_the_source_does_not_overwrite_a_finished_move() {
    let (url, mut fixture, older) = (create_database_url(), source().await, TempDir::new().unwrap());
    for entry in std::fs::read_dir(&fixture.options.data).unwrap().map(Result::unwrap) {
        std::fs::copy(entry.path(), older.path().join(entry.file_name())).unwrap();
    }
    fixture.advance(LEASE);
    fixture.reopen().await;
    fixture.store.close().await;
    move_to(&fixture, &url).await.unwrap();
    assert_fails(move_with(older.path(), &url, &|_, _, _| {}).await, "a later state");
}
