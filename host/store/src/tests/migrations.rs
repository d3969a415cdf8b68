//! Migrations that race, fail or are killed, and hosts on a schema that is newer than their own.

use std::collections::BTreeSet;

use forebay_sql::migrations::{self, MIGRATIONS, Migration, MigrationError};
use forebay_sql::server;
use futures_util::future::join_all;

use super::*;

const fn migration(version: i64, script: &'static str) -> Migration {
    Migration { version, description: "test", compatible_from: 1, sqlite: script, mysql: script, postgres: script }
}

/// No statement can be repeated or left out without an error or a different result.
const UNREPEATABLE: [Migration; 2] = [
    migration(1, "CREATE TABLE t (a BIGINT, b BIGINT);\nINSERT INTO t VALUES (1, 0);\n"),
    migration(
        2,
        "ALTER TABLE t DROP COLUMN b;\nALTER TABLE t ADD COLUMN b BIGINT DEFAULT 10;\nUPDATE t SET a = a + b;\n\
         CREATE INDEX t_a ON t (a);\n",
    ),
];

/// Returns `(table, column, is nullable)` for all columns that can be written.
async fn columns(fixture: &Fixture) -> BTreeSet<(String, String, bool)> {
    let mut raw = RawConnection::open(fixture).await;
    let mut connection = raw.connection();
    let sql = match connection.engine() {
        Engine::Sqlite => {
            "SELECT t.name, c.name, c.`notnull` = 0 AND c.pk = 0 FROM sqlite_schema AS t, pragma_table_info(t.name) AS c \
             WHERE t.type = 'table'"
        }
        Engine::MySql { .. } => {
            "SELECT CAST(table_name AS CHAR), CAST(column_name AS CHAR), is_nullable = 'YES' \
             FROM information_schema.columns WHERE table_schema = DATABASE() AND coalesce(generation_expression, '') = ''"
        }
        Engine::Postgres => {
            "SELECT CAST(table_name AS TEXT), CAST(column_name AS TEXT), is_nullable = 'YES' \
             FROM information_schema.columns WHERE table_schema = current_schema() AND is_generated = 'NEVER'"
        }
    };
    connection.query_all(Query::unchecked(sql)).await.unwrap().into_iter().collect()
}

/// Migrates through a proxy and disconnects once `arm` has frozen it. Returns `false` if the migration finished first.
pub(super) async fn interrupt(url: &str, migrations: &[Migration], arm: impl FnOnce(&Proxy)) -> bool {
    let (proxy, url) = Proxy::for_url(url).unwrap();
    let mut session = server::session(&url.parse().unwrap()).await.unwrap();
    let mut connection = session.connection();
    arm(&proxy);
    tokio::select! {
        result = migrations::run(&mut connection, migrations) => result.map(|_| false).unwrap(),
        () = proxy.wait_until_frozen() => true,
    }
}

#[apply(server_engines)]
#[tokio::test]
async fn schema_has_the_same_columns_as_on_sqlite() {
    let (sqlite, server) = (columns(&Fixture::new().await).await, columns(&start().await).await);
    assert!(sqlite.contains(&("lane".to_owned(), "head".to_owned(), true)));
    let different: Vec<_> = sqlite.symmetric_difference(&server).collect();
    assert!(different.is_empty(), "{different:?}");
}

#[apply(server_engines)]
#[tokio::test]
async fn stores_open_together_on_empty_database() {
    let url: DatabaseUrl = Backend::current().create_database().parse().unwrap();
    let directories = [(); 4].map(|()| TempDir::new().unwrap());
    let open =
        |directory| Store::open(StoreOptions { database_url: Some(url.clone()), ..options(directory) }, Env::system());
    for store in join_all(directories.iter().map(open)).await {
        assert_eq!(store.unwrap().health().check_claims().await.unwrap(), None);
    }
}

/// Each migration takes effect exactly once, wherever the migrating process is killed.
#[apply(server_engines)]
#[tokio::test]
async fn migration_resumes_after_kill_at_every_request() {
    let url = Backend::current().create_database();
    for requests in 1.. {
        if !interrupt(&url, &UNREPEATABLE, |proxy| proxy.freeze_after_requests(requests)).await {
            assert!(requests > 10, "only {requests} requests were seen");
            break;
        }
        let mut session = server::session(&url.parse().unwrap()).await.unwrap();
        let mut connection = session.connection();
        assert_eq!(migrations::run(&mut connection, &UNREPEATABLE).await.unwrap().to, 2);
        let rows: Vec<(i64, i64)> = connection.query_all(query!("SELECT a, b FROM t")).await.unwrap();
        assert_eq!(rows, [(11, 10)], "killed after {requests} requests");
        connection.execute_raw("DROP TABLE t, schema_migration").await.unwrap();
    }
}

#[apply(local_servers)]
#[tokio::test]
async fn real_schema_resumes_after_kill_at_every_statement() {
    let url = Backend::current().create_database();
    // PostgreSQL starts again each time, so one kill shows as much as any other.
    let statements = match url.starts_with("postgres") {
        true => vec!["CREATE TABLE work_item"],
        false => MIGRATIONS.iter().flat_map(|migration| migration.mysql.split_terminator(";\n")).collect(),
    };
    for statement in statements {
        assert!(interrupt(&url, MIGRATIONS, |proxy| proxy.freeze_after(statement.as_bytes())).await, "{statement}");
    }
    let resumed = Fixture::with(|options| options.database_url = Some(url.parse().unwrap())).await;
    assert_eq!(columns(&resumed).await, columns(&start().await).await);
    assert_eq!(RawConnection::open(&resumed).await.count("SELECT count(*) FROM store_identity").await, 1);
    resumed.emit(vec![resumed.message("sink", START)]).await;
}

/// Applies further migrations, as a newer binary would.
async fn upgrade(fixture: &Fixture, later: &[Migration]) -> Result<MigrationReport, MigrationError> {
    let mut raw = RawConnection::open(fixture).await;
    let result = migrations::run(&mut raw.connection(), &[MIGRATIONS, later].concat()).await;
    raw.close().await;
    result
}

#[apply(all_engines)]
#[tokio::test]
async fn failed_migration_can_be_repeated() {
    let fixture = start().await;
    let next =
        migration(100, "CREATE TABLE t (a BIGINT);\nINSERT INTO t VALUES (1);\nINSERT INTO missing VALUES (1);\n");
    upgrade(&fixture, &[next]).await.unwrap_err();
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("CREATE TABLE missing (a BIGINT)").await;
    assert_eq!(upgrade(&fixture, &[next]).await.unwrap().to, 100);
    assert_eq!(raw.count("SELECT count(*) FROM t, missing").await, 1);
}

#[apply(all_engines)]
#[tokio::test]
async fn migration_that_differs_from_the_recorded_one_is_refused() {
    let fixture = start().await;
    let first = migration(100, "CREATE TABLE t (a BIGINT);\n");
    let second = migration(101, "INSERT INTO t VALUES (1);\n");
    upgrade(&fixture, &[first, second]).await.unwrap();
    let edited = migration(100, "CREATE TABLE t (b BIGINT);\n");
    let pending = migration(102, "INSERT INTO t VALUES (2);\n");
    let inserted = Migration { version: 99, ..pending };
    let mut raw = RawConnection::open(&fixture).await;
    for finished in [1, 0] {
        raw.execute(&format!("UPDATE schema_migration SET finished = {finished} WHERE version >= 100")).await;
        for (later, differing) in
            [(&[edited, second, pending][..], 100), (&[second, pending], 100), (&[inserted, first, second], 99)]
        {
            let error = upgrade(&fixture, later).await.unwrap_err();
            assert!(matches!(error, MigrationError::Different { version, .. } if version == differing), "{error}");
        }
    }
    assert_eq!(raw.count("SELECT count(*) FROM t").await, 1);
}

#[apply(all_engines)]
#[tokio::test]
async fn schema_of_another_build_is_refused() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    let reason = "differs between the database (checksum other)";
    raw.execute("UPDATE schema_migration SET checksum = 'other'").await;
    let blocker = fixture.store.health().check_claims().await.unwrap().unwrap();
    assert!(blocker.detail.contains(reason), "{blocker:?}");
    raw.close().await;
    fixture.store.close().await;
    let error = Store::open(fixture.options.clone(), fixture.env.clone()).await.err().unwrap();
    assert!(error.to_string().contains(reason), "{error}");
}

#[apply(all_engines)]
#[tokio::test]
async fn tables_without_a_history_are_refused() {
    let fixture = start().await;
    let mut raw = RawConnection::open(&fixture).await;
    raw.execute("DELETE FROM schema_migration").await;
    let error = migrations::pending(&mut raw.connection(), MIGRATIONS).await.unwrap_err();
    assert!(error.to_string().contains("`schema_migration` does not record"), "{error}");
}

/// A binary works with a schema that is newer than its own, unless a migration declares the binary incompatible. An
/// incompatible binary does not start. If it is already running, it stops claiming and becomes unready.
#[apply(all_engines)]
#[tokio::test]
async fn host_survives_expansion_and_notices_contraction() {
    let fixture = start().await;
    fixture.emit(vec![fixture.message("sink", START)]).await;
    assert_eq!(fixture.store.health().check_claims().await.unwrap(), None);
    let expand = "ALTER TABLE work_item ADD COLUMN later INTEGER;\nALTER TABLE event ADD COLUMN later INTEGER;\n";
    let generated = Migration {
        sqlite: "ALTER TABLE event ADD COLUMN derived INTEGER AS (ordinal + 1) VIRTUAL;\n",
        mysql: "ALTER TABLE event ADD COLUMN derived BIGINT AS (ordinal + 1) VIRTUAL;\n",
        ..migration(101, "ALTER TABLE event ADD COLUMN derived BIGINT GENERATED ALWAYS AS (ordinal + 1) STORED;\n")
    };
    let expansions = [migration(100, expand), generated];
    upgrade(&fixture, &expansions).await.unwrap();
    // These use statements that were prepared before the change.
    fixture.emit(vec![fixture.message("sink", START)]).await;
    assert_eq!(fixture.store.health().check_claims().await.unwrap(), None);
    let fixture = fixture.into_reopened().await;
    assert_eq!(fixture.store.health().check_claims().await.unwrap(), None);

    let contract = migration(102, "ALTER TABLE event DROP COLUMN later;\n");
    upgrade(&fixture, &[expansions[0], expansions[1], Migration { compatible_from: 100, ..contract }]).await.unwrap();
    let blocker = fixture.store.health().check_claims().await.unwrap().unwrap();
    assert!(blocker.detail.contains("schema version 100 or later"), "{blocker:?}");
    fixture.store.close().await;
    let error = Store::open(fixture.options.clone(), fixture.env.clone()).await.err().unwrap();
    assert!(error.to_string().contains("run the newer binary"), "{error}");
}

#[apply(server_engines)]
#[tokio::test]
async fn foreign_database_is_left_alone() {
    let url = Backend::current().create_database();
    database::execute(&url, "CREATE TABLE theirs (id BIGINT PRIMARY KEY)").unwrap();
    let error = server::migrate(&url.parse().unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("another program, such as `theirs`"), "{error}");
    assert!(database::execute(&url, "SELECT 1 FROM schema_migration").is_err());

    database::execute(&url, "CREATE TABLE schema_migration (version BIGINT PRIMARY KEY)").unwrap();
    let error = server::migrate(&url.parse().unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("another program, such as `schema_migration`"), "{error}");
}
