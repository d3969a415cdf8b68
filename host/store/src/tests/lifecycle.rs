//! Opening, closing, migrating and recovering a SQLite store.

use std::path::PathBuf;

use forebay_sql::schema::{self, DataDir};

use super::*;

fn database_path(directory: &TempDir) -> PathBuf {
    directory.path().join("data").join("forebay.sqlite")
}

async fn open(directory: &TempDir) -> Result<Store, StoreError> {
    Store::open(options(directory), env(&Arc::new(ManualClock::at(START)))).await
}

async fn open_error(directory: &TempDir) -> String {
    match open(directory).await {
        Err(StoreError::InvalidState(message)) => message,
        Err(other) => panic!("{other:?}"),
        Ok(_) => panic!("opening should fail"),
    }
}

#[tokio::test]
async fn sqlite_opens_with_wal_and_full_sync() {
    let directory = TempDir::new().unwrap();
    let data = DataDir::lock(&directory.path().join("data")).unwrap();
    let mut connection = schema::open(&data).await.unwrap();
    let synchronous: i64 = connection.connection().query_one(Query::unchecked("PRAGMA synchronous")).await.unwrap();
    let journal: String = connection.connection().query_one(Query::unchecked("PRAGMA journal_mode")).await.unwrap();
    assert_eq!((synchronous, journal.as_str()), (2, "wal"));
}

// See `interleavings` for the MariaDB equivalent.
#[tokio::test]
async fn sqlite_transactions_are_serializable() {
    let directory = TempDir::new().unwrap();
    let data = DataDir::lock(&directory.path().join("data")).unwrap();
    let mut connection = schema::open(&data).await.unwrap();
    let uncommitted: i64 =
        connection.connection().query_one(Query::unchecked("PRAGMA read_uncommitted")).await.unwrap();
    assert_eq!(uncommitted, 0, "SQLite's transactions are serializable unless this is set");
}

#[tokio::test]
async fn acknowledged_writes_survive_crash() {
    let fixture = Fixture::new().await;
    let (_, first) = fixture.deliver("d-1", Some("repo")).await;
    let (_, second) = fixture.deliver("d-2", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let message = fixture.message("sink", START);
    fixture.finish(&item, done(vec![message.clone()])).await;

    // Simulate a crash by copying the files while the store is open.
    let crashed_dir = TempDir::new().unwrap();
    let copied = std::process::Command::new("cp")
        .arg("-r")
        .arg(fixture.directory.path().join("data"))
        .arg(crashed_dir.path())
        .status()
        .unwrap();
    assert!(copied.success());
    let store = open(&crashed_dir).await.unwrap();
    assert_eq!(store.queries().work_item(first).await.unwrap().unwrap().state, WorkState::Done);
    assert_eq!(store.queries().work_item(second).await.unwrap().unwrap().state, WorkState::Ready);
    assert_eq!(store.messages().payloads(&[message.id]).await.unwrap()[0].body, message.body);
    store.assert_counters_match().await;
    let resent = store.work().enqueue(fixture.webhook(vec![fixture.event("d-1", Some("repo"), "d-1")])).await.unwrap();
    assert!(matches!(resent, EnqueueOutcome::Duplicate { .. }));
}

#[tokio::test]
async fn closed_store_rejects_calls_and_reopens() {
    let fixture = Fixture::new().await;
    fixture.deliver("d-1", None).await;
    let late = fixture.webhook(vec![fixture.event("d-2", None, "body")]);
    let store = fixture.store.clone();
    store.close().await;
    store.close().await;
    assert!(matches!(store.work().enqueue(late).await, Err(StoreError::Unavailable(_))));
    assert!(store.queries().stats().await.is_err());
    assert!(store.probe().await.is_err());
    assert_eq!(
        std::fs::metadata(database_path(&fixture.directory).with_extension("sqlite-wal")).map_or(0, |log| log.len()),
        0
    );
    let fixture = fixture.into_reopened().await;
    fixture.store.probe().await.unwrap();
    assert_eq!(fixture.claim(10).await.len(), 1);
    assert_eq!(fixture.install(1).await, InstallOutcome { number: GenerationNumber(1), is_new: false });
}

#[tokio::test]
async fn close_flushes_queued_writes() {
    let fixture = Fixture::new().await;
    let webhooks: Vec<_> =
        (0..100).map(|n| fixture.webhook(vec![fixture.event(&format!("d-{n}"), None, "body")])).collect();
    let calls =
        futures_util::future::join_all(webhooks.into_iter().map(|webhook| fixture.store.work().enqueue(webhook)));
    let (results, ()) = futures_util::future::join(calls, fixture.store.close()).await;
    assert!(results.iter().all(|result| matches!(result, Ok(EnqueueOutcome::Stored { .. }))));
    let fixture = fixture.into_reopened().await;
    assert_eq!(fixture.store.count_rows().await.unwrap().work_items[&WorkState::Ready], 100);
}

#[tokio::test]
async fn data_dir_is_locked_exclusively() {
    let directory = TempDir::new().unwrap();
    let store = open(&directory).await.unwrap();
    assert!(open_error(&directory).await.contains("another process"));
    assert!(matches!(
        migrate(&directory.path().join("data"), None).await.map_err(StoreError::from),
        Err(StoreError::InvalidState(_))
    ));
    store.close().await;
    open(&directory).await.unwrap();
}

#[tokio::test]
async fn non_database_file_is_rejected_unmodified() {
    let directory = TempDir::new().unwrap();
    std::fs::create_dir_all(directory.path().join("data")).unwrap();
    let garbage = b"not a database at all, but long enough to look at ".repeat(100);
    std::fs::write(database_path(&directory), &garbage).unwrap();
    assert!(open_error(&directory).await.contains("corrupt or not a Forebay database"));
    assert_eq!(std::fs::read(database_path(&directory)).unwrap(), garbage);
}

#[tokio::test]
async fn corrupt_database_is_rejected() {
    let fixture = Fixture::new().await;
    for n in 0..200 {
        fixture.deliver(&format!("d-{n}-{}", "x".repeat(100)), Some("repo")).await;
    }
    fixture.store.close().await;
    let path = database_path(&fixture.directory);
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2 / 4_096 * 4_096;
    bytes[middle..middle + 8_192].fill(0x5a);
    std::fs::write(&path, bytes).unwrap();
    assert!(open_error(&fixture.directory).await.contains("restore it from a backup"));
}

#[tokio::test]
async fn foreign_database_is_rejected() {
    let fixture = Fixture::new().await;
    fixture.store.close().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("PRAGMA application_id = 7").await;
    raw.close().await;
    assert!(open_error(&fixture.directory).await.contains("another program"));
}

#[tokio::test]
async fn newer_schema_is_rejected() {
    let fixture = Fixture::new().await;
    fixture.store.close().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("INSERT INTO schema_migration VALUES (99, 99, 0, 1, '')").await;
    raw.close().await;
    let message = open_error(&fixture.directory).await;
    assert!(message.contains("version 99") && message.contains("supports versions up to "), "{message}");
}

#[tokio::test]
async fn shard_count_mismatch_is_rejected() {
    let directory = TempDir::new().unwrap();
    open(&directory).await.unwrap().close().await;
    let resharded = StoreOptions { shards: Some(3), ..options(&directory) };
    let result = Store::open(resharded, env(&Arc::new(ManualClock::at(START)))).await;
    assert!(matches!(result, Err(StoreError::InvalidState(message)) if message.contains("2 shards")));
}

#[tokio::test]
async fn migrate_reports_applied_versions() {
    let directory = TempDir::new().unwrap();
    let data = directory.path().join("data");
    // Simulate an interrupted creation: a database file without tables.
    std::fs::create_dir_all(&data).unwrap();
    let mut empty = RawConnection::create(&database_path(&directory)).await;
    empty.execute("PRAGMA journal_mode = WAL").await;
    empty.close().await;
    let first = migrate(&data, None).await.unwrap();
    assert_eq!((first.from, first.applied.last().map(|(version, _)| *version)), (None, Some(first.to)));
    let second = migrate(&data, None).await.unwrap();
    assert_eq!((second.from, second.to, second.applied.len()), (Some(first.to), first.to, 0));
}

#[tokio::test]
async fn migrate_does_not_create_missing_store() {
    let directory = TempDir::new().unwrap();
    let data = directory.path().join("mistyped");
    let migrate_error = async || match migrate(&data, None).await.map_err(StoreError::from) {
        Err(StoreError::InvalidState(message)) => message,
        other => panic!("{other:?}"),
    };
    assert!(migrate_error().await.starts_with(&format!("no store found in {}", data.display())));
    assert!(!data.exists());
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("forebay.sqlite"), "").unwrap();
    assert!(migrate_error().await.starts_with("no store found in "));
}

#[tokio::test]
async fn unwritable_database_is_not_reported_as_corrupt() {
    let directory = TempDir::new().unwrap();
    open(&directory).await.unwrap().close().await;
    // Put a directory in place of the WAL file. Unlike permission bits, this also stops root.
    let log = directory.path().join("data/forebay.sqlite-wal");
    std::fs::create_dir(&log).unwrap();
    let inspect_error = inspect(&options(&directory), &Env::system()).await.findings.remove(0).to_string();
    for message in [open_error(&directory).await, inspect_error] {
        assert!(message.starts_with(&format!("cannot access {}", log.display())), "{message}");
        assert!(message.contains("chown") && !message.contains("restore") && !message.contains("move"), "{message}");
    }
    std::fs::remove_dir(&log).unwrap();
    open(&directory).await.unwrap();
}

#[tokio::test]
async fn new_data_dir_is_private() {
    let directory = TempDir::new().unwrap();
    let data = directory.path().join("data");
    open(&directory).await.unwrap();
    let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&data).unwrap().permissions());
    assert_eq!(mode & 0o777, 0o700, "only the owner should have access");
}

#[tokio::test]
async fn inspection_reports_missing_and_in_use_stores() {
    let directory = TempDir::new().unwrap();
    let data = directory.path().join("data");
    let options = options(&directory);
    assert!(inspection(&options).await.starts_with("ok database: does not exist yet"));
    assert!(!data.exists());
    let store = open(&directory).await.unwrap();
    assert!(inspection(&options).await.starts_with("warning database lock"));
    store.close().await;
    let report = inspection(&options).await;
    assert!(report.lines().all(|line| line.starts_with("ok")) && report.contains("ok shards: 2"), "{report}");
    let report = inspection(&StoreOptions { shards: Some(4), ..options }).await;
    assert!(report.contains("critical shards: the store has 2 shards, but store.shards is 4"), "{report}");
    let repaired = repair(&data, None, &Env::system(), &no_rules).await.unwrap();
    assert_eq!((repaired.coverage, repaired.corrected_counters), (CoverageRepair::default(), vec![]));
}

#[tokio::test]
async fn inspection_leaves_foreign_database_unmodified() {
    let directory = TempDir::new().unwrap();
    std::fs::create_dir_all(directory.path().join("data")).unwrap();
    let mut other = RawConnection::create(&database_path(&directory)).await;
    other.execute("CREATE TABLE theirs (id INTEGER)").await;
    other.close().await;
    let before = std::fs::read(database_path(&directory)).unwrap();
    let report = inspection(&options(&directory)).await;
    assert!(report.starts_with("critical database") && report.contains("another program"), "{report}");
    assert_eq!(std::fs::read(database_path(&directory)).unwrap(), before);
}

#[tokio::test]
async fn locked_database_is_unavailable_until_unlocked() {
    let fixture = Fixture::new().await;
    fixture.deliver("d-1", None).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("BEGIN IMMEDIATE").await;
    let result = fixture.store.work().enqueue(fixture.webhook(vec![fixture.event("d-2", None, "body")])).await;
    assert!(matches!(result, Err(StoreError::Unavailable(_))), "{result:?}");
    raw.execute("ROLLBACK").await;
    fixture.deliver("d-2", None).await;
    assert_eq!(fixture.claim(10).await.len(), 2);
}

#[tokio::test]
async fn moved_database_is_unavailable_until_restored() {
    let fixture = Fixture::new().await;
    fixture.deliver("d-1", None).await;
    let path = database_path(&fixture.directory);
    let moved_path = path.with_extension("away");
    std::fs::rename(&path, &moved_path).unwrap();
    let result = fixture.store.work().enqueue(fixture.webhook(vec![fixture.event("d-2", None, "body")])).await;
    assert!(matches!(result, Err(StoreError::Unavailable(_))), "{result:?}");
    assert!(!path.exists(), "the store must not create an empty database");
    std::fs::rename(&moved_path, &path).unwrap();
    fixture.advance(Duration::from_secs(1));
    fixture.deliver("d-2", None).await;
    assert_eq!(fixture.claim(10).await.len(), 2);
}

#[tokio::test]
async fn generation_serves_while_active_or_referenced() {
    let fixture = Fixture::new().await;
    fixture.deliver("d-1", None).await;
    let serving = async || {
        let generations = fixture.store.packs().serving_generations().await.unwrap();
        generations.iter().map(|generation| (generation.number.0, generation.active)).collect::<Vec<_>>()
    };
    assert_eq!(fixture.install(2).await, InstallOutcome { number: GenerationNumber(2), is_new: true });
    assert_eq!(serving().await, [(1, false), (2, true)]);
    let item = fixture.claim(1).await.pop().unwrap();
    fixture.finish(&item, done(vec![])).await;
    assert_eq!(serving().await, [(2, true)]);
    // A rollback is an activation.
    assert_eq!(fixture.install(1).await, InstallOutcome { number: GenerationNumber(1), is_new: false });
    assert_eq!(serving().await, [(1, true)]);
    let stored = fixture.store.packs().generation(&pack(), GenerationNumber(1)).await.unwrap().unwrap();
    assert_eq!((stored.digest, stored.manifest.as_str()), ([1; 32], "[pack]"));
    assert_eq!(fixture.store.packs().component(&stored).await.unwrap(), &b"\0asm"[..]);
}
