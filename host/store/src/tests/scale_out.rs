//! The inbound write path on a shared database: its round trips, and what concurrent hosts do not wait for.

use forebay_sql::sequences::Sequences;

use super::multi_host::start_host;
use super::*;
use crate::commit::transaction::{Transaction, TxClock, TxContext};
use crate::queue::contention::{Attempt, Attempted, OnBusy};
use crate::queue::enqueue::EncodedWebhook;
use crate::queue::promotion::{Departure, LockedLanes};
use crate::queue::{claiming, finalize, materialize};

/// Begins a transaction that stands for another host's writer.
async fn begin(raw: &mut RawConnection) -> Transaction<'_> {
    let (mut connection, sequences) = (raw.connection(), Sequences::default());
    sequences.reserve(&mut connection, 100, None).await.unwrap();
    connection.begin();
    Transaction::new(
        connection,
        sequences,
        TxContext { shard_count: 2, stripe: 3, clock: TxClock::Host { jump_ms: 0 } },
        0,
    )
}

async fn commit(mut tx: Transaction<'_>) {
    tx.write_counters();
    tx.connection.commit().await.unwrap();
}

fn attempt(webhook: Webhook) -> Attempt<EncodedWebhook> {
    Attempt::first(EncodedWebhook::new(webhook))
}

#[apply(server_engines)]
#[tokio::test]
async fn round_trips_do_not_depend_on_batch_size_or_new_lanes() {
    let fixture = start_with(|options| (options.lease_clock, options.writers) = (LeaseClock::Database, 1)).await;
    let url = fixture.options.database_url.as_ref().unwrap();
    // The first round connects and fills the caches.
    for (round, events, budget) in [(0, 1, None), (1, 1, None), (2, 100, None), (3, 100, Some(500))] {
        let mut marks = vec![url.round_trips()];
        let event = |n| fixture.event(&format!("{round}-{n}"), Some(&format!("{round}-{}", n % 2)), "{}");
        let events: Vec<_> = (0..events).map(event).collect();
        let followers = events.iter().skip(2).step_by(2).map(|event| (event.work_item_id, done(vec![]))).collect();
        fixture.enqueue(events).await;
        marks.push(url.round_trips());
        let heads = fixture.store.leases().claim(ClaimRequest { budget, ..fixture.claim_request(64) }).await.unwrap();
        marks.push(url.round_trips());
        fixture.store.work().load_events(&[heads[0].event_id]).await.unwrap();
        fixture.store.journals().load_flows(FlowQuery::default(), START).await.unwrap();
        marks.push(url.round_trips());
        let finish = fixture.finish_request(&heads[0], done(vec![fixture.message("sink", START)]));
        fixture.store.leases().finish(Finish { followers, ..finish }).await.unwrap();
        marks.push(url.round_trips());
        let trips: Vec<_> = marks.windows(2).map(|pair| pair[1] - pair[0]).collect();
        // A claim with a budget starts with a write, which waits for `BEGIN` on PostgreSQL.
        let claim = if budget.is_some() && url.engine() == forebay_sql::Engine::Postgres { 3 } else { 2 };
        assert!(
            round == 0 || trips == [3, claim, 1, 3],
            "round {round}: enqueue, claim, load and finish took {trips:?}"
        );
    }
    assert_eq!(fixture.store.queries().stats().await.unwrap().work_items[&WorkState::Done], 102);
}

/// Concurrent claims do not wait for each other, and one that finds only locked rows does not consider the queue empty.
/// On OceanBase, a claim may not find the rows behind those of an uncommitted claim.
#[apply(servers_but_oceanbase)]
#[tokio::test]
async fn concurrent_claims_take_consecutive_rows() {
    let fixture = start_host(LeaseClock::Host).await;
    let queue = fixture.enqueue_for("acme", QueueClass::Default, 200).await;
    let mut peer = RawConnection::open_read_committed(&fixture).await;
    let mut tx = begin(&mut peer).await;
    assert!(tx.connection.engine().skips_locked(), "this test needs SKIP LOCKED");
    let held = claiming::apply(&mut tx, vec![fixture.claim_request(100)]).await.unwrap().remove(0).unwrap();
    assert_eq!(ids(&held), queue[..100]);
    assert_eq!(ids(&fixture.claim(100).await), queue[100..]);
    let request = fixture.claim_request(100);
    assert_eq!(fixture.store.leases().claim(request.clone()).await.unwrap(), []);
    assert!(request.shares.was_contended(), "the peer may still roll back");
    commit(tx).await;
    assert_eq!(fixture.store.leases().claim(request.clone()).await.unwrap(), []);
    assert!(!request.shares.was_contended());
    fixture.assert_counters_match().await;
}

#[apply(server_engines)]
#[tokio::test]
async fn busy_lane_defers_only_its_own_requests() {
    let fixture = start_host(LeaseClock::Host).await;
    let webhook = |key: &str, source| attempt(fixture.webhook(vec![fixture.event(key, Some(source), key)]));
    fixture.deliver("d-1", Some("busy")).await;
    fixture.deliver("d-2", Some("free")).await;
    let heads = fixture.claim(2).await;
    let (mut peer, mut raw) = (RawConnection::open(&fixture).await, RawConnection::open(&fixture).await);
    let mut holder = begin(&mut peer).await;
    assert!(holder.connection.engine().skips_locked(), "this test needs SKIP LOCKED");
    materialize::enqueue(&mut holder, vec![webhook("d-3", "busy"), webhook("d-4", "new-1")]).await.unwrap();

    let mut tx = begin(&mut raw).await;
    let group = vec![webhook("d-5", "free"), webhook("d-6", "busy"), webhook("d-7", "new-2")];
    let results = materialize::enqueue(&mut tx, group).await.unwrap();
    assert!(
        matches!(results[..], [Ok(Attempted::Done(_)), Ok(Attempted::Deferred(_)), Ok(Attempted::Done(_))]),
        "{results:?}"
    );
    commit(tx).await;

    let mut tx = begin(&mut raw).await;
    let group = heads.iter().map(|head| Attempt::first(fixture.finish_request(head, done(vec![])))).collect();
    let (results, _) = finalize::finish(&mut tx, &mut ShardSet::default(), group).await.unwrap();
    assert!(
        matches!(results[..], [Ok(Attempted::Deferred(_)), Ok(Attempted::Done(FinishOutcome::Applied))]),
        "{results:?}"
    );
    commit(tx).await;
    commit(holder).await;
    assert_eq!(fixture.finish(&heads[0], done(vec![])).await, FinishOutcome::Applied);
    assert_eq!(fixture.drain().await.len(), 4);
    assert_eq!(raw.count("SELECT count(*) FROM event").await, 6);
    fixture.assert_counters_match().await;
}

/// On the MySQL family, the snapshot misses both winners.
#[apply(server_engines)]
#[tokio::test]
async fn lost_keys_do_not_roll_back_their_neighbours() {
    let fixture = start_host(LeaseClock::Host).await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut tx = begin(&mut raw).await;
    tx.connection.execute_raw("SELECT count(*) FROM event").await.unwrap();
    let (same, _) = fixture.deliver("d-45", Some("repo")).await;
    let (other_source, _) = fixture.deliver("d-46", Some("other")).await;
    let events = (0..89).map(|n| fixture.event(&format!("d-{n}"), Some("repo"), format!("d-{n}")));
    let results = materialize::enqueue(&mut tx, vec![attempt(fixture.webhook(events.collect()))]).await.unwrap();
    commit(tx).await;
    let [Ok(Attempted::Done(EnqueueOutcome::Stored { events, counts }))] = &results[..] else { panic!("{results:?}") };
    assert!(events[45] == same && events[46] != other_source && counts.duplicates == 1);
    for table in ["event", "event_body", "work_item"] {
        assert_eq!(raw.count(&format!("SELECT count(*) FROM {table}")).await, 90, "{table}");
    }
    fixture.assert_counters_match().await;
}

/// Acquiring a lock does not refresh a waiting transaction's snapshot. The store therefore resolves conflicts with a
/// current, locking read of the winning row, and never trusts its first read. One conflicting row never rolls back the
/// others. If one of 89 events already exists, the result is 89 Events, 89 WorkItems and no error.
#[apply(server_engines)]
#[tokio::test]
async fn stale_snapshot_converges_after_concurrent_repair() {
    let winner = start_host(LeaseClock::Host).await;
    winner.deliver("d-45", Some("repo-0")).await;
    let mut waiter = RawConnection::open(&winner).await;
    waiter.delete_work_items().await;
    // Pin the waiter to a snapshot in which the Event has no WorkItem.
    let mut tx = begin(&mut waiter).await;
    tx.connection.execute_raw("SELECT count(*) FROM work_item").await.unwrap();
    let event = |n| winner.event(&format!("d-{n}"), Some(&format!("repo-{}", n % 5)), format!("d-{n}"));
    let repaired = winner.store.work().enqueue(winner.webhook(vec![event(45)])).await.unwrap();
    assert!(matches!(repaired, EnqueueOutcome::Duplicate { .. }));

    let webhook = winner.webhook((0..89).map(event).collect());
    let result = materialize::enqueue(&mut tx, vec![attempt(webhook)]).await.unwrap().remove(0);
    assert!(matches!(result, Ok(Attempted::Done(EnqueueOutcome::Stored { events, .. })) if events.len() == 89));
    commit(tx).await;
    assert_eq!(waiter.count("SELECT count(*) FROM event").await, 89);
    assert_eq!(waiter.count("SELECT count(*) FROM work_item").await, 89);
}

/// A webhook that races with an activation is never stranded: its generation is served again.
#[apply(server_engines)]
#[tokio::test]
async fn webhook_that_commits_after_an_activation_is_served() {
    let fixture = start_host(LeaseClock::Host).await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut tx = begin(&mut raw).await;
    let webhook = fixture.webhook(vec![fixture.event("d-1", Some("repo"), "{}")]);
    materialize::enqueue(&mut tx, vec![attempt(webhook)]).await.unwrap();
    fixture.install(2).await;
    assert_eq!(fixture.store.packs().serving_generations().await.unwrap().len(), 1);
    commit(tx).await;
    assert_eq!(fixture.store.packs().serving_generations().await.unwrap().len(), 2);
    assert_eq!(fixture.drain().await.len(), 1);
}

/// If a server loses the lane's lock, the write must still notice a concurrent change.
#[apply(server_engines)]
#[tokio::test]
async fn lane_write_fails_if_the_row_changed() {
    let fixture = start_host(LeaseClock::Host).await;
    fixture.deliver("d-1", Some("repo")).await;
    fixture.deliver("d-2", Some("repo")).await;
    let departure = Departure::of_head(fixture.claim(1).await[0].backlog.unwrap());
    let mut raw = RawConnection::open(&fixture).await;
    let mut tx = begin(&mut raw).await;
    let mut lanes = LockedLanes::lock(&mut tx, &[departure], OnBusy::Wait).await.unwrap();
    tx.connection.execute_raw("UPDATE lane SET last_ordinal = last_ordinal + 1").await.unwrap();
    lanes.advance(departure).unwrap();
    lanes.save(&mut tx);
    assert!(SqlError::from(tx.connection.commit().await.unwrap_err()).is_conflict());
}
