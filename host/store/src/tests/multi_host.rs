//! Multiple hosts on one database: exclusive row ownership, conflict retries and use of the database clock.

use forebay_api::DeletedRows;
use forebay_core::model::message::{AfterAttempt, NewMessage};
use forebay_core::model::retention::{DAY, RetentionPeriods};
use forebay_sql::sequences::Sequences;
use futures_util::future::join_all;

use super::*;
use crate::commit::repair::in_transaction;
use crate::commit::transaction::Transaction;

mod read_timeout;

pub(super) async fn start_host(lease_clock: LeaseClock) -> Fixture {
    Fixture::with(|options| {
        options.database_url = Some(create_database());
        options.lease_clock = lease_clock;
    })
    .await
}

#[apply(server_dialects)]
#[tokio::test]
async fn two_hosts_never_claim_same_row() {
    let first = Arc::new(start_host(LeaseClock::Host).await);
    let second = Arc::new(first.peer(7).await);
    let events = (0..300).map(|n| first.event(&format!("d-{n}"), None, "body")).collect();
    first.store.work().enqueue(first.webhook(events)).await.unwrap();
    let claims = (0..40).map(|n| {
        let host = if n % 2 == 0 { Arc::clone(&first) } else { Arc::clone(&second) };
        async move { host.claim(10).await }
    });
    let mut owned: Vec<WorkItemId> = join_all(claims).await.iter().flat_map(|items| ids(items)).collect();
    while let items = first.claim(CLAIM_ROWS_MAX).await
        && !items.is_empty()
    {
        owned.extend(ids(&items));
    }
    assert_eq!(owned.len(), 300);
    owned.sort_unstable();
    owned.dedup();
    assert_eq!(owned.len(), 300);
    first.store.assert_counters_match().await;
}

#[apply(server_dialects)]
#[tokio::test]
async fn webhooks_are_deduplicated_across_hosts() {
    let first = start_host(LeaseClock::Host).await;
    let second = first.peer(7).await;
    let deliver = |host: &Fixture, n: u32| {
        let event = host.event(&format!("d-{}", n % 30), Some(&format!("repo-{}", n % 30 % 7)), format!("{}", n % 30));
        let webhook = host.webhook(vec![event]);
        let store = host.store.clone();
        async move { store.work().enqueue(webhook).await.unwrap() }
    };
    let calls = (0..240).map(|n| deliver(if n % 2 == 0 { &first } else { &second }, n / 2));
    let results = join_all(calls).await;
    let stored = results.iter().filter(|result| matches!(result, EnqueueOutcome::Stored { .. })).count();
    assert_eq!((stored, results.len()), (30, 240));
    let counted = "SELECT sum(count) FROM event_duplicate";
    assert_eq!(RawConnection::open(&first).await.count(counted).await, 210);
    let stats = first.store.queries().stats().await.unwrap();
    first.assert_counters_match().await;
    assert_eq!(stats.work_items.values().sum::<u64>(), 30);
    assert_eq!(stats.work_items[&WorkState::Ready], 7, "one head per lane");
}

#[apply(server_dialects)]
#[tokio::test]
async fn replays_from_two_hosts_create_one_child() {
    let first = start_host(LeaseClock::Host).await;
    let second = first.peer(7).await;
    for round in 0..20 {
        let (_, parent) = first.deliver(&format!("d-{round}"), Some("repo")).await;
        let item = first.claim(1).await.pop().unwrap();
        first.finish(&item, Disposition::Dead { failure: failure(), leaves_lane: false, changes: None }).await;
        let (left, right) = tokio::join!(first.replay(parent), second.replay(parent));
        let (ReplayOutcome::Replayed(child) | ReplayOutcome::AlreadyReplayed(child), _) = (left, right) else {
            panic!("{left:?} {right:?}")
        };
        let expected = [ReplayOutcome::Replayed(child), ReplayOutcome::AlreadyReplayed(child)];
        assert!([left, right] == expected || [right, left] == expected, "{left:?} {right:?}");
        let item = second.claim(10).await.pop().unwrap();
        assert_eq!(item.id, child);
        second.finish(&item, done(vec![])).await;
    }
    first.store.assert_counters_match().await;
    assert_eq!(first.store.queries().stats().await.unwrap().work_items[&WorkState::Done], 20);
}

/// The passes contend on events, messages and shared receipts while webhooks arrive.
#[apply(server_dialects)]
#[tokio::test]
async fn concurrent_retention_deletes_each_row_once() {
    const EVENTS: u64 = 240;
    let first = start_host(LeaseClock::Host).await;
    let second = first.peer(0).await;
    for receipt in 0..EVENTS / 8 {
        let event = |n| first.event(&format!("d-{receipt}-{n}"), None, "body");
        first.store.work().enqueue(first.webhook((0..8).map(event).collect())).await.unwrap();
    }
    let mut messages = 0;
    while let Some(item) = first.claim(1).await.pop() {
        let message = first.message("sink", first.now());
        messages += 1;
        let id = message.id;
        assert_eq!(first.finish(&item, done(vec![message])).await, FinishOutcome::Applied);
        assert_eq!(first.store.messages().cancel(id, first.now()).await.unwrap(), CancelOutcome::Cancelled);
    }
    first.emit(vec![first.message("sink", first.now())]).await;
    let policy = RetentionPeriods::from_days(30, 30, None);
    for host in [&first, &second] {
        host.advance(31 * DAY);
    }
    let run_retention = async |host: &Fixture| {
        let mut removed = DeletedRows::default();
        for category in RetentionCategory::ALL {
            let mut cursor = None;
            loop {
                let page = host
                    .store
                    .retention()
                    .purge(category, &policy, PurgeScan::after(cursor), host.now())
                    .await
                    .unwrap();
                removed += page.deleted;
                cursor = page.next;
                if cursor.is_none() {
                    break;
                }
            }
        }
        removed
    };
    let deliver = async || {
        for n in 0..40 {
            first.enqueue(vec![first.event(&format!("new-{n}"), None, "body")]).await;
        }
    };
    let (mut total, second_total, ()) = tokio::join!(run_retention(&first), run_retention(&second), deliver());
    total += second_total;
    // A pass may have skipped rows that the other host had locked.
    total += run_retention(&first).await;
    total += run_retention(&second).await;
    assert_eq!(total, DeletedRows { events: EVENTS, runs: EVENTS, messages, journals: 0 });
    let mut raw = RawConnection::open(&first).await;
    for (table, rows) in [("event", 41), ("work_item", 41), ("receipt", 41), ("message", 1), ("message_payload", 1)] {
        assert_eq!(raw.count(&format!("SELECT count(*) FROM {table}")).await, rows, "{table}");
    }
    raw.close().await;
    first.store.assert_counters_match().await;
}

/// Leases expire by the database clock.
#[apply(server_dialects)]
#[tokio::test]
async fn clock_skew_cannot_steal_lease() {
    let first = start_host(LeaseClock::Database).await;
    let (_, id) = first.deliver("d-1", None).await;
    let slow = first.peer(-30_000).await;
    let fast = first.peer(3_600_000).await;
    let claimed = slow.claim(1).await;
    assert_eq!(ids(&claimed), [id]);
    assert_eq!(claimed[0].lease_until, slow.now() + LEASE, "the deadline should be in the owner's clock");
    for contender in [&fast, &first, &slow] {
        assert!(contender.claim(10).await.is_empty());
    }
    let shard = ShardId(0);
    let lease = slow.store.shards().acquire(shard, slow.host_id(), LEASE, slow.now()).await.unwrap().unwrap();
    assert_eq!(lease.until, slow.now() + LEASE);
    assert!(fast.store.shards().acquire(shard, fast.host_id(), LEASE, fast.now()).await.unwrap().is_none());
    assert_eq!(slow.finish(&claimed[0], done(vec![])).await, FinishOutcome::Applied);
}

#[apply(server_engines)]
#[tokio::test]
async fn position_gives_source_order_across_hosts() {
    let first = start_host(LeaseClock::Host).await;
    let second = first.peer(-5_000).await;
    let mut expected = Vec::new();
    for (n, host) in [&first, &second, &first, &second].into_iter().enumerate() {
        expected.push(host.deliver(&format!("d-{n}"), Some("repo")).await.0);
    }
    let page = PageRequest { after: None, limit: 10 };
    let mut events = first.store.queries().list_events(&EventFilter::default(), page).await.unwrap().items;
    events.sort_by_key(|event| event.position);
    assert_eq!(events.iter().map(|event| event.id).collect::<Vec<_>>(), expected);
}

#[apply(server_engines)]
#[tokio::test]
async fn pagination_skips_ordinal_gaps() {
    let first = start_host(LeaseClock::Host).await;
    let second = first.peer(7).await;
    let (oldest, _) = first.deliver("d-1", None).await;
    let mut raw = RawConnection::open(&first).await;
    raw.execute("UPDATE sequence SET last = last + 1000000").await;
    raw.close().await;
    let (newest, _) = second.deliver("d-2", None).await;
    for (route, expected) in [(None, vec![newest, oldest]), (Some("no-such-route".parse().unwrap()), vec![])] {
        let filter = EventFilter { route, ..EventFilter::default() };
        let (mut found, mut after) = (Vec::new(), None);
        for page in 0.. {
            assert!(page < 4, "pagination did not terminate");
            let listed = first.store.queries().list_events(&filter, PageRequest { after, limit: 1 }).await.unwrap();
            found.extend(listed.items.iter().map(|item| item.id));
            after = listed.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(found, expected);
    }
}

#[apply(server_engines)]
#[tokio::test]
async fn live_server_can_be_inspected() {
    let host = start_host(LeaseClock::Host).await;
    host.deliver("d-1", None).await;
    let report = inspection(&host.options).await;
    for expected in ["ok schema", "ok shards: 2", "ok coverage", "ok database clock", "ok database locks"] {
        assert!(report.contains(expected), "{expected}: {report}");
    }
    if let Some(product) = Backend::current().product() {
        assert_eq!(report.contains("MariaDB"), product == database::Product::MariaDb, "{report}");
        assert!(report.contains("shared locks block writers") && !report.contains("critical"), "{report}");
    }

    let database_url = Some(Backend::current().create_database().parse().unwrap());
    let empty = StoreOptions { database_url, ..host.options.clone() };
    // The second inspection shows that the first did not migrate.
    for _ in 0..2 {
        let report = inspection(&empty).await;
        assert!(report.contains("warning schema: the schema has version 0"), "{report}");
        assert!(report.contains("warning database locks: not tested"), "{report}");
    }
}

/// PgBouncer admits only the users in its own file.
macro_rules! servers_but_pgbouncer {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! {
            [on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres, on_oceanbase OceanBase,
             on_external External] $($test)*
        }
    };
}

#[apply(servers_but_pgbouncer)]
#[tokio::test]
async fn revoked_privilege_is_a_capability_gap() {
    let url = create_database_url();
    let owner = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    let user = database::name(&url);
    let (password, drop_user) = match url.starts_with("postgres") {
        true => ("PASSWORD", format!("DROP OWNED BY {user}; DROP USER {user}")),
        false => ("IDENTIFIED BY", format!("DROP USER {user}")),
    };
    let execute = |sql: &str| database::execute(&url, sql).unwrap();
    execute(&format!("CREATE USER {user} {password} 'Secret-1'"));
    // Table privileges take effect on the next statement. A host needs no others once the schema exists.
    let mut raw = RawConnection::open(&owner).await;
    for table in forebay_sql::migrations::tables(&mut raw.connection()).await.unwrap() {
        execute(&format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {user}"));
    }
    let restricted = database::with_user(&url, &user, "Secret-1").parse().unwrap();
    let host = owner.peer_with(0, |options| options.database_url = Some(restricted)).await;
    assert_eq!(host.store.health().check_claims().await.unwrap(), None);
    execute(&format!("REVOKE UPDATE ON work_item FROM {user}"));
    let blocker = host.store.health().check_claims().await.unwrap().unwrap();
    assert_eq!(blocker.name, "capability", "{blocker:?}");
    execute(&format!("GRANT UPDATE ON work_item TO {user}"));
    assert_eq!(host.store.health().check_claims().await.unwrap(), None);
    host.store.close().await;
    execute(&drop_user);
}

#[apply(server_dialects)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repair_racing_resent_webhooks_creates_one_item_each() {
    let host = Arc::new(start_host(LeaseClock::Host).await);
    let event =
        |host: &Fixture, n: u32| host.event(&format!("d-{n}"), Some(&format!("repo-{}", n % 5)), format!("{n}"));
    host.enqueue((0..200).map(|n| event(&host, n)).collect()).await;
    let mut raw = RawConnection::open(&host).await;
    raw.delete_work_items().await;
    let resent = join_all((0..200).rev().map(|n| {
        let webhook = host.webhook(vec![event(&host, n)]);
        host.store.work().enqueue(webhook)
    }));
    let env = Env::system();
    let data = host.directory.path();
    let repair = repair(data, host.options.database_url.as_ref(), &env, &no_rules);
    let (results, repair) = tokio::join!(resent, repair);
    assert!(results.iter().all(|result| matches!(result, Ok(EnqueueOutcome::Duplicate { .. }))), "{results:?}");
    assert_eq!(repair.unwrap().coverage.skipped, 0);
    host.assert_counters_match().await;
    let stats = host.store.queries().stats().await.unwrap();
    assert_eq!((stats.work_items[&WorkState::Ready], stats.work_items[&WorkState::Blocked]), (5, 195));
}

#[apply(server_engines)]
#[tokio::test]
async fn only_shared_store_provides_database_time() {
    let embedded = Fixture::new().await;
    assert!(!embedded.store.uses_database_clock());
    assert!(embedded.store.database_time().await.is_err());

    let shared = start_host(LeaseClock::Database).await;
    assert!(shared.store.uses_database_clock());
    let system = Env::system();
    // A cached time is right just after it has been refreshed.
    for _ in 0..100 {
        let before = system.now();
        let time = shared.store.database_time().await.unwrap();
        assert!(time.sent_at <= time.received_at);
        // The server runs on this machine and shares its clock.
        let during = before..=system.now();
        assert!(during.contains(&time.now.shown), "{time:?} is not within {during:?}");
    }
}

#[apply(server_engines)]
#[tokio::test]
async fn row_that_became_claimable_since_the_last_poll_is_reported() {
    const HOUR: Duration = Duration::from_secs(3_600);
    // The fixture's manual clock is years behind the database.
    let host = start_host(LeaseClock::Database).await;
    host.store.work().enqueue(host.webhook(vec![host.event("d", None, "body")])).await.unwrap();
    let polled_at = host.now();
    let request = ClaimRequest { lease_duration: Duration::from_millis(1), ..host.claim_request(1) };
    let expires_at = host.store.leases().claim(request).await.unwrap()[0].lease_until;
    while host.store.database_time().await.unwrap().now.shown <= expires_at {}
    host.advance(HOUR);

    assert!(host.queue_state(1).await.next_expiry().is_some_and(|at| polled_at < at && at < host.now()));
}

/// Each row can need two lane IDs, even when the reserved block is nearly exhausted.
#[apply(server_engines)]
#[tokio::test]
async fn sequences_reserve_two_lane_ids_per_row() {
    let fixture = start_host(LeaseClock::Host).await;
    let mut allocator = RawConnection::open(&fixture).await;
    let sequences = Sequences::default();
    sequences.reserve(&mut allocator.connection(), 1, None).await.unwrap();
    // Leave eight IDs in the block.
    for _ in 0..16_384 - 8 {
        sequences.lane();
    }
    sequences.reserve(&mut allocator.connection(), 8, None).await.unwrap();
    let lanes: std::collections::BTreeSet<i64> = (0..16).map(|_| sequences.lane()).collect();
    assert_eq!(lanes.len(), 16);
}

#[apply(server_engines)]
#[tokio::test]
async fn admission_checks_due_time_against_database_clock() {
    let host = start_with(|options| (options.shards, options.lease_clock) = (Some(1), LeaseClock::Database)).await;
    let now = Env::system().now();
    let ids = host.emit(vec![host.message("sink", now + DAY), host.message("sink", now)]).await;
    let lease = host.store.shards().acquire(ShardId(0), host.host_id(), LEASE, now).await.unwrap().unwrap();
    let generation = host.store.messages().entries(&ids).await.unwrap()[0].generation;
    let requests = ids.iter().map(|&id| AdmissionRequest { id, generation }).collect();
    // The owner has not yet noticed that the clock was set back by a day.
    let admissions = host.store.messages().admit(lease, requests, now + DAY).await.unwrap();
    assert_eq!(admissions, [Admission::NotDue, Admission::Admitted { attempt: 1 }]);
}

/// OceanBase's `NOW()` is not exact to the millisecond.
#[apply(servers_but_oceanbase)]
#[tokio::test]
async fn relative_due_times_use_database_clock() {
    const HOUR: Duration = Duration::from_secs(3_600);
    // The fixture's manual clock is years behind the database.
    let host = start_host(LeaseClock::Database).await;
    let wall = Env::system();
    assert!(host.now() + 24 * HOUR < wall.now());
    let assert_recent = |time: Timestamp, before: Timestamp| assert!(before <= time && time <= wall.now(), "{time:?}");

    let before = wall.now();
    let delayed = NewMessage { due_after: Some(HOUR), ..host.message("sink", host.now() + HOUR) };
    let absolute = NewMessage { due_after: None, ..host.message("sink", before) };
    let ids = host.emit(vec![delayed, absolute]).await;
    let entry = async |id| host.store.messages().entries(&[id]).await.unwrap().remove(0);
    let stored = entry(ids[0]).await;
    assert_recent(stored.due_at - HOUR, before);
    assert_eq!((stored.eligible_at, entry(ids[1]).await.due_at), (stored.due_at, before));

    let before = wall.now();
    host.store.messages().delay(ids[0], 2 * HOUR, host.now()).await.unwrap();
    assert_recent(entry(ids[0]).await.due_at - 2 * HOUR, before);
    host.store.messages().delay(ids[0], Duration::ZERO, host.now()).await.unwrap();

    for (after, message) in [(AfterAttempt::Uncertain, ids[0]), (AfterAttempt::Dead, ids[1])] {
        let generation = entry(message).await.generation;
        let mut admitted = 0;
        for shard in [ShardId(0), ShardId(1)] {
            let owner = host.host_id();
            let lease = host.store.shards().acquire(shard, owner, LEASE, host.now()).await.unwrap().unwrap();
            let request = vec![AdmissionRequest { id: message, generation }];
            if let [Admission::Admitted { attempt }] =
                host.store.messages().admit(lease, request, before).await.unwrap()[..]
            {
                let (uncertain, refunded, status, error) = (false, false, None, None);
                let outcome = OutcomeRecord {
                    id: message,
                    generation,
                    attempt,
                    after,
                    uncertain,
                    refunded,
                    status,
                    error,
                    trace: None,
                    step_outcome: None,
                    rejected_with: None,
                    ended_at: START,
                };
                assert_eq!(host.store.messages().record_outcomes(lease, vec![outcome], before).await.unwrap(), [true]);
                admitted += 1;
            }
            host.store.shards().release(lease).await.unwrap();
        }
        assert_eq!(admitted, 1, "only the message's shard should admit it");
    }
    let before = wall.now();
    host.store.messages().resolve(ids[0], Resolution::Retry, host.now()).await.unwrap();
    assert_recent(entry(ids[0]).await.eligible_at, before);
    host.store.messages().redrive(vec![ids[1]], host.now()).await.unwrap();
    assert_recent(entry(ids[1]).await.eligible_at, before);
}

#[apply(server_engines)]
#[tokio::test]
async fn repair_rolls_back_and_retries_on_deadlock() {
    let fixture = start_host(LeaseClock::Host).await;
    let mut repairer = RawConnection::open(&fixture).await;
    let write = "INSERT INTO tenant (name, created_at) VALUES ('repaired', 0)";
    // Raises the same error as a real deadlock.
    let deadlock = repairer.connection().engine().unless_mysql(
        "DO $$BEGIN RAISE deadlock_detected; END$$",
        "SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213, MESSAGE_TEXT = 'Deadlock found'",
    );
    let mut attempts = 0;
    let mut sequences = Sequences::default();
    let repair = async |tx: &mut Transaction<'_>| {
        attempts += 1;
        tx.connection.execute_raw(write).await?;
        if attempts < 3 { tx.connection.execute_raw(deadlock).await } else { Ok(()) }
    };
    in_transaction(&mut repairer.connection(), &mut sequences, repair).await.unwrap();
    assert_eq!(attempts, 3);
    assert_eq!(repairer.count("SELECT count(*) FROM tenant WHERE name = 'repaired'").await, 1);

    let always_deadlock = async |tx: &mut Transaction<'_>| tx.connection.execute_raw(deadlock).await;
    let error = in_transaction(&mut repairer.connection(), &mut sequences, always_deadlock).await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable(_)), "{error}");
}

/// The missing counter has no row that a repair could lock.
#[apply(server_dialects)]
#[tokio::test]
async fn concurrent_repairs_correct_a_counter_once() {
    let host = start_host(LeaseClock::Host).await;
    host.deliver("d-1", None).await;
    let mut sessions = join_all((0..4).map(|_| RawConnection::open_read_committed(&host))).await;
    sessions[0].execute("DELETE FROM work_item_counter").await;
    let repairs = sessions.iter_mut().map(async |raw| counters::recount(&mut raw.connection()).await.unwrap().len());
    assert_eq!(join_all(repairs).await.iter().sum::<usize>(), 1);
    host.store.assert_counters_match().await;
}
