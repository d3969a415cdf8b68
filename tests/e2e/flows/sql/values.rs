//! What everyday values mean to a database, and what a flow is told about those that it refuses.

use forebay_platform::local_hosts;
use forebay_testkit::{needs, only_postgres};

use super::*;

/// Starts a host with the pack `ts-programs`, whose flow `store` calls a statement with JavaScript's values.
async fn start_typescript() -> anyhow::Result<Host> {
    let mut host = Host::prepare().await?;
    let pack = PackFile::parse(&std::fs::read(paths::pack("ts-programs"))?)?;
    let manifest = pack.manifest_text.replace("destinations = [", "destinations = ['db', ");
    std::fs::write(&host.env.harness.deployment.host.packs[0], PackFile::encode(&manifest, &pack.component)?)?;
    host.env.harness.restart().await?;
    Ok(host)
}

/// Runs `tests/services/sql-drivers/compare.js`, which describes the `extent`.
async fn compare_with_driver(extent: &str) -> anyhow::Result<()> {
    let directory = paths::root().join("tests/services/sql-drivers");
    needs::file("drivers", directory.join("node_modules"))?;
    let host = start_typescript().await?;
    let script = async |arguments: &[&str]| -> anyhow::Result<Vec<u8>> {
        let mut command = Command::new("node");
        command.arg(directory.join("compare.js")).arg(&host.url).args(arguments).kill_on_drop(true);
        command.env("FOREBAY_ADMIN_TOKEN", local_hosts::token(host.env.harness.admin().address).context("no token")?);
        let output = command.output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
    };
    let statements = serde_json::from_slice(&script(&["prepare"]).await?)?;
    assert_eq!(host.define(statements).await?, json!([]));
    script(&["compare", &host.env.harness.admin().address.to_string(), extent]).await.map(drop)
}

/// Returns the status and the body of a result of `scripted`.
fn parse(result: &str) -> anyhow::Result<(&str, Value)> {
    let (status, body) = result.split_once(' ').context("no status")?;
    Ok((status, serde_json::from_str(body).with_context(|| result.to_owned())?))
}

/// A value means the same to a database as it would through node-postgres or mysql2, apart from the differences that
/// the reference lists.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node drivers"]
async fn values_mean_what_they_mean_to_the_usual_driver() -> anyhow::Result<()> {
    compare_with_driver("named").await
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node"]
async fn run_show_has_the_reason_of_a_refusal() -> anyhow::Result<()> {
    let host = start_typescript().await?;
    host.define(json!({})).await?;
    let input = json!({"statement": "add", "sources": ["[{ n: 1 }, { n: -987654321 }]"], "rethrow": true});
    let start = json!({"pack": "ts-programs", "flow": "store", "input": input});
    let run = host.env.api("POST", &format!("runs?tenant={TENANT}&wait_ms=30000"), start).await?;
    let reason = "statement `add`, row 1: a check constraint is violated (constraint `counter_n_check`";
    let failure = run["error"].to_string();
    assert!(failure.contains(reason) && !failure.contains("987654321"), "{run}");
    let shown = host.env.forebay(&format!("run show {}", run["id"].as_str().context("no run")?)).await?;
    assert!(shown.contains(reason), "{shown}");
    Ok(())
}

const POSTGRES_SCHEMA: &[&str] = &[
    "CREATE TABLE item (
        id varchar(12) PRIMARY KEY, owner varchar(63) NOT NULL CONSTRAINT item_owner REFERENCES counter (tenant),
        title text CONSTRAINT item_title UNIQUE, n smallint CONSTRAINT item_n CHECK (n <> 13), doc jsonb, lang regconfig)",
    "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.n > 100 THEN RAISE 'bad %', NEW.title USING ERRCODE = NEW.doc ->> 0, COLUMN = NEW.title; END IF;
        RETURN NEW; END $$",
    "CREATE TRIGGER refuse BEFORE INSERT ON item FOR EACH ROW EXECUTE FUNCTION refuse()",
];

const MYSQL_SCHEMA: &[&str] = &[
    "CREATE TABLE item (
        id varchar(12) PRIMARY KEY, owner varchar(63) NOT NULL, title varchar(99), n smallint, doc json,
        lang varchar(9) CHARACTER SET latin1, CONSTRAINT item_owner FOREIGN KEY (owner) REFERENCES counter (tenant),
        CONSTRAINT item_title UNIQUE (title), CONSTRAINT item_n CHECK (n <> 13))",
    "CREATE TRIGGER refuse BEFORE INSERT ON item FOR EACH ROW BEGIN
        IF NEW.n = 101 THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = NEW.title; END IF;
        IF NEW.n = 102 THEN SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 30001, MESSAGE_TEXT = NEW.title; END IF;
        IF NEW.n = 103 THEN SIGNAL SQLSTATE '42000' SET MESSAGE_TEXT = NEW.title; END IF; END",
];

/// A call that is refused because of its values fails its step at once. The failure names the statement and, as far as
/// they are known, the row and the parameter or constraint. It never contains a value.
#[apply(servers_but_oceanbase)]
#[tokio::test(flavor = "multi_thread")]
async fn refusal_of_a_record_names_its_row_and_no_value() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let schema = if host.is_postgres() { POSTGRES_SCHEMA } else { MYSQL_SCHEMA };
    schema.iter().try_for_each(|sql| database::execute(&host.url, sql))?;
    let types = json!({"id": "text", "owner": "text", "title": "text", "n": "integer", "doc": "json", "lang": "text"});
    let save = json!({"sql": "INSERT INTO item VALUES (:id, :owner, :title, :n, :doc, :lang)", "types": types});
    assert_eq!(host.define(json!({"save": save})).await?, json!([]));

    let mut cases = vec![
        (json!({"title": "secret-0"}), "409", "item_title`"),
        (json!({"owner": "secret"}), "409", "constraint `item_owner`"),
        (json!({"owner": null}), "409", "column `owner`"),
        (json!({"n": 13}), "409", "constraint `item_n`"),
        (json!({"n": 99_999}), "422", "out of range"),
        (json!({"n": "secret"}), "422", "`:n` must be an integer"),
        (json!({"id": "secret and far too long"}), "422", "id`"),
        (json!({"doc": r#"{"secret":1}"#}), "422", "leave out `JSON.stringify`"),
        (json!({"doc": {"forebay:invalid": "secret"}}), "422", "`:doc` must be a value that JSON can hold"),
        (json!({"lang": "secret😀"}), "422", if host.is_postgres() { "`:lang`" } else { "character set" }),
        (json!({"n": 101, "doc": ["P0001"]}), "422", "trigger"),
        // These codes would otherwise mean that the server or the statement is at fault.
        (json!({"n": 102, "doc": ["XX000"]}), "422", "trigger"),
        (json!({"n": 103, "doc": ["42501"]}), "422", "trigger"),
    ];
    if host.is_postgres() {
        let incompressible = (0_u64..1_000).map(|n| format!("{:x}", (n + 9).wrapping_pow(31)));
        cases.extend([
            (json!({"title": "secret\0"}), "422", "NUL or another character"),
            (json!({"doc": {"a": "secret\0"}}), "422", "`:doc` of the type jsonb"),
            (json!({"title": String::from_iter(incompressible)}), "422", "too large"),
        ]);
    }
    let row = |n: u8| json!({"id": n.to_string(), "owner": TENANT, "title": format!("secret-{n}"), "n": n, "doc": null, "lang": null});
    let mut calls = Vec::new();
    for (changes, ..) in &cases {
        let mut bad = row(1);
        for (name, value) in changes.as_object().unwrap() {
            bad[name] = value.clone();
        }
        calls.push(execute("save", json!([row(0), bad, row(2)])));
    }
    for (call, (_, expected_status, expected)) in calls.into_iter().zip(&cases) {
        let result = host.env.run("k", json!([call])).await?.remove(0);
        let (status, body) = parse(&result)?;
        let reason = body["reason"].as_str().unwrap_or_default();
        assert!(status == *expected_status && body["row"] == 1, "{expected}: {result}");
        assert!(reason.starts_with("statement `save`, row 1: ") && reason.contains(expected), "{expected}: {result}");
        assert!(!reason.contains("secret") && !reason.contains("99999"), "{result}");
    }
    assert_eq!(database::query(&host.url, "SELECT count(*) FROM item")?, ["0"]);
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn value_that_a_function_or_a_result_cannot_take_fails_its_step() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let cases = if host.is_postgres() {
        database::execute(
            &host.url,
            "CREATE TABLE note (v text CONSTRAINT late UNIQUE DEFERRABLE INITIALLY DEFERRED)",
        )?;
        [
            ("INSERT INTO note VALUES (:v), (:v)", "secret", "constraint `late`"),
            ("SELECT :v::text::int[] AS grid", "{{1},{2}}", "column `grid`"),
        ]
    } else {
        database::execute(&host.url, "CREATE TABLE note (v text, FULLTEXT (v))")?;
        [
            ("SELECT v FROM note WHERE MATCH (v) AGAINST (:v IN BOOLEAN MODE)", "secret@+(", "cannot parse"),
            ("INSERT INTO note VALUES (JSON_EXTRACT('{}', :v))", "{secret", "cannot parse"),
        ]
    };
    for (sql, value, expected) in cases {
        host.define(json!({"s": {"sql": sql, "types": {"v": "text"}}})).await?;
        let result = host.env.run("k", json!([execute("s", json!({"v": value}))])).await?.remove(0);
        let reason = parse(&result)?.1["reason"].to_string();
        assert!(reason.contains("row 0") && reason.contains(expected) && !reason.contains("secret"), "{result}");
    }
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn parameters_of_a_business_key_are_never_coerced() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let cases = [
        ("text", "text", "42"),
        ("text", "varchar", r#""cut \ud83d""#),
        ("integer", "bigint", r#"" 42""#),
        ("boolean", "boolean", "1"),
        ("date", "date", r#""2027-01-31T12:00:00.000Z""#),
        ("timestamp", "timestamptz", r#""2027-01-31T12:00:00.1234567Z""#),
        ("timestamp", "timestamp", r#""2027-01-31 12:00:00""#),
    ];
    let mut statements = json!({});
    for (kind, cast, _) in cases {
        let id = if host.is_postgres() { format!(":id::{cast}") } else { ":id".to_owned() };
        let plain = json!({"sql": format!("{ADD} AND {id} IS NOT NULL"), "types": {"n": "integer", "id": kind}});
        statements[format!("plain_{cast}")] = plain.clone();
        statements[cast] = plain;
        statements[cast]["key"] = json!(["id"]);
        statements[cast]["key_scope"] = cast.into();
    }
    assert_eq!(host.define(statements).await?, json!([]));
    for (_, cast, id) in cases {
        let values = format!(r#"{{"id":{id},"n":1}}"#);
        let results =
            host.env.run("k", json!([execute(cast, &values), execute(&format!("plain_{cast}"), &values)])).await?;
        assert!(results[0].contains("never coerced") && results[1].starts_with("200"), "{id}: {results:#?}");
    }
    assert_eq!(host.counter()?, cases.len());
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn long_numbers_in_json_keep_their_digits_or_are_refused() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let kind = if host.is_postgres() { "jsonb" } else { "json" };
    database::execute(&host.url, &format!("CREATE TABLE document (doc {kind})"))?;
    host.define(json!({
        "put": {"sql": "INSERT INTO document VALUES (:doc)", "types": {"doc": "json"}},
        "get": {"sql": "SELECT doc FROM document", "types": {"doc": "json"}},
    }))
    .await?;
    let numbers = ["0.12345678901234567890123456789", "123456789012345678901234567890"];
    let put = execute("put", format!(r#"{{"doc":{{"a":[{}]}}}}"#, numbers.join(",")));
    let results = host.env.run("k", json!([put, query("get", "{}")])).await?;
    if Backend::current() == Backend::MySql {
        assert!(results[0].starts_with("422") && results[0].contains("would round"), "{results:#?}");
    } else {
        assert!(numbers.iter().all(|number| results[1].contains(number)), "{results:#?}");
    }
    Ok(())
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn every_time_that_can_be_written_can_be_read() -> anyhow::Result<()> {
    let host = Host::start().await?;
    host.define(json!({"echo": {"sql": "SELECT :t::timestamptz AS t, :d::date AS d"}})).await?;
    let cases = [
        ("9999-12-31T23:59:59.9999999Z", "+010000-01-01T00:00:00Z", "9999-12-31"),
        ("+275760-09-13T00:00:00.000Z", "+275760-09-13T00:00:00Z", "+275760-09-13"),
        ("0000-02-29T01:02:03.5Z", "0000-02-29T01:02:03.5Z", "0000-02-29"),
        ("-000043-03-15T12:00:00.000Z", "-000043-03-15T12:00:00Z", "-000043-03-15"),
        ("1999-12-31T23:59:59.999999Z", "1999-12-31T23:59:59.999999Z", "1999-12-31"),
        ("-infinity", "-infinity", "-infinity"),
    ];
    let values = Value::from_iter(cases.map(|(text, ..)| json!({"t": text, "d": text})));
    let result = host.env.run("k", json!([query("echo", values)])).await?.remove(0);
    assert_eq!(parse(&result)?.1["rows"], Value::from_iter(cases.map(|(_, t, d)| json!({"t": t, "d": d}))), "{result}");
    Ok(())
}

mod extended {
    use super::*;

    #[apply(local_servers)]
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node drivers"]
    async fn every_value_in_every_type_agrees_with_the_usual_driver() -> anyhow::Result<()> {
        compare_with_driver("all").await
    }
}
