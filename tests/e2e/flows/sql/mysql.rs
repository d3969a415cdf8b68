//! SQL destinations on the MySQL family: values that the server changes with only a warning, and unusual server
//! settings that the host must recognize.

use forebay_testkit::database::ServerOptions;
use forebay_testkit::{mariadb_and_mysql, only_mariadb};

use super::*;

#[apply(mariadb_and_mysql)]
#[tokio::test(flavor = "multi_thread")]
async fn value_that_the_server_changes_with_a_warning_is_refused() -> anyhow::Result<()> {
    let host = Host::start().await?;
    database::execute(
        &host.url,
        "CREATE TABLE small (
             id int PRIMARY KEY, s varchar(3), n tinyint NOT NULL, d decimal(3, 1), day date, l char(1) CHARACTER SET latin1
         )",
    )?;
    let types = json!({"id": "integer", "s": "text", "n": "integer", "d": "decimal", "day": "text", "l": "text"});
    let statements = json!({
        "put": {"sql": "INSERT IGNORE INTO small VALUES (:id, :s, :n, :d, :day, :l)", "types": types},
        "own": {"sql": "INSERT IGNORE INTO small (id, s, n) VALUES (3, :tenant, 0)"},
        "joined": {"sql": "SELECT length(GROUP_CONCAT(repeat(tenant, 300000))) AS n FROM counter"},
        "repeated": {"sql": "SELECT repeat(tenant, 100000000) AS s FROM counter"},
    });
    assert_eq!(host.define(statements).await?, json!([]));
    // Skipping a duplicate is what `IGNORE` is for, and a column rounds to its scale.
    let row = json!({"id": 1, "s": "abc", "n": 1, "d": "1.25", "day": "2027-01-31", "l": "é"});
    let results = host.env.run("k", json!([execute("put", &row), execute("put", &row)])).await?;
    assert_eq!(results, [r#"200 {"rows":[],"count":1}"#, r#"200 {"rows":[],"count":0}"#]);

    let mut refused = vec![execute("own", "{}"), query("joined", "{}"), query("repeated", "{}")];
    for (name, value) in
        [("s", json!("abcd")), ("n", json!(128)), ("n", Value::Null), ("day", json!("soon")), ("l", json!("😀"))]
    {
        let mut row = row.clone();
        row["id"] = 2.into();
        row[name] = value;
        refused.push(execute("put", row));
    }
    for op in refused {
        let result = host.env.run("k", json!([op])).await?.remove(0);
        assert!(result.starts_with("422") || result.starts_with("409"), "{op}: {result}");
    }
    assert_eq!(database::query(&host.url, "SELECT id FROM small")?, ["1"]);
    Ok(())
}

#[apply(mariadb_and_mysql)]
#[tokio::test(flavor = "multi_thread")]
async fn digits_are_not_taken_for_the_index_of_a_member() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let table = "CREATE TABLE choice (name varchar(9), one enum('a', 'b', '2'), many set('x', 'y'), KEY (one))";
    database::execute(&host.url, table)?;
    let types = json!({"name": "text", "one": "text", "many": "text"});
    let statements = json!({
        "put": {"sql": "INSERT INTO choice VALUES (:name, :one, :many)", "types": types},
        "set": {"sql": "UPDATE choice SET many = :many, one = COALESCE(:one, one) WHERE name = :name", "types": types},
        "own": {"sql": "INSERT INTO choice (one) VALUES (:tenant)"},
        "read": {"sql": "SELECT c.one FROM choice AS c WHERE c.one = :tenant"},
        "derived": {"sql": "INSERT INTO choice (one) SELECT d.v FROM (SELECT :tenant AS v) AS d"},
        "renamed": {"sql": "SELECT d.v FROM (SELECT one AS v FROM choice) AS d WHERE d.v = :tenant"},
        "listed": {
            "sql": "INSERT INTO choice (name, one) SELECT j.n, j.v FROM JSON_TABLE(
                        :rows, '$[*]' COLUMNS (n varchar(9) PATH '$.n', v varchar(9) PATH '$.v')) AS j",
            "types": {"rows": "json"},
        },
    });
    assert_eq!(host.define(statements).await?, json!([]));
    let row = json!({"name": "1", "one": "2", "many": "x,y"});
    let results = env.run("k", json!([execute("put", &row), execute("set", &row)])).await?;
    assert!(results.iter().all(|result| result.starts_with("200")), "{results:?}");

    for (name, value) in [("one", "1"), ("one", " +01"), ("one", "0"), ("many", "3")] {
        let mut row = row.clone();
        row[name] = value.into();
        for result in env.run("k", json!([execute("put", &row), execute("set", &row)])).await? {
            assert!(result.starts_with("422"), "{row}: {result}");
        }
    }
    env.forebay("tenant create 1").await?;
    let listed = |member: &str| execute("listed", json!({"rows": [{"n": "1", "v": member}]}));
    let ops =
        [execute("own", "{}"), query("read", "{}"), execute("derived", "{}"), query("renamed", "{}"), listed("1")];
    for op in ops {
        let event = env.send_to("1", json!({"key": "k", "ops": [op]})).await?;
        let result = env.results(&event).await?.remove(0);
        assert!(result.starts_with("422") && result.contains("ENUM"), "{op}: {result}");
    }
    assert_eq!(database::query(&host.url, "SELECT CONCAT_WS(' ', name, one, many) FROM choice")?, ["1 2 x,y"]);
    assert_eq!(env.run("k", json!([listed("b")])).await?, [r#"200 {"rows":[],"count":1}"#]);
    Ok(())
}

#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn unusual_version_small_packets_and_locked_account_are_recognized() -> anyhow::Result<()> {
    // A proxy also greets its clients with a version of its own.
    let arguments = ["--version=8.0.11", "--max-allowed-packet=32768"].map(str::to_owned).into();
    let server = DatabaseServer::start_with(Product::MariaDb, ServerOptions { arguments, ..ServerOptions::default() })?;
    let mut host = Host::start().await?;
    host.url = server.create_database()?;
    host.proxy = Proxy::for_url(&host.url)?.0;
    let env = &host.env;
    database::execute(&host.url, "CREATE TABLE counter (tenant varchar(63), n bigint)")?;
    let types = json!({"v": "text"});
    let statements = json!({
        "find": {"sql": "SELECT n FROM counter WHERE n = :v", "types": types},
        "measure": {"sql": "SELECT length(:v) AS n", "types": types},
    });
    host.define(statements).await?;
    let measure = |bytes: usize| query("measure", json!({"v": "x".repeat(bytes)}));
    let results = env.run("k", json!([query("find", json!({"v": "07"})), measure(33_000), measure(32_000)])).await?;
    assert_eq!(Vec::from_iter(results.iter().map(|result| &result[..3])), ["422", "422", "200"], "{results:#?}");
    assert!(results[1].contains("max_allowed_packet"), "{}", results[1]);

    server.execute("CREATE USER locked IDENTIFIED BY 'long-enough-password' ACCOUNT LOCK")?;
    let account = json!({"type": "basic", "username": "locked", "password": "long-enough-password"});
    env.api("PUT", "credentials/db?shared=true", account).await?;
    let mut once = measure(1);
    once["call"]["attempts"] = 1.into();
    // The step waits. If the server were taken for unreachable, its one attempt would fail.
    env.waits_because(&env.send("k", json!([once])).await?, "has refused the login").await?;
    Ok(())
}

#[apply(only_mariadb)]
#[tokio::test(flavor = "multi_thread")]
async fn missing_privilege_is_named_and_its_grant_applies_to_the_next_attempt() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    host.define(json!({})).await?;
    // Accounts belong to the whole server.
    let user = format!("reader_{}", std::process::id());
    let name = database::name(&host.url);
    let set_up = format!(
        "CREATE USER {user} IDENTIFIED BY 'long-enough-password';
         GRANT SELECT ON {name}.* TO {user}; GRANT ALL ON {name}_forebay.* TO {user}"
    );
    database::execute(&host.url, &set_up)?;
    let account = json!({"type": "basic", "username": user, "password": "long-enough-password"});
    env.api("PUT", "credentials/db?shared=true", account).await?;
    let is_denied = |item: &Value| item["steps"][0].to_string().contains("privilege");
    let first = env.send("first", json!([add(1)])).await?;
    let step = env.item(&first, 0, is_denied).await?["steps"][0].to_string();
    assert!(step.contains("privilege UPDATE for table") && step.contains("counter"), "{step}");

    // A session does not see this kind of grant if it was opened earlier.
    database::execute(&host.url, &format!("GRANT UPDATE ON {name}.* TO {user}"))?;
    let second = env.send("second", json!([add(1)])).await?;
    let item = env.item(&second, 0, |item| is_denied(item) || item["finished_at"].is_string()).await?;
    assert_eq!(item["status"], "succeeded", "{item}");
    env.results(&first).await?;
    assert_eq!(host.counter()?, 2);
    database::execute(&host.url, &format!("DROP USER {user}"))
}
