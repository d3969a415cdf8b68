//! Deterministic races between two hosts on a database server.
//!
//! A third connection locks the contended rows until both transactions are waiting, which fixes their order. No order
//! may leave an item blocked forever or let it overtake another.

use std::future::Future;
use std::pin::pin;

use forebay_api::ProjectionStatus;
use forebay_core::model::pack::Coalescing;
use futures_util::future::join;

use super::*;

/// Selects the isolation level of transactions that are waiting for a lock.
const ISOLATION: &str = "\
    SELECT trx.trx_isolation_level FROM information_schema.innodb_trx AS trx JOIN information_schema.processlist AS process \
    ON process.id = trx.trx_mysql_thread_id WHERE process.db = DATABASE() AND trx.trx_state = 'LOCK WAIT'";

/// The same for PostgreSQL, which does not show the isolation level of other sessions.
const WAITING_ON_POSTGRES: &str =
    "SELECT '' FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";

/// Minimum poll interval for `innodb_trx`. The server returns cached rows if any connection read it more recently.
const TRX_CACHE: Duration = Duration::from_millis(110);

/// Serializes `innodb_trx` polls across tests, so that the cache can expire.
static POLL_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Long enough that a timeout never reorders the waiters, even on a loaded machine.
const LOCK_WAIT: Duration = Duration::from_secs(120);

/// Starts two hosts that share a database.
pub(super) async fn two_hosts() -> (Fixture, Fixture) {
    two_hosts_with(LOCK_WAIT).await
}

/// Like [`two_hosts`], with a custom lock timeout for the second host.
async fn two_hosts_with(lock_wait: Duration) -> (Fixture, Fixture) {
    let first = Fixture::with(|options| {
        options.database_url = Some(create_database());
        let (attempt, total) = (LOCK_WAIT * 2, LOCK_WAIT * 4);
        options.timeouts = TransactionTimeouts { lock_wait: LOCK_WAIT, attempt, total, idle: None };
    })
    .await;
    let second = first.peer_with(7, |options| options.timeouts.lock_wait = lock_wait).await;
    (first, second)
}

/// Returns the total number of transaction conflicts on both hosts.
fn conflicts(first: &Fixture, second: &Fixture) -> u64 {
    first.store.attempts_and_conflicts().1 + second.store.attempts_and_conflicts().1
}

/// Begins a transaction and locks the rows selected by `query`.
async fn lock_rows(holder: &mut RawConnection, query: &str) {
    holder.connection().begin();
    holder.execute(&format!("{query} FOR UPDATE")).await;
}

/// Waits until `count` transactions are waiting for a lock. Returns the isolation level of one of them.
pub(super) async fn wait_for_waiters(count: usize, watcher: &mut RawConnection) -> String {
    let mut connection = watcher.connection();
    let sql = connection.engine().unless_mysql(WAITING_ON_POSTGRES, ISOLATION);
    loop {
        let _guard = POLL_LOCK.lock().await;
        forebay_platform::env::sleep(TRX_CACHE).await;
        let mut levels: Vec<String> = connection.query_all(Query::unchecked(sql)).await.unwrap();
        if levels.len() >= count {
            return levels.remove(0);
        }
    }
}

/// Asserts that `operation` blocks on the rows selected by `query`. Returns its output and isolation level.
async fn assert_blocks_on<A>(fixture: &Fixture, query: &str, operation: impl Future<Output = A>) -> (A, String) {
    overtake(fixture, query, operation, async {}).await
}

/// Like [`assert_blocks_on`], and completes `meanwhile` while `operation` is blocked.
pub(super) async fn overtake<A>(
    fixture: &Fixture,
    query: &str,
    operation: impl Future<Output = A>,
    meanwhile: impl Future<Output = ()>,
) -> (A, String) {
    let mut holder = RawConnection::open(fixture).await;
    let mut watcher = RawConnection::open(fixture).await;
    lock_rows(&mut holder, query).await;
    let mut operation = pin!(operation);
    let isolation = tokio::select! {
        biased;
        _ = &mut operation => panic!("expected a lock wait"),
        isolation = wait_for_waiters(1, &mut watcher) => isolation,
    };
    meanwhile.await;
    holder.unlock().await;
    (operation.await, isolation)
}

/// Locks the rows selected by `query` until `first` and then `second` are waiting for them. Returns both outputs.
async fn run_in_order<A, B>(
    fixture: &Fixture,
    query: &str,
    first: impl Future<Output = A>,
    second: impl Future<Output = B>,
) -> (A, B) {
    let mut holder = RawConnection::open(fixture).await;
    let mut watcher = RawConnection::open(fixture).await;
    lock_rows(&mut holder, query).await;
    let (mut first, mut second) = (pin!(first), pin!(second));
    tokio::select! {
        biased;
        _ = &mut first => panic!("expected a lock wait"),
        _ = wait_for_waiters(1, &mut watcher) => {}
    }
    tokio::select! {
        biased;
        _ = join(&mut first, &mut second) => panic!("expected two lock waits"),
        _ = wait_for_waiters(2, &mut watcher) => {}
    }
    holder.unlock().await;
    join(first, second).await
}

/// Guards against a lost wakeup, where the enqueue sees a busy lane and the finish sees no waiter.
#[apply(local_servers)]
#[tokio::test]
async fn enqueue_races_finish_on_same_lane() {
    for enqueue_first in [true, false] {
        let (first, second) = two_hosts().await;
        first.deliver("d-1", Some("repo")).await;
        let item = first.claim(1).await.pop().unwrap();
        let event = second.event("d-2", Some("repo"), "d-2");
        let next = event.work_item_id;
        let enqueue = second.store.work().enqueue(second.webhook(vec![event]));
        let finish = first.finish(&item, done(vec![]));
        let query = "SELECT id FROM lane";
        let finished = if enqueue_first {
            run_in_order(&first, query, enqueue, finish).await.1
        } else {
            run_in_order(&first, query, finish, enqueue).await.0
        };
        assert_eq!(finished, FinishOutcome::Applied);
        assert_eq!(first.state(next).await, WorkState::Ready, "enqueue first: {enqueue_first}");
        first.assert_counters_match().await;
    }
}

/// The successor waits in two lanes, and a different host advances each.
#[apply(local_servers)]
#[tokio::test]
async fn two_finishes_race_on_common_successor() {
    let (first, second) = two_hosts().await;
    first.deliver("d-1", Some("repo")).await;
    first.deliver_strict("strict", "d-2", None).await;
    let both = first.deliver_strict("strict", "d-3", Some("repo")).await;
    let items = first.claim(10).await;
    assert_eq!(items.len(), 2);
    let query = "SELECT ordinal FROM work_item WHERE state = 0";
    let finishes = (first.finish(&items[0], done(vec![])), second.finish(&items[1], done(vec![])));
    let finished = run_in_order(&first, query, finishes.0, finishes.1).await;
    assert_eq!(finished, (FinishOutcome::Applied, FinishOutcome::Applied));
    assert_eq!(first.state(both).await, WorkState::Ready);
    first.assert_counters_match().await;
}

#[apply(local_servers)]
#[tokio::test]
async fn finish_races_reclaim() {
    for finish_first in [true, false] {
        let (first, second) = two_hosts().await;
        let (_, head) = first.deliver("d-1", Some("repo")).await;
        let (_, next) = first.deliver("d-2", Some("repo")).await;
        let item = first.claim(1).await.pop().unwrap();
        first.advance(LEASE * 2);
        second.advance(LEASE * 2);
        let query = "SELECT ordinal FROM work_item WHERE state = 3";
        // A claim only waits for a locked row if it names that row.
        let request = ClaimRequest { only: Some(head), ..second.claim_request(1) };
        let (finish, reclaim) =
            (first.finish(&item, done(vec![])), async { second.store.leases().claim(request).await.unwrap() });
        let (finished, claimed) = if finish_first {
            run_in_order(&first, query, finish, reclaim).await
        } else {
            let (claimed, finished) = run_in_order(&first, query, reclaim, finish).await;
            (finished, claimed)
        };
        match finished {
            FinishOutcome::Applied => {
                assert!(!ids(&claimed).contains(&head));
                assert_ne!(first.state(next).await, WorkState::Blocked);
            }
            FinishOutcome::NotRecorded => {
                assert_eq!(ids(&claimed), [head]);
                assert_eq!(first.state(next).await, WorkState::Blocked);
            }
            other => panic!("{other:?}"),
        }
        first.assert_counters_match().await;
    }
}

#[apply(local_servers)]
#[tokio::test]
async fn claims_sharing_a_token_have_one_winner() {
    let (first, second) = two_hosts().await;
    let (_, id) = first.deliver("d-1", None).await;
    let lease = first.claim_request(1).lease;
    let query = "SELECT ordinal FROM work_item";
    let [first_request, second_request] =
        [&first, &second].map(|host| ClaimRequest { lease, only: Some(id), ..host.claim_request(1) });
    let (winner, loser) = run_in_order(
        &first,
        query,
        first.store.leases().claim(first_request),
        second.store.leases().claim(second_request),
    )
    .await;
    assert_eq!((winner.unwrap().len(), loser.unwrap().len()), (1, 0));
    first.assert_counters_match().await;
}

/// A claim must not adopt rows that another claim leased with the same token.
#[apply(local_servers)]
#[tokio::test]
async fn claims_sharing_a_token_get_different_rows() {
    let (first, second) = two_hosts().await;
    for key in ["d-1", "d-2"] {
        first.deliver(key, None).await;
    }
    let lease = first.claim_request(1).lease;
    let [left, right] =
        [&first, &second].map(|host| host.store.leases().claim(ClaimRequest { lease, ..host.claim_request(1) }));
    let (left, right) = join(left, right).await;
    let claimed = [left.unwrap(), right.unwrap(), second.claim(2).await].concat();
    assert!(claimed.len() == 2 && claimed[0].id != claimed[1].id, "{claimed:?}");
    first.assert_counters_match().await;
}

#[apply(local_servers)]
#[tokio::test]
async fn racing_enqueues_produce_one_head() {
    let (first, second) = two_hosts().await;
    first.deliver("d-0", Some("repo")).await;
    first.finish_next(done(vec![])).await;
    let deliver = |host: &Fixture, key: &str| {
        let webhook = host.webhook(vec![host.event(key, Some("repo"), key)]);
        let store = host.store.clone();
        async move { store.work().enqueue(webhook).await.unwrap() }
    };
    run_in_order(&first, "SELECT id FROM lane", deliver(&first, "d-1"), deliver(&second, "d-2")).await;
    let claimed = first.claim(10).await;
    assert_eq!(claimed.len(), 1);
    first.finish(&claimed[0], done(vec![])).await;
    assert_eq!(first.claim(10).await.len(), 1);
    first.assert_counters_match().await;
}

/// Builds a webhook of one projected event. Also returns its WorkItem ID.
fn projected_webhook(fixture: &Fixture, key: &str) -> (WorkItemId, Webhook) {
    let event = fixture.event(key, Some("repo"), key);
    let id = event.work_item_id;
    let webhook = fixture.webhook(vec![event]);
    let (route, ordering) = ("projected".parse().unwrap(), Ordering::None);
    (id, Webhook { route, ordering, coalescing: Coalescing::SourceProjection, ..webhook })
}

async fn projection(fixture: &Fixture, id: WorkItemId) -> ProjectionStatus {
    fixture.store.queries().work_item(id).await.unwrap().unwrap().projection.unwrap()
}

/// Guards against a lost wakeup, where the enqueue sees an active generation and the finish sees none queued.
#[apply(local_servers)]
#[tokio::test]
async fn projection_enqueue_races_finish() {
    for enqueue_first in [true, false] {
        for queued_before in [true, false] {
            let (first, second) = two_hosts().await;
            let (active, webhook) = projected_webhook(&first, "d-1");
            first.store.work().enqueue(webhook).await.unwrap();
            let item = first.claim(1).await.pop().unwrap();
            let mut queued = None;
            if queued_before {
                let (id, webhook) = projected_webhook(&first, "d-2");
                first.store.work().enqueue(webhook).await.unwrap();
                queued = Some(id);
            }
            let (last, webhook) = projected_webhook(&second, "d-3");
            let (enqueue, finish) = (second.store.work().enqueue(webhook), first.finish(&item, done(vec![])));
            let query = "SELECT id FROM lane";
            let finished = if enqueue_first {
                run_in_order(&first, query, enqueue, finish).await.1
            } else {
                run_in_order(&first, query, finish, enqueue).await.0
            };
            assert_eq!(finished, FinishOutcome::Applied);
            assert_eq!(projection(&first, active).await, ProjectionStatus::Finished);
            let case = format!("enqueue first: {enqueue_first}, queued before: {queued_before}");
            let mut order = first.drain().await;
            assert_eq!(order.pop(), Some(last), "{case}");
            // The queued generation is superseded only if the enqueue precedes its activation.
            let expected = Vec::from_iter(queued.filter(|_| !enqueue_first));
            assert_eq!(order, expected, "{case}");
            assert_eq!(conflicts(&first, &second), 0, "{case}: unexpected conflict");
            first.assert_counters_match().await;
        }
    }
}

/// After a lock timeout, the enqueue retries behind the finish. By then the queued generation is active and cannot be
/// superseded.
#[apply(local_servers)]
#[tokio::test]
async fn timed_out_projection_enqueue_retries_after_finish() {
    let (first, second) = two_hosts_with(Duration::from_secs(1)).await;
    let (active, webhook) = projected_webhook(&first, "d-1");
    first.store.work().enqueue(webhook).await.unwrap();
    let item = first.claim(1).await.pop().unwrap();
    let (queued, webhook) = projected_webhook(&first, "d-2");
    first.store.work().enqueue(webhook).await.unwrap();
    let (last, webhook) = projected_webhook(&second, "d-3");
    let mut holder = RawConnection::open(&first).await;
    let mut watcher = RawConnection::open(&first).await;
    lock_rows(&mut holder, "SELECT id FROM lane").await;
    let both = join(second.store.work().enqueue(webhook), first.finish(&item, done(vec![])));
    let unlock_after_retry = async {
        wait_for_waiters(2, &mut watcher).await;
        let earlier = conflicts(&first, &second);
        while conflicts(&first, &second) == earlier {
            forebay_platform::env::sleep(TRX_CACHE).await;
        }
        // The retry has to be waiting too. PostgreSQL lets a newcomer take a row that has just been unlocked, ahead of
        // a waiter that has not woken yet.
        wait_for_waiters(2, &mut watcher).await;
        holder.unlock().await;
    };
    let ((stored, finished), ()) = join(both, unlock_after_retry).await;
    assert!(matches!(stored, Ok(EnqueueOutcome::Stored { .. })), "{stored:?}");
    assert_eq!(finished, FinishOutcome::Applied);
    assert_eq!(projection(&first, active).await, ProjectionStatus::Finished);
    assert_eq!(first.drain().await, [queued, last]);
    first.assert_counters_match().await;
}

/// The enqueue transaction keeps the engine's default isolation level, and reads from one snapshot, although other
/// transactions use `READ COMMITTED`.
#[apply(only_mariadb)]
#[tokio::test]
async fn webhooks_use_repeatable_read() {
    let (first, second) = two_hosts().await;
    let (_, head) = first.deliver("d-1", Some("repo")).await;
    let webhook = second.webhook(vec![second.event("d-2", Some("repo"), "d-2")]);
    let (stored, isolation) =
        assert_blocks_on(&first, "SELECT id FROM lane", second.store.work().enqueue(webhook)).await;
    assert!(stored.is_ok(), "{stored:?}");
    assert_eq!(isolation, "REPEATABLE READ");
    let claim = second.store.leases().claim(ClaimRequest { only: Some(head), ..second.claim_request(1) });
    let (claimed, isolation) = assert_blocks_on(&first, "SELECT ordinal FROM work_item", claim).await;
    assert_eq!((claimed.unwrap().len(), isolation.as_str()), (1, "READ COMMITTED"));
}

/// If the projection is idle, one becomes active and the other is queued. Otherwise the later one supersedes the
/// earlier.
#[apply(local_servers)]
#[tokio::test]
async fn projection_enqueues_race() {
    for idle in [true, false] {
        let (first, second) = two_hosts().await;
        let (earlier, webhook) = projected_webhook(&first, "d-0");
        first.store.work().enqueue(webhook).await.unwrap();
        let item = first.claim(1).await.pop().unwrap();
        if idle {
            first.finish(&item, done(vec![])).await;
        }
        let ((first_id, left), (second_id, right)) =
            (projected_webhook(&first, "d-1"), projected_webhook(&second, "d-2"));
        let enqueues = (first.store.work().enqueue(left), second.store.work().enqueue(right));
        let stored = run_in_order(&first, "SELECT id FROM lane", enqueues.0, enqueues.1).await;
        assert!(stored.0.is_ok() && stored.1.is_ok(), "{stored:?}");
        if idle {
            assert_eq!(projection(&first, first_id).await, ProjectionStatus::Active);
            assert_eq!(projection(&first, second_id).await, ProjectionStatus::Queued);
            assert_eq!(first.drain().await, [first_id, second_id]);
        } else {
            assert_eq!(projection(&first, first_id).await, ProjectionStatus::Finished, "superseded");
            first.finish(&item, done(vec![])).await;
            assert_eq!(first.drain().await, [second_id]);
        }
        assert_eq!(projection(&first, earlier).await, ProjectionStatus::Finished);
        first.assert_counters_match().await;
    }
}

/// The dead head leaves its lanes once, and its replay takes its place unless it has been skipped.
#[apply(local_servers)]
#[tokio::test]
async fn skip_races_replay_on_dead_head() {
    for skip_first in [true, false] {
        let (first, second) = two_hosts().await;
        let head = first.deliver_strict("strict", "d-1", Some("repo")).await;
        let next = first.deliver_strict("strict", "d-2", Some("repo")).await;
        first.finish_next(Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
        let query = "SELECT ordinal FROM work_item WHERE state = 5";
        let request = Replay { allows_repeats: true, ..second.replay_request(head) };
        let child = request.child;
        let (skip, replay) = (first.store.work().skip_dead(head), second.store.work().replay(vec![request]));
        let (is_skipped, [ready, blocked]) = if skip_first {
            (run_in_order(&first, query, skip, replay).await.0, [next, child])
        } else {
            (run_in_order(&first, query, replay, skip).await.1, [child, next])
        };
        assert_eq!(is_skipped.unwrap(), skip_first);
        assert_eq!(ids(&first.claim(10).await), [ready]);
        assert_eq!(first.state(blocked).await, WorkState::Blocked);
        first.assert_counters_match().await;
    }
}

#[apply(local_servers)]
#[tokio::test]
async fn purge_keeps_a_rate_bucket_that_is_used_meanwhile() {
    let (first, second) = two_hosts().await;
    let reserve = async |now: Timestamp| {
        let reservation = RateReservation::of_one("acme", "api", "1/d", now);
        first.store.rate_limits().reserve(vec![reservation]).await.unwrap()[0].wait
    };
    reserve(START).await;
    let now = START + Duration::from_secs(8 * 86_400);
    let purge = second.store.rate_limits().purge(64, now);
    let (wait, purged) = run_in_order(&first, "SELECT id FROM rate_bucket", reserve(now), purge).await;
    purged.unwrap();
    assert_eq!(wait, Duration::ZERO);
    assert_eq!(RawConnection::open(&first).await.count("SELECT count(*) FROM rate_bucket WHERE debt > 0").await, 2);
}

#[apply(local_servers)]
#[tokio::test]
async fn heartbeat_keeps_a_silent_host_that_returns_meanwhile() {
    let (first, second) = two_hosts().await;
    let returning = first.host_id();
    first.store.list_host(returning, LEASE, START).await.unwrap();
    let now = START + LEASE * 100;
    let comeback = first.store.list_host(returning, LEASE, now);
    let prune = second.store.list_host(second.host_id(), LEASE, now);
    let (returned, pruned) = run_in_order(&first, "SELECT id FROM host", comeback, prune).await;
    returned.unwrap();
    pruned.unwrap();
    assert_eq!(RawConnection::open(&first).await.count("SELECT count(*) FROM host").await, 2);
}

#[apply(local_servers)]
#[tokio::test]
async fn heartbeat_keeps_an_expired_withdrawal_that_is_renewed_meanwhile() {
    let (first, second) = two_hosts().await;
    let host = first.host_id();
    first.store.shards().withdraw(ShardId(0), host, LEASE, String::new(), START).await.unwrap();
    let now = START + LEASE * 2;
    let renew = first.store.shards().withdraw(ShardId(0), host, LEASE, String::new(), now);
    let prune = second.store.list_host(second.host_id(), LEASE, now);
    let (renewed, pruned) = run_in_order(&first, "SELECT shard FROM shard_withdrawal", renew, prune).await;
    renewed.unwrap();
    pruned.unwrap();
    assert_eq!(first.store.shards().withdrawals().await.unwrap().len(), 1);
}
