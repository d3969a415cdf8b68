//! A request that the database rejects must not fail the other requests in its group.

use super::*;

/// A length in bytes that exceeds a MariaDB `TEXT` column.
const TOO_LONG: usize = 70_000;

/// Maximum attempts per call while the store returns `Unavailable`.
const ROUNDS_MAX: usize = 3;

fn too_long() -> String {
    "x".repeat(TOO_LONG)
}

/// Emulates the `TEXT` length limit on the engines that have none.
async fn limit_text_length(raw: &mut RawConnection) {
    for table in ["receipt", "message_payload"] {
        let sql = match raw.connection().engine() {
            Engine::Sqlite => format!(
                "CREATE TRIGGER bound_{table} BEFORE INSERT ON {table} WHEN length(NEW.content_type) > 65535 \
                 BEGIN SELECT RAISE(ABORT, 'value too long'); END"
            ),
            Engine::Postgres => format!("ALTER TABLE {table} ADD CHECK (length(content_type) <= 65535)"),
            Engine::MySql { .. } => return,
        };
        raw.execute(&sql).await;
    }
}

/// Runs all calls concurrently, retrying on `Unavailable`. Returns the results and the number of retries.
async fn call_all<A: Send + 'static, F>(
    calls: Vec<Arc<dyn Fn() -> F + Send + Sync>>,
) -> (Vec<Result<A, StoreError>>, usize)
where
    F: Future<Output = Result<A, StoreError>> + Send + 'static,
{
    let mut results: Vec<Option<Result<A, StoreError>>> = calls.iter().map(|_| None).collect();
    let mut retries = 0;
    for round in 0..ROUNDS_MAX {
        let needs_attempt = |result: &Option<Result<A, StoreError>>| match result {
            None | Some(Err(StoreError::Unavailable(_))) => true,
            Some(_) => false,
        };
        let missing: Vec<usize> = (0..calls.len()).filter(|n| needs_attempt(&results[*n])).collect();
        retries += if round > 0 { missing.len() } else { 0 };
        let tasks: Vec<_> = missing.iter().map(|n| (*n, forebay_platform::env::spawn("test", calls[*n]()))).collect();
        for (n, task) in tasks {
            results[n] = Some(task.await.unwrap());
        }
    }
    (results.into_iter().map(Option::unwrap).collect(), retries)
}

#[apply(all_engines)]
#[tokio::test]
async fn unstorable_webhook_does_not_fail_its_group() {
    let fixture = Arc::new(start().await);
    fixture.deliver("d-0", Some("repo")).await;
    let mut raw = RawConnection::open(&fixture).await;
    limit_text_length(&mut raw).await;
    let calls = (1..=40).map(|n| {
        let mut webhook = fixture.webhook(vec![fixture.event(&format!("d-{n}"), Some("repo"), "body")]);
        if n == 17 {
            webhook.content_type = too_long();
        }
        let fixture = Arc::clone(&fixture);
        Arc::new(move || {
            let (fixture, webhook) = (Arc::clone(&fixture), webhook.clone());
            async move { fixture.store.work().enqueue(webhook).await }
        }) as Arc<dyn Fn() -> _ + Send + Sync>
    });
    let calls = calls.collect();
    let before = fixture.store.attempts_and_conflicts().0;
    raw.block_webhooks().await;
    let first = fixture.store.work().enqueue(fixture.webhook(vec![fixture.event("first", None, "body")]));
    let unblock = async {
        while fixture.store.queued_webhooks() < 40 {
            tokio::task::yield_now().await;
        }
        raw.unlock().await;
    };
    let rest = async {
        fixture.store.wait_for_attempt_after(before).await;
        call_all(calls).await
    };
    let (first, (results, retries), ()) = tokio::join!(first, rest, unblock);
    first.unwrap();
    for (n, result) in (1..).zip(&results) {
        match n {
            17 => assert!(matches!(result, Err(StoreError::Unstorable(_))), "{result:?}"),
            _ => assert!(matches!(result, Ok(EnqueueOutcome::Stored { .. })), "{n}: {result:?}"),
        }
    }
    let transactions = fixture.store.attempts_and_conflicts().0 - before;
    if raw.connection().engine() != Engine::Sqlite {
        assert_eq!(retries, 0, "other requests should not need a retry");
    }
    assert!(transactions <= 2 * 2 * 6 + 4, "bisection took {transactions} transactions");
    assert_eq!(raw.count("SELECT count(*) FROM event").await, 41);
    raw.close().await;
    fixture.assert_counters_match().await;
}

/// The caller keeps its lease and can finish the item with another disposition.
#[apply(all_engines)]
#[tokio::test]
async fn unstorable_finish_does_not_fail_its_group() {
    let fixture = Arc::new(start().await);
    for n in 0..20 {
        fixture.deliver(&format!("d-{n}"), None).await;
    }
    let items = fixture.claim(20).await;
    let mut raw = RawConnection::open(&fixture).await;
    limit_text_length(&mut raw).await;
    let calls = items.iter().enumerate().map(|(n, item)| {
        let mut message = fixture.message("sink", START);
        if n == 7 {
            message.content_type = too_long();
        }
        let finish = fixture.finish_request(item, done(vec![message]));
        let fixture = Arc::clone(&fixture);
        Arc::new(move || {
            let (fixture, finish) = (Arc::clone(&fixture), finish.clone());
            async move { fixture.store.leases().finish(finish).await }
        }) as Arc<dyn Fn() -> _ + Send + Sync>
    });
    raw.block_webhooks().await;
    let lock_sql = raw.connection().engine().pick("SELECT 1", "SELECT ordinal FROM work_item FOR UPDATE");
    raw.count(&format!("SELECT count(*) FROM ({lock_sql}) AS held")).await;
    let calls = calls.collect();
    let before = fixture.store.attempts_and_conflicts().0;
    // Occupies the connection for finishes, so that the others form one group.
    let stale = Finish { epoch: 0, ..fixture.finish_request(&items[0], done(vec![])) };
    let first = fixture.store.leases().finish(stale);
    let unblock = async {
        while fixture.store.queued_requests() < 20 {
            tokio::task::yield_now().await;
        }
        raw.unlock().await;
    };
    let rest = async {
        fixture.store.wait_for_attempt_after(before).await;
        call_all(calls).await
    };
    let (first, (results, retries), ()) = tokio::join!(first, rest, unblock);
    assert_eq!(first.unwrap(), FinishOutcome::NotRecorded);
    for (n, result) in results.iter().enumerate() {
        match n {
            7 => assert!(matches!(result, Err(StoreError::Unstorable(_))), "{result:?}"),
            _ => assert_eq!(result.as_ref().unwrap(), &FinishOutcome::Applied, "{n}"),
        }
    }
    if raw.connection().engine() != Engine::Sqlite {
        assert_eq!(retries, 0, "other requests should not need a retry");
    }
    let retry = Disposition::Retry { failure: failure(), run_after: START, leaves_lane: false, changes: None };
    assert_eq!(fixture.finish(&items[7], retry).await, FinishOutcome::Applied);
    raw.close().await;
    fixture.assert_counters_match().await;
}

#[apply(all_engines)]
#[tokio::test]
async fn panic_rolls_back_transaction_and_store_recovers() {
    let fixture = start().await;
    let webhook = || fixture.webhook(vec![fixture.event("d-1", None, "body")]);
    fixture.store.inject_fault(CommitFault::Panic);
    let result = fixture.store.work().enqueue(webhook()).await;
    assert!(matches!(result, Err(StoreError::Unknown(_))), "{result:?}");
    assert!(
        matches!(fixture.store.work().enqueue(webhook()).await, Ok(EnqueueOutcome::Stored { .. })),
        "expected a rollback"
    );
    fixture.emit(vec![fixture.message("sink", START)]).await;
    let shard = fixture.store.shard_of(&tenant(), &"sink".parse().unwrap());
    assert_eq!(
        fixture.store.messages().feed(shard, 0, false, 10).await.unwrap().entries.len(),
        1,
        "the aborted transaction must not stall the feed"
    );
}
