//! Receipts and business keys keep a SQL write from being applied twice, also when the application's own roles, tools
//! and migrations interfere.

use forebay_testkit::{mariadb_and_mysql, only_postgres, postgres_and_pgbouncer};

use super::*;

const APPLIED: &str = r#"200 {"rows":[],"count":1}"#;
const DUPLICATE: &str = r#"200 {"rows":[],"count":1,"duplicates":[0]}"#;

/// Returns a statement that adds 1 to the counter for each value of `parameter`.
fn keyed(scope: &str, parameter: &str) -> Value {
    let sql = format!("UPDATE counter SET n = n + 1 WHERE tenant = :tenant AND :{parameter} <> ''");
    json!({"sql": sql, "key": [parameter], "key_scope": scope, "types": {parameter: "text"}})
}

fn pay(id: &str) -> Value {
    execute("pay", json!({"id": id}))
}

impl Host {
    pub(super) fn receipts_table(&self) -> String {
        if self.is_postgres() {
            return "forebay_receipts.receipt".to_owned();
        }
        format!("{}_forebay.receipt", database::name(&self.url))
    }

    /// Returns the number of receipts that have a result.
    pub(super) fn results_kept(&self) -> anyhow::Result<usize> {
        Ok(database::query(&self.url, &format!("SELECT count(result) FROM {}", self.receipts_table()))?[0].parse()?)
    }

    /// Lets all receipts expire, and waits until the host has purged them, as it does when a destination changes.
    async fn expire_receipts(&self) -> anyhow::Result<()> {
        let expire = format!("UPDATE {} SET expire_at = 1 WHERE expire_at IS NOT NULL", self.receipts_table());
        database::execute(&self.url, &expire)?;
        self.env.forebay("destination set db weight=2").await?;
        wait::until("the receipts are purged", async || self.results_kept(), |count| *count == 0).await.map(drop)
    }

    async fn await_finding(&self, text: &str) -> anyhow::Result<()> {
        let findings = async || Ok(self.env.harness.admin().get("/readyz").await?.to_string());
        wait::until("the host reports it", findings, |findings| findings.contains(text)).await.map(drop)
    }
}

/// A business key belongs to its declared scope, its destination and one incarnation of its tenant, and depends neither
/// on the name nor on the text of any statement.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn business_key_belongs_to_its_scope_destination_and_tenant() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    host.define(json!({"pay": keyed("payment", "id")})).await?;
    assert_eq!(env.run("k", json!([pay("a"), pay("a")])).await?, [APPLIED, DUPLICATE]);

    let mut statements = host.statements(json!({"credit": keyed("payment", "other"), "pay": keyed("refund", "id")}));
    statements["second"] = statements["db"].clone();
    env.api("PUT", "destinations/second", json!({"url": host.destination_url()?, "credential": "db"})).await?;
    env.deploy_statements(statements).await?;
    let renamed = execute("credit", json!([{"other": "b"}, {"other": "a"}]));
    let mut elsewhere = pay("a");
    elsewhere["call"]["to"] = "second".into();
    let results = env.run("k", json!([renamed, pay("a"), elsewhere])).await?;
    assert_eq!(results, [r#"200 {"rows":[],"count":2,"duplicates":[1]}"#, APPLIED, APPLIED]);
    assert_eq!(host.counter()?, 4);

    database::execute(&host.url, "INSERT INTO counter VALUES ('acme', 0)")?;
    for _ in 0..2 {
        env.forebay("tenant create acme").await?;
        let event = env.send_to("acme", json!({"key": "k", "ops": [pay("a"), pay("a")]})).await?;
        assert_eq!(env.results(&event).await?, [APPLIED, DUPLICATE]);
        env.forebay("tenant delete acme --yes").await?;
    }
    assert_eq!(database::query(&host.url, "SELECT n FROM counter WHERE tenant = 'acme'")?, ["2"]);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn business_key_stays_spent_when_its_destination_is_renamed() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let statements = json!({"pay": keyed("payment", "id")});
    host.define(statements.clone()).await?;
    assert_eq!(env.run("k", json!([pay("a")])).await?, [APPLIED]);

    env.api("PUT", "destinations/second", json!({"url": host.destination_url()?, "credential": "db"})).await?;
    env.deploy_statements(json!({"second": host.statements(statements.clone())["db"]})).await?;
    let mut renamed = execute("pay", json!([{"id": "b"}, {"id": "a"}, {"id": "a"}]));
    renamed["call"]["to"] = "second".into();
    assert_eq!(env.run("k", json!([renamed])).await?, [r#"200 {"rows":[],"count":3,"duplicates":[1,2]}"#]);

    // The runs of the earlier generation still use the former name, and so does a rollback.
    env.deploy_statements(host.statements(statements)).await?;
    assert_eq!(env.run("k", json!([pay("b"), pay("c")])).await?, [DUPLICATE, APPLIED]);
    assert_eq!(host.counter()?, 3);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn business_key_stays_spent_while_another_pack_keeps_the_former_name() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let statements = json!({"pay": keyed("payment", "id")});
    host.define(statements.clone()).await?;
    assert_eq!(env.run("k", json!([pay("a")])).await?, [APPLIED]);

    let statements = host.statements(statements);
    let pack = PackFile::parse(&std::fs::read(&env.harness.deployment.host.packs[0])?)?;
    let mut manifest = pack.manifest_text.replace(r#"name = "scripted""#, r#"name = "other""#);
    for path in ["path = '", r#"path = ""#] {
        manifest = manifest.replace(path, &format!("{path}other-"));
    }
    let other = PackFile::encode(&manifest, &pack.component)?;
    env.harness.admin().deploy(&forebay_testkit::pack_file::with_statements(&other, &statements)?).await?;

    env.api("PUT", "destinations/second", json!({"url": host.destination_url()?, "credential": "db"})).await?;
    env.deploy_statements(json!({"second": statements["db"]})).await?;
    let mut renamed = pay("a");
    renamed["call"]["to"] = "second".into();
    assert_eq!(env.run("k", json!([renamed])).await?, [DUPLICATE]);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn tick_does_not_repeat_the_statement_of_a_held_run() -> anyhow::Result<()> {
    let mut host = Host::prepare().await?;
    let ops = json!([add(1), {"call": {"method": "POST", "path": "/hangup"}}]);
    let script = json!({"ops": [{"try": {"ops": ops, "recover": true}}]});
    let tables =
        format!("[settings]\non_tick = '{script}'\n[[schedules]]\nname = 'poll'\ncron = '0 0 29 2 *'\n[state]");
    host.env.edit_manifest("[state]", &tables)?;
    host.env.harness.restart().await?;
    host.define(json!({})).await?;
    for (pointer, expected) in [("/waiting/reason", "uncertain"), ("/status", "succeeded")] {
        let start = json!({"pack": "scripted", "flow": "poll"});
        let run = host.env.api("POST", &format!("runs?tenant={TENANT}"), start).await?;
        let path = format!("runs/{}", run["id"].as_str().context("no ID")?);
        let show = async || host.env.api("GET", &path, Value::Null).await;
        wait::until(expected, show, |run| run.pointer(pointer).is_some_and(|value| value == expected)).await?;
    }
    assert_eq!(host.counter()?, 1);
    Ok(())
}

/// If a row changes nothing, its call is rolled back and fails.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn row_that_changes_nothing_spends_no_key() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let sql = "UPDATE counter SET n = n + 500 WHERE tenant = :id";
    let statement = json!({"sql": sql, "key": ["id"], "key_scope": "gift", "types": {"id": "text"}});
    host.define(json!({"pay": statement})).await?;
    let both = execute("pay", json!([{"id": TENANT}, {"id": "late"}]));
    let refusal = env.run("k", json!([both])).await?.remove(0);
    assert!(["409", "02000", r#""row":1"#, "must_change"].iter().all(|text| refusal.contains(text)), "{refusal}");
    // The replay of a run that has failed sends the same call with the same idempotency key.
    let event = env.send("failing", json!([both, {"reject_unless": "fixed"}])).await?;
    env.finished(&event, 0).await?;
    assert_eq!(host.counter()?, 0);

    database::execute(&host.url, "INSERT INTO counter VALUES ('late', 0)")?;
    env.forebay(&format!("run replay {event}")).await?;
    env.finished(&event, 1).await?;
    assert_eq!(env.run("k", json!([pay("late")])).await?, [DUPLICATE]);
    assert_eq!(database::query(&host.url, "SELECT n FROM counter ORDER BY n")?, ["0", "500", "500"]);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn key_that_is_repeated_within_a_call_is_applied_once() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let sql = "SELECT tenant FROM counter WHERE tenant = :id";
    let find = json!({"sql": sql, "key": ["id"], "key_scope": "s", "must_change": false, "types": {"id": "text"}});
    host.define(json!({"pay": keyed("payment", "id"), "find": find})).await?;
    let batch = |name: &str, ids: &[&str]| execute(name, Value::from_iter(ids.iter().map(|id| json!({"id": id}))));

    // The first attempt commits, and the second takes its result from the receipt.
    host.hold_next_commit();
    let event = env.send("k", json!([batch("pay", &["a", "b", "a"])])).await?;
    host.await_counter(2).await?;
    host.proxy.drop_connections();
    assert_eq!(env.results(&event).await?, [r#"200 {"rows":[],"count":3,"duplicates":[2]}"#]);
    assert_eq!(host.counter()?, 2);

    let calls = json!([batch("pay", &["c", "c", "a", "a"]), batch("find", &["other", "nobody", "other"])]);
    let results = env.run("k", calls).await?;
    assert_eq!(results[0], r#"200 {"rows":[],"count":4,"duplicates":[1,2,3]}"#);
    assert_eq!(results[1], r#"200 {"rows":[{"tenant":"other"},{"tenant":"other"}],"count":2,"duplicates":[2]}"#);
    assert_eq!(host.counter()?, 3);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn business_key_outlives_its_result() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let sql = "SELECT tenant FROM counter WHERE tenant = :id";
    host.define(json!({"pay": {"sql": sql, "key": ["id"], "key_scope": "s", "types": {"id": "text"}}})).await?;
    let results = host.env.run("k", json!([pay("other"), pay("other")])).await?;
    assert_eq!(results[1], r#"200 {"rows":[{"tenant":"other"}],"count":1,"duplicates":[0]}"#);
    let readable = format!("SELECT count(*) FROM {} WHERE result LIKE '%other%'", host.receipts_table());
    assert_eq!(database::query(&host.url, &readable)?, ["0"]);

    host.expire_receipts().await?;
    // The key and the destination's mark are left.
    assert_eq!(database::query(&host.url, &format!("SELECT count(*) FROM {}", host.receipts_table()))?, ["2"]);
    assert_eq!(host.env.run("k", json!([pay("other")])).await?, [DUPLICATE]);
    Ok(())
}

/// A write that may have been applied longer ago than `receipt_days` ends as uncertain, also in a replay.
#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn replay_of_an_unconfirmed_write_needs_its_receipt() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    host.define(json!({})).await?;
    let mut once = add(1);
    once["call"]["report_uncertain"] = true.into();
    let mut events = Vec::new();
    for count in 1..=2 {
        host.hold_next_commit();
        let event = host.env.send(&format!("k{count}"), json!([{"try": {"ops": [once]}}])).await?;
        host.await_counter(count).await?;
        host.proxy.drop_connections();
        host.env.finished(&event, 0).await?;
        events.push(event);
    }
    host.env.forebay(&format!("run replay {}", events[0])).await?;
    assert_eq!(host.env.finished(&events[0], 1).await?["status"], "succeeded");

    host.expire_receipts().await?;
    host.env.harness.stop().await?;
    let store = format!("sqlite://{}", host.env.harness.deployment.host.data.join("forebay.sqlite").display());
    database::execute(&store, "UPDATE work_item SET created_at = created_at - 31 * 86400000")?;
    host.env.harness.restart().await?;
    host.env.forebay(&format!("run replay {} --allow-repeats", events[1])).await?;
    let replay = host.env.finished(&events[1], 1).await?;
    assert_eq!(replay["status"], "failed", "{replay}");
    assert_eq!(host.counter()?, 2);
    Ok(())
}

/// If the receipts are gone, writes wait until an operator restores them or accepts the loss.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn writes_wait_while_their_receipts_are_gone() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    host.define(json!({"pay": keyed("payment", "id")})).await?;
    env.run("k", json!([pay("a")])).await?;
    let table = host.receipts_table();
    database::execute(&host.url, &format!("CREATE TABLE backup AS SELECT * FROM {table}"))?;
    database::execute(&host.url, &format!("TRUNCATE {table}"))?;
    let event = env.send("k", json!([pay("a")])).await?;
    env.waits_because(&event, "receipts are gone").await?;
    database::execute(&host.url, &format!("INSERT INTO {table} SELECT * FROM backup"))?;
    assert_eq!(env.results(&event).await?, [DUPLICATE]);

    database::execute(&host.url, &format!("DROP TABLE {table}"))?;
    env.forebay("destination set db weight=2").await?;
    host.await_finding("receipts are gone").await?;
    let notes = host.connect().await?;
    let (_, acceptance) = notes[0].as_str().and_then(|note| note.split_once("with: ")).context(notes.to_string())?;
    database::execute(&host.url, acceptance)?;
    assert_eq!(env.run("k", json!([pay("b")])).await?, [APPLIED]);
    assert_eq!(host.counter()?, 2);
    Ok(())
}

/// Receipts are stored outside the application's schema, where no default privilege applies. The host reports other
/// roles that have access to them, and publications that include them.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn other_roles_get_no_receipts_unless_the_host_says_so() -> anyhow::Result<()> {
    let host = Host::start().await?;
    // Roles belong to the whole server.
    let role = format!("anon_{}", std::process::id());
    let name = database::name(&host.url);
    let set_up = if host.is_postgres() {
        format!(
            "CREATE ROLE {role}; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {role}, PUBLIC;
             ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO {role}"
        )
    } else {
        format!("CREATE USER {role}; GRANT ALL ON {name}.* TO {role}")
    };
    database::execute(&host.url, &set_up)?;
    assert_eq!(host.define(json!({"pay": keyed("payment", "id")})).await?, json!([]));
    host.env.run("k", json!([pay("a")])).await?;
    let table = host.receipts_table();
    let schema = if host.is_postgres() { "public" } else { &name };
    let tables = format!("SELECT table_name FROM information_schema.tables WHERE table_schema = '{schema}'");
    assert_eq!(database::query(&host.url, &tables)?, ["counter"], "a schema tool would find the receipts");
    if host.is_postgres() {
        assert!(database::execute(&host.url, &format!("SET ROLE {role}; DELETE FROM {table}")).is_err());
        database::execute(&host.url, "CREATE PUBLICATION everything FOR ALL TABLES")?;
        assert!(host.connect().await?.to_string().contains("published (everything)"));
    }

    database::execute(&host.url, &format!("GRANT DELETE ON {table} TO {role}"))?;
    assert!(host.connect().await?.to_string().contains(&role));
    host.env.forebay("destination set db weight=2").await?;
    host.await_finding(&role).await?;
    let owned = if host.is_postgres() { format!("DROP OWNED BY {role};") } else { String::new() };
    database::execute(&host.url, &format!("{owned} DROP USER {role}"))
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn search_path_does_not_lead_to_other_receipts() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.define(json!({"pay": keyed("payment", "id")})).await?;
    host.env.run("k", json!([pay("a")])).await?;
    let migration = format!(
        "CREATE SCHEMA app; ALTER TABLE counter SET SCHEMA app; DROP SCHEMA public CASCADE;
         CREATE TABLE app.receipt (n int);
         CREATE FUNCTION app.unnest(bytea[]) RETURNS bytea LANGUAGE sql AS 'SELECT random()::text::bytea';
         ALTER DATABASE {} SET search_path = app",
        database::name(&host.url)
    );
    database::execute(&host.url, &migration)?;
    host.proxy.drop_connections();
    assert_eq!(host.env.run("k", json!([pay("a"), pay("b")])).await?, [DUPLICATE, APPLIED]);
    Ok(())
}

#[apply(mariadb_and_mysql)]
#[tokio::test(flavor = "multi_thread")]
async fn write_to_a_table_without_transactions_waits() -> anyhow::Result<()> {
    let host = Host::start().await?;
    database::execute(
        &host.url,
        "CREATE TABLE old (n int) ENGINE = MyISAM; CREATE VIEW seen AS SELECT n FROM old; CREATE TABLE logged (n int);
         CREATE TRIGGER log AFTER INSERT ON logged FOR EACH ROW INSERT INTO old VALUES (1)",
    )?;
    let statements = json!({
        "direct": {"sql": "INSERT INTO old VALUES (1)"},
        "view": {"sql": "UPDATE seen SET n = n + 1"},
        "trigger": {"sql": "INSERT INTO logged VALUES (1)"},
        "reader": {"sql": "UPDATE counter SET n = n + (SELECT count(*) FROM old)"},
    });
    let notes = host.define(statements).await?.to_string();
    assert!(notes.matches("without transactions").count() == 3 && !notes.contains("reader"), "{notes}");
    let event = host.env.send("k", json!([execute("trigger", "{}")])).await?;
    host.env.waits_because(&event, "without transactions").await?;
    assert_eq!(database::query(&host.url, "SELECT count(*) FROM old")?, ["0"]);
    database::execute(&host.url, "ALTER TABLE old ENGINE = InnoDB")?;
    assert_eq!(host.env.results(&event).await?, [APPLIED]);

    database::execute(&host.url, &format!("ALTER TABLE {} ENGINE = MyISAM", host.receipts_table()))?;
    host.env.waits_because(&host.env.send("k", json!([add(1)])).await?, "has no transactions").await.map(drop)
}

/// A statement that can write to a table without transactions is refused, even if the table had them at the previous
/// call.
#[apply(mariadb_and_mysql)]
#[tokio::test(flavor = "multi_thread")]
async fn table_that_loses_its_transactions_gets_no_further_write() -> anyhow::Result<()> {
    let host = Host::start().await?;
    database::execute(&host.url, "CREATE TABLE old (n int) ENGINE = InnoDB")?;
    host.define(json!({"insert": {"sql": "INSERT INTO old VALUES (1)"}})).await?;
    let insert = || json!([execute("insert", "{}")]);
    assert_eq!(host.env.run("k", insert()).await?, [APPLIED]);

    database::execute(&host.url, "ALTER TABLE old ENGINE = MyISAM")?;
    // The connection has executed the statement before.
    let event = host.env.send("k", insert()).await?;
    let step = host.env.item(&event, 0, |item| item["status"] == "succeeded" || item.to_string().contains("without"));
    let step = step.await?["steps"][0].to_string();
    assert_eq!(database::query(&host.url, "SELECT count(*) FROM old")?, ["1"]);
    assert!(step.contains("without transactions"), "{step}");
    Ok(())
}

#[apply(mariadb_and_mysql)]
#[tokio::test(flavor = "multi_thread")]
async fn view_that_cannot_be_explained_hides_no_table_without_transactions() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    let url = host.url.clone();
    let name = database::name(&url);
    // Accounts belong to the whole server.
    let role = format!("viewer_{}", std::process::id());
    let set_up = format!(
        "CREATE TABLE old (n int) ENGINE = MyISAM; CREATE VIEW direct AS SELECT n FROM old;
         CREATE TABLE logged (n int); CREATE VIEW indirect AS SELECT n FROM logged;
         CREATE TRIGGER log AFTER INSERT ON logged FOR EACH ROW INSERT INTO old VALUES (1);
         CREATE USER {role} IDENTIFIED BY 'password'; GRANT ALL ON {name}_forebay.* TO {role};
         GRANT SELECT, INSERT, UPDATE, DELETE ON {name}.* TO {role}"
    );
    database::execute(&url, &set_up)?;
    let (_, server) = url.split_once('@').expect("the URL has a login");
    host.url = format!("mysql://{role}:password@{server}");
    let statements = json!({
        "insert": {"sql": "INSERT INTO direct VALUES (1)"},
        "copy": {"sql": "INSERT INTO direct (n) SELECT 1 UNION SELECT 2"},
        "update": {"sql": "UPDATE direct SET n = n + 1 WHERE n = 0 OR n = 1"},
        "delete": {"sql": "DELETE FROM direct WHERE n = 7 LIMIT 1"},
        "trigger": {"sql": "INSERT INTO indirect (n) VALUES (:n)", "types": {"n": "integer"}},
        "reader": {"sql": "UPDATE counter SET n = n + 1 + (SELECT count(*) FROM direct) WHERE tenant = :tenant"},
    });
    let notes = host.define(statements).await?.to_string();
    assert!(notes.matches("without transactions").count() == 5 && !notes.contains("reader"), "{notes}");
    assert_eq!(host.env.run("k", json!([execute("reader", "{}")])).await?, [APPLIED]);
    let event = host.env.send("k", json!([execute("trigger", json!({"n": 1}))])).await?;
    host.env.waits_because(&event, "without transactions").await?;
    assert_eq!(database::query(&url, "SELECT count(*) FROM old")?, ["0"]);
    database::execute(&url, "ALTER TABLE old ENGINE = InnoDB")?;
    assert_eq!(host.env.results(&event).await?, [APPLIED]);
    assert_eq!(database::query(&url, "SELECT count(*) FROM old")?, ["1"]);
    assert_eq!(host.counter()?, 1);
    database::execute(&url, &format!("DROP USER {role}"))
}

#[apply(mariadb_and_mysql)]
#[tokio::test(flavor = "multi_thread")]
async fn limit_on_selected_rows_hides_no_receipt_and_no_result() -> anyhow::Result<()> {
    // The setting exists only for a whole server.
    let server = DatabaseServer::start(Backend::current().product().context("no server")?)?;
    let mut host = Host::prepare_for(server.create_database()?).await?;
    server.execute("SET GLOBAL sql_select_limit = 1, completion_type = 'RELEASE'")?;
    host.env.harness.restart().await?;
    host.define(json!({"pay": keyed("payment", "id"), "all": {"sql": "SELECT n FROM counter ORDER BY n"}})).await?;
    let both = execute("pay", json!([{"id": "a"}, {"id": "b"}]));
    let results = host.env.run("k", json!([both, both, query("all", "{}")])).await?;
    assert_eq!(results[1], r#"200 {"rows":[],"count":2,"duplicates":[0,1]}"#);
    assert!(results[2].contains(r#"[{"n":0},{"n":2}]"#), "{results:?}");
    Ok(())
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn write_is_on_disk_before_its_step_ends() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    let name = database::name(&host.url);
    // Roles belong to the whole server.
    let role = format!("writer_{}", std::process::id());
    // Databases whose row security depends on settings often revoke `set_config`.
    let set_up = format!(
        "ALTER DATABASE {name} SET synchronous_commit = off; REVOKE EXECUTE ON FUNCTION set_config FROM PUBLIC;
         CREATE ROLE {role} LOGIN PASSWORD 'password'; GRANT CREATE ON DATABASE {name} TO {role};
         GRANT SELECT, UPDATE ON counter TO {role}"
    );
    database::execute(&host.url, &set_up)?;
    let (_, server) = host.url.split_once('@').expect("the URL has a login");
    host.url = format!("postgres://{role}:password@{server}");
    let sql =
        "UPDATE counter SET n = 1 WHERE tenant = :tenant RETURNING current_setting('synchronous_commit') AS level";
    host.define(json!({"level": {"sql": sql}})).await?;
    let results = host.env.run("k", json!([execute("level", "{}")])).await?;
    assert_eq!(results, [r#"200 {"rows":[{"level":"on"}],"count":1}"#]);
    Ok(())
}

/// A call leaves no prepared statement behind a transaction pooler, whatever the types of its parameters and results.
#[apply(postgres_and_pgbouncer)]
#[tokio::test(flavor = "multi_thread")]
async fn custom_types_leave_nothing_prepared() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let url = &host.url;
    database::execute(
        url,
        "CREATE TYPE mood AS ENUM ('calm'); CREATE TYPE size AS ENUM ('calm'); CREATE TYPE later AS ENUM ('calm');
         CREATE DOMAIN code AS text; CREATE TYPE pair AS (a mood, b int);
         CREATE TABLE thing (mood mood, code code, sizes size[], pair pair)",
    )?;
    // A pooler then has several connections to the server, which it uses in turn.
    let mut sessions = Vec::new();
    for _ in 0..3 {
        let session = database::Session::open(url).await?;
        session.execute("BEGIN").await?;
        sessions.push(session);
    }
    for session in sessions {
        session.execute("COMMIT").await?;
    }
    let values = json!({"mood": "calm", "code": "x", "sizes": ["calm"], "pair": "(calm,1)"});
    let mut statements = json!({"broken": {"sql": "DELETE FROM missing"}});
    let mut calls = Vec::new();
    for (column, value) in values.as_object().unwrap() {
        statements[column] = json!({"sql": format!("INSERT INTO thing ({column}) VALUES (:v)")});
        calls.push(execute(column, json!({"v": value})));
    }
    let notes = host.define(statements).await?;
    assert_eq!(notes.as_array().unwrap().len(), 1, "{notes}");
    calls.extend(calls.clone());
    assert_eq!(host.env.run("k", json!(calls)).await?, [APPLIED; 8]);
    database::execute(url, "ALTER TABLE thing ALTER mood TYPE later USING mood::text::later")?;
    assert_eq!(host.env.run("k", json!(calls)).await?, [APPLIED; 8]);
    host.env.await_sum("forebay_publish_attempts_total", r#"destination="db""#, 16).await?;
    for _ in 0..8 {
        assert_eq!(database::query(url, "SELECT statement FROM pg_prepared_statements")?, [""; 0]);
    }
    Ok(())
}
