//! The conversion of a database of format 0: what it makes of each kind of row, and what happens if it is killed.
//!
//! The end-to-end tests of the releases open whole databases that a host of that format has written.

use std::collections::BTreeSet;
use std::fs;

use forebay_sql::migrations::{self, MIGRATIONS, Migration};
use forebay_sql::schema::{DATABASE_FILE, FileConnection, wal_path};

use super::migrations::interrupt;
use super::*;

const FORMAT_0: Migration = Migration {
    version: 1,
    description: "schema",
    compatible_from: 1,
    sqlite: include_str!("../../../../tests/data/releases/format-0/sqlite.sql"),
    mysql: include_str!("../../../../tests/data/releases/format-0/mysql.sql"),
    postgres: include_str!("../../../../tests/data/releases/format-0/postgres.sql"),
};

/// Rows of format 0. `@` and a letter stand for the ID that repeats that letter, and `@ab` for the list of two such IDs.
///
/// The run `a` has been cancelled in its successor `b`, and has the child `c`. `d` has been superseded by `e`, whose flow
/// has written a note that looks alike. `f` is being cancelled by force. The timer `g` was set by `c`, and `h` has fired.
const ROWS: &str = "
    INSERT INTO tenant (name, created_at) VALUES ('acme', 1);
    INSERT INTO generation (pack, number, digest, installed_at, manifest, entry_points, component_digest, component_bytes)
    VALUES ('github', 1, @aa, 2, 'manifest', '{}', @bb, 3);
    INSERT INTO work_item (ordinal, id, event_id, work_type, tenant, pack, generation, state, sort_key, lane_ordinal,
        run_after, created_at, attempt, conclusion, cancellation, chain_id, ancestry, note)
    VALUES (17, @a, @a, 1, 'acme', 'github', 1, 4, 0, 0, 0, 0, 1, 0, 0, NULL, NULL, NULL),
        (33, @b, @b, 1, 'acme', 'github', 1, 4, 0, 0, 0, 0, 1, 2, 2, @a, NULL, NULL),
        (49, @c, @c, 1, 'acme', 'github', 1, 4, 0, 0, 0, 0, 1, 2, 2, NULL, @a, NULL),
        (65, @d, @d, 1, 'acme', 'github', 1, 4, 0, 0, 0, 0, 0, 1, 0, NULL, NULL,
            'superseded by run_65656565656565656565656565656565'),
        (81, @e, @e, 1, 'acme', 'github', 1, 4, 0, 0, 0, 0, 1, 1, 0, NULL, NULL,
            'superseded by run_66666666666666666666666666666666'),
        (97, @f, @f, 1, 'acme', 'github', 1, -1, 0, 0, 0, 0, 1, 0, 0, NULL, @e, NULL);
    INSERT INTO wind_down (work_item_id, cause, next_step, end_step, has_skipped, due_at) VALUES (@f, 6, 3, 4, 0, 5);
    INSERT INTO run_tag (tag, event_id, work_item_id) VALUES ('order', @b, @a);
    INSERT INTO step (work_item_id, number, started_after, digest, message_id, idempotency_key, retries, inherited, kind,
        is_write, is_shielded, started_at, target, report_uncertain, is_direct, shard, outcome_bytes, content_type,
        request_headers, request_body)
    VALUES (@f, 0, 0, @aa, @a, @a, 0, 0, 0, 1, 0, 0, 'api', 0, 1, NULL, 0, '', @a, @a),
        (@f, 1, 0, @aa, @b, @b, 0, 0, 0, 1, 0, 0, 'api', 0, 1, 0, 0, '', @a, @a);
    INSERT INTO message (ordinal, id, shard, seq, work_item_id, tenant, destination, state, generation, attempt, due_at,
        eligible_at, bytes, created_at, step)
    VALUES (1, @g, 0, 1, @c, 'acme', 'timer:github', 0, 1, 0, 0, 0, 0, 0, NULL),
        (2, @h, 0, 2, @c, 'acme', 'timer:github', 8, 1, 0, 0, 0, 0, 0, NULL),
        (3, @i, 0, 3, @f, 'acme', 'api', 1, 1, 0, 0, 0, 0, 0, 16),
        (4, @j, 0, 4, @f, 'acme', 'api', 2, 1, 0, 0, 0, 0, 0, 24);
    INSERT INTO message_payload (ordinal, idempotency_key, method, content_type, headers, body_bytes, codec, body)
    VALUES (3, 'i', 'GET', '', @a, 0, 0, @a), (4, 'j', 'POST', '', @a, 0, 0, @a);
    INSERT INTO timer (id, message_id) VALUES (@gg, @g), (@hh, @h);
    INSERT INTO host (id, live_until, clock_step_ms) VALUES (@a, 0, 7);
    INSERT INTO destination_gate (destination, tenant, gate, gone, changed_at)
    VALUES ('gone', '', 1, 1, 0), ('paused', '', 1, 0, 0);
    INSERT INTO service_window VALUES (0, 1, 2, 3, 4, 5, 'acme', 'api', 6, 7, 8, 9, 10);
    INSERT INTO resource (kind, tenant, name, document, id, version, removed, created_at, changed_at)
    VALUES ('settings', 'acme', 'github', '{\"a\":\"é\"}', 1, 1, 0, 0, 0), ('tenant', 'acme', '', '{}', 2, 2, 0, 0, 0),
        ('destination', '', 'books', '{\"statements\":{\"one\":{\"sql\":\"SELECT é\"}},\"url\":\"u\"}', 3, 5, 0, 0, 0),
        ('destination', '', 'api', '{\"url\":\"statements\"}', 4, 4, 0, 0, 0);
    UPDATE mark SET value = 5 WHERE name = 'resources';
    INSERT INTO incident (tenant, kind, subject, count, since, quiet_until)
    VALUES ('acme', 'forebay.run.failed', 'github', 1, 0, 0), ('acme', 'forebay.message.failed', 'api', 1, 0, 0)";

/// What the conversion makes of [`ROWS`]: the number of rows that each source has.
const CONVERTED: [(i64, &str); 31] = [
    (1, "tenant WHERE current_accounts IS NULL"),
    (1, r#"generation WHERE manifest = 'manifest' AND statements = '{"approved":[],"unapproved":[]}'"#),
    (6, "work_item"),
    (1, "work_item WHERE superseded_by IS NOT NULL"),
    (1, "work_item WHERE id = @d AND superseded_by = @e"),
    (2, "work_item WHERE chain_cancellation <> 0"),
    (1, "work_item WHERE id = @a AND chain_cancellation = 1"),
    (1, "work_item WHERE id = @f AND chain_cancellation = 2 AND live_ancestry = @e"),
    (1, "wind_down WHERE work_item_id = @f AND next_step = 3 AND end_step = 4 AND due_at = 5"),
    (1, "run_tag WHERE work_item_id = @a AND event_id = @b AND tag = 'order'"),
    (1, "step WHERE number = 0 AND admitted_epoch IS NULL"),
    (1, "step WHERE number = 1 AND admitted_epoch = 0"),
    (3, "message WHERE is_read = 0 AND admitted_epoch = 0"),
    (1, "message WHERE is_read = 1 AND id = @i"),
    (2, "message_payload"),
    (1, "timer WHERE message_id = @g AND ancestry = @ac AND shielded_depth = 2 AND run_depth = 2"),
    (1, "timer WHERE message_id = @h AND ancestry IS NULL AND shielded_depth = 0 AND run_depth = 0"),
    (1, "host WHERE clock_jump_ms = 7"),
    (1, "destination_gate WHERE destination = 'gone' AND origin = 1"),
    (1, "destination_gate WHERE destination = 'paused' AND origin = 0"),
    (0, "service_window"),
    (1, r#"resource WHERE document = '{"fixed":[],"values":{"a":"é"}}'"#),
    (1, "resource WHERE document = '{}'"),
    (5, "resource"),
    (1, r#"resource WHERE kind = 'destination' AND replace(document, ' ', '') = '{"url":"u"}'"#),
    (1, r#"resource WHERE document = '{"url":"statements"}'"#),
    (
        1,
        r#"resource WHERE name = 'books' AND version = 10 AND replace(document, ': ', ':') = '{"one":{"sql":"SELECT é"}}'"#,
    ),
    (1, "mark WHERE name = 'resources' AND value = 10"),
    (1, "incident"),
    (1, "incident WHERE kind = 'forebay.message.failed'"),
    (2, "mark WHERE name = 'clock_jumps' OR name = 'format_0_until' AND value > 0"),
];

/// A database of the current test's engine.
pub(super) struct Database {
    pub(super) directory: TempDir,
    /// `None` on SQLite.
    pub(super) url: Option<String>,
}

impl Database {
    pub(super) fn empty() -> Self {
        let url = (Backend::current() != Backend::Sqlite).then(|| Backend::current().create_database());
        Self { directory: TempDir::new().unwrap(), url }
    }

    async fn of_format_0() -> Self {
        let database = Self::empty();
        let mut raw = database.connect().await;
        migrations::run(&mut raw.connection(), &[FORMAT_0]).await.unwrap();
        for statement in with_ids(ROWS, raw.connection().engine()).split(";\n") {
            raw.execute(statement).await;
        }
        raw.close().await;
        database
    }

    pub(super) async fn connect(&self) -> RawConnection {
        match &self.url {
            Some(url) => RawConnection::Server(forebay_sql::server::session(&url.parse().unwrap()).await.unwrap()),
            None => RawConnection::open_dir(self.directory.path()).await,
        }
    }

    pub(super) async fn migrate(&self) -> Result<MigrationReport, SqlError> {
        let url = self.url.as_ref().map(|url| url.parse().unwrap());
        forebay_sql::migrate(self.directory.path(), url.as_ref()).await
    }

    async fn assert_converted(&self) {
        let mut raw = self.connect().await;
        for (rows, source) in CONVERTED {
            let count = with_ids(&format!("SELECT count(*) FROM {source}"), raw.connection().engine());
            assert_eq!(raw.count(&count).await, rows, "{source}");
        }
        raw.close().await;
    }

    /// Describes every column, index and recorded migration. The order of the columns does not count.
    async fn schema(&self) -> BTreeSet<String> {
        let mut raw = self.connect().await;
        let descriptions = raw.connection().engine().select(
            "SELECT concat_ws(' ', t.name, c.name, c.type, c.`notnull`, c.dflt_value, c.pk, c.hidden, t.wr, t.strict)
             FROM pragma_table_list AS t, pragma_table_xinfo(t.name) AS c
             UNION ALL SELECT concat_ws(' ', name, sql) FROM sqlite_schema WHERE type = 'index'",
            "SELECT CAST(CONCAT_WS(' ', table_name, column_name, column_type, is_nullable, column_default, collation_name,
                 generation_expression) AS CHAR)
             FROM information_schema.columns WHERE table_schema = DATABASE()
             UNION ALL SELECT CAST(CONCAT_WS(' ', table_name, index_name, non_unique, seq_in_index, column_name) AS CHAR)
             FROM information_schema.statistics WHERE table_schema = DATABASE()",
            "SELECT concat_ws(' ', table_name, column_name, data_type, is_nullable, column_default, collation_name,
                 generation_expression)
             FROM information_schema.columns WHERE table_schema = current_schema()
             UNION ALL SELECT indexdef FROM pg_indexes WHERE schemaname = current_schema()",
        );
        let history =
            "SELECT CONCAT(version, ' ', compatible_from, ' ', finished, ' ', checksum) FROM schema_migration";
        let lines: Vec<String> =
            raw.connection().query_all(Vec::from([descriptions, history].map(Query::unchecked))).await.unwrap();
        raw.close().await;
        // MySQL adds parentheses to a generated column's expression when it alters the table.
        lines.iter().map(|line| line.replace(['(', ')'], "")).collect()
    }

    async fn assert_schema_is_that_of_a_new_database(&self) {
        let new = Self::empty();
        let mut raw = new.connect().await;
        migrations::run(&mut raw.connection(), MIGRATIONS).await.unwrap();
        raw.close().await;
        let (converted, new) = (self.schema().await, new.schema().await);
        let different = Vec::from_iter(converted.symmetric_difference(&new));
        assert!(new.len() > 500 && different.is_empty(), "{different:#?}");
    }
}

/// Replaces the IDs in `sql`, which are written as [`ROWS`] describes, with literals.
fn with_ids(sql: &str, engine: Engine) -> String {
    let mut parts = sql.split('@');
    let mut result = parts.next().unwrap().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(char::is_alphabetic);
        let letters = part[..part.len() - rest.len()].bytes();
        let hex = String::from_iter(letters.map(|letter| format!("{letter:x}").repeat(16)));
        let literal = if engine == Engine::Postgres { format!("'\\x{hex}'") } else { format!("x'{hex}'") };
        result.extend([literal.as_str(), rest]);
    }
    result
}

#[apply(all_engines)]
#[tokio::test]
async fn conversion_gives_the_schema_of_a_new_database_and_fills_it() {
    let database = Database::of_format_0().await;
    let report = database.migrate().await.unwrap();
    assert_eq!((report.from, report.applied[0].1.as_str()), (Some(0), "conversion of format 0"));
    database.assert_converted().await;
    database.assert_schema_is_that_of_a_new_database().await;
    assert_eq!(database.migrate().await.unwrap().applied, []);
}

#[apply(local_servers)]
#[tokio::test]
async fn conversion_resumes_after_kill_at_every_statement() {
    let database = Database::of_format_0().await;
    let url = database.url.as_deref().unwrap();
    let script = match url.starts_with("postgres") {
        true => include_str!("../../../../migrations/postgres/0001_from_format_0.sql"),
        false => include_str!("../../../../migrations/mysql/0001_from_format_0.sql"),
    };
    for statement in script.split_terminator(";\n") {
        assert!(interrupt(url, MIGRATIONS, |proxy| proxy.freeze_after(statement.as_bytes())).await, "{statement}");
    }
    assert_eq!(database.migrate().await.unwrap().from, Some(0));
    database.assert_converted().await;
    database.assert_schema_is_that_of_a_new_database().await;
}

#[apply(local_servers)]
#[tokio::test]
async fn conversion_is_refused_while_a_host_is_running() {
    let database = Database::of_format_0().await;
    let mut host = database.connect().await;
    host.execute("UPDATE host SET live_until = 9000000000000").await;
    let heartbeats = async {
        loop {
            host.execute("UPDATE host SET live_until = live_until + 1, clock_step_ms = 7").await;
        }
    };
    let error = tokio::select! {
        result = database.migrate() => result.unwrap_err(),
        () = heartbeats => unreachable!(),
    };
    assert!(error.to_string().contains("stop all hosts"), "{error}");
}

#[apply(all_engines)]
#[tokio::test]
async fn conversion_changes_nothing_if_a_tenant_has_too_long_a_name() {
    let database = Database::of_format_0().await;
    let (allowed, refused) = ("a".repeat(62), "b".repeat(63));
    let mut raw = database.connect().await;
    raw.execute(&format!("INSERT INTO tenant (name, created_at) VALUES ('{allowed}', 0), ('{refused}', 0)")).await;
    let before = database.schema().await;
    let error = database.migrate().await.unwrap_err();
    assert!(error.to_string().contains(&refused), "{error}");
    assert_eq!(database.schema().await, before);

    raw.execute(&format!("DELETE FROM tenant WHERE name = '{refused}'")).await;
    raw.close().await;
    database.migrate().await.unwrap();
}

mod campaign {
    use forebay_testkit::database::{DatabaseServer, ServerOptions};

    use super::*;

    const RUNS: u32 = 1_000_000;

    const ADD_STEPS: &str = "
        INSERT INTO step (work_item_id, number, started_after, digest, message_id, idempotency_key, retries, inherited,
            kind, is_write, is_shielded, started_at, target, report_uncertain, is_direct, outcome_bytes, content_type,
            request_headers, request_body)
        SELECT id, 0, 0, id, id, id, 0, 0, 0, 1, 0, 0, 'api', 0, 1, 0, '', id, id FROM event";

    forebay_testkit::on_backends! {
        [on_sqlite Sqlite, on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres]
        // Prints the time for runs that each have an Event, a step, a tag and a message, on disk.
        #[tokio::test]
        async fn million_runs_are_converted() {
            let options = || ServerOptions { on_disk: true, ..ServerOptions::default() };
            let server = Backend::current().product().map(|product| DatabaseServer::start_with(product, options()).unwrap());
            let url = server.as_ref().map(|server| server.create_database().unwrap());
            let database = Database { directory: TempDir::new().unwrap(), url };
            let mut raw = database.connect().await;
            migrations::run(&mut raw.connection(), &[FORMAT_0]).await.unwrap();
            raw.add_history(RUNS).await;
            raw.execute(ADD_STEPS).await;
            raw.close().await;

            let clock = Env::system().clock;
            let started_at = clock.monotonic();
            database.migrate().await.unwrap();
            println!("{RUNS} runs converted in {:.0?}", clock.monotonic() - started_at);
            let mut raw = database.connect().await;
            for table in ["event", "work_item", "step", "run_tag", "message"] {
                assert_eq!(raw.count(&format!("SELECT count(*) FROM {table}")).await, i64::from(RUNS), "{table}");
            }
        }
    }
}

mod slow {
    use super::*;

    /// A process that is killed while it writes to SQLite leaves a prefix of the WAL.
    #[tokio::test]
    async fn conversion_of_sqlite_survives_kill_after_every_page() {
        const FRAME_BYTES: usize = 4_096 + 24;
        let database = Database::of_format_0().await;
        let path = database.directory.path().join(DATABASE_FILE);
        let mut connection = FileConnection::open(&path).await.unwrap();
        migrations::run(&mut connection.connection(), MIGRATIONS).await.unwrap();
        let (file, wal) = (fs::read(&path).unwrap(), fs::read(wal_path(&path)).unwrap());

        let mut versions = Vec::new();
        for length in (0..=wal.len()).rev().step_by(FRAME_BYTES) {
            let killed = Database::empty();
            let path = killed.directory.path().join(DATABASE_FILE);
            fs::write(&path, &file).unwrap();
            fs::write(wal_path(&path), &wal[..length]).unwrap();
            versions.push(killed.migrate().await.unwrap().from);
            killed.assert_converted().await;
        }
        assert!(versions.len() > 20 && versions[0] > Some(0) && versions[1..].iter().all(|from| *from == Some(0)));
    }
}
