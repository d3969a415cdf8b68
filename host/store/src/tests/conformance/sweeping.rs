//! Tests that the sweep repairs stuck ordering lanes and leaves healthy ones unchanged.
//!
//! An ordering lane is stuck if its head is gone, or if an item's count of blockers is wrong.

use super::*;

/// Sweeps all lanes once and returns the number repaired.
async fn sweep_all(fixture: &Fixture) -> u64 {
    let (mut cursor, mut repaired) = (SweepCursor::default(), 0);
    loop {
        let sweep = fixture.store.work().sweep_lanes(cursor).await.unwrap();
        repaired += sweep.repaired;
        cursor = sweep.next;
        if cursor == SweepCursor::default() {
            return repaired;
        }
    }
}

async fn corrupt(fixture: &Fixture, statements: &[&str]) {
    let mut raw = RawConnection::open(fixture).await;
    for statement in statements {
        raw.execute(statement).await;
    }
    raw.close().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn sweep_leaves_healthy_lanes_unchanged() {
    let fixture = start().await;
    for n in 0..80 {
        fixture.deliver(&format!("a-{n}"), Some(&format!("repo-{n}"))).await;
        fixture.deliver_strict(&format!("strict-{}", n % 7), &format!("b-{n}"), Some(&format!("repo-{n}"))).await;
    }
    let items = fixture.claim(20).await;
    let run_after = fixture.now() + Duration::from_secs(5);
    for (n, item) in items.iter().enumerate() {
        let disposition = match n % 5 {
            0 => Disposition::Dead { failure: failure(), leaves_lane: false, changes: None },
            1 => Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None },
            2 => Disposition::Retry { failure: failure(), run_after, leaves_lane: true, changes: None },
            3 => done(vec![]),
            _ => continue,
        };
        fixture.finish(item, disposition).await;
    }
    let before = fixture.store.queries().stats().await.unwrap();
    assert_eq!(sweep_all(&fixture).await, 0);
    assert_eq!(fixture.store.queries().stats().await.unwrap(), before);
}

#[apply(all_engines)]
#[tokio::test]
async fn sweep_restores_missing_head() {
    for corruption in [
        "UPDATE lane SET head = NULL",
        "UPDATE lane SET head = 4711",
        // The head finished without promoting a successor.
        "UPDATE work_item SET state = 4 WHERE state = 1",
        // The head left without promoting a successor.
        "UPDATE work_item SET source_lane_id = NULL, route_lane_id = NULL WHERE state = 1",
        // An item is the head of all its lanes but still counts a blocker.
        "UPDATE lane SET head = (SELECT min(ordinal) FROM work_item WHERE state = 0)",
    ] {
        let fixture = start().await;
        fixture.deliver_strict("strict", "d-1", Some("repo")).await;
        let second = fixture.deliver_strict("strict", "d-2", Some("repo")).await;
        let third = fixture.deliver_strict("strict", "d-3", Some("repo")).await;
        corrupt(&fixture, &[corruption, "UPDATE work_item SET state = 4 WHERE state = 1"]).await;
        assert!(fixture.claim(10).await.is_empty(), "{corruption}");
        assert!((1..=2).contains(&sweep_all(&fixture).await), "{corruption}");
        assert_eq!(sweep_all(&fixture).await, 0, "{corruption}");
        assert_eq!(fixture.drain().await, [second, third], "{corruption}");
    }
}

/// An item that heads one lane and waits in another must become ready once the other is free.
#[apply(all_engines)]
#[tokio::test]
async fn sweep_recounts_blockers() {
    let fixture = start().await;
    let (_, source_item) = fixture.deliver("d-1", Some("repo")).await;
    let both = fixture.deliver_strict("strict", "d-2", Some("repo")).await;
    corrupt(&fixture, &["UPDATE work_item SET blockers = 2 WHERE state = 0"]).await;
    assert_eq!(sweep_all(&fixture).await, 1);
    assert_eq!(fixture.drain().await, [source_item, both]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn sweep_is_bounded_and_wraps_around() {
    let fixture = start().await;
    let event = |n: usize, key: &str| fixture.event(&format!("{key}-{n}"), Some(&format!("repo-{n}")), "{}");
    fixture.enqueue((0..100).flat_map(|n| [event(n, "a"), event(n, "b")]).collect()).await;
    let mut cursor = SweepCursor::default();
    let mut lanes = Vec::new();
    for _ in 0..4 {
        let sweep = fixture.store.work().sweep_lanes(cursor).await.unwrap();
        lanes.push(sweep.lanes);
        cursor = sweep.next;
    }
    assert_eq!(lanes, [32, 32, 32, 4]);
    assert_eq!(cursor, SweepCursor::default());
}

/// A blocked row with zero blockers makes its predecessor's finish fail until a sweep repairs it.
#[apply(all_engines)]
#[tokio::test]
async fn corrupt_blocker_count_affects_only_its_lane() {
    let fixture = start().await;
    fixture.deliver("d-1", Some("repo")).await;
    let (_, next) = fixture.deliver("d-2", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    corrupt(&fixture, &["UPDATE work_item SET blockers = 0 WHERE state = 0"]).await;
    for _ in 0..2 {
        let rejected = fixture.store.leases().finish(fixture.finish_request(&item, done(vec![]))).await;
        assert!(matches!(rejected, Err(StoreError::InvalidState(_))), "{rejected:?}");
    }
    fixture.deliver("d-3", None).await;
    assert_eq!(fixture.claim(10).await.len(), 1, "unrelated work is still claimable");
    assert_eq!(sweep_all(&fixture).await, 1);
    assert_eq!(fixture.state(next).await, WorkState::Blocked, "still behind the head");
    assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::Applied);
    assert_eq!(fixture.state(next).await, WorkState::Ready);
    assert_eq!(sweep_all(&fixture).await, 0);
    fixture.assert_counters_match().await;
}
