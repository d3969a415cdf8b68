//! What keeps tenants, queue classes and the host's memory apart at a SQL destination.

use forebay_testkit::database::ServerOptions;
use forebay_testkit::{only_mariadb, only_postgres};

use super::*;

const IN_FLIGHT: &str = "forebay_publish_in_flight";

impl Host {
    /// Defines `slow`, which adds 1 after `:s` seconds.
    async fn define_slow(&self) -> anyhow::Result<()> {
        let has_slept = if self.is_postgres() { "pg_sleep(:s) IS NOT NULL" } else { "sleep(:s) = 0" };
        let sql = format!("UPDATE counter SET n = n + 1 WHERE tenant = :tenant AND {has_slept}");
        self.define(json!({"slow": {"sql": sql, "types": {"s": "float"}}})).await.map(drop)
    }

    async fn send_in_class(&self, class: &str, op: Value) -> anyhow::Result<String> {
        let intake = self.env.harness.deployment.host.intake;
        let body = json!({"class": class, "ops": [op]});
        Ok(event_ids(&forebay_testkit::http::post(intake, &format!("/in/{TENANT}/classed"), &body).await?)?.remove(0))
    }

    async fn call_as(&self, tenant: &str, op: Value) -> anyhow::Result<String> {
        let event = self.env.send_to(tenant, json!({"key": "k", "ops": [op]})).await?;
        Ok(self.env.results(&event).await?.remove(0))
    }

    fn peak_memory_mib(&self) -> anyhow::Result<u64> {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.env.harness.host()?.pid()?.as_raw_nonzero()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("no peak")?;
        Ok(line.trim_end_matches("kB").trim().parse::<u64>()? >> 10)
    }

    /// Returns a statement whose row has this many tens of megabytes. MariaDB allows no single value of that size.
    fn large_row(tens: usize) -> Value {
        let columns = Vec::from_iter((0..tens).map(|index| format!("repeat('x', 10000000) AS c{index}")));
        json!({"sql": format!("SELECT {}", columns.join(", "))})
    }
}

/// A call gets one of its destination's `connections` before Publish Admission, and keeps it until its statement has
/// ended. Until it has a connection, the call waits in its lane and delays no other destination.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn backlog_waits_in_its_lane_where_classes_and_pauses_apply() -> anyhow::Result<()> {
    const BACKLOG: usize = 40;
    let mut host = Host::prepare().await?;
    host.env.edit_manifest("steps = 20", "steps = 100")?;
    host.env.harness.restart().await?;
    let env = &host.env;
    host.define_slow().await?;
    // With one connection, neither class ever holds fewer than the other when that becomes free.
    env.forebay("destination set db connections=1").await?;
    let bulk = host.send_in_class("bulk", json!({"join": vec![execute("slow", json!({"s": 0.4})); BACKLOG]})).await?;
    host.await_counter(1).await?;
    // An attempt whose outcome is being recorded is in flight without a connection.
    let admitted = env.sum(IN_FLIGHT, "").await?;
    assert!(admitted <= 4.0, "{admitted} calls are admitted for one connection");
    env.results(&host.send_in_class("interactive", add(0)).await?).await?;
    env.forebay("lane set db paused").await?;
    wait::until("no call is in flight", async || env.sum(IN_FLIGHT, "").await, |count| *count == 0.0).await?;
    let applied = host.counter()?;
    assert!(applied < BACKLOG / 2, "{applied} bulk writes have come before the interactive one or the pause");

    host.define(json!({"slow": {"sql": format!("{ADD} AND :s > 0.0").replace(":n", "1"), "types": {"s": "float"}}}))
        .await?;
    env.forebay("lane set db open").await?;
    env.finished(&bulk, 0).await?;
    assert_eq!(host.counter()?, BACKLOG);
    Ok(())
}

/// A quarter of the connections is reserved for tenants that hold none. If such a tenant still waits, a slow statement
/// of a tenant that holds several is rolled back, and is retried without spending an attempt.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn hanging_statements_give_a_connection_to_a_tenant_that_has_none() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let (sleep, running) = if host.is_postgres() {
        ("pg_sleep", "pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'")
    } else {
        ("sleep", "information_schema.processlist WHERE db = database() AND state = 'User sleep'")
    };
    host.define(json!({"hang": {"sql": format!("SELECT {sleep}(200)")}})).await?;
    let mut hang = query("hang", "{}");
    hang["call"]["timeout_ms"] = 200_000.into();
    // An interruption must not spend this attempt.
    hang["call"]["attempts"] = 1.into();
    let count = async || database::query(&host.url, &format!("SELECT count(*) FROM {running}"));
    env.forebay("tenant create acme").await?;
    let mut events = Vec::new();
    for (tenant, total) in [("other", "3"), ("acme", "4")] {
        events.push(env.send_to(tenant, json!({"key": "k", "ops": [{"join": vec![hang.clone(); 3]}]})).await?);
        wait::until("the statements hang", &count, |count| *count == [total]).await?;
    }
    env.run("k", json!([add(1)])).await?;
    assert_eq!((host.counter()?, count().await?), (1, vec!["3".to_owned()]));
    let run = env.item(&events[0], 0, |item| item["steps"].to_string().contains("another tenant")).await?;
    assert_eq!(run["pending_step_count"], 3, "{run}");
    Ok(())
}

async fn refuse_large_rows(queries: usize, tens_of_megabytes: usize) -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.define(json!({"large": Host::large_row(tens_of_megabytes)})).await?;
    host.env.forebay("destination set db connections=16").await?;
    host.env.run("k", json!([add(1)])).await?;
    // The peak so far is that of compiling the pack.
    std::fs::write(format!("/proc/{}/clear_refs", host.env.harness.host()?.pid()?.as_raw_nonzero()), "5")?;
    let before = host.peak_memory_mib()?;
    let mut large = query("large", "{}");
    large["call"]["timeout_ms"] = 100_000.into();
    let results = host.env.run("k", json!([{"join": vec![large; queries]}])).await?;
    assert!(results.iter().all(|result| result.starts_with("error too")), "{results:#?}");
    let growth = host.peak_memory_mib()?.saturating_sub(before);
    assert!(growth < 30, "{growth} MiB");
    assert_eq!(host.env.run("k", json!([add(1)])).await?, [r#"200 {"rows":[],"count":1}"#]);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn large_row_is_refused_before_it_is_read() -> anyhow::Result<()> {
    refuse_large_rows(2, 4).await
}

/// Whatever a database sends, it takes memory in proportion to the call's `limits.response_kib`.
#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn notices_errors_and_values_that_expand_are_bounded() -> anyhow::Result<()> {
    let host = Host::start().await?;
    database::execute(
        &host.url,
        "CREATE TYPE mood AS ENUM ('good');
         CREATE FUNCTION chatter(is_info boolean) RETURNS int LANGUAGE plpgsql AS $$ BEGIN
             FOR i IN 1..20000 LOOP IF is_info THEN RAISE INFO 'x'; ELSE RAISE NOTICE 'x'; END IF; END LOOP; RETURN 1;
         END $$",
    )?;
    let arrays = "SELECT '{1,NULL}'::int[] AS a, '{}'::text[] AS b, '{good}'::mood[] AS c";
    for (sql, expected) in [
        (arrays, r#"200 {"rows":[{"a":[1,null],"b":[],"c":["good"]}]"#),
        ("SELECT chatter(false) AS n", "200"),
        ("SELECT chatter(true) AS n", "error too"),
        ("SELECT repeat(tenant, 1000000)::int AS n FROM counter", "error too"),
        // These 140 kB would become 1.3 GB of JSON.
        ("SELECT array_fill(1e131071, ARRAY[10000]) AS n", "error too"),
    ] {
        host.define(json!({"s": {"sql": sql}})).await?;
        let result = host.call_as(TENANT, query("s", "{}")).await?;
        assert!(result.starts_with(expected), "{sql}: {result:.200}");
    }
    Ok(())
}

/// No two tenants' names are bound as the same value of `:tenant`. A text is refused if the server would convert it to
/// a number of which it is not the exact spelling, such as `07` to 7, or take it for the index of a member of an
/// `ENUM`.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn no_spelling_of_a_tenant_reaches_the_rows_of_another() -> anyhow::Result<()> {
    const UUID: &str = "0b7c1d52-6e0f-4a39-8c11-5d2f9e7ab304";
    let mut host = Host::prepare().await?;
    let bare_uuid = UUID.replace('-', "");
    let config = &host.env.harness.deployment.host.config;
    let tenants = format!("tenants = ['7', '7-up', '07', '7e0', '20200101', '{UUID}', '{bare_uuid}', ");
    std::fs::write(config, std::fs::read_to_string(config)?.replace("tenants = [", &tenants))?;
    host.env.harness.restart().await?;
    let uuid_type = if host.is_postgres() { "uuid" } else { "char(36)" };
    database::execute(
        &host.url,
        &format!(
            "CREATE TABLE owned (i bigint, d decimal(9), u {uuid_type}, name varchar(63), day date DEFAULT '2020-01-01');
             INSERT INTO owned (i, d, u, name) VALUES (7, 7, '{UUID}', '7'), (8, 8, NULL, '07'), (9, 9, NULL, '7-up')"
        ),
    )?;
    let statements = json!({
        "integer": {"sql": "SELECT i FROM owned WHERE i = :tenant"},
        "decimal": {"sql": "SELECT i FROM owned WHERE :tenant IN (SELECT d FROM owned) AND i = 7"},
        "insert": {"sql": "INSERT INTO owned (i) VALUES (:tenant)"},
        "uuid": {"sql": "SELECT i FROM owned WHERE u = :tenant", "types": {"tenant": "uuid"}},
        "name": {"sql": "SELECT i FROM owned WHERE name = :tenant"},
        "misdeclared": {"sql": "SELECT i FROM owned WHERE name = :tenant", "types": {"tenant": "integer"}},
        "id": {"sql": "SELECT i FROM owned WHERE name <> :tenant AND i = :id", "types": {"id": "text"}},
        "day": {"sql": "SELECT i FROM owned WHERE day = :tenant"},
        "hidden": {"sql": "SELECT i FROM owned WHERE i = lower(:tenant)"},
    });
    host.define(statements).await?;
    let own = r#"200 {"rows":[{"i":7}],"count":1}"#;
    for (tenant, statement) in [("7", "integer"), ("7", "decimal"), (UUID, "uuid"), ("7", "name"), ("7", "misdeclared")]
    {
        assert_eq!(host.call_as(tenant, query(statement, "{}")).await?, own, "{statement}");
    }
    assert_eq!(host.call_as("7-up", query("name", "{}")).await?, own.replace('7', "9"));
    assert_eq!(host.call_as(TENANT, query("id", json!({"id": "7"}))).await?, own);

    let mut refused = vec![(bare_uuid.as_str(), query("uuid", "{}")), ("20200101", query("day", "{}"))];
    for tenant in ["7-up", "07", "7e0"] {
        refused
            .extend([query("integer", "{}"), query("decimal", "{}"), execute("insert", "{}")].map(|op| (tenant, op)));
    }
    refused.extend(["7x", "07", "7e0"].map(|id| (TENANT, query("id", json!({"id": id})))));
    for id in ["7 ", "7.0"] {
        let op = query("id", json!({"id": id}));
        // PostgreSQL infers that the parameter is an integer, and any parameter but `:tenant` may be spelled so.
        if host.is_postgres() {
            assert_eq!(host.call_as(TENANT, op).await?, own, "{id:?}");
        } else {
            refused.push((TENANT, op));
        }
    }
    // PostgreSQL has no such comparison.
    refused.extend((!host.is_postgres()).then(|| ("7-up", query("hidden", "{}"))));
    for (tenant, op) in refused {
        let result = host.call_as(tenant, op.clone()).await?;
        assert!(result.starts_with("422"), "{tenant}, {op}: {result}");
    }
    assert_eq!(database::query(&host.url, "SELECT count(*) FROM owned")?, ["3"]);
    Ok(())
}

#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn every_binary_form_of_mysql_is_read() -> anyhow::Result<()> {
    let host = Host::start().await?;
    database::execute(
        &host.url,
        "CREATE TABLE forms (
             a tinyint, b smallint, c mediumint, d int unsigned, e bigint unsigned, f float, g year, h bit(9),
             i enum('x'), j set('x', 'y'), k timestamp, l text
         )",
    )?;
    let sql = "INSERT INTO forms VALUES (-1, -2, -3, 4294967295, :e, 0.5, 2027, 257, 'x', 'x,y', '2027-01-31', :l)";
    let put = json!({"sql": sql, "types": {"e": "integer", "l": "text"}});
    host.define(json!({"put": put, "get": {"sql": "SELECT * FROM forms"}})).await?;
    let long = "é".repeat(150);
    let script = json!([execute("put", json!({"e": u64::MAX, "l": long})), query("get", "{}")]);
    let row = json!({
        "a": -1, "b": -2, "c": -3, "d": u32::MAX, "e": u64::MAX, "f": 0.5, "g": 2027, "h": 257, "i": "x", "j": "x,y",
        "k": "2027-01-31T00:00:00Z", "l": long,
    });
    assert_eq!(host.env.run("k", script).await?[1], format!(r#"200 {{"rows":[{row}],"count":1}}"#));
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn login_verifies_the_server_and_limits_apply_above_tls() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    env.deploy_statements(json!({"db": {"large": Host::large_row(1)}})).await?;
    let product = Backend::current().product().unwrap();
    let server = DatabaseServer::start_with(product, ServerOptions { tls: true, ..ServerOptions::default() })?;
    let url: url::Url = server.create_database()?.parse()?;
    let log_in = async |password: &str, parameters: &str| -> anyhow::Result<String> {
        if product == Product::MySql {
            // Empties the cache of `caching_sha2_password`, which forces the full exchange.
            server.execute("FLUSH PRIVILEGES")?;
        }
        let account = json!({"type": "basic", "username": url.username(), "password": password});
        env.api("PUT", "credentials/db?shared=true", account).await?;
        let url = format!("{}://{}{}?{parameters}", url.scheme(), server.address(), url.path());
        let settings = json!({"url": url, "credential": "db"});
        Ok(env.api("PUT", "destinations/db", settings).await?["notes"].to_string())
    };
    let password = url.password().unwrap();
    let ca = server.ca_file().display().to_string();
    assert!(log_in("wrong", "sslmode=require").await?.contains("cannot connect"));
    // The certificate lists only the name `localhost`.
    for (parameters, expected) in [
        ("sslmode=verify-full".to_owned(), "UnknownIssuer"),
        (format!("sslmode=verify-full&sslrootcert={ca}"), "not valid for name"),
        ("sslmode=disable".to_owned(), "[]"),
        ("sslmode=require".to_owned(), "[]"),
        (format!("sslmode=verify-ca&sslrootcert={ca}"), "[]"),
    ] {
        let notes = log_in(password, &parameters).await?;
        assert!(notes.contains(expected), "{parameters}: {notes}");
    }
    assert!(host.call_as(TENANT, query("large", "{}")).await?.starts_with("error too"));
    Ok(())
}

mod extended {
    use super::*;

    #[apply(local_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn twelve_rows_of_80_mb_are_refused_before_they_are_read() -> anyhow::Result<()> {
        refuse_large_rows(12, 8).await
    }
}
