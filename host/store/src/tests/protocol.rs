//! Value encoding, batching and error handling of a connection, checked against real servers.

use bytes::Bytes;
use forebay_sql::connection::CommitError;
use forebay_sql::server::{Isolation, Server};
use forebay_sql::{ReadBatch, query};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const INSERT: &str = "INSERT INTO tenant (name, created_at) VALUES (:name, :at)";
const INSERT_ALL: &str = "INSERT INTO tenant (name, created_at) VALUES {batch}";
const SWAP: &str = "UPDATE tenant SET created_at = :seen + 1 FROM {batch} WHERE name = :name AND created_at = :seen";
const ECHO: &str = "SELECT :n, :number, :text, :bytes FROM {batch} WHERE :n IS NOT NULL";

type Sample = (i64, Option<i64>, Option<String>, Option<Bytes>);

/// Pieces that end or escape a literal under some setting. In GBK, the last byte of `中` swallows a backslash.
const FRAGMENTS: [&str; 22] = [
    "'",
    "\\",
    "\"",
    "`",
    "\0",
    "\x01",
    "\x02",
    "\x1a",
    "\n",
    " ",
    ";",
    "-- ",
    "/*",
    "$$",
    "?",
    "{now} :n",
    "x41",
    "0",
    "é",
    "中",
    "🦀",
    "'; SELECT 1; --",
];

fn sample(rng: &mut StdRng, n: i64) -> Sample {
    let number = [i64::MIN, -1, 0, i64::MAX, rng.random()][rng.random_range(0..5)];
    let text: String = (0..rng.random_range(0..6)).map(|_| FRAGMENTS[rng.random_range(0..FRAGMENTS.len())]).collect();
    let bytes: Bytes = (0..rng.random_range(0..100)).map(|_| rng.random::<u8>()).collect();
    let mut present = || rng.random_bool(0.8);
    (n, present().then_some(number), present().then_some(text), present().then_some(bytes))
}

fn swap(n: u32, seen: i64) -> Query {
    query!(SWAP, name = format!("n-{n}"), seen)
}

/// A value never changes the meaning of a statement, whatever the server's quoting rules, and is read back unchanged.
#[apply(all_engines)]
#[tokio::test]
async fn values_round_trip_under_any_quoting_rules() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut connection = raw.connection();
    let settings = connection.engine().select::<&[&str]>(
        &[],
        &["SET character_set_client = gbk", "SET sql_mode = 'NO_BACKSLASH_ESCAPES,ANSI_QUOTES'"],
        &["SET LOCAL standard_conforming_strings = off", "SET LOCAL backslash_quote = off"],
    );
    let mut rng = StdRng::seed_from_u64(14);
    connection.begin();
    for setting in ["SELECT 1"].iter().chain(settings) {
        // This build of OceanBase has no such character set.
        if setting.ends_with("gbk") && Backend::current() == Backend::OceanBase {
            continue;
        }
        connection.execute_raw(setting).await.unwrap();
        for rows in (1..=3).cycle().take(30).chain([500]) {
            let samples: Vec<Sample> = (0..rows).map(|n| sample(&mut rng, n)).collect();
            let echo = samples.iter().cloned().map(|(n, number, text, bytes)| query!(ECHO, n, number, text, bytes));
            let mut echoed: Vec<Sample> = connection.query_all(echo).await.unwrap();
            echoed.sort();
            assert_eq!(echoed, samples, "{setting}");
        }
    }
    connection.rollback().await.unwrap();
}

#[apply(all_engines)]
#[tokio::test]
async fn similar_keys_stay_distinct() {
    let fixture = start().await;
    let keys = ["a", "A", "á", "a\0", "a\x01", "a\x01\x01", "a\x01\x02", "a'", "a\\", "🦀", "🦞"];
    let webhook = || fixture.webhook(keys.map(|key| fixture.event(key, Some(key), key)).into());
    assert!(matches!(fixture.store.work().enqueue(webhook()).await.unwrap(), EnqueueOutcome::Stored { .. }));
    assert!(matches!(fixture.store.work().enqueue(webhook()).await.unwrap(), EnqueueOutcome::Duplicate { .. }));
    assert_eq!(fixture.claim(100).await.len(), keys.len(), "each key has its own lane");
}

#[apply(all_engines)]
#[tokio::test]
async fn transaction_takes_one_request_to_read_and_one_to_write() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut connection = raw.connection();
    let requests = || fixture.options.database_url.as_ref().map(DatabaseUrl::round_trips);
    let before = requests();
    connection.begin();
    connection.buffer((0..300).map(|n| query!(INSERT_ALL, name = format!("n-{n}"), created_at = 0_i64)));
    connection.buffer_exact((0..300).map(|n| swap(n, 0)));
    let mut batch = ReadBatch::default();
    let empty = batch.add(query!("SELECT 1 FROM tenant WHERE created_at = -1"));
    let swapped = batch.add([swap(0, 1), swap(1, 1), swap(2, 7)]);
    let sum = batch.add(query!("SELECT sum(created_at) FROM tenant WHERE name LIKE 'n-%'"));
    let results = batch.fetch(&mut connection).await.unwrap();
    assert!(results.read::<i64, _>(empty).unwrap().is_empty());
    assert_eq!((results.affected(swapped), results.read::<i64, _>(sum).unwrap()), (2, vec![302]));
    connection.buffer_exact(swap(0, 2));
    connection.commit().await.unwrap();
    // On PostgreSQL, the writes of the first request wait for `BEGIN`.
    let expected = if connection.engine() == Engine::Postgres { 3 } else { 2 };
    assert_eq!(requests(), before.map(|before| before + expected));
    assert_eq!(raw.count("SELECT created_at FROM tenant WHERE name = 'n-0'").await, 3);
}

#[apply(all_engines)]
#[tokio::test]
async fn wrong_row_count_stops_the_commit() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    for expected in [0, 2] {
        let mut connection = raw.connection();
        connection.begin();
        connection.buffer(query!(INSERT, name = "kept", at = 0_i64));
        connection.buffer_expecting(query!("DELETE FROM tenant WHERE name = 'acme'"), expected);
        let Err(CommitError::BeforeCommit(error)) = connection.commit().await else { panic!("expected a mismatch") };
        if connection.engine().is_server() {
            assert!(error.is_conflict(), "{error}");
            assert!(connection.commit().await.is_err(), "a failed transaction must not commit");
        } else {
            assert!(error.is_request_error(), "{error}");
        }
        connection.rollback().await.unwrap();
        assert_eq!(raw.count("SELECT count(*) FROM tenant WHERE name = 'kept'").await, 0);
    }
}

#[apply(all_engines)]
#[tokio::test]
async fn errors_do_not_quote_values() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.connection().modify(query!(INSERT, name = "secret", at = 0_i64)).await.unwrap();
    for query in [
        query!(INSERT, name = "secret", at = 0_i64),
        query!(INSERT, name = "secret-2", at = None::<i64>),
        query!(INSERT, name = "other", at = "secret"),
        query!("SELECT 1 FROM :word :word", word = "secret"),
    ] {
        let error = raw.connection().modify(query).await.unwrap_err();
        assert!(!format!("{error} {error:?}").contains("secret"), "{error:?}");
    }
}

#[apply(server_engines)]
#[tokio::test]
async fn read_is_repeated_if_its_connection_was_closed() {
    let (proxy, url) = Proxy::for_url(&create_database_url()).unwrap();
    let fixture = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    fixture.store.queries().stats().await.unwrap();
    proxy.drop_connections();
    fixture.store.queries().stats().await.unwrap();
}

/// Error numbers from TiDB's reference, raised by a stand-in.
#[apply(only_mariadb)]
#[tokio::test]
async fn tidb_errors_are_classified() {
    let fixture = Fixture::on_server().await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut raise = async |number: u16| {
        raw.connection().modify(query!("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = :number", number)).await.unwrap_err()
    };
    for number in [8002, 8005, 8022, 8028, 9001, 9005, 9007] {
        assert!(raise(number).await.is_conflict(), "{number}");
    }
    for number in [8120, 8175, 8176, 8229, 8251, 8252, 8253, 8254, 9006, 9008, 9010, 9011, 9012, 9013] {
        assert_eq!(raise(number).await.class(), forebay_sql::Class::Unavailable, "{number}");
    }
    for number in [8004, 8025] {
        assert!(matches!(StoreError::from(raise(number).await), StoreError::Unstorable(_)), "{number}");
    }
    assert!(raise(8121).await.is_forbidden());
}

/// Only these differ in the locks that they offer.
macro_rules! mysql_family {
    ($($test:tt)*) => {
        forebay_testkit::on_backends! {
            [on_mariadb MariaDb, on_mysql MySql, on_tidb Tidb, on_oceanbase OceanBase] $($test)*
        }
    };
}

#[apply(mysql_family)]
#[tokio::test]
async fn probe_enables_optional_locks() {
    let expected = Backend::current() != Backend::Tidb;
    let engine = start().await.store.read_pool.engine();
    let Engine::MySql { shared_locks, skip_locked, .. } = engine else { panic!("{engine:?}") };
    assert_eq!((shared_locks, skip_locked), (expected, expected));
}

#[apply(forebay_testkit::server_dialects)]
#[tokio::test]
async fn lock_wait_ends_in_a_conflict() {
    let timeouts = TransactionTimeouts { idle: None, ..TransactionTimeouts::for_lease(Duration::from_secs(6)) };
    let server = Server::open(&create_database_url().parse().unwrap(), timeouts).await.unwrap();
    let mut holder = server.connect(Isolation::ReadCommitted).await.unwrap();
    let mut waiter = server.connect(Isolation::ReadCommitted).await.unwrap();
    let mut holder = holder.connection();
    let mut waiter = waiter.connection();
    holder.modify(query!(INSERT, name = "n-0", at = 0_i64)).await.unwrap();
    holder.begin();
    holder.modify(swap(0, 0)).await.unwrap();
    waiter.begin();
    // By default, every server waits for at least 10 s.
    let error = tokio::time::timeout(Duration::from_secs(8), waiter.modify(swap(0, 0))).await.unwrap().unwrap_err();
    assert!(error.is_conflict(), "{error}");
}

#[apply(forebay_testkit::server_dialects)]
#[tokio::test]
async fn locking_read_after_a_plain_read_is_current() {
    let fixture = start().await;
    let mut reader = RawConnection::open(&fixture).await;
    let mut writer = RawConnection::open(&fixture).await;
    writer.connection().modify(query!(INSERT, name = "n-0", at = 0_i64)).await.unwrap();
    let mut reader = reader.connection();
    reader.begin();
    reader.query(query!("SELECT created_at FROM tenant WHERE name = 'n-0'")).await.unwrap();
    writer.connection().modify(swap(0, 0)).await.unwrap();
    let read = reader.query_one::<i64, _>(query!("SELECT created_at FROM tenant WHERE name = 'n-0' FOR UPDATE")).await;
    assert_eq!(read.unwrap(), 1);
    reader.rollback().await.unwrap();
}

#[apply(only_mariadb)]
#[tokio::test]
async fn probe_rejects_tables_without_transactions() {
    let url = Backend::MariaDb.create_database();
    let parsed: DatabaseUrl = url.parse().unwrap();
    forebay_sql::server::migrate(&parsed).await.unwrap();
    database::execute(&url, "ALTER TABLE sequence ENGINE = MyISAM").unwrap();
    let server = Server::for_repair(&parsed).await.unwrap();
    let error = server.probe().await.err().unwrap();
    assert!(error.to_string().contains("use InnoDB"), "{error}");
}

/// An oversized packet would close the connection and fail the whole group.
#[apply(only_mariadb)]
#[tokio::test]
async fn oversized_packet_is_rejected_before_sending() {
    let fixture = Fixture::on_server().await;
    let mut raw = RawConnection::open(&fixture).await;
    let packet = usize::try_from(raw.count("SELECT @@max_allowed_packet").await).unwrap();
    let error = raw.connection().modify(query!("SELECT length(:text)", text = "x".repeat(packet))).await.unwrap_err();
    assert!(matches!(error.into(), StoreError::Unstorable(reason) if reason.contains("max_allowed_packet")));
    assert_eq!(raw.count("SELECT 1").await, 1, "the connection should still work");
}

/// The body does not compress, and exceeds MariaDB's default packet limit and TiDB's row limit.
#[apply(server_engines)]
#[tokio::test]
async fn body_larger_than_a_packet_is_stored() {
    let fixture = start().await;
    let mut part = vec![0_u8; 1 << 20];
    StdRng::seed_from_u64(14).fill(&mut part[..]);
    let body = Bytes::from(part.repeat(17));
    let webhook = fixture.webhook(vec![NewEvent { body: body.clone(), ..fixture.event("d-1", None, "") }]);
    fixture.store.work().enqueue(webhook).await.unwrap();
    let item = fixture.claim(1).await.pop().unwrap();
    assert!(fixture.store.queries().event(item.event_id).await.unwrap().unwrap().event.body == body);
}
