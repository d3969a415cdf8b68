//! Unresponsive hosts and database servers. Waits must be bounded, and errors must say whether a commit may have
//! happened.

use forebay_sql::server::{Isolation, Server};

use super::*;

async fn start_with_timeouts(timeouts: TransactionTimeouts) -> Fixture {
    Fixture::with(|options| {
        options.database_url = Some(create_database());
        options.timeouts = timeouts;
    })
    .await
}

/// Simulates a host that hangs while holding lane locks.
#[apply(server_engines)]
#[tokio::test]
async fn locked_lanes_do_not_block_lease_renewal() {
    let lock_wait = Duration::from_secs(1);
    let (attempt, total) = (Duration::from_secs(60), Duration::from_secs(4));
    let fixture = start_with_timeouts(TransactionTimeouts { lock_wait, attempt, total, idle: None }).await;
    for lane in ["a", "b", "c", "other"] {
        fixture.deliver(lane, Some(lane)).await;
    }
    let items = fixture.claim(4).await;
    let (stuck, other) = (&items[..3], &items[3]);
    let mut holder = RawConnection::open(&fixture).await;
    holder.connection().begin();
    holder.count("SELECT count(*) FROM (SELECT id FROM lane WHERE `key` <> 'other' FOR UPDATE) AS held").await;

    let finishes = stuck.iter().map(|item| async {
        loop {
            match fixture.store.leases().finish(fixture.finish_request(item, done(vec![]))).await {
                Err(StoreError::Unavailable(_)) => {}
                result => break result.unwrap(),
            }
        }
    });
    let renewals = async {
        for _ in 0..4 {
            let rows = vec![(other.id, other.lease, other.epoch)];
            let renewal = Renewal { rows, lease_duration: LEASE, now: fixture.now() };
            assert_eq!(
                fixture.store.leases().renew(renewal).await.unwrap(),
                [other.id],
                "renewal should not wait for lanes"
            );
        }
        holder.unlock().await;
    };
    let (finished, ()) = tokio::join!(futures_util::future::join_all(finishes), renewals);
    assert_eq!(finished, [FinishOutcome::Applied, FinishOutcome::Applied, FinishOutcome::Applied]);
    fixture.assert_counters_match().await;
}

/// Simulates a host that disappears in the middle of a transaction.
#[apply(server_dialects)]
#[tokio::test]
async fn server_aborts_idle_transaction() {
    let second = Duration::from_secs(1);
    let (lock_wait, attempt) = (second * 20, second * 60);
    let fixture =
        start_with_timeouts(TransactionTimeouts { lock_wait, attempt, total: attempt, idle: Some(second) }).await;
    fixture.deliver("d-1", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let url = fixture.options.database_url.clone().unwrap();
    let server = Server::open(&url, fixture.options.timeouts).await.unwrap();
    let mut idle_connection = server.connect(Isolation::ReadCommitted).await.unwrap();
    let mut session = idle_connection.connection();
    session.begin();
    session.modify(query!("SELECT id FROM lane FOR UPDATE")).await.unwrap();
    assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::Applied);
    assert_eq!(fixture.store.attempts_and_conflicts().1, 0, "the finish should not need a retry");
    drop(idle_connection);
}

/// Calls time out within the lease duration, and an unacknowledged commit is reported as unknown.
#[apply(server_engines)]
#[tokio::test]
async fn unresponsive_server_times_out_and_recovers() {
    let (proxy, url) = Proxy::for_url(&create_database_url()).unwrap();
    let second = Duration::from_secs(1);
    let fixture = Fixture::with(|options| {
        options.database_url = Some(url.parse().unwrap());
        options.timeouts =
            TransactionTimeouts { lock_wait: second, attempt: second * 3, total: second * 4, idle: None };
    })
    .await;
    let store = &fixture.store;
    let webhook = |key: &str| fixture.webhook(vec![fixture.event(key, None, key)]);
    let enqueue_with_retry = async |key: &str| {
        loop {
            match store.work().enqueue(webhook(key)).await {
                Err(StoreError::Unavailable(_)) => tokio::task::yield_now().await,
                result => break result.unwrap(),
            }
        }
    };
    fixture.deliver("d-1", None).await;

    proxy.freeze();
    let (stored, claimed) =
        tokio::join!(store.work().enqueue(webhook("d-2")), store.leases().claim(fixture.claim_request(1)));
    assert!(matches!(&stored, Err(StoreError::Unavailable(_))), "{stored:?}");
    assert!(matches!(&claimed, Err(StoreError::Unavailable(_))), "{claimed:?}");
    // Reconnecting fails too, which must not be reported as a full queue.
    let stored = store.work().enqueue(webhook("d-2")).await;
    assert!(matches!(&stored, Err(StoreError::Unavailable(_))), "{stored:?}");
    proxy.thaw();
    assert!(
        matches!(enqueue_with_retry("d-2").await, EnqueueOutcome::Stored { .. }),
        "d-2 should not have been committed"
    );

    proxy.freeze_after(b"COMMIT;");
    let stored = store.work().enqueue(webhook("d-3")).await;
    assert!(matches!(&stored, Err(StoreError::Unknown(_))), "{stored:?}");
    proxy.thaw();
    assert!(
        matches!(enqueue_with_retry("d-3").await, EnqueueOutcome::Duplicate { .. }),
        "d-3 should have been committed"
    );
    fixture.assert_counters_match().await;
}

/// An item that stays in its lane reads the lane row without locking it.
#[apply(server_engines)]
#[tokio::test]
async fn release_does_not_wait_for_lane_lock() {
    let second = Duration::from_secs(1);
    let fixture = start_with_timeouts(TransactionTimeouts {
        lock_wait: second,
        attempt: second * 60,
        total: second * 5,
        idle: None,
    })
    .await;
    fixture.deliver("d-1", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let mut holder = RawConnection::open(&fixture).await;
    holder.connection().begin();
    holder.count("SELECT count(*) FROM (SELECT id FROM lane FOR UPDATE) AS held").await;
    assert_eq!(fixture.finish(&item, Disposition::Release).await, FinishOutcome::Applied);
    holder.unlock().await;
    assert_eq!(fixture.claim(1).await.len(), 1);
}

#[apply(local_servers)]
#[tokio::test]
async fn peer_frozen_while_receiving_a_response_loses_its_locks() {
    let (idle, long) = (Some(Duration::from_secs(1)), Duration::from_secs(25));
    let fixture = start_with_timeouts(TransactionTimeouts { lock_wait: long, attempt: long, total: long, idle }).await;
    fixture.deliver("d-1", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let url = fixture.options.database_url.as_ref().unwrap();
    let server = Server::open(url, fixture.options.timeouts).await.unwrap();
    let mut session = server.connect(Isolation::ReadCommitted).await.unwrap();
    let mut peer = session.connection();
    peer.begin();
    peer.modify(query!("SELECT id FROM lane FOR UPDATE")).await.unwrap();
    // Send a query whose response exceeds the socket buffers, and never read it.
    let mut unread = std::pin::pin!(peer.modify(query!("SELECT 1, repeat('x', 15000000)")));
    assert!(futures_util::FutureExt::now_or_never(&mut unread).is_none());
    assert_eq!(fixture.finish(&item, done(vec![])).await, FinishOutcome::Applied);
}

#[apply(server_engines)]
#[tokio::test]
async fn work_of_peer_frozen_in_a_finish_is_taken_over() {
    let url = create_database_url();
    let (proxy, proxied) = Proxy::for_url(&url).unwrap();
    let host = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    let peer = host
        .peer_with(0, |options| {
            options.database_url = Some(proxied.parse().unwrap());
            options.timeouts.idle = Some(Duration::from_secs(1));
        })
        .await;
    host.deliver("d-1", Some("repo")).await;
    host.deliver("d-2", Some("repo")).await;
    let item = peer.claim(1).await.pop().unwrap();
    proxy.freeze_after(b"work_item");
    let finish = peer.store.leases().finish(peer.finish_request(&item, done(vec![peer.message("sink", START)])));
    let take_over = async {
        proxy.wait_until_frozen().await;
        host.advance(2 * LEASE);
        // A claim may skip the row for as long as it is locked.
        let mut finished = 0;
        while finished < 2 {
            finished += host.drain().await.len();
            forebay_platform::env::sleep(Duration::from_millis(20)).await;
        }
        proxy.thaw();
    };
    let (late, ()) = tokio::join!(finish, take_over);
    assert!(matches!(late, Ok(FinishOutcome::NotRecorded) | Err(_)), "{late:?}");
    assert_eq!(RawConnection::open(&host).await.count("SELECT count(*) FROM message").await, 0);
    peer.emit(vec![]).await;
    host.assert_counters_match().await;
}
