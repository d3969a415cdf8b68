//! Value encoding, batching and error handling of a connection, checked against real servers.

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::engine::connection::CommitError;
use crate::engine::dialect::Conflict;
use crate::engine::errors::{is_conflict, is_request_error};
use crate::engine::row::FromColumns;
use crate::engine::statement::{ReadBatch, Statement};
use crate::engine::values::{Values, values};

const INSERT: &str = "INSERT INTO tenant (name, created_at) VALUES (?, ?)";

static INSERT_ALL: Statement = Statement::insert("tenant (name, created_at)", Conflict::Fail);

static SWAP: Statement = Statement::update(
    "tenant",
    "created_at = swapped.seen + 1",
    "swapped (name, seen)",
    "tenant.name = swapped.name AND tenant.created_at = swapped.seen",
);

static ECHO: Statement = Statement::select("(n, a, b, c)", "SELECT n, a, b, c FROM requested WHERE n IS NOT NULL");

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
    "{now}",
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

fn bind_name(values: &mut Values, (n, created_at): (u32, i64)) {
    values.push(format!("n-{n}")).push(created_at);
}

// SQL-1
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
        connection.execute_raw(setting).await.unwrap();
        for rows in (1..=3).cycle().take(30).chain([500]) {
            let samples: Vec<Sample> = (0..rows).map(|n| sample(&mut rng, n)).collect();
            let bind = |values: &mut Values, (n, number, text, bytes): Sample| {
                values.push(n).push(number).push(text).push(bytes);
            };
            let mut echoed = ECHO.fetch(&mut connection, samples.clone(), bind, Sample::read).await.unwrap();
            echoed.sort();
            assert_eq!(echoed, samples, "{setting}");
        }
    }
    connection.rollback().await.unwrap();
}

// SQL-1
#[apply(all_engines)]
#[tokio::test]
async fn similar_keys_stay_distinct() {
    let fixture = start().await;
    let keys = ["a", "A", "á", "a\0", "a\x01", "a\x01\x01", "a\x01\x02", "a'", "a\\", "🦀", "🦞"];
    let webhook = || fixture.webhook(keys.map(|key| fixture.event(key, Some(key), key)).into());
    assert!(matches!(fixture.store.enqueue(webhook()).await.unwrap(), EnqueueOutcome::Stored { .. }));
    assert!(matches!(fixture.store.enqueue(webhook()).await.unwrap(), EnqueueOutcome::Duplicate { .. }));
    assert_eq!(fixture.claim(100).await.len(), keys.len(), "each key has its own lane");
}

// SQL-2
#[apply(all_engines)]
#[tokio::test]
async fn transaction_takes_one_request_to_read_and_one_to_write() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut connection = raw.connection();
    let requests = || fixture.options.database_url.as_ref().map(DatabaseUrl::round_trips);
    let (before, rows) = (requests(), (0..300).map(|n| (n, 0)).collect::<Vec<_>>());
    connection.begin();
    connection.request_time();
    INSERT_ALL.write(&mut connection, rows.clone(), bind_name).await.unwrap();
    SWAP.write_exact(&mut connection, rows, bind_name).await.unwrap();
    let mut batch = ReadBatch::new(connection.engine());
    let empty = batch.push_sql("SELECT 1 FROM tenant WHERE created_at = ?", values![-1_i64]);
    let swapped = batch.push(&SWAP, vec![(0, 1), (1, 1), (2, 7)], bind_name);
    let sum = batch.push_sql("SELECT sum(created_at) FROM tenant WHERE name LIKE 'n-%'", values![]);
    let results = batch.fetch(&mut connection).await.unwrap();
    assert!(results.decode(empty, i64::read).unwrap().is_empty());
    assert_eq!((results.affected(swapped), results.decode(sum, i64::read).unwrap()), (2, vec![302]));
    assert!(connection.time().is_some());
    SWAP.write_exact(&mut connection, vec![(0, 2)], bind_name).await.unwrap();
    connection.commit().await.unwrap();
    assert_eq!(requests(), before.map(|before| before + 2));
    assert_eq!(raw.count("SELECT created_at FROM tenant WHERE name = 'n-0'").await, 3);
}

// SQL-2
#[apply(all_engines)]
#[tokio::test]
async fn wrong_row_count_stops_the_commit() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    for expected in [0, 2] {
        let mut connection = raw.connection();
        connection.begin();
        connection.write(INSERT, values!["kept", 0_i64]).await.unwrap();
        connection.write_expecting("DELETE FROM tenant WHERE name = 'acme'", values![], expected).await.unwrap();
        let Err(CommitError::BeforeCommit(error)) = connection.commit().await else { panic!("expected a mismatch") };
        if connection.engine().is_server() {
            assert!(is_conflict(&error), "{error}");
            assert!(connection.commit().await.is_err(), "a failed transaction must not commit");
        } else {
            assert!(is_request_error(&error), "{error}");
        }
        connection.rollback().await.unwrap();
        assert_eq!(raw.count("SELECT count(*) FROM tenant WHERE name = 'kept'").await, 0);
    }
}

// SQL-1
#[apply(all_engines)]
#[tokio::test]
async fn errors_do_not_quote_values() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.connection().execute(INSERT, values!["secret", 0_i64]).await.unwrap();
    for (sql, values) in [
        (INSERT, values!["secret", 0_i64]),
        (INSERT, values!["secret-2", None::<i64>]),
        (INSERT, values!["other", "secret"]),
        ("SELECT 1 FROM ? ?", values!["secret", "secret"]),
    ] {
        let error = raw.connection().execute(sql, values).await.unwrap_err();
        assert!(!format!("{error} {error:?}").contains("secret"), "{error:?}");
    }
}

#[apply(server_engines)]
#[tokio::test]
async fn read_is_repeated_if_its_connection_was_closed() {
    let (proxy, url) = Proxy::for_url(&create_database_url()).unwrap();
    let fixture = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    fixture.store.stats().await.unwrap();
    proxy.drop_connections();
    fixture.store.stats().await.unwrap();
}

// SQL-2: error numbers from TiDB's reference, raised by a stand-in.
#[tokio::test]
async fn tidb_errors_are_classified() {
    let fixture = Fixture::on_server().await;
    let mut raw = RawConnection::open(&fixture).await;
    let mut raise = async |number: u16| {
        raw.connection().execute("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = ?", values![number]).await.unwrap_err()
    };
    for number in [8002, 8022, 8028, 9001, 9005, 9007] {
        assert!(is_conflict(&raise(number).await), "{number}");
    }
    for number in [8004, 8025] {
        assert!(matches!(StoreError::from(raise(number).await), StoreError::Unstorable(_)), "{number}");
    }
    assert!(crate::engine::errors::is_forbidden(&raise(8121).await));
}

#[apply(all_engines)]
#[tokio::test]
async fn probe_enables_optional_locks() {
    let engine = start().await.store.readers.engine();
    match Backend::current() {
        Backend::MariaDb | Backend::MySql => {
            assert_eq!(engine, Engine::MySql { shared_locks: true, skip_locked: true })
        }
        Backend::Tidb => assert_eq!(engine, Engine::MYSQL_BASIC),
        _ => {}
    }
}

// SQL-2
#[tokio::test]
async fn probe_rejects_tables_without_transactions() {
    let url = Backend::MariaDb.create_database();
    let parsed: DatabaseUrl = url.parse().unwrap();
    crate::engine::server::migrate(&parsed).await.unwrap();
    database::execute(&url, "ALTER TABLE sequence ENGINE = MyISAM").unwrap();
    let server = crate::engine::server::Server::for_repair(&parsed).await.unwrap();
    let error = server.probe().await.err().unwrap();
    assert!(error.to_string().contains("use InnoDB"), "{error}");
}

// ADM-4: an oversized packet would close the connection and fail the whole group.
#[tokio::test]
async fn oversized_packet_is_rejected_before_sending() {
    let fixture = Fixture::on_server().await;
    let mut raw = RawConnection::open(&fixture).await;
    let packet = usize::try_from(raw.count("SELECT @@max_allowed_packet").await).unwrap();
    let error = raw.connection().execute("SELECT length(?)", values!["x".repeat(packet)]).await.unwrap_err();
    assert!(matches!(error.into(), StoreError::Unstorable(reason) if reason.contains("max_allowed_packet")));
    assert_eq!(raw.count("SELECT 1").await, 1, "the connection should still work");
}

// ADM-4: the body does not compress, and exceeds MariaDB's default packet limit and TiDB's row limit.
#[apply(server_engines)]
#[tokio::test]
async fn body_larger_than_a_packet_is_stored() {
    let fixture = start().await;
    let mut part = vec![0_u8; 1 << 20];
    StdRng::seed_from_u64(14).fill(&mut part[..]);
    let body = Bytes::from(part.repeat(17));
    let webhook = fixture.webhook(vec![NewEvent { body: body.clone(), ..fixture.event("d-1", None, "") }]);
    fixture.store.enqueue(webhook).await.unwrap();
    let item = fixture.claim(1).await.pop().unwrap();
    assert!(fixture.store.event(item.event_id).await.unwrap().unwrap().event.body == body);
}
