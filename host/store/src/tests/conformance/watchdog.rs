//! Tests of the queries and corrections that the store provides to the watchdog.

use super::flows::next_step;
use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

async fn queue_ends(fixture: &Fixture) -> Vec<(WorkItemId, Option<Timestamp>)> {
    let progress = fixture.store.watchdog().queue_progress(&mut WaitingCursor::default()).await.unwrap();
    let mut ends = Vec::from_iter(progress.ends.iter().map(|end| (end.id, end.waits_until())));
    ends.dedup();
    ends
}

#[apply(all_engines)]
#[tokio::test]
async fn scans_page_through_unfinished_messages() {
    let fixture = start_with(|options| options.shards = Some(1)).await;
    let ids = fixture.emit((0..4).map(|_| fixture.message("sink", START)).collect()).await;
    fixture.store.messages().cancel(ids[1], START).await.unwrap();
    let scan = |after| MessageScan { shard: ShardId(0), after, rows_max: 2 };
    let (shards, pages) = fixture.store.watchdog().shard_progress(&[scan(None), scan(Some(3))]).await.unwrap();
    let found = |page: &[WatchedMessage]| Vec::from_iter(page.iter().map(|row| (row.entry.id, row.cursor)));
    assert_eq!((found(&pages[0]), found(&pages[1])), (vec![(ids[0], 1), (ids[2], 3)], vec![(ids[3], 4)]));
    assert_eq!(shards[0].outbox_first.is_some(), fixture.store.is_shared(), "the cancel is not sequenced yet");
    assert_eq!(shards[0].outbox_first, shards[0].outbox_last);
    assert_eq!(fixture.store.watchdog().watched_messages(vec![ids[3]]).await.unwrap(), pages[1]);
    let overview = fixture.store.watchdog().overview(START).await.unwrap();
    assert_eq!((overview.stored_at, overview.leased_until), (Some(START), None));
    assert_eq!(fixture.store.watchdog().version_for_reads().await.unwrap(), overview.version);
}

#[apply(all_engines)]
#[tokio::test]
async fn requeue_spares_a_message_that_has_changed() {
    let fixture = start().await;
    let ids = fixture.emit((0..2).map(|_| fixture.message("sink", START + HOUR)).collect()).await;
    let seen = fixture.store.messages().entries(&ids).await.unwrap();
    fixture.store.messages().reschedule(ids[1], START + HOUR).await.unwrap();
    assert_eq!(fixture.store.watchdog().requeue_messages(seen, START).await.unwrap(), 1);
    for (id, due_at) in ids.into_iter().zip([START, START + HOUR]) {
        let entry = fixture.store.messages().entries(&[id]).await.unwrap().remove(0);
        assert_eq!((entry.due_at, entry.eligible_at), (due_at, due_at));
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn run_is_found_although_its_counter_names_another_state() {
    let fixture = start().await;
    let (_, id) = fixture.deliver("a", None).await;
    let drift = query!("UPDATE work_item_counter SET state = {processing}");
    RawConnection::open(&fixture).await.connection().modify(drift).await.unwrap();
    assert_eq!(queue_ends(&fixture).await, [(id, None)]);
}

#[apply(all_engines)]
#[tokio::test]
async fn only_a_run_without_open_steps_is_resumed() {
    let fixture = start().await;
    fixture.enqueue_for("acme", QueueClass::Default, 40).await;
    let items = fixture.claim(40).await;
    for item in &items {
        fixture.finish(item, next_step(&fixture, item).await.0).await;
    }
    let (healthy, stuck, mut cursor) = (items[0].id, items[39].id, WaitingCursor::default());
    let mut raw = RawConnection::open(&fixture).await;
    let finish = query!("UPDATE step SET finished_at = 1, status = 200 WHERE work_item_id = :id", id = stuck);
    raw.connection().modify(finish).await.unwrap();
    for expected in [vec![], vec![stuck], vec![]] {
        assert_eq!(fixture.store.watchdog().queue_progress(&mut cursor).await.unwrap().stuck, expected);
    }
    for (id, is_resumed) in [(healthy, false), (stuck, true), (stuck, false)] {
        assert_eq!(fixture.store.watchdog().resume_run(id).await.unwrap(), is_resumed);
    }
    assert_eq!(Vec::from_iter(fixture.claim(40).await.iter().map(|item| (item.id, item.attempt))), [(stuck, 1)]);
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn waits_from_a_clock_that_was_ahead_are_shortened() {
    let fixture = start().await;
    let ids = fixture.enqueue_for("acme", QueueClass::Default, 3).await;
    let retry = |run_after| Disposition::Retry { failure: failure(), run_after, leaves_lane: false, changes: None };
    fixture.finish_next(retry(START + HOUR)).await;
    let (ahead, host) = (START + 2 * HOUR, fixture.host_id());
    fixture.finish_next(retry(ahead)).await;
    let lease_duration = ahead.since(START);
    fixture.store.leases().claim(ClaimRequest { lease_duration, ..fixture.claim_request(1) }).await.unwrap();
    fixture.store.shards().acquire(ShardId(0), host, LEASE, ahead).await.unwrap();
    fixture.store.leave(host, ahead).await.unwrap();
    fixture.store.shards().withdraw(ShardId(0), host, LEASE, String::new(), ahead).await.unwrap();
    assert_eq!(fixture.store.watchdog().overview(START).await.unwrap().leased_until, Some(ahead + LEASE));

    fixture.store.watchdog().shorten_shard_leases(LEASE, HOUR, START).await.unwrap();
    assert_eq!(fixture.store.watchdog().overview(START).await.unwrap().leased_until, Some(START + LEASE));
    assert!(fixture.store.shards().withdrawals().await.unwrap().is_empty());
    assert_eq!(fixture.store.watchdog().shorten_run_waits(HOUR, LEASE, START).await.unwrap(), 2);
    let expected = [(ids[1], Some(START)), (ids[0], Some(START + HOUR)), (ids[2], Some(START + LEASE))];
    assert_eq!(queue_ends(&fixture).await, expected);
}

#[apply(server_engines)]
#[tokio::test]
async fn retry_of_a_host_whose_clock_is_ahead_is_measured_on_the_database_clock() {
    let fixture = start_with(|options| options.lease_clock = LeaseClock::Database).await;
    let now = fixture.store.database_time().await.unwrap().now.shown;
    fixture.clock.jump_to(now + 2 * HOUR);
    let (_, id) = fixture.deliver("a", None).await;
    fixture
        .finish_next(Disposition::Retry {
            failure: failure(),
            run_after: fixture.now(),
            leaves_lane: false,
            changes: None,
        })
        .await;
    assert_eq!(ids(&fixture.claim(1).await), [id]);
}

#[apply(all_engines)]
#[tokio::test]
async fn only_a_host_that_cannot_have_peers_ends_the_leases_it_finds() {
    let fixture = start().await;
    fixture.deliver("a", None).await;
    let item = fixture.claim(1).await.remove(0);
    fixture.store.shards().acquire(ShardId(0), fixture.host_id(), LEASE, START).await.unwrap();
    fixture.store.watchdog().end_leases_of_previous_host(START).await.unwrap();
    let shard = fixture.store.shards().acquire(ShardId(0), fixture.host_id(), LEASE, START).await.unwrap();
    let is_alone = !fixture.store.is_shared();
    assert_eq!((shard.is_some(), fixture.claim(1).await.len() == 1), (is_alone, is_alone));
    assert_eq!(fixture.finish(&item, done(vec![])).await == FinishOutcome::NotRecorded, is_alone);
}

#[apply(all_engines)]
#[tokio::test]
async fn recorded_ticks_are_paged_by_schedule() {
    let fixture = start().await;
    let cursor = crate::CursorId::from(ScheduleId { tenant: tenant(), pack: pack(), name: "poll".parse().unwrap() });
    let tick = RecordedTick { at: START, cadence: "every 1 s".to_owned() };
    fixture.store.schedules().record_ticks(vec![(cursor.clone(), tick)]).await.unwrap();
    assert_eq!(
        fixture.store.watchdog().last_ticks(None).await.unwrap(),
        [LastTick { cursor: cursor.clone(), tick: START }]
    );
    assert_eq!(fixture.store.watchdog().last_ticks(Some(&cursor)).await.unwrap(), []);
}

#[apply(all_engines)]
#[tokio::test]
async fn page_of_ticks_can_end_within_a_tenant() {
    let fixture = start().await;
    let tick = |index: u32| {
        let schedule = ScheduleId { tenant: tenant(), pack: pack(), name: format!("s{}", index % 3).parse().unwrap() };
        let scope = format!("crm.{}", 100 + index / 3).parse().unwrap();
        (crate::CursorId { scope, schedule }, RecordedTick { at: START, cadence: "every 1 s".to_owned() })
    };
    fixture.store.schedules().record_ticks((0..257).map(tick).collect()).await.unwrap();
    let first = fixture.store.watchdog().last_ticks(None).await.unwrap();
    let last = &first.last().unwrap().cursor;
    let second = fixture.store.watchdog().last_ticks(Some(last)).await.unwrap();
    assert_eq!((first.len(), second), (256, vec![LastTick { cursor: tick(256).0, tick: START }]));
}

#[apply(all_engines)]
#[tokio::test]
async fn page_of_waiting_runs_can_end_between_equal_positions() {
    let fixture = start().await;
    fixture.enqueue_for("acme", QueueClass::Default, 33).await;
    let items = fixture.claim(33).await;
    for item in &items {
        fixture.finish(item, next_step(&fixture, item).await.0).await;
    }
    // Two hosts can assign the same position. Here, the last run of the first page shares it with the next one.
    let mut raw = RawConnection::open(&fixture).await;
    for (position, item) in (0_i64..).zip(&items) {
        let set = query!(
            "UPDATE work_item SET sort_key = :position WHERE id = :id",
            position = position.min(31),
            id = item.id
        );
        raw.connection().modify(set).await.unwrap();
    }
    raw.execute("UPDATE step SET finished_at = 1, status = 200").await;
    let (mut cursor, mut stuck) = (WaitingCursor::default(), Vec::new());
    for _ in 0..2 {
        stuck.extend(fixture.store.watchdog().queue_progress(&mut cursor).await.unwrap().stuck);
    }
    assert_eq!(items.iter().filter(|item| stuck.contains(&item.id)).count(), 33);
}
