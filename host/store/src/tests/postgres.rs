//! What only PostgreSQL has: prepared statements, notifications between hosts, and the horizon.

use forebay_sql::connection::CommitError;
use forebay_sql::horizon::{AGE_MAX, REPORT_AFTER};
use forebay_sql::postgres::{Route, STATEMENTS_MAX};
use forebay_sql::side_connection::SideConnection;
use forebay_sql::{ReadBatch, columns};
use forebay_testkit::database::{DatabaseServer, Product, ServerOptions};

use super::*;

const INSERT: &str = "INSERT INTO tenant (name, created_at) VALUES {batch}";
const SWAP: &str = "UPDATE tenant SET created_at = :seen + 1 FROM {batch} WHERE name = :name AND created_at = :seen";
const PREPARED: &str = "SELECT count(*) FROM pg_prepared_statements";

/// Starts a store on a server of its own. Also returns the URL.
async fn start_alone(options: ServerOptions) -> (Fixture, String, DatabaseServer) {
    let server = DatabaseServer::start_with(Product::Postgres, options).unwrap();
    let url = server.create_database().unwrap();
    (Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await, url, server)
}

async fn side_connection(fixture: &Fixture) -> SideConnection {
    SideConnection::open(fixture.store.read_pool.primary().unwrap()).await.unwrap()
}

/// A cancellation cannot be aimed at `BEGIN`, but a syntax error leaves the session in the same state.
#[apply(postgres_and_pgbouncer)]
#[tokio::test]
async fn no_write_follows_a_failed_begin() {
    let url = create_database_url();
    forebay_sql::server::migrate(&url.parse().unwrap()).await.unwrap();
    let (proxy, proxied) = Proxy::for_url(&url).unwrap();
    let mut session = forebay_sql::server::session(&proxied.parse().unwrap()).await.unwrap();
    let mut connection = session.connection();
    let insert = || query!(INSERT, name = "stray", created_at = 0_i64);
    let stored = || database::query(&url, "SELECT name FROM tenant WHERE name = 'stray'").unwrap().len();

    proxy.garble_next(b"BEGIN");
    connection.begin();
    connection.buffer(insert().upkeep());
    assert!(matches!(connection.commit().await, Err(CommitError::BeforeCommit(_))));
    connection.rollback().await.unwrap();
    assert_eq!(stored(), 0);

    // A request outside a transaction forms its own.
    proxy.garble_next(b"BEGIN");
    connection.modify(insert()).await.unwrap_err();
    connection.modify([insert(), query!("SELECT 1 / :zero", zero = 0_i64)]).await.unwrap_err();
    assert_eq!(stored(), 0);
    connection.modify(insert()).await.unwrap();
    assert_eq!(stored(), 1);
}

#[apply(only_postgres)]
#[tokio::test]
async fn statement_that_cannot_be_sent_stops_the_commit() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut connection = raw.connection();
    connection.begin();
    connection.buffer([query!(INSERT, name = "stray", created_at = 0_i64), Query::unchecked("SELECT '\0'")]);
    connection.commit().await.unwrap_err();
    assert_eq!(RawConnection::open(&fixture).await.count("SELECT count(*) FROM tenant WHERE name = 'stray'").await, 0);
}

#[apply(postgres_and_pgbouncer)]
#[tokio::test]
async fn settings_apply_to_every_request_of_the_store_and_to_no_other_client() {
    const SETTING: &str = "SELECT current_setting('enable_seqscan')";
    let url = create_database_url();
    let fixture = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    // PgBouncer lends its sessions in turn.
    for _ in 0..8 {
        let read = fixture.store.query_one::<String, _>(query!(SETTING)).await;
        let written = fixture
            .store
            .write("setting", |tx| Box::pin(async { tx.connection.query_one::<String, _>(query!(SETTING)).await }));
        assert_eq!([read.unwrap(), written.await.unwrap()], ["off", "off"]);
        assert_eq!(database::query(&url, SETTING).unwrap(), ["on"]);
    }
}

/// On PostgreSQL, no key, header or body is part of a statement's text. With default settings, conflicts and lock
/// timeouts write none of them to the server's log.
#[apply(only_postgres)]
#[tokio::test]
async fn server_sees_no_values_in_statements_or_its_log() {
    let (fixture, url, server) = start_alone(ServerOptions::default()).await;
    let peer = fixture.peer(0).await;
    for round in 0..10 {
        let key = format!("secret-{round}");
        let webhook = |host: &Fixture| host.webhook(vec![host.event(&key, Some(&key), "secret")]);
        let (first, second) =
            tokio::join!(fixture.store.work().enqueue(webhook(&fixture)), peer.store.work().enqueue(webhook(&peer)));
        assert!(first.is_ok() && second.is_ok());
    }
    let (mut holder, mut loser) = (RawConnection::open(&fixture).await, RawConnection::open(&fixture).await);
    let (mut holder, mut loser) = (holder.connection(), loser.connection());
    loser.begin();
    loser.buffer(query!(INSERT, name = "secret", created_at = 0_i64));
    loser.buffer_exact(query!(SWAP, name = "secret", seen = 7_i64));
    assert!(SqlError::from(loser.commit().await.unwrap_err()).is_conflict());
    loser.rollback().await.unwrap();

    let lock = || query!("SELECT id FROM lane WHERE `key` = :key FOR UPDATE NOWAIT", key = "secret-0");
    holder.begin();
    holder.query(lock()).await.unwrap();
    assert!(loser.modify(lock()).await.unwrap_err().is_conflict());

    let activity = database::query(&url, "SELECT query FROM pg_stat_activity").unwrap().concat();
    let log = server.log().unwrap();
    assert!(activity.contains("NOWAIT") && log.contains("concurrent change") && log.contains("NOWAIT"), "{log}");
    for secret in ["secret".to_owned(), data_encoding::HEXLOWER.encode(b"secret")] {
        assert!(!activity.contains(&secret) && !log.contains(&secret), "{activity}\n{log}");
    }
}

/// On PostgreSQL, a connection prepares each statement once, without an extra round trip. The host also works behind a
/// pooler that does not track prepared statements.
#[apply(postgres_and_pgbouncer)]
#[tokio::test]
async fn statement_is_planned_once_for_all_batch_sizes() {
    const USES: &str = "
        SELECT count(*) AS statements, coalesce(sum(generic_plans), 0) AS generic, coalesce(sum(custom_plans), 0) AS custom
        FROM pg_prepared_statements WHERE statement LIKE 'INSERT INTO tenant (name, created_at) SELECT unnest%column2;'";
    let fixture = start().await;
    let route = side_connection(&fixture).await.route().unwrap();
    assert_eq!(route == Route::Direct, Backend::current() == Backend::Postgres);
    let mut raw = RawConnection::open(&fixture).await;
    let mut connection = raw.connection();
    connection.begin();
    for rows in 1..=20 {
        let insert = |row| query!(INSERT, name = format!("n-{rows}-{row}"), created_at = 0_i64);
        assert_eq!(connection.modify((0..rows).map(insert)).await.unwrap(), rows);
    }
    let uses: (u32, u32, u32) =
        connection.query(query!(USES)).await.unwrap().one(columns!(statements, generic, custom)).unwrap();
    // The first execution does not wait for the statement to be prepared.
    assert_eq!(uses, if route == Route::BasicPooler { (0, 0, 0) } else { (1, 19, 0) });
}

#[apply(postgres_and_pgbouncer)]
#[tokio::test]
async fn statements_survive_errors_and_are_bounded() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    for number in 0..STATEMENTS_MAX as i64 + 50 {
        let select = format!("SELECT {number}");
        if number % 10 == 0 {
            // The server skips the preparation of the second statement.
            let queries = [query!("SELECT 1 / :zero", zero = 0_i64), Query::unchecked(&select)];
            assert!(raw.connection().modify(queries).await.is_err());
        }
        assert_eq!(raw.count(&select).await, number);
    }
    if Backend::current() == Backend::Postgres {
        assert!(raw.count(PREPARED).await < 100);
    }
}

#[apply(only_postgres)]
#[tokio::test]
async fn read_continues_after_its_statement_has_become_invalid() {
    let url = create_database_url();
    let fixture = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    let read = async || fixture.store.query_one::<i64, _>(query!("SELECT value FROM mark WHERE name = 'gates'")).await;
    read().await.unwrap();
    database::execute(&url, "ALTER TABLE mark ALTER value TYPE numeric").unwrap();
    assert_eq!(read().await.unwrap(), 0);
    fixture.store.query(query!("DEALLOCATE ALL")).await.unwrap();
    assert_eq!(read().await.unwrap(), 0);
}

#[apply(only_postgres)]
#[tokio::test]
async fn outbox_of_one_shard_is_read_without_that_of_another() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("INSERT INTO message_outbox (shard, ordinal, generation) SELECT 0, generate_series(1, 5000), 1").await;
    raw.connection().execute_raw("ANALYZE message_outbox").await.unwrap();
    raw.connection().begin();
    let entries =
        "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relname LIKE 'message_outbox%'";
    let before = raw.count(entries).await;
    let oldest = query!(crate::delivery::messages::sequencer::OLDEST, shard = ShardId(1), limit = 10_u32);
    assert_eq!(raw.connection().modify(oldest).await.unwrap(), 0);
    assert!(raw.count(entries).await - before < 10);
}

#[apply(only_postgres)]
#[tokio::test]
async fn numerics_decode_exactly_or_not_at_all() {
    let fixture = start().await;
    let decode = async |text: &str| fixture.store.query_one::<i64, _>(query!("SELECT :text::numeric", text)).await.ok();
    for number in [0, 1, -1, 9_999, 10_000, -100_000_001, 5_000_000_000_000, i64::MAX, i64::MIN] {
        assert_eq!(decode(&number.to_string()).await, Some(number));
    }
    assert_eq!(decode("12.000").await, Some(12));
    for text in ["0.5", "0.00001", "10000.5", "9223372036854775808", "NaN"] {
        assert_eq!(decode(text).await, None, "{text}");
    }
}

#[apply(only_postgres)]
#[tokio::test]
async fn large_results_do_not_block_a_large_request() {
    let (_fixture, url, _server) = start_alone(ServerOptions { tls: true, ..ServerOptions::default() }).await;
    for mode in ["disable", "require"] {
        let url: DatabaseUrl = format!("{url}?sslmode={mode}").parse().unwrap();
        let mut session = forebay_sql::server::session(&url).await.unwrap();
        let mut reads = ReadBatch::default();
        reads.add(query!("SELECT repeat('x', 16000000)"));
        let length = reads.add(query!("SELECT length(:bytes)", bytes = vec![0_u8; 4_000_000]));
        let results = reads.fetch(&mut session.connection()).await.unwrap();
        assert_eq!(results.read::<u32, _>(length).unwrap(), [4_000_000]);
    }
}

#[apply(postgres_and_pgbouncer)]
#[tokio::test]
async fn peer_cut_off_within_a_request_loses_its_locks() {
    let (url, long) = (create_database_url(), Duration::from_secs(25));
    let timeouts =
        TransactionTimeouts { lock_wait: long, attempt: long, total: long, idle: Some(Duration::from_secs(1)) };
    let fixture =
        Fixture::with(|options| (options.database_url, options.timeouts) = (Some(url.parse().unwrap()), timeouts))
            .await;
    fixture.deliver("d-1", Some("repo")).await;
    let item = fixture.claim(1).await.pop().unwrap();
    let (proxy, proxied) = Proxy::for_url(&url).unwrap();
    let server = Server::open(&proxied.parse().unwrap(), timeouts).await.unwrap();
    let mut session = server.connect(Isolation::ReadCommitted).await.unwrap();
    let mut peer = session.connection();
    peer.begin();
    peer.query(query!("SELECT id FROM lane FOR UPDATE")).await.unwrap();
    proxy.freeze_after(b"cut_off");
    let request = [query!("SELECT 1 AS cut_off"), query!("SELECT length(:bytes)", bytes = vec![0_u8; 1 << 20])];
    let finish = async {
        proxy.wait_until_frozen().await;
        fixture.finish(&item, done(vec![])).await
    };
    tokio::select! {
        _ = peer.modify(request) => panic!("the request should hang"),
        outcome = finish => assert_eq!(outcome, FinishOutcome::Applied),
    }
}

/// Hosts that connect directly to PostgreSQL wake each other when a shard has new messages or work is ready. They
/// resume doing so after a lost connection.
#[apply(only_postgres)]
#[tokio::test]
async fn commits_wake_other_hosts() {
    let (proxy, url) = Proxy::for_url(&create_database_url()).unwrap();
    let host = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    let peer = host.peer(0).await;
    let mut work = peer.store.surveys().subscribe_announcements();
    let mut feeds =
        Vec::from_iter((0..peer.store.shard_count()).map(|shard| peer.store.subscribe_feed(ShardId(shard))));
    wait_until(async || host.store.writer.notifiers.peers.are_present()).await;

    host.deliver("d-1", None).await;
    wait_until(async || work.has_changed().unwrap()).await;
    let item = host.claim(1).await.pop().unwrap();
    host.finish(&item, done(vec![host.message("sink", START)])).await;
    wait_until(async || feeds.iter().any(|feed| !feed.is_empty())).await;
    assert_eq!(feeds.iter_mut().filter_map(|feed| feed.try_recv().ok()).count(), 1, "only one shard has changed");

    proxy.drop_connections();
    work.mark_unchanged();
    wait_until(async || {
        // Wakeups are lost until both hosts have reconnected.
        let _ = host.store.work().enqueue(host.webhook(vec![host.event(&host.host_id().to_string(), None, "")])).await;
        work.has_changed().unwrap()
    })
    .await;
}

#[apply(only_postgres)]
#[tokio::test]
async fn lone_host_sends_no_notifications() {
    let fixture = start().await;
    let (mut observer, mut sender) = (side_connection(&fixture).await, side_connection(&fixture).await);
    observer.query(query!("LISTEN forebay")).await.unwrap();
    let mut raw = RawConnection::open(&fixture).await;
    let listeners = "SELECT count(*) FROM pg_stat_activity \
                     WHERE datname = current_database() AND application_name = 'forebay listener'";
    wait_until(async || raw.count(listeners).await == 1).await;
    fixture.emit(vec![fixture.message("sink", START)]).await;
    sender.query(query!("NOTIFY forebay, 'last'")).await.unwrap();
    assert_eq!(observer.notification(std::future::pending()).await.unwrap().as_deref(), Some("last"));
}

/// If a session or a prepared transaction keeps PostgreSQL from removing old row versions, the report names it and the
/// remedy.
#[apply(only_postgres)]
#[tokio::test]
async fn holder_of_an_old_horizon_is_named() {
    let arguments = vec!["--max_prepared_transactions=1".to_owned()];
    let (fixture, url, _server) = start_alone(ServerOptions { arguments, ..ServerOptions::default() }).await;
    let age = || {
        let body = format!("FOR i IN 0..{AGE_MAX} LOOP PERFORM txid_current(); COMMIT; END LOOP");
        database::execute(&url, &format!("DO $$ BEGIN {body}; END $$")).unwrap();
    };
    let mut raw = RawConnection::open(&fixture).await;
    let pid = raw.count("SELECT pg_backend_pid()").await;
    raw.connection().execute_raw("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1").await.unwrap();
    assert!(!inspection(&fixture.options).await.contains("database horizon"));
    age();
    wait_until(async || {
        fixture.advance(REPORT_AFTER);
        fixture.store.health().check_snapshots().is_some()
    })
    .await;
    for report in [fixture.store.health().check_snapshots().unwrap().to_string(), inspection(&fixture.options).await] {
        assert!(report.contains(&format!("the snapshot of process {pid} (user forebay")), "{report}");
        assert!(report.contains(&format!("pg_terminate_backend({pid})")), "{report}");
    }
    raw.close().await;
    wait_until(async || fixture.store.health().check_snapshots().is_none()).await;

    database::execute(&url, "BEGIN; SELECT txid_current(); PREPARE TRANSACTION 'forgotten'").unwrap();
    age();
    let report = inspection(&fixture.options).await;
    assert!(report.contains("ROLLBACK PREPARED 'forgotten'"), "{report}");
}
