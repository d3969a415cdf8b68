//! Tests that a slow or blocked database write does not hold up those of other write classes, connections and requests.

use forebay_api::ServiceWindow;
use forebay_core::lanes::Envelope;
use forebay_core::model::message::AfterAttempt;
use forebay_sql::connection::CommitError;
use futures_util::future::join_all;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::sync::Barrier;

use super::publishing::{admit, record, schedule_message};
use super::*;
use crate::commit::transaction::{Transaction, TxClock, TxContext};
use crate::commit::writer::requests::{Group, Reply, Request, RetryMode};
use crate::delivery::shards::{ShardRequest, ShardSet};

/// Runs `during` while a maintenance transaction, such as a slow retention page, is open.
async fn with_maintenance_stuck<T>(store: &Store, during: impl Future<Output = T>) -> T {
    let barrier = Arc::new(Barrier::new(2));
    let inside = Arc::clone(&barrier);
    let stuck = store.write("test", move |_| {
        Box::pin(async move {
            inside.wait().await;
            inside.wait().await;
            Ok(())
        })
    });
    let during = async {
        barrier.wait().await;
        let output = during.await;
        barrier.wait().await;
        output
    };
    let (stuck, output) = tokio::join!(stuck, during);
    stuck.unwrap();
    output
}

/// Leases, outcomes and the feed have queues, and on a server connections, that queries and retention cannot use.
#[apply(all_engines)]
#[tokio::test]
async fn queries_and_maintenance_cannot_starve_delivery() {
    let fixture = start().await;
    let store = &fixture.store;
    let _queries = store.hold_read_pool().await;
    let deliver = async {
        let (id, lease) = schedule_message(&fixture).await;
        store.list_host(fixture.host_id(), LEASE, START).await.unwrap();
        assert!(store.renew_shard(lease, 2 * LEASE, START).await.unwrap().is_some());
        assert_eq!(store.messages().feed(lease.shard, 0, false, 10).await.unwrap().entries.len(), 1);
        assert_eq!(admit(&fixture, lease, id, 1).await, Admission::Admitted { attempt: 1 });
        assert_eq!(store.messages().payloads(&[id]).await.unwrap().len(), 1);
        assert!(record(&fixture, lease, id, 1, AfterAttempt::Published).await);
    };
    if store.is_shared() { with_maintenance_stuck(store, deliver).await } else { deliver.await }
}

#[apply(server_engines)]
#[tokio::test]
async fn second_finish_commits_while_the_first_is_blocked() {
    let fixture = start_with(|options| (options.writers, options.timeouts.lock_wait) = (2, LEASE)).await;
    fixture.deliver("d-1", None).await;
    fixture.deliver("d-2", None).await;
    let items = fixture.claim(2).await;
    let mut holder = RawConnection::open(&fixture).await;
    holder.connection().begin();
    holder
        .connection()
        .modify(query!("UPDATE work_item SET note = '' WHERE id = :id", id = items[0].id))
        .await
        .unwrap();
    let before = fixture.store.attempts_and_conflicts().0;
    let second = async {
        fixture.store.wait_for_attempt_after(before).await;
        assert_eq!(fixture.finish(&items[1], done(vec![])).await, FinishOutcome::Applied);
        holder.unlock().await;
    };
    assert_eq!(tokio::join!(fixture.finish(&items[0], done(vec![])), second).0, FinishOutcome::Applied);
    assert_eq!(fixture.store.attempts_and_conflicts().1, 0);
}

/// Conflict resolution does a bounded amount of work.
#[apply(server_engines)]
#[tokio::test]
async fn lasting_conflict_fails_only_its_own_request() {
    let fixture = start().await;
    let store = &fixture.store;
    let messages = fixture.emit((0..40).map(|_| fixture.message("sink", START)).collect()).await;
    let conflict = store.write("test", |tx| {
        tx.connection.buffer_exact(query!("UPDATE shard SET epoch = 0 WHERE id < 0"));
        Box::pin(async { Ok(()) })
    });
    let mut group = Box::pin(async {
        tokio::join!(conflict, join_all(messages.iter().map(|id| store.messages().cancel(*id, START))))
    });
    let queue_all = async {
        while store.queued_requests() <= messages.len() {
            assert!(futures_util::poll!(&mut group).is_pending());
            tokio::task::yield_now().await;
        }
    };
    with_maintenance_stuck(store, queue_all).await;
    let (conflict, cancels) = group.await;
    assert!(conflict.unwrap_err().to_string().contains("10 conflicts"));
    assert!(cancels.iter().all(|cancel| matches!(cancel, Ok(CancelOutcome::Cancelled))), "{cancels:?}");
    assert_eq!(store.attempts_and_conflicts().1, 10);
}

/// An owner freezes between its read and its commit.
#[apply(server_engines)]
#[tokio::test]
async fn frozen_owner_neither_blocks_a_takeover_nor_commits_after_it() {
    let fixture = start().await;
    let (_, lease) = schedule_message(&fixture).await;
    let mut frozen = RawConnection::open(&fixture).await;
    let context = TxContext { shard_count: 2, stripe: 0, clock: TxClock::Host { jump_ms: 0 } };
    let mut tx = Transaction::new(frozen.connection(), Default::default(), context, 0);
    tx.connection.begin();
    let mut shards = ShardSet::default();
    shards.load_with(&mut tx, |_| ()).await.unwrap();
    assert!(shards.fence(&lease).is_some());

    fixture.advance(2 * LEASE);
    super::publishing::acquire(&fixture, lease.shard.0).await;
    shards.save(&mut tx);
    assert!(matches!(tx.connection.commit().await, Err(CommitError::BeforeCommit(_))));
}

/// The heartbeat's queries must not send the renewal ahead of the commit.
#[apply(server_engines)]
#[tokio::test]
async fn mixed_group_locks_no_shard_before_its_commit() {
    let fixture = start().await;
    let (_, lease) = schedule_message(&fixture).await;
    let renewal = ShardRequest::Renew { lease, lease_duration: 4 * LEASE, now: START };
    let heartbeat = crate::testing::heartbeat(fixture.host_id(), Presence::Serving, START);
    let mut group = Group::default();
    group.push(Request::Shard(renewal, Reply::channel(None).0));
    group.push(Request::Heartbeat((heartbeat, Arc::clone(&fixture.store.guard.witness)), Reply::channel(None).0));
    let mut frozen = RawConnection::open_read_committed(&fixture).await;
    let context =
        TxContext { shard_count: fixture.store.shard_count(), stripe: 0, clock: TxClock::Host { jump_ms: 0 } };
    let mut tx = Transaction::new(frozen.connection(), Default::default(), context, 0);
    tx.connection.begin();
    Box::pin(group.apply(&mut tx, RetryMode::Once)).await.unwrap();

    fixture.advance(2 * LEASE);
    super::publishing::acquire(&fixture, lease.shard.0).await;
    assert!(matches!(tx.connection.commit().await, Err(CommitError::BeforeCommit(_))));
}

#[apply(server_engines)]
#[tokio::test]
async fn counter_stripes_are_private_and_folded_at_startup() {
    const STRIPES: &str = "SELECT count(DISTINCT stripe) FROM message_counter";
    let first = start().await;
    let second = first.peer(0).await;
    let mut raw = RawConnection::open(&first).await;
    for host in [&first, &second] {
        host.emit(vec![host.message("sink", START)]).await;
    }
    assert_eq!(raw.count(STRIPES).await, 2);
    let _third = first.peer(0).await;
    assert_eq!(raw.count(STRIPES).await, 1);
    assert_eq!(raw.count("SELECT count(DISTINCT stripe) FROM work_item_counter").await, 1);
    first.emit(vec![first.message("sink", START)]).await;
    first.assert_counters_match().await;
}

#[tokio::test]
async fn gauges_show_busy_connections_and_waiting_requests() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let fixture = Fixture::new().await;
    let assert_gauge = |line: &str| {
        let rendered = recorder.handle().render();
        assert!(rendered.lines().any(|other| other.strip_prefix("forebay_store_") == Some(line)), "{line}: {rendered}");
    };
    let _queries = fixture.store.hold_read_pool().await;
    let mut webhook = Box::pin(fixture.deliver("d-1", None));
    with_maintenance_stuck(&fixture.store, async {
        assert!(futures_util::poll!(&mut webhook).is_pending());
        assert_gauge(r#"pool_in_use{pool="writer"} 1"#);
        assert_gauge(r#"pool_waiting{pool="intake"} 1"#);
        assert_gauge(r#"pool_in_use{pool="read"} 2"#);
        assert_gauge(r#"pool_connections{pool="read_reserved"} 2"#);
    })
    .await;
    webhook.await;
    assert_gauge(r#"pool_waiting{pool="intake"} 0"#);
    assert_gauge("queue_bytes 0");
}

/// Each shard's longest discovery delay and service gap per minute are stored in SQL for seven days, together with the
/// load of the host and of the tenant.
#[apply(all_engines)]
#[tokio::test]
async fn service_windows_are_listed_by_gap_and_kept_for_a_week() {
    let fixture = start().await;
    let window = |(day, gap_max_ms): (u64, u64)| {
        let at = START + Duration::from_secs(day * 86_400);
        let (shard, tenant, destination) = (ShardId(0), tenant(), "sink".parse().unwrap());
        ServiceWindow {
            shard,
            started_at: at,
            ended_at: at,
            claims: 1,
            gap_max_ms,
            discovery_max_ms: 1,
            tenant,
            destination,
            load: Envelope::DEFAULT.load,
        }
    };
    for day_and_gap in [(0, 900), (2, 5), (3, 70), (8, 10)] {
        fixture.store.shards().record_service_windows(vec![window(day_and_gap)]).await.unwrap();
    }
    assert_eq!(
        fixture.store.shards().service_windows(START, 10).await.unwrap(),
        [(3, 70), (8, 10), (2, 5)].map(window)
    );
}
