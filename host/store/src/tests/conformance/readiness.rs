//! Readiness checks on a live database: schema and coverage.

use super::*;

async fn scan(fixture: &Fixture, progress: CoverageScan) -> CoverageScan {
    fixture.store.health().scan_coverage(&progress).await.unwrap()
}

/// Enqueues Events, then deletes all ready WorkItems to simulate legacy data.
async fn add_uncovered_events(fixture: &Fixture, keys: std::ops::Range<u32>) {
    fixture.enqueue(keys.map(|n| fixture.event(&format!("d-{n}"), None, "body")).collect()).await;
    let mut raw = RawConnection::open(fixture).await;
    raw.execute("DELETE FROM work_item WHERE state = 1").await;
    raw.execute("UPDATE work_item_counter SET count = 0 WHERE state = 1").await;
    raw.close().await;
}

async fn repair(fixture: &Fixture) -> u64 {
    let mut raw = RawConnection::open(fixture).await;
    let repair = coverage::repair(&mut raw.connection(), &fixture.env, &no_rules).await.unwrap();
    raw.close().await;
    repair.repaired
}

#[apply(all_engines)]
#[tokio::test]
async fn broken_schema_is_a_gap_but_timeout_is_an_error() {
    let fixture = start_with(|options| options.read_timeout = Duration::from_secs(2)).await;
    assert_eq!(fixture.store.health().check_claims().await.unwrap(), None);
    for (break_sql, restore_sql) in [
        ("ALTER TABLE lane RENAME COLUMN head TO chief", "ALTER TABLE lane RENAME COLUMN chief TO head"),
        ("ALTER TABLE work_item_counter RENAME TO elsewhere", "ALTER TABLE elsewhere RENAME TO work_item_counter"),
        ("UPDATE schema_migration SET finished = 0", "UPDATE schema_migration SET finished = 1"),
    ] {
        let mut raw = RawConnection::open(&fixture).await;
        raw.execute(break_sql).await;
        let gap = fixture.store.health().check_claims().await.unwrap();
        assert_eq!(gap.as_ref().map(|gap| gap.name.as_str()), Some("schema"), "{break_sql}: {gap:?}");
        assert!(gap.unwrap().to_string().contains("forebay migrate"), "{break_sql}: the message should suggest a fix");
        raw.execute(restore_sql).await;
        raw.close().await;
        assert_eq!(fixture.store.health().check_claims().await.unwrap(), None, "{restore_sql}");
    }
    // An inconclusive check is an error, not a gap.
    let held = fixture.store.hold_read_pool().await;
    assert!(fixture.store.health().check_claims().await.is_err());
    assert!(fixture.store.health().scan_coverage(&CoverageScan::default()).await.is_err());
    drop(held);
    assert_eq!(fixture.store.health().check_claims().await.unwrap(), None);
}

/// Covers both new Events and Events that were already scanned.
#[apply(all_engines)]
#[tokio::test]
async fn coverage_scan_detects_gap_and_repair() {
    let fixture = start().await;
    let progress = scan(&fixture, CoverageScan::default()).await;
    assert!(progress.is_complete());
    assert_eq!(progress.gap(&pack()), None);
    fixture.deliver("covered", None).await;
    let progress = scan(&fixture, progress).await;
    assert_eq!((progress.is_complete(), progress.gap(&pack())), (true, None));

    add_uncovered_events(&fixture, 0..3).await;
    let progress = scan(&fixture, progress).await;
    let gap = progress.gap(&pack()).unwrap();
    assert_eq!(gap.name, "coverage");
    assert!(gap.detail.starts_with("events of pack `github` have no run (4, the first is evt_"), "{}", gap.detail);
    assert_eq!(progress.gap(&"gitlab".parse().unwrap()), None, "other packs are unaffected");
    assert_eq!(scan(&fixture, progress.clone()).await.gap(&pack()), progress.gap(&pack()));

    assert_eq!(repair(&fixture).await, 4);
    let progress = scan(&fixture, progress).await;
    assert_eq!((progress.is_complete(), progress.gap(&pack())), (true, None));

    // More uncovered Events than the scan tracks. It rescans for the rest once the tracked ones are repaired.
    add_uncovered_events(&fixture, 10..60).await;
    let mut progress = scan(&fixture, progress).await;
    assert!(progress.gap(&pack()).unwrap().detail.contains("(20 and more, "), "{progress:?}");
    assert!(repair(&fixture).await >= 50);
    for _ in 0..2 {
        progress = scan(&fixture, progress).await;
    }
    assert_eq!((progress.is_complete(), progress.gap(&pack())), (true, None));
}

/// After a restart, only the rolling rescan revisits the confirmed range.
#[apply(all_engines)]
#[tokio::test]
async fn coverage_scan_resumes_from_mark() {
    const MARK: &str = "SELECT value FROM mark WHERE name = 'coverage'";
    let fixture = start().await;
    for webhook in 0..11 {
        let events = (0..1_000).map(|n| fixture.event(&format!("d-{webhook}-{n}"), None, "x")).collect();
        fixture.store.work().enqueue(fixture.webhook(events)).await.unwrap();
    }
    let mut raw = RawConnection::open(&fixture).await;
    assert_eq!(raw.count(MARK).await, 0);
    let progress = scan(&fixture, CoverageScan::default()).await;
    assert!(progress.is_complete(), "{progress:?}");
    let mark = raw.count(MARK).await;
    assert!(mark > 10_000, "{mark}");
    // Uncover an Event below the mark. A new scan misses it at first, until the rolling rescan reaches it.
    raw
        .execute("DELETE FROM work_item WHERE ordinal = (SELECT ordinal FROM (SELECT max(ordinal) AS ordinal FROM work_item) AS last)")
        .await;
    raw.execute(&format!("UPDATE mark SET value = {} WHERE name = 'coverage'", mark + 10)).await;
    let mut progress = scan(&fixture, CoverageScan::default()).await;
    let mut scans = 1;
    while progress.gap(&pack()).is_none() {
        progress = scan(&fixture, progress).await;
        scans += 1;
        assert!(scans < 1_000, "the rescan never found the gap");
    }
    assert!(scans > 10, "the rescan should be incremental, but took {scans} steps");
    raw.close().await;
}

/// A slow database is scanned in smaller steps without losing progress.
#[apply(all_engines)]
#[tokio::test]
async fn coverage_scan_step_shrinks_to_minimum() {
    let fixture = start().await;
    let events = (0..1_200).map(|n| fixture.event(&format!("d-{n}"), None, "body")).collect();
    fixture.enqueue(events).await;
    let mut progress = CoverageScan::default();
    for _ in 0..20 {
        progress.reduce_window();
    }
    let mut scans = Vec::new();
    while !progress.is_complete() {
        progress = fixture.store.health().scan_coverage(&progress).await.unwrap();
        scans.push(progress.is_complete());
    }
    assert_eq!(scans, [false, false, true], "expected 500 events per step");
    assert_eq!(progress.gap(&pack()), None);
}
