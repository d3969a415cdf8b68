//! SQL destinations, at which a flow's steps execute statements, against real database servers. A *receipt* is a row in
//! the destination's database that records a write, so that the write is not applied twice.

mod isolation;
mod mysql;
mod receipts;
mod statements;
mod values;

use forebay_platform::outbound::testing::DeniedListener;
use forebay_testkit::database::{self, DatabaseServer, Product};
use forebay_testkit::local_servers;
use forebay_testkit::proxy::Proxy;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::*;

const ADD: &str = "UPDATE counter SET n = n + :n WHERE tenant = :tenant";

/// A host whose destination `db` reaches a database through a proxy. The table `counter` there has a row per tenant.
struct Host {
    env: TestEnv,
    url: String,
    proxy: Proxy,
}

fn execute(statement: &str, values: impl ToString) -> Value {
    json!({"call": {"to": "db", "method": "POST", "path": format!("/{statement}"), "body": values.to_string()}})
}

fn query(statement: &str, values: impl ToString) -> Value {
    json!({"call": {"to": "db", "path": format!("/{statement}"), "body": values.to_string()}})
}

fn add(n: i32) -> Value {
    execute("add", json!({"n": n}))
}

impl Host {
    async fn prepare() -> anyhow::Result<Self> {
        Self::prepare_for(Backend::current().create_database()).await
    }

    /// Like [`Self::prepare`], with the empty database at `url`.
    async fn prepare_for(url: String) -> anyhow::Result<Self> {
        let route = "[[routes]]\npath = 'once'\nverify = 'plain'\ndedup_key = { pointer = '/id' }\n\
                     ordering = 'source'\nsource_key = { pointer = '/id' }\n\
                     [[routes]]\npath = 'classed'\nverify = 'plain'\ndedup_key = 'none'\nordering = 'source'\n\
                     source_key = { pointer = '/class' }\n\
                     queue_class = { pointer = '/class', values = { bulk = 'bulk' }, otherwise = 'interactive' }";
        let env = TestEnv::prepare(route, "").await?;
        env.edit_manifest("\"sink\"", "'db'")?;
        database::execute(
            &url,
            "CREATE TABLE counter (tenant varchar(63) PRIMARY KEY, n bigint NOT NULL CHECK (n >= 0))",
        )?;
        database::execute(&url, &format!("INSERT INTO counter VALUES ('{TENANT}', 0), ('other', 0)"))?;
        Ok(Self { env, proxy: Proxy::for_url(&url)?.0, url })
    }

    async fn start() -> anyhow::Result<Self> {
        let mut host = Self::prepare().await?;
        host.env.harness.restart().await?;
        Ok(host)
    }

    fn is_postgres(&self) -> bool {
        self.url.starts_with("postgres")
    }

    /// Returns the pack's statements for `db`, which are `add` and these, in the form for this family of servers.
    fn statements(&self, mut statements: Value) -> Value {
        statements["add"] = json!({"sql": ADD, "types": {"n": "integer"}});
        for statement in statements.as_object_mut().unwrap().values_mut() {
            if self.is_postgres() {
                statement["types"] = json!({});
            } else if statement["types"]["tenant"].is_null() {
                statement["types"]["tenant"] = "text".into();
            }
        }
        json!({"db": statements})
    }

    /// Deploys `add` and these statements, and then sets the destination. Returns the host's notes on that.
    async fn define(&self, statements: Value) -> anyhow::Result<Value> {
        // Without a login, the activation cannot ask the database, so it also takes statements that are rejected.
        self.env.api("PUT", "destinations/db", json!({"url": self.destination_url()?, "credential": "none"})).await?;
        self.env.deploy_statements(self.statements(statements)).await?;
        self.connect().await
    }

    fn destination_url(&self) -> anyhow::Result<String> {
        let url: url::Url = self.url.parse()?;
        Ok(format!("{}://{}{}?sslmode=disable", url.scheme(), self.proxy.address(), url.path()))
    }

    /// Sets the destination, and returns the host's notes.
    async fn connect(&self) -> anyhow::Result<Value> {
        let url: url::Url = self.url.parse()?;
        let account = json!({"type": "basic", "username": url.username(), "password": url.password().unwrap_or("")});
        self.env.api("PUT", "credentials/db?shared=true", account).await?;
        let settings = json!({
            "url": self.destination_url()?, "credential": "db", "retry_initial_ms": 20, "retry_max_ms": 200,
            "connections": 4,
        });
        Ok(self.env.api("PUT", "destinations/db", settings).await?["notes"].take())
    }

    fn counter(&self) -> anyhow::Result<usize> {
        Ok(database::query(&self.url, &format!("SELECT n FROM counter WHERE tenant = '{TENANT}'"))?[0].parse()?)
    }

    async fn await_counter(&self, at_least: usize) -> anyhow::Result<()> {
        wait::until("the counter grows", async || self.counter(), |count| *count >= at_least).await.map(drop)
    }

    /// Lets the server get the next `COMMIT`, and holds back its answer. The patterns do not match `READ COMMITTED`.
    fn hold_next_commit(&self) {
        self.proxy.freeze_after(if self.is_postgres() { b"COMMIT\0" } else { b"\x03COMMIT" });
    }
}

/// A value that would silently change, such as an integer that would be rounded, is refused. So is an absent parameter.
/// Results keep all their digits.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn values_survive_or_are_refused() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let (time, bytes) = if host.is_postgres() { ("timestamptz", "bytea") } else { ("datetime(6)", "blob") };
    let columns =
        format!("i bigint, d decimal(40, 12), t {time}, a date, b {bytes}, j json, s varchar(12), f float8, o boolean");
    let charset = if host.is_postgres() { "" } else { "COLLATE utf8mb4_bin" };
    database::execute(&host.url, &format!("CREATE TABLE sample ({columns}) {charset}"))?;
    let types = json!({
        "i": "integer", "d": "decimal", "t": "timestamp", "a": "date", "b": "bytes", "j": "json", "s": "text", "f": "float",
        "o": "boolean",
    });
    let notes = host.define(json!({
        "put": {"sql": "INSERT INTO sample VALUES (:i, :d, :t, :a, :b, :j, :s, :f, :o)", "types": types},
        "get": {"sql": "SELECT * FROM sample WHERE i = :i", "types": types},
    }));
    assert_eq!(notes.await?, json!([]));
    let nulls = r#"{"i":1,"d":null,"t":null,"a":null,"b":null,"j":null,"s":null,"f":null,"o":null}"#;
    for row in [
        r#"{"i":9007199254740993,"d":"-1234567890123456789000000000.000000000001","t":"2027-01-31T12:00:00.123456Z","a":"9999-12-31","b":"AP8n","j":[9007199254740993],"s":"'); --\\ 😀","f":0.1,"o":true}"#,
        r#"{"i":-9223372036854775808,"d":"0.000050000000","t":"9999-12-31T23:59:59Z","a":"1969-07-20","b":"","j":"word","s":"","f":1e300,"o":false}"#,
        nulls,
    ] {
        let id = &serde_json::from_str::<Value>(row)?["i"];
        let results = host.env.run("k", json!([execute("put", row), query("get", json!({"i": id}))])).await?;
        assert_eq!(results[1], format!(r#"200 {{"rows":[{row}],"count":1}}"#), "{}", results[0]);
    }
    for (name, value) in [
        ("i", json!(1.5)),
        ("i", json!("1abc")),
        ("i", json!("9223372036854775808")),
        ("d", json!("1,5")),
        ("t", json!(1_701_011_201)),
        ("t", json!("2016-12-31T23:59:60Z")),
        ("a", json!("2027-02-30")),
        ("b", json!("not base64")),
        ("j", json!("null")),
        ("s", json!("more than twelve")),
        ("o", json!("maybe")),
        ("tenant", json!("other")),
        ("misspelled", json!(1)),
    ] {
        let mut row: Value = serde_json::from_str(nulls)?;
        row[name] = value;
        let result = host.env.run("k", json!([execute("put", format!("[{nulls},{row}]"))])).await?.remove(0);
        assert!(result.starts_with("422") && result.contains(r#""row":1"#), "{row}: {result}");
    }
    assert_eq!(database::query(&host.url, "SELECT count(*) FROM sample")?, ["3"]);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn unusual_refusals_go_to_the_flow_within_its_limit() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let (partition, mut statements) = if host.is_postgres() {
        ("", vec!["SELECT to_tsquery(:v)::text", "SELECT repeat(:v, 100000)::int"])
    } else {
        ("(PARTITION small VALUES LESS THAN (1))", vec!["SELECT 'a' REGEXP :v"])
    };
    database::execute(&host.url, &format!("CREATE TABLE part (n int) PARTITION BY RANGE (n) {partition}"))?;
    statements.extend(["INSERT INTO part VALUES (length(:v))", "SELECT n FROM part WHERE n = :tenant AND :v <> ''"]);
    for sql in statements {
        host.define(json!({"s": {"sql": sql, "types": {"v": "text", "tenant": "integer"}}})).await?;
        let event = host.env.send("k", json!([execute("s", json!({"v": "a b ("}))])).await?;
        let path = format!("executions/{}?journal=true", host.env.finished(&event, 0).await?["id"].as_str().unwrap());
        let response = host.env.api("GET", &path, Value::Null).await?["journal"]["steps"][0]["response"].take();
        assert!(matches!(response["status"].as_u64(), Some(409 | 422)), "{sql}: {response}");
        assert!(response["body"]["bytes"].as_u64().unwrap() < 4_096, "{sql}");
    }
    Ok(())
}

#[apply(servers_but_oceanbase)]
#[tokio::test(flavor = "multi_thread")]
async fn refusals_go_to_the_flow_and_mistakes_wait_for_the_operator() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let notes = host.define(json!({
        "pay": {"sql": format!("{ADD} AND :id <> ''"), "key": ["id"], "key_scope": "payment", "types": {"n": "integer", "id": "text"}},
        "large": {"sql": "SELECT repeat('x', 40000) AS x FROM counter"},
        "early": {"sql": "DELETE FROM later"},
    }));
    assert!(notes.await?[0].to_string().contains("statement `early`"));
    let early = env.send("early", json!([execute("early", "{}")])).await?;
    env.waits_because(&early, "later").await?;
    env.waits_because(&env.send("typo", json!([execute("typo", "{}")])).await?, "no statement `typo`").await?;

    let pay = |ids: &[&str]| execute("pay", Value::from_iter(ids.iter().map(|id| json!({"id": id, "n": 10}))));
    let violation = execute("add", json!([{"n": 5}, {"n": -100}]));
    let script = json!([violation, query("add", r#"{"n":1}"#), execute("add", "{}"), query("large", "{}")]);
    let results = env.run("k", script).await?;
    for (result, expected) in results.iter().zip(["409", "422", "422", "error too"]) {
        assert!(result.starts_with(expected), "{results:#?}");
    }
    assert_eq!(host.counter()?, 0);
    let results = env.run("k", json!([pay(&["a", "b"]), pay(&["b", "c"])])).await?;
    assert_eq!(results, [r#"200 {"rows":[],"count":2}"#, r#"200 {"rows":[],"count":2,"duplicates":[0]}"#]);
    env.results(&env.send_to("other", json!({"key": "k", "ops": [pay(&["a"])]})).await?).await?;
    assert_eq!(database::query(&host.url, "SELECT n FROM counter ORDER BY n")?, ["10", "30"]);
    database::execute(&host.url, "CREATE TABLE later (n int)")?;
    assert_eq!(env.results(&early).await?, [r#"200 {"rows":[],"count":0}"#]);

    // A destination purges its receipts when it is set. Those of the four calls have not expired.
    let expire = format!("UPDATE {} SET expire_at = 1 WHERE key_count IS NOT NULL", host.receipts_table());
    database::execute(&host.url, &expire)?;
    env.forebay("destination set db weight=2").await?;
    wait::until("expired results are deleted", async || host.results_kept(), |count| *count == 4).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn credential_without_a_login_is_reported_instead_of_tried() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "").await?;
    env.start_hosts().await?;
    env.api("PUT", "credentials/token?shared=true", json!({"type": "bearer", "token": "not-a-password"})).await?;
    for (credential, reason) in [("none", "is not set"), ("token", "needs a user and a password")] {
        // Nothing listens there, so an attempt to log in would give another reason.
        let settings = json!({"url": "postgres://127.0.0.1:1/app?sslmode=disable", "credential": credential});
        let notes = env.api("PUT", "destinations/db", settings).await?["notes"].to_string();
        let note = notes.split_once("cannot connect: ").with_context(|| notes.clone())?.1;
        assert!(note.contains(reason), "{notes}");
    }
    Ok(())
}

/// Gates, suspensions, credentials and the address guard apply to a database as they do to any destination.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn rules_of_destinations_apply() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    host.define(json!({})).await?;
    let tenant = format!("--tenant {TENANT}");
    for (count, (hold, reason, release)) in [
        ("lane set db paused".to_owned(), "paused", "lane set db open".to_owned()),
        (format!("tenant set {TENANT} --state suspended"), "suspended", format!("tenant set {TENANT} --state active")),
        ("destination set db credential=none".to_owned(), "is not set", "destination set db credential=db".to_owned()),
        (
            format!("destination bind db {tenant} --credential own"),
            "only have",
            format!("destination bind db {tenant} --delete"),
        ),
    ]
    .into_iter()
    .enumerate()
    {
        env.forebay(&hold).await?;
        let event = env.send("k", json!([add(1)])).await?;
        let why = format!("message show {}", env.waits_because(&event, "scheduled").await?);
        wait::until(&hold, async || env.forebay(&why).await, |text| text.contains(reason)).await?;
        assert_eq!(host.counter()?, count, "{hold}");
        env.forebay(&release).await?;
        env.results(&event).await?;
    }
    env.await_sum("forebay_publish_attempts_total", r#"destination="db""#, 4).await?;
    env.forebay("destination set db rate_limit=1/h").await?;
    let limited = env.send("k", json!([add(1), add(1)])).await?;
    env.harness.admin().wait_for_metric(r#"forebay_requests_held_total{reason="rate_limit"}"#, 3.0).await?;
    env.waiting_at(&limited, 1).await?;
    assert_eq!(host.counter()?, 5);

    let scheme = if host.is_postgres() { "postgres" } else { "mysql" };
    let denied = DeniedListener::bind();
    env.forebay(&format!("destination set db rate_limit= url={scheme}://u@{}/app", denied.address)).await?;
    env.waits_because(&env.send_to("other", json!({"key": "k", "ops": [add(1)]})).await?, "allow_networks").await?;
    assert_eq!(denied.take_connections(), 0);
    for (name, url, problem) in [
        ("other.db", "postgres://localhost:9/app", "tenant's own"),
        ("db", "postgres://u:hunter2@localhost:9/app", "plain text"),
    ] {
        let refusal =
            env.try_api("PUT", &format!("destinations/{name}"), json!({"url": url})).await?.json()?.to_string();
        assert!(refusal.contains(problem) && !refusal.contains("hunter2"), "{refusal}");
    }
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn deadlocks_are_retried_and_a_slow_tenant_leaves_connections_free() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let (sleep, has_slept) = if host.is_postgres() { ("pg_sleep", "IS NOT NULL") } else { ("sleep", "= 0") };
    let slow = format!("UPDATE counter SET n = n + 1 WHERE tenant = :name AND {sleep}(0.3) {has_slept}");
    host.define(
        json!({"slow": {"sql": slow, "types": {"name": "text"}}, "hang": {"sql": format!("SELECT {sleep}(200)")}}),
    )
    .await?;
    let both = |first: &str, second: &str| execute("slow", json!([{"name": first}, {"name": second}]));
    let results = env.run("k", json!([{"join": [both(TENANT, "other"), both("other", TENANT)]}])).await?;
    assert_eq!(results, [r#"200 {"rows":[],"count":2}"#; 2]);
    assert_eq!(host.counter()?, 2);

    let mut hang = query("hang", "{}");
    hang["call"]["timeout_ms"] = 200_000.into();
    let hanging = env.send_to("other", json!({"key": "k", "ops": [{"join": vec![hang; 10]}]})).await?;
    env.waiting_at(&hanging, 9).await?;
    env.run("k", json!([add(1)])).await?;
    assert_eq!(host.counter()?, 3);
    Ok(())
}

#[apply(servers_but_oceanbase)]
#[tokio::test(flavor = "multi_thread")]
async fn timed_out_statements_count_against_the_connections() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let (sleep, running) = if host.is_postgres() {
        ("length(pg_sleep(:s)::text)", "pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'")
    } else {
        ("sleep(:s)", "information_schema.processlist WHERE db = database() AND state = 'User sleep'")
    };
    database::execute(&host.url, "CREATE TABLE slept (n int)")?;
    host.define(json!({"slow": {"sql": format!("INSERT INTO slept VALUES ({sleep})"), "types": {"s": "float"}}}))
        .await?;
    // The server's own timeout starts again with each row, and MySQL has none for a write.
    let mut slow = execute("slow", json!([{"s": 0.8}, {"s": 200}]));
    slow["call"]["timeout_ms"] = 1_000.into();
    host.env.send("k", json!([{"join": vec![slow; 12]}])).await?;
    let count = async || {
        let count: usize = database::query(&host.url, &format!("SELECT count(*) FROM {running}"))?[0].parse()?;
        assert!(count <= 4, "{count} statements run on 4 connections");
        Ok(count)
    };
    let mut weights = [2, 3].into_iter().cycle();
    let attempts = async || {
        // A new definition must not get connections of its own beside those that are busy.
        if count().await? > 0 {
            host.env.forebay(&format!("destination set db weight={}", weights.next().unwrap())).await?;
        }
        host.env.sum("forebay_publish_attempts_total", r#"destination="db""#).await
    };
    wait::until("the calls are retried", attempts, |attempts| *attempts >= 36.0).await?;
    host.env.forebay("lane set db paused").await?;
    wait::until("the statements have been stopped", &count, |count| *count == 0).await?;
    assert_eq!(database::query(&host.url, "SELECT count(*) FROM slept")?, ["0"]);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn spellings_of_one_value_are_one_business_key() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let uuid = "0b7c1d52-6e0f-4a39-8c11-5d2f9e7ab304";
    for (kind, cast, keys, distinct) in [
        ("uuid", "uuid", json!([uuid, uuid.to_uppercase(), uuid.replace('-', "")]), 1),
        ("timestamp", "timestamptz", json!(["2027-01-31T12:00:00Z", "2027-01-31T13:00:00.000+01:00"]), 1),
        ("decimal", "numeric", json!(["10", 10, "010.0", "1", "0.10", 0.1, "0", "-0.0", "-1"]), 5),
        ("integer", "bigint", json!([7, "7"]), 1),
        ("text", "text", json!(["a", "A", "07", "7", "7.0", uuid, uuid.to_uppercase()]), 7),
    ] {
        let id = if host.is_postgres() { format!(":id::{cast}") } else { ":id".to_owned() };
        let sql = format!("{ADD} AND {id} IS NOT NULL");
        host.define(
            json!({cast: {"sql": sql, "key": ["id"], "key_scope": cast, "types": {"n": "integer", "id": kind}}}),
        )
        .await?;
        let before = host.counter()?;
        let calls = keys.as_array().unwrap().iter().map(|id| execute(cast, json!({"id": id, "n": 1})));
        let results = host.env.run("k", calls.collect()).await?;
        assert_eq!(host.counter()? - before, distinct, "{keys}");
        assert!(results.iter().all(|result| result.starts_with("200")), "{results:#?}");
    }
    let sql = if host.is_postgres() { "SELECT :id::inet IS NULL" } else { "SELECT :id" };
    let notes =
        host.define(json!({"odd": {"sql": sql, "key": ["id"], "key_scope": "odd", "types": {"id": "json"}}})).await?;
    assert!(notes.to_string().contains("cannot be in a business key"), "{notes}");
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn late_refusals_leave_no_receipt() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let schema: &[&str] = if host.is_postgres() {
        &[
            "CREATE TABLE stored (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)",
            "ALTER TABLE stored ENABLE ROW LEVEL SECURITY",
            "CREATE POLICY positive ON stored USING (n > 0)",
            // The test's superuser is subject to the policy only through another role's view.
            "CREATE VIEW seat AS SELECT n FROM stored",
            "ALTER VIEW seat OWNER TO pg_monitor",
            "GRANT ALL ON stored TO pg_monitor",
        ]
    } else {
        &["CREATE TABLE seat (n int unsigned UNIQUE)"]
    };
    schema.iter().try_for_each(|sql| database::execute(&host.url, sql))?;
    host.define(json!({"take": {"sql": "INSERT INTO seat VALUES (:n)", "types": {"n": "integer"}}})).await?;
    let take = |second: i32| execute("take", json!([{"n": 1}, {"n": second}]));
    let results = host.env.run("k", json!([take(1), take(-1), take(2)])).await?;
    assert_eq!(Vec::from_iter(results.iter().map(|result| &result[..3])), ["409", "422", "200"], "{results:#?}");
    assert_eq!(database::query(&host.url, "SELECT n FROM seat ORDER BY n")?, ["1", "2"]);
    // The other row is the destination's mark.
    assert_eq!(database::query(&host.url, &format!("SELECT count(*) FROM {}", host.receipts_table()))?, ["2"]);
    Ok(())
}

/// A write keeps the delivery guarantee under which it was stored, and waits visibly while its destination does not
/// offer that guarantee. A destination without receipts reports that it is at-least-once.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn unconfirmed_write_waits_for_its_receipt_and_is_repeated_without_one() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    host.define(json!({})).await?;
    host.hold_next_commit();
    let promised = env.send("promised", json!([add(1)])).await?;
    host.await_counter(1).await?;
    assert!(env.forebay("destination set db receipt_days=0").await?.contains("at least once"));
    host.proxy.drop_connections();
    let message = env.waits_because(&promised, "no longer keeps receipts").await?;
    let why = async || env.forebay(&format!("message show {message} --json")).await;
    wait::until("the message says why", why, |text| text.contains("capability")).await?;

    // This also shows that the fault would be noticed.
    host.hold_next_commit();
    let unpromised = env.send("unpromised", json!([add(10)])).await?;
    host.await_counter(11).await?;
    host.proxy.drop_connections();
    env.results(&unpromised).await?;
    assert_eq!(host.counter()?, 21);

    env.forebay("destination set db receipt_days=1").await?;
    assert_eq!(env.results(&promised).await?, [r#"200 {"rows":[],"count":1}"#]);
    assert_eq!(host.counter()?, 21);
    Ok(())
}

/// Sends a webhook for each of `ids` that adds 1, and repeats it until it is acknowledged.
async fn send_webhooks(host: &Harness, ids: std::ops::Range<usize>) -> anyhow::Result<()> {
    let send = async |id: usize| {
        let (path, body) = (format!("/in/{TENANT}/once"), json!({"id": id, "ops": [add(1)]}));
        let post = async || forebay_testkit::http::post(host.deployment.host.intake, &path, &body).await;
        wait::until("the webhook is acknowledged", post, |response| response.status.is_success()).await.map(drop)
    };
    stream::iter(ids).map(send).buffer_unordered(32).try_collect().await
}

/// Each round has a fault while a commit is unconfirmed. Then Forebay's database goes back to the middle of the first.
async fn count_under_faults(rounds: usize, per_round: usize) -> anyhow::Result<()> {
    let mut host = Host::prepare().await?;
    let mut server = DatabaseServer::start(Product::Postgres)?;
    host.env.start_two_hosts(server.create_database()?).await?;
    host.define(json!({})).await?;
    let mut snapshot = None;
    for round in 0..rounds {
        let ids = round * per_round..(round + 1) * per_round;
        host.hold_next_commit();
        // Both hosts get every webhook, as from a provider that retries.
        try_join_all(host.env.hosts().map(|own| send_webhooks(own, ids.clone()))).await?;
        host.await_counter(ids.start + 1).await?;
        match round % 3 {
            0 if round == 0 => snapshot = Some(server.snapshot()?),
            1 => host.env.crash().await?,
            2 => host.env.peer.as_mut().unwrap().kill().await?,
            _ => {}
        }
        host.proxy.drop_connections();
        host.env.harness.settle_all().await?;
        assert_eq!(host.counter()?, ids.end, "round {round}");
        // The other host has taken its shard over.
        if round % 3 == 2 {
            host.env.peer.as_mut().unwrap().restart().await?;
        }
    }
    host.env.peer.take().unwrap().kill().await?;
    host.env.harness.kill().await?;
    server.restore(&snapshot.unwrap())?;
    host.env.harness.restart().await?;
    host.env.forebay("rewind --release").await?;
    let succeeded =
        async || Ok(host.env.harness.admin().stats().await?["runs"]["succeeded"].as_u64().unwrap_or(0) as usize);
    assert!(succeeded().await? <= per_round, "the restore has lost the later rounds");
    for round in 0..rounds {
        send_webhooks(&host.env.harness, round * per_round..(round + 1) * per_round).await?;
        wait::until("the runs succeed again", succeeded, |count| *count == (round + 1) * per_round).await?;
    }
    assert_eq!(host.counter()?, rounds * per_round);
    Ok(())
}

/// In CI, a single write loses the answer to its commit, and `keys` has the restore.
mod extended {
    use forebay_testkit::local_servers_and_pgbouncer;

    use super::*;

    /// A write commits together with a receipt, and therefore applies once despite kills, lost connections and
    /// takeovers. After a rewind, it still applies once if the call is identical, and so does any row with a business
    /// key.
    #[apply(local_servers_and_pgbouncer)]
    #[tokio::test(flavor = "multi_thread")]
    async fn counter_is_exact_under_faults() -> anyhow::Result<()> {
        count_under_faults(3, 40).await
    }
}

mod campaign {
    use super::*;

    #[apply(local_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn sync_counts_ten_thousand_webhooks() -> anyhow::Result<()> {
        count_under_faults(10, 1_000).await
    }
}
