//! The conversion of a database of format 1: which connection each kind of row gets, also if that is interrupted.
//!
//! The end-to-end tests of the releases open whole databases that a host of that format has written.

use data_encoding::HEXLOWER;
use forebay_core::model::account::{AccountStamp, Accounts};
use forebay_core::model::connection::{Choice, ConnectionEntry, ConnectionNumber};
use forebay_core::model::keys::digest_parts;
use forebay_sql::migrations::{self, MIGRATIONS};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::format_0::Database;
use super::*;
use crate::operations::format_1;

/// More rows than two pages have.
const MANY: i64 = 1_100;

/// The stamps of `acme` by app and grant, each with its new owner and that one's grant. A run, a signal, a message and a
/// record have each.
const STAMPS: [(&str, u32, &str); 13] = [
    ("crm", 0, "crm.2 1 ended"),
    ("crm", 3, "crm.1 3"),
    ("crm", 4, "crm.2 4 ended"),
    ("crm", 5, "crm.1 0 ended"),
    ("mail", 0, "mail.1 1"),
    ("chat", 0, "chat.1 1"),
    ("chat", 2, "chat.2 2"),
    ("docs", 1, "docs.1 1"),
    ("desk", 2, "desk.2 3"),
    ("till", 2, "till.1 2"),
    ("wiki", 1, "wiki.2 1 ended"),
    ("wiki", 0, ""),
    ("unknown", 0, ""),
];

/// Each connection of `acme`, with its state, its account and whether it has a grant on trial.
const CONNECTIONS: [&str; 11] = [
    "chat.1 Disconnected x false",
    "chat.2 New y true",
    "crm.1 Connected b false",
    "crm.2 Replaced - false",
    "desk.1 Connected digest true",
    "desk.2 Replaced - false",
    "docs.1 New z true",
    "mail.1 Disconnected m false",
    "till.1 Disconnected digest true",
    "wiki.1 New - false",
    "wiki.2 Replaced - false",
];

/// Rows of `pack_record` by kind, key, stamp and value. The kinds 3 and 4 are the copies of a record and a state.
const COPIES: [(i64, &str, (&str, u32), &str); 14] = [
    (0, "undone", ("crm", 4), "bad"),
    (3, "undone", ("crm", 3), "good"),
    (2, "undeleted", ("crm", 4), ""),
    (3, "undeleted", ("crm", 3), "good"),
    (0, "kept", ("till", 2), "good"),
    (3, "kept", ("till", 0), "bad"),
    (0, "both", ("chat", 2), "new"),
    (3, "both", ("chat", 0), "old"),
    (0, "swapped", ("chat", 0), "old"),
    (3, "swapped", ("chat", 2), "new"),
    (1, "mismatch", ("desk", 2), "bad"),
    (4, "mismatch", ("desk", 2), "good"),
    (1, "rewritten", ("crm", 3), "good"),
    (4, "rewritten", ("crm", 4), "bad"),
];

/// What becomes of [`COPIES`]: the key, scope, kind and value of each row.
const SETTLED: [&str; 12] = [
    "both chat.1 0 old",
    "both chat.2 0 new",
    "kept till.1 0 good",
    "mismatch desk.1 1 good",
    "mismatch desk.2 1 bad",
    "rewritten crm.1 1 good",
    "swapped chat.1 0 old",
    "swapped chat.2 0 new",
    "undeleted crm.1 0 good",
    "undeleted crm.2 2 ",
    "undone crm.1 0 good",
    "undone crm.2 0 bad",
];

/// Staged timers by their stamp, each with whether it replaces the timer that had its name.
const TIMERS: [(&str, u32, bool); 4] = [("till", 2, true), ("chat", 2, true), ("crm", 4, false), ("desk", 2, false)];

fn accounts() -> Value {
    let named = |app: &str| HEXLOWER.encode(&digest(format!("account/{app}/one").as_bytes()));
    let trial = |succession: &str, seems_same: bool| json!({"succession": succession, "seems_same": seems_same});
    let refused = |number: u32, is_known_same: bool| json!({"number": number, "is_known_same": is_known_same});
    json!({
        // It has replaced an account, and has refused two grants since.
        "crm": {
            "first": 3, "last": 5, "refused": [refused(4, false), refused(5, true)], "trial": null, "has_connected": true,
            "identity": "b", "route_secrets": ["registered-hook"], "is_connection": true,
        },
        "mail": {"last": 1, "has_connected": true, "identity": "m"},
        "chat": {"last": 2, "has_connected": true, "identity": "x", "trial": trial("fresh", false)},
        "docs": {"last": 1, "trial": trial("fresh", true)},
        // The connect flow of the first has named the account `two`, and that of the second `one`.
        "desk": {"last": 2, "has_connected": true, "identity": named("desk"), "trial": trial("renewal", true)},
        "till": {"last": 2, "has_connected": true, "identity": named("till"), "trial": trial("fresh", false)},
        "wiki": {"last": 1, "refused": [refused(1, false)]},
    })
}

/// Returns a literal with the stamp of work that `app` has caused.
fn stamp(app: &str, grant: u32) -> String {
    format!("'{}'", json!({"app": app, "grants": {app: grant}}))
}

/// Collects rows of format 1.
struct Rows {
    engine: Engine,
    values: BTreeMap<&'static str, Vec<String>>,
}

impl Rows {
    fn add(&mut self, table: &'static str, values: String) {
        self.values.entry(table).or_default().push(format!("({values})"));
    }

    fn blob(&self, bytes: &[u8]) -> String {
        let hex = HEXLOWER.encode(bytes);
        if self.engine == Engine::Postgres { format!("'\\x{hex}'") } else { format!("x'{hex}'") }
    }

    fn id(&self, number: i64) -> String {
        self.blob(&i128::from(number).to_be_bytes())
    }

    /// Adds an Event whose run waits for a signal, and has a replay, a message and a signal. The run has the `result`.
    fn work(&mut self, tenant: &str, number: i64, stamp: &str, source: &str, result: &str) {
        let id = self.id(number);
        let hash = self.blob(&[0; 32]);
        let result = self.blob(result.as_bytes());
        self.add(
            "event (ordinal, id, receipt, tenant, route, dedup_key, source_key, payload_digest, identity_hash, body_bytes)",
            format!("{number}, {id}, 1, '{tenant}', 'r', '{number}', '{source}', {hash}, {hash}, 0"),
        );
        for (item, replay_event) in [(number, "NULL".to_owned()), (-number, number.to_string())] {
            let keys = format!("{}, {}, {id}, {replay_event}", item * 16 + 1, self.id(item));
            self.add(
                "work_item (ordinal, id, event_id, replay_event, tenant, accounts, result, work_type, pack, generation, \
                 state, sort_key, lane_ordinal, run_after, created_at)",
                format!("{keys}, '{tenant}', {stamp}, {result}, 1, 'github', 1, -1, 0, 0, 0, 0"),
            );
        }
        self.add(
            "signal_wait (work_item_id, number, address, started_at, due_at, bytes_max)",
            format!("{id}, 0, {hash}, 0, 0, 0"),
        );
        self.add(
            "signal_event (event_id, ordinal, name, address, expire_at, is_consumed, accounts)",
            format!("{id}, {number}, 'go', {hash}, 0, 0, {stamp}"),
        );
        // Many messages have one time, so a page ends among them.
        self.add(
            "message (ordinal, id, shard, seq, tenant, destination, state, generation, attempt, due_at, eligible_at, \
             bytes, created_at)",
            format!("{number}, {id}, 0, {number}, '{tenant}', 'api', 0, 1, 0, 0, 0, 0, {}", number % 2),
        );
        self.add(
            "message_payload (ordinal, accounts, idempotency_key, content_type, headers, body_bytes, codec, body)",
            format!("{number}, {stamp}, 'k', '', {id}, 0, 0, {id}"),
        );
    }

    fn record(&mut self, owner: &str, kind: i64, key: &str, stamp: &str, value: &str, number: i64) {
        let number = if [0, 2].contains(&kind) { number.to_string() } else { "NULL".to_owned() };
        self.add(
            "pack_record (tenant, pack, kind, record_key, accounts, document, change_number, first_number, version, \
             updated_at, seen_round)",
            format!("{owner}, {kind}, '{key}', {stamp}, {}, {number}, {number}, 7, 8, 9", self.blob(value.as_bytes())),
        );
    }

    fn feed(&mut self, owner: &str) {
        let table = "record_feed (tenant, pack, created_at, last_number, pruned_number, last_round)";
        self.add(table, format!("{owner}, 5, 9000, 3, 9"));
    }

    fn tenant(&mut self, name: &str, accounts: Option<Value>) {
        let accounts = accounts.map_or("NULL".to_owned(), |accounts| format!("'{accounts}'"));
        self.add("tenant (name, created_at, current_accounts)", format!("'{name}', 1, {accounts}"));
    }

    fn acme(&mut self) {
        self.tenant("acme", Some(accounts()));
        for (version, (app, account)) in
            (1..).zip([("crm", "b"), ("chat", "y"), ("docs", "z"), ("desk", "d"), ("till", "t"), ("wiki", "w")])
        {
            self.add(
                "resource (kind, tenant, name, document, unique_key, id, version, removed, created_at, changed_at)",
                format!("'credential', 'acme', '{app}', 'sealed', '{account}', {version}, {version}, 0, 0, 0"),
            );
        }
        self.feed("'acme', 'github'");
        for (number, (app, grant, _)) in (1..).zip(STAMPS) {
            let result = json!({"account": if app == "desk" { json!("two") } else { json!("one") }}).to_string();
            let source = if ["desk", "till"].contains(&app) { format!("connection:{app}") } else { String::new() };
            self.work("acme", number, &stamp(app, grant), &source, &result);
            self.record("'acme', 'github'", 0, &format!("{number:02}"), &stamp(app, grant), "v", number);
        }
        self.work("acme", 20, "NULL", "", "");
        self.work("acme", 21, r#"'{"grants":{"crm":3}}'"#, "", "");
        self.work("acme", 22, r#"'{"app":"mail","disconnects":1}'"#, "", "");
        self.work("acme", 23, r#"'{"app":"chat","disconnects":1}'"#, "", "");

        self.feed("'acme', 'copies'");
        for (number, (kind, key, (app, grant), value)) in (1..).zip(COPIES) {
            self.record("'acme', 'copies'", kind, key, &stamp(app, grant), value, number);
        }
        for (number, (app, grant, _)) in (1_u8..).zip(TIMERS) {
            let key = [number; 32];
            let staged = digest_parts([key.as_slice(), app.as_bytes(), grant.to_be_bytes().as_slice()]);
            self.record("'acme', 'copies'", 5, app, &stamp(app, grant), &json!(key).to_string(), 0);
            for (id, is_staged) in [(key, 0), (staged, 1)] {
                let values = format!("{}, {}, {number}, {is_staged}", self.blob(&id), self.blob(&id[..16]));
                self.add("timer (id, message_id, shielded_depth, run_depth)", values);
            }
        }
    }
}

/// Returns a database of format 1 with `acme`, a tenant without accounts, and one with [`MANY`] rows of each kind.
async fn of_format_1() -> Database {
    let database = Database::empty();
    let mut raw = database.connect().await;
    migrations::run(&mut raw.connection(), &MIGRATIONS[..1]).await.unwrap();
    let mut rows = Rows { engine: raw.connection().engine(), values: BTreeMap::new() };
    rows.acme();
    rows.tenant("idle", None);
    rows.tenant("plain", None);
    rows.work("plain", 30, r#"'{"app":"crm"}'"#, "", "");
    rows.feed("'plain', 'github'");
    rows.record("'plain', 'github'", 0, "é", r#"'{"app":"crm"}'"#, "v", 1);
    rows.record("'plain', 'stateful'", 1, "source", "NULL", "v", 0);
    rows.tenant("many", Some(json!({"crm": {"last": 1, "has_connected": true}})));
    rows.feed("'many', 'github'");
    for number in 101..=100 + MANY {
        rows.work("many", number, &stamp("crm", 0), "", "");
        let writer = if number % 100 == 0 { "NULL".to_owned() } else { stamp("crm", 0) };
        rows.record("'many', 'github'", 0, &number.to_string(), &writer, "v", number);
    }
    for (table, values) in rows.values {
        raw.execute(&format!("INSERT INTO {table} VALUES {}", values.join(", "))).await;
    }
    raw.execute("UPDATE mark SET value = 6 WHERE name = 'resources'").await;
    raw.close().await;
    database
}

fn options_of(database: &Database) -> StoreOptions {
    let database_url = database.url.as_ref().map(|url| url.parse().unwrap());
    StoreOptions { data: database.directory.path().to_owned(), database_url, ..options(&database.directory) }
}

async fn open(options: StoreOptions) {
    Store::open(options, Env::system()).await.unwrap().close().await;
}

async fn select<T: forebay_sql::FromRow<()>>(raw: &mut RawConnection, sql: &str) -> Vec<T> {
    raw.connection().query_all(Query::unchecked(sql)).await.unwrap()
}

async fn assert_converted(database: &Database) {
    let mut raw = database.connect().await;
    assert_connections_and_stamps(&mut raw).await;
    assert_copies_settled(&mut raw).await;
    let many = r#"accounts LIKE '%"connection":"crm.1"%'"#;
    for (rows, source) in [
        (0, "unconverted_tenant"),
        (0, "pack_record"),
        (0, "record_feed"),
        (2, "tenant WHERE current_accounts IS NOT NULL"),
        (2, "work_item WHERE tenant = 'plain' AND accounts IS NULL"),
        (1, "message_payload WHERE ordinal = 30 AND accounts IS NULL"),
        (1, "signal_event WHERE ordinal = 30 AND accounts IS NULL"),
        (2, "scoped_record WHERE tenant = 'plain' AND scope = ''"),
        (1, "scoped_feed WHERE tenant = 'plain' AND scope = '' AND split_into = 1"),
        (1, "message WHERE connection_number <> 1"),
        (1, "message WHERE connection_number = 2 AND ordinal = 7"),
        (2 * MANY, &format!("work_item WHERE live_owner = 'many/crm.1' AND owner_grant = 1 AND {many}")),
        (MANY, "event WHERE owner_key = 'many/crm.1' AND key_scope = ''"),
        (MANY, &format!("message_payload WHERE ordinal > 100 AND {many}")),
        (MANY, &format!("signal_event WHERE ordinal > 100 AND sender_app = 'crm' AND sender_id = 'crm.1' AND {many}")),
        (MANY + 2, "signal_wait WHERE waiter_app = 'crm' AND waiter_id = 'crm.1'"),
        (MANY / 100, "scoped_record WHERE tenant = 'many' AND scope = ''"),
        (MANY, "scoped_record WHERE tenant = 'many' AND version = 7 AND updated_at = 8 AND seen_round = 9"),
        (1, "scoped_record WHERE tenant = 'many' AND scope = 'crm.1' AND change_number = 777 AND first_number = 777"),
        (2, "scoped_feed WHERE tenant = 'many' AND created_at = 5 AND last_number = 9000 AND split_into = 2"),
        (2, "scoped_feed WHERE tenant = 'many' AND pruned_number = 3 AND last_round = 9"),
        (0, "usage_counter WHERE tenant <> 'acme'"),
    ] {
        assert_eq!(raw.count(&format!("SELECT count(*) FROM {source}")).await, rows, "{source}");
    }
    raw.close().await;
}

async fn assert_connections_and_stamps(raw: &mut RawConnection) {
    let rows: Vec<(String, String)> =
        select(raw, "SELECT name, document FROM resource WHERE kind = 'connection' AND tenant = 'acme'").await;
    let entries: BTreeMap<String, ConnectionEntry> =
        rows.into_iter().map(|(id, document)| (id, serde_json::from_str(&document).unwrap())).collect();
    let described = entries.iter().map(|(id, entry)| {
        let account =
            entry.account.as_deref().map_or("-", |account| if account.len() > 1 { "digest" } else { account });
        format!("{id} {:?} {account} {}", entry.state, entry.trial.is_some())
    });
    assert_eq!(Vec::from_iter(described), CONNECTIONS);
    assert_eq!(json!(entries["crm.1"].route_secrets), json!(["registered-hook"]));
    let current: Accounts = select(raw, "SELECT current_accounts FROM tenant WHERE name = 'acme'").await.remove(0);
    assert_eq!(current.0.len(), 7);

    let stamps: Vec<AccountStamp> =
        select(raw, "SELECT accounts FROM work_item WHERE ordinal BETWEEN 0 AND 400 ORDER BY ordinal").await;
    for others in [
        "SELECT accounts FROM work_item WHERE replay_event < 30 ORDER BY replay_event",
        "SELECT accounts FROM message_payload WHERE ordinal < 30 ORDER BY ordinal",
        "SELECT accounts FROM signal_event WHERE ordinal < 30 ORDER BY ordinal",
    ] {
        assert_eq!(select::<AccountStamp>(raw, others).await, stamps, "{others}");
    }
    let describe = |stamp: &AccountStamp| {
        let Some(owner) = &stamp.owner else { return String::new() };
        let ended = if entries[&owner.connection.to_string()].check(owner).is_ok() { "" } else { " ended" };
        format!("{} {}{ended}", owner.connection, owner.grant)
    };
    let (owned, [old, present, disconnected, overtaken]) = stamps.split_at(STAMPS.len()) else { panic!("{stamps:?}") };
    assert_eq!(Vec::from_iter(owned.iter().map(describe)), STAMPS.map(|(_, _, owner)| owner));
    assert_eq!([disconnected, overtaken].map(describe), ["mail.1 1", "chat.1 1 ended"]);

    let [crm, mail, wiki] = ["crm", "mail", "wiki"].map(|app| app.parse().unwrap());
    let only = |number| Some(Choice::Only(ConnectionNumber(number)));
    assert_eq!([old.bound(&crm, None), old.bound(&mail, None), old.bound(&wiki, None)], [only(2), only(1), None]);
    let apps = [crm, mail, wiki];
    assert_eq!([old, present].map(|stamp| stamp.has_outlived_default(&current, &apps)), [true, false]);

    let records = "SELECT scope FROM scoped_record WHERE tenant = 'acme' AND pack = 'github' ORDER BY record_key";
    let scopes = owned.iter().map(|stamp| stamp.scope().to_string());
    assert_eq!(select::<String>(raw, records).await, Vec::from_iter(scopes));
}

async fn assert_copies_settled(raw: &mut RawConnection) {
    let all =
        "SELECT record_key, scope, kind, document FROM scoped_record WHERE pack = 'copies' ORDER BY record_key, scope";
    let rows: Vec<(String, String, i64, bytes::Bytes)> = select(raw, all).await;
    let described =
        rows.iter().map(|(key, scope, kind, value)| format!("{key} {scope} {kind} {}", String::from_utf8_lossy(value)));
    assert_eq!(Vec::from_iter(described), SETTLED);
    for (rows, source) in [
        (1, "scoped_record WHERE record_key = 'mismatch' AND scope = 'desk.1' AND expire_at = 7 AND version = 0"),
        // The feed's readers start again, and learn of what has been restored.
        (0, "scoped_feed WHERE pack = 'copies' AND (created_at = 5 OR last_number <> 9008)"),
        (5, "scoped_record WHERE pack = 'copies' AND change_number > 9000"),
    ] {
        assert_eq!(raw.count(&format!("SELECT count(*) FROM {source}")).await, rows, "{source}");
    }
    let by_number = "SELECT scope FROM scoped_record WHERE record_key = 'both' ORDER BY change_number";
    assert_eq!(select::<String>(raw, by_number).await, ["chat.1", "chat.2"]);

    let timers: Vec<([u8; 32], bool)> = select(raw, "SELECT id, run_depth FROM timer ORDER BY id").await;
    assert_eq!(timers, Vec::from_iter((1_u8..).zip(TIMERS).map(|(number, (.., replaces))| ([number; 32], replaces))));
    // Two copies of three bytes have been dropped, and the rows of the staged timers.
    let usage: Vec<(i64, i64)> = select(raw, "SELECT stored_rows, stored_bytes FROM usage_counter").await;
    let sum = usage.iter().fold((0, 0), |(rows, bytes), stripe| (rows + stripe.0, bytes + stripe.1));
    assert_eq!(sum, (-6, -6 - 4 * 65));
}

#[apply(all_engines)]
#[tokio::test]
async fn store_gives_every_row_its_connection_when_it_opens() {
    let database = of_format_1().await;
    open(options_of(&database)).await;
    assert_converted(&database).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn restore_is_recorded_before_the_migration() {
    let database = of_format_1().await;
    let options = options_of(&database);
    let env = Env::system();
    let rewinds =
        record_restore(&options.data, options.database_url.as_ref(), AfterRestore::Continue, &env).await.unwrap();
    assert!(rewinds.restored.is_some());
    open(options).await;
    assert_converted(&database).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn interrupted_conversion_is_reported_and_resumed() {
    let database = of_format_1().await;
    database.migrate().await.unwrap();
    let options = options_of(&database);
    let mut raw = database.connect().await;
    assert_eq!(format_1::remaining(&mut raw.connection()).await.unwrap(), 3, "`idle` has nothing to convert");
    for _ in 0..2 {
        assert!(format_1::convert_once(&mut raw.connection(), START).await.unwrap());
    }
    raw.close().await;
    let findings = inspect(&options, &Env::system()).await.findings;
    assert!(findings.iter().any(|finding| finding.name == "conversion"), "{findings:?}");
    assert!(findings.iter().all(|finding| finding.name != "counters"), "{findings:?}");

    // Each transaction starts from what the last one has stored, as the next host would.
    let mut raw = database.connect().await;
    format_1::convert(&mut raw.connection(), &Env::system()).await.unwrap();
    raw.close().await;
    assert_converted(&database).await;
}

#[apply(server_engines)]
#[tokio::test]
async fn hosts_convert_together() {
    let database = of_format_1().await;
    let directories = [(); 3].map(|()| TempDir::new().unwrap());
    let host = |directory: &TempDir| StoreOptions { data: directory.path().to_owned(), ..options_of(&database) };
    join_all(directories.iter().map(host).map(open)).await;
    assert_converted(&database).await;
}

#[apply(all_engines)]
#[tokio::test]
async fn account_of_format_0_can_be_adopted_again() {
    let database = of_format_1().await;
    let store = Store::open(options_of(&database), Env::system()).await.unwrap();
    let accounts = json!({"crm": {"last": 1, "has_connected": true}});
    for _ in 0..2 {
        store.format_1().adopt("many".parse().unwrap(), accounts.as_object().unwrap().clone()).await.unwrap();
    }
    store.format_1().convert().await.unwrap();
    assert_eq!(store.format_1().last_resource().await.unwrap(), 6);
    store.close().await;
    assert_converted(&database).await;
}

#[apply(local_servers)]
#[tokio::test]
async fn migration_is_refused_while_a_host_is_running_and_then_keeps_it_out() {
    let database = Database::empty();
    let mut host = database.connect().await;
    migrations::run(&mut host.connection(), &MIGRATIONS[..1]).await.unwrap();
    host.execute("INSERT INTO host (id, live_until) VALUES ('0123456789abcdef', 9000000000000)").await;
    let heartbeats = async {
        loop {
            host.execute("UPDATE host SET live_until = live_until + 1").await;
        }
    };
    let error = tokio::select! {
        result = database.migrate() => result.unwrap_err(),
        () = heartbeats => unreachable!(),
    };
    assert!(error.to_string().contains("has format 1, and a host is running on it"), "{error}");

    let mut raw = database.connect().await;
    raw.execute("DELETE FROM host").await;
    database.migrate().await.unwrap();
    let error = migrations::pending(&mut raw.connection(), &MIGRATIONS[..1]).await.unwrap_err();
    assert!(error.to_string().contains("schema version 2 or later"), "{error}");
}
