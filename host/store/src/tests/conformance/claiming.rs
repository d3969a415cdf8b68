//! Claim eligibility, ordering and leases.

use forebay_sql::sequences::Sequences;

use super::*;
use crate::commit::transaction::{Transaction, TxClock, TxContext};
use crate::queue::candidate::{BOUNDS, BY_ID, EXPIRED, READY, READY_OF_TENANT, TENANTS_AFTER};
use crate::queue::claiming;

#[apply(all_engines)]
#[tokio::test]
async fn concurrent_claims_do_not_overlap() {
    let fixture = Arc::new(start().await);
    let events = (0..300).map(|n| fixture.event(&format!("d-{n}"), None, "body")).collect();
    fixture.store.work().enqueue(fixture.webhook(events)).await.unwrap();
    let calls: Vec<_> = (0..40)
        .map(|_| {
            let fixture = Arc::clone(&fixture);
            forebay_platform::env::spawn("test", async move { fixture.claim(10).await })
        })
        .collect();
    let mut claimed = Vec::new();
    for call in calls {
        claimed.extend(call.await.unwrap());
    }
    assert_eq!(claimed.len(), 300);
    let mut distinct = ids(&claimed);
    distinct.sort_unstable();
    distinct.dedup();
    assert_eq!(distinct.len(), 300);
    assert!(claimed.iter().all(|item| (item.attempt, item.epoch, item.reclaimed) == (1, 1, false)));
}

#[apply(all_engines)]
#[tokio::test]
async fn claim_filters_by_pack_and_generation() {
    let fixture = start().await;
    let (_, old) = fixture.deliver("d-1", None).await;
    let second = fixture.install(2).await.number;
    let mut webhook = fixture.webhook(vec![fixture.event("d-2", None, "body")]);
    webhook.generation = second;
    let new = webhook.events[0].work_item_id;
    fixture.store.work().enqueue(webhook).await.unwrap();

    let mut other_pack = fixture.claim_request(10);
    other_pack.pack = "gitlab".parse().unwrap();
    assert!(fixture.store.leases().claim(other_pack).await.unwrap().is_empty());
    let mut no_generations = fixture.claim_request(10);
    no_generations.generations.clear();
    assert!(fixture.store.leases().claim(no_generations).await.unwrap().is_empty());
    let mut newer = fixture.claim_request(10);
    newer.generations = vec![second];
    assert_eq!(ids(&fixture.store.leases().claim(newer).await.unwrap()), [new]);
    assert_eq!(ids(&fixture.claim(10).await), [old]);
}

#[apply(all_engines)]
#[tokio::test]
async fn claim_filters_by_work_type() {
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    let mut other = fixture.claim_request(10);
    other.work_types = vec![WorkType::WorkflowActionApply];
    assert!(fixture.store.leases().claim(other).await.unwrap().is_empty());
    assert_eq!(fixture.claim(10).await.len(), 1);
}

#[apply(all_engines)]
#[tokio::test]
async fn claim_by_id_applies_normal_eligibility_rules() {
    let fixture = start().await;
    fixture.deliver("d-0", None).await;
    let (_, head) = fixture.deliver("d-1", Some("repo")).await;
    let (_, blocked) = fixture.deliver("d-2", Some("repo")).await;
    let only = |id| ClaimRequest { only: Some(id), ..fixture.claim_request(1) };
    let claim = async |request: ClaimRequest| fixture.store.leases().claim(request).await.unwrap();
    assert!(claim(only(blocked)).await.is_empty(), "not the lane head");
    let mut mismatches =
        vec![ClaimRequest { stale_only: true, ..only(head) }, ClaimRequest { generations: vec![], ..only(head) }];
    mismatches.push(ClaimRequest { work_types: vec![WorkType::WorkflowActionApply], ..only(head) });
    mismatches.push(ClaimRequest { classes: QueueClasses::from_slice(&[QueueClass::Bulk]), ..only(head) });
    mismatches.push(ClaimRequest { pack: "gitlab".parse().unwrap(), ..only(head) });
    for request in mismatches {
        assert!(claim(request.clone()).await.is_empty(), "{request:?}");
    }
    let item = claim(only(head)).await.pop().unwrap();
    assert_eq!((item.id, item.attempt), (head, 1));
    assert!(claim(only(head)).await.is_empty(), "already leased");
    let run_after = fixture.now() + Duration::from_secs(5);
    fixture
        .finish(&item, Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None })
        .await;
    assert!(claim(only(head)).await.is_empty(), "not due yet");
    fixture.advance(Duration::from_secs(5));
    assert_eq!(ids(&claim(only(head)).await), [head]);
    fixture.advance(LEASE * 2);
    let reclaimed = claim(ClaimRequest { stale_only: true, ..only(head) }).await.pop().unwrap();
    assert!(reclaimed.reclaimed);
    assert_eq!(fixture.finish(&reclaimed, done(vec![])).await, FinishOutcome::Applied);
    assert!(claim(only(head)).await.is_empty(), "already finished");
    assert!(claim(only(WorkItemId::from_bytes([9; 16]))).await.is_empty(), "unknown ID");
    assert_eq!(ids(&claim(only(blocked)).await), [blocked]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn heads_are_claimed_in_arrival_order() {
    let fixture = start().await;
    let mut heads = Vec::new();
    for n in 0..6 {
        let (_, id) = fixture.deliver(&format!("d-{n}"), Some(&format!("repo-{}", n % 3))).await;
        heads.extend((n < 3).then_some(id));
        fixture.advance(Duration::from_millis(1));
    }
    assert_eq!(ids(&fixture.claim(2).await), heads[..2]);
    assert_eq!(ids(&fixture.claim(10).await), heads[2..]);
}

#[apply(all_engines)]
#[tokio::test]
async fn busy_lane_does_not_starve_new_lane() {
    let fixture = start().await;
    for n in 0..10 {
        fixture.deliver(&format!("busy-{n}"), Some("busy")).await;
        fixture.advance(Duration::from_millis(1));
    }
    let (_, new) = fixture.deliver("new", Some("new")).await;
    fixture.advance(Duration::from_millis(1));
    for n in 10..20 {
        fixture.deliver(&format!("busy-{n}"), Some("busy")).await;
    }
    // With a single executor, the new lane is served right after the ten items that arrived earlier.
    for round in 0..11 {
        let item = fixture.claim(1).await.pop().unwrap();
        assert_eq!(item.id == new, round == 10, "{round}");
        fixture.finish(&item, done(vec![])).await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn lane_order_survives_clock_rollback() {
    let fixture = start().await;
    let (_, first) = fixture.deliver("d-1", Some("repo")).await;
    fixture.clock.jump_to(Timestamp::from_millis(START.as_millis() - 3_600_000));
    let (_, second) = fixture.deliver("d-2", Some("repo")).await;
    // A restart loses the last position assigned in memory, so it must come from the lane row.
    let fixture = fixture.into_reopened().await;
    let (_, third) = fixture.deliver("d-3", Some("repo")).await;
    for expected in [first, second, third] {
        let item = fixture.claim(10).await.pop().unwrap();
        assert_eq!(item.id, expected);
        fixture.finish(&item, done(vec![])).await;
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn delayed_item_keeps_its_position_once_due() {
    let fixture = start().await;
    let (_, delayed) = fixture.deliver("d-1", None).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let run_after = fixture.now() + Duration::from_secs(5);
    fixture
        .finish(&item, Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None })
        .await;
    fixture.advance(Duration::from_millis(4_999));
    assert!(fixture.claim(10).await.is_empty(), "not due yet");
    let (_, later) = fixture.deliver("d-2", None).await;
    assert_eq!(fixture.queue_state(1).await.next_expiry(), Some(run_after));
    fixture.advance(Duration::from_millis(1));
    assert_eq!(ids(&fixture.claim(10).await), [delayed, later]);
}

/// The claim's compare-and-swap also reclaims a row whose lease has expired. The former owner's later complete, fail,
/// renew or release has no effect, because every transition checks the lease token and ownership epoch.
#[apply(all_engines)]
#[tokio::test]
async fn reclaim_fences_previous_owner() {
    let fixture = start().await;
    let (_, id) = fixture.deliver("d-1", Some("repo")).await;
    fixture.deliver("d-2", Some("repo")).await;
    let loser = fixture.claim(1).await.pop().unwrap();
    assert_eq!(fixture.queue_state(1).await.next_expiry(), Some(loser.lease_until));
    fixture.advance(LEASE);
    assert!(fixture.claim(1).await.is_empty(), "the lease deadline is inclusive");
    fixture.advance(Duration::from_millis(1));
    let winner = fixture.claim(1).await.pop().unwrap();
    assert_eq!((winner.id, winner.reclaimed, winner.attempt, winner.epoch), (id, true, 2, 2));

    let renewal = Renewal { rows: vec![(id, loser.lease, loser.epoch)], lease_duration: LEASE, now: fixture.now() };
    assert!(fixture.store.leases().renew(renewal).await.unwrap().is_empty());
    let run_after = fixture.now();
    for disposition in [
        done(vec![fixture.message("sink", START)]),
        Disposition::Retry { failure: failure(), run_after, leaves_lane: true, changes: None },
        Disposition::Dead { failure: failure(), leaves_lane: true, changes: None },
        Disposition::Release,
    ] {
        assert_eq!(fixture.finish(&loser, disposition).await, FinishOutcome::NotRecorded);
    }
    let row = fixture.store.queries().work_item(id).await.unwrap().unwrap();
    assert_eq!((row.state, row.attempt, row.lease_until), (WorkState::Processing, 2, Some(winner.lease_until)));
    assert_eq!(fixture.finish(&winner, done(vec![])).await, FinishOutcome::Applied);
}

#[apply(all_engines)]
#[tokio::test]
async fn overdue_row_does_not_mask_the_deadlines_of_other_generations() {
    let fixture = start().await;
    fixture.deliver("d-1", None).await;
    let abandoned = fixture.claim(1).await.pop().unwrap();
    fixture.advance(LEASE * 2);
    let mut webhook = fixture.webhook(vec![fixture.event("d-2", None, "body")]);
    webhook.generation = fixture.install(2).await.number;
    let mut newer = fixture.claim_request(1);
    newer.generations = vec![webhook.generation];
    fixture.store.work().enqueue(webhook).await.unwrap();
    let leased = fixture.store.leases().claim(newer).await.unwrap().pop().unwrap();

    assert_eq!(fixture.queue_state(1).await.lease_ends_at, Some(abandoned.lease_until));
    assert_eq!(fixture.queue_state(2).await.lease_ends_at, Some(leased.lease_until));
}

#[apply(all_engines)]
#[tokio::test]
async fn stale_only_skips_fresh_rows() {
    let fixture = start().await;
    let (_, stale) = fixture.deliver("d-1", None).await;
    fixture.claim(1).await;
    let (_, fresh) = fixture.deliver("d-2", None).await;
    fixture.advance(LEASE * 2);
    let mut request = fixture.claim_request(10);
    request.stale_only = true;
    assert_eq!(ids(&fixture.store.leases().claim(request).await.unwrap()), [stale]);
    assert_eq!(ids(&fixture.claim(10).await), [fresh]);
}

#[apply(all_engines)]
#[tokio::test]
async fn claimable_work_notifies_subscribers() {
    let fixture = start().await;
    let mut work = fixture.store.surveys().subscribe(&pack());
    work.mark_unchanged();
    fixture.deliver("d-1", Some("repo")).await;
    assert!(work.has_changed().unwrap());
    work.mark_unchanged();
    fixture.deliver("d-2", Some("repo")).await;
    assert!(!work.has_changed().unwrap(), "a blocked item must not notify");
    let item = fixture.claim(1).await.pop().unwrap();
    fixture.finish(&item, done(vec![])).await;
    assert!(work.has_changed().unwrap());
}

/// Selection and the swap read only the WorkItem's columns, and no mutable field of the Event.
#[apply(all_engines)]
#[tokio::test]
async fn claim_statements_do_not_read_events() {
    let fixture = start().await;
    // An expired lease, a due retry and the backlogs of two tenants make a claim take every path.
    fixture.enqueue_for("acme", QueueClass::Default, 2).await;
    let claimed = fixture.claim(2).await;
    fixture
        .finish(
            &claimed[0],
            Disposition::Retry { failure: failure(), run_after: START, leaves_lane: false, changes: None },
        )
        .await;
    fixture.enqueue_for("acme", QueueClass::Default, 8).await;
    let backlog = fixture.enqueue_for("globex", QueueClass::Default, 8).await;
    let next = ClaimRequest { budget: Some(100), now: START + LEASE + LEASE, ..fixture.claim_request(4) };
    let by_id = ClaimRequest { only: Some(backlog[7]), ..fixture.claim_request(1) };

    let mut raw = RawConnection::open_read_committed(&fixture).await;
    let context = TxContext { shard_count: 1, stripe: 0, clock: TxClock::Host { jump_ms: 0 } };
    let mut tx = Transaction::new(raw.connection(), Sequences::default(), context, 0);
    tx.connection.sent = Some(Vec::new());
    tx.connection.begin();
    claiming::apply(&mut tx, vec![next, by_id]).await.unwrap();
    tx.connection.flush().await.unwrap();
    tx.connection.rollback().await.unwrap();

    let sent = tx.connection.sent.take().unwrap();
    for expected in [BOUNDS, READY, EXPIRED, TENANTS_AFTER, READY_OF_TENANT, BY_ID, claiming::ACQUIRE] {
        assert!(sent.iter().any(|text| text.starts_with(expected)), "the claims did not execute {expected}");
    }
    for text in sent {
        let mut words = text.split(|character: char| !character.is_alphanumeric() && character != '_');
        assert!(!words.any(|word| ["event", "event_body", "receipt"].contains(&word)), "a claim reads Events: {text}");
    }
}

/// Items are ordered by lane ordinal first, but two hosts can assign the same one in different lanes.
#[apply(all_engines)]
#[tokio::test]
async fn ties_are_ordered_by_due_time_then_creation_time_then_id() {
    let fixture = start().await;
    let queue = fixture.enqueue_for("acme", QueueClass::Default, 4).await;
    let mut raw = RawConnection::open(&fixture).await;
    let first = raw.count("SELECT min(sort_key) FROM work_item").await;
    for (sort_key, (run_after, created_at)) in (first..).zip([(2, 0), (1, 2), (1, 1), (1, 1)]) {
        let set = format!("sort_key = 1, lane_ordinal = 1, run_after = {run_after}, created_at = {created_at}");
        raw.execute(&format!("UPDATE work_item SET {set} WHERE sort_key = {sort_key}")).await;
    }
    let expected = [queue[2], queue[3], queue[1], queue[0]];
    let peeked = fixture.store.queries().peek(&fixture.peek_request()).await.unwrap().items;
    assert!(peeked.iter().map(|item| item.id).eq(expected));
    assert_eq!(fixture.drain().await, expected);
}

/// Other work types in the table are invisible, including to readiness checks.
#[apply(all_engines)]
#[tokio::test]
async fn promotion_and_peek_ignore_foreign_work_types() {
    let fixture = start().await;
    let (_, head) = fixture.deliver("d-1", Some("repo")).await;
    fixture.deliver("foreign", Some("repo")).await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("UPDATE work_item SET ordinal = ordinal + 8, work_type = 9 WHERE state = 0").await;
    let columns = "pack, work_type, generation, state, stripe, count";
    raw.execute(&format!("INSERT INTO work_item_counter ({columns}) VALUES ('github', 9, 1, 1, 0, 1)")).await;
    let (_, last) = fixture.deliver("d-2", Some("repo")).await;
    assert_eq!(fixture.store.queries().peek(&fixture.peek_request()).await.unwrap().items.len(), 1);
    assert_eq!(fixture.drain().await, [head, last]);
    assert_eq!(fixture.store.work().sweep_lanes(SweepCursor::default()).await.unwrap().repaired, 0);
    assert_eq!(raw.count("SELECT state FROM work_item WHERE work_type = 9").await, 0);
}

#[apply(all_engines)]
#[tokio::test]
async fn budget_counts_claims_of_the_same_transaction() {
    let fixture = start().await;
    let queue = fixture.enqueue_for("acme", QueueClass::Default, 20).await;
    let request = || ClaimRequest { budget: Some(7), ..fixture.claim_request(2) };
    let claims = futures_util::future::join_all((0..10).map(|_| fixture.store.leases().claim(request()))).await;
    assert_eq!(claims.into_iter().map(|claim| claim.unwrap().len()).sum::<usize>(), 7);
    assert_eq!(fixture.store.leases().claim(ClaimRequest { only: Some(queue[19]), ..request() }).await.unwrap(), []);
}

/// A WorkItem that crashes its host must not make the others fail with it.
#[apply(all_engines)]
#[tokio::test]
async fn runs_whose_leases_keep_expiring_are_claimed_one_at_a_time() {
    let fixture = start().await;
    for key in ["a", "b", "c"] {
        fixture.deliver(key, None).await;
    }
    for _ in 0..2 {
        assert_eq!(fixture.claim(8).await.len(), 3);
        fixture.advance(2 * LEASE);
    }
    for _ in 0..3 {
        let claimed = fixture.claim(8).await;
        assert_eq!(Vec::from_iter(claimed.iter().map(|item| item.crashes)), [2]);
        fixture.advance(LEASE / 4);
        assert_eq!(fixture.claim(8).await, []);
        fixture.finish(&claimed[0], done(Vec::new())).await;
        fixture.advance(LEASE / 4);
    }
    fixture.assert_counters_match().await;
}

/// An expiry does not count if the host that takes over the WorkItem has seen an outage of the database since the lease
/// was last renewed.
#[apply(all_engines)]
#[tokio::test]
async fn lease_that_expires_in_an_outage_counts_no_crash() {
    let fixture = start().await;
    fixture.deliver("a", None).await;
    let mut item = fixture.claim(1).await.remove(0);
    for (is_outage, crashes) in [(true, 0), (true, 0), (false, 1), (true, 1), (false, 2)] {
        fixture.advance(LEASE / 2);
        if is_outage {
            let rows = vec![(item.id, item.lease, item.epoch)];
            fixture.store.inject_fault(CommitFault::BeforeCommit);
            let renewal = Renewal { rows, lease_duration: LEASE, now: fixture.now() };
            fixture.store.leases().renew(renewal).await.unwrap_err();
        }
        fixture.advance(2 * LEASE);
        item = fixture.claim(1).await.remove(0);
        assert_eq!(item.crashes, crashes);
    }
}
