//! A pack's SQL statements belong to its generation. These tests cover how they are approved and prepared when it is
//! deployed, and what rollbacks and drains do to them.

use forebay_testkit::only_postgres;
use forebay_testkit::process::free_address;

use super::*;

const CHANGED: &str = r#"200 {"rows":[],"count":1}"#;
const DOUBLE: &str = "UPDATE counter SET n = n + 2 * :n WHERE tenant = :tenant";

impl Host {
    /// Writes a pack file with `add` and these statements, and returns its path.
    fn write_pack(&self, statements: Value) -> anyhow::Result<String> {
        let path = self.env.harness.deployment.path().join("next.fpk");
        std::fs::write(&path, self.env.with_statements(&self.statements(statements))?)?;
        Ok(path.display().to_string())
    }

    /// Runs a command that must fail, and returns its error.
    async fn refusal(&self, arguments: &str) -> anyhow::Result<String> {
        let output = self.env.try_forebay(arguments).await?;
        ensure!(!output.status.success(), "{arguments}: {output:?}");
        Ok(String::from_utf8(output.stderr)?)
    }

    async fn active(&self) -> anyhow::Result<Value> {
        let packs = self.env.api("GET", "packs", Value::Null).await?;
        let mut generations = packs["items"].as_array().context("no items")?.iter();
        Ok(generations.find(|item| item["stage"] == "active").context("none is active")?["generation"].clone())
    }
}

/// Returns the digest with which the CLI ends a request for approval.
fn digest_in(text: &str) -> &str {
    text.split_whitespace().next_back().unwrap_or_default()
}

/// A statement runs only if an admin has approved it, with its destination, its name and all of its keys, or while that
/// destination trusts the pack.
#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn new_text_is_shown_and_runs_only_once_it_is_approved() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    let file = host.write_pack(json!({}))?;
    // A destination that is created later cannot have trusted the pack.
    let shown = env.forebay(&format!("pack install {file}")).await?;
    assert!(shown.contains(&format!("[statements.db.add]\n  | {ADD}\n")), "{shown}");
    host.connect().await?;
    env.forebay("destination set db trusted_packs=another").await?;
    for command in [
        format!("pack install {file} --activate").as_str(),
        format!("pack install {file} --approve yes").as_str(),
        "pack activate scripted@2",
        "pack activate scripted@2 --approve yes",
    ] {
        let error = host.refusal(command).await?;
        assert!(error.contains(ADD) && digest_in(&error) == digest_in(&shown), "{command}: {error}");
    }
    assert_eq!(host.active().await?, 1);
    env.forebay(&format!("pack activate scripted@2 --approve {}", digest_in(&shown))).await?;
    assert_eq!(env.run("k", json!([add(1)])).await?, [CHANGED]);

    // Only what has changed is shown, and an earlier digest does not stand for it.
    let file = host.write_pack(json!({"double": {"sql": DOUBLE}}))?;
    let error = host.refusal(&format!("pack install {file} --activate --approve {}", digest_in(&shown))).await?;
    assert!(error.contains(DOUBLE) && !error.contains(ADD), "{error}");
    assert!(host.refusal("pack drain scripted@1 --to 3").await?.contains(DOUBLE));
    env.forebay(&format!("pack install {file} --activate --approve {}", digest_in(&error))).await?;
    env.forebay("pack activate scripted@previous").await?;

    // The same text needs another approval on another destination.
    let elsewhere = env.with_statements(&json!({"other-db": {"add": {"sql": ADD}}}))?;
    let installed = env.harness.admin().install(&elsewhere, "activate=true").await?.json()?;
    assert_eq!(installed["error"]["code"], "unapproved", "{installed}");
    Ok(())
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn neither_a_startup_file_nor_withdrawn_trust_is_an_approval() -> anyhow::Result<()> {
    let mut host = Host::prepare().await?;
    let original = host.env.harness.deployment.host.packs.clone();
    host.env.harness.deployment.host.packs = vec![host.write_pack(json!({}))?.into()];
    host.env.harness.restart().await?;
    assert!(host.connect().await?.to_string().contains("statement `add` is not approved"));
    let event = host.env.send("k", json!([add(1)])).await?;
    host.env.waits_because(&event, "not approved").await?;
    host.env.forebay("destination set db trusted_packs=scripted").await?;
    assert_eq!(host.env.results(&event).await?, [CHANGED]);

    host.env.harness.deployment.host.packs = original;
    let file = host.write_pack(json!({"double": {"sql": DOUBLE}}))?;
    host.env.forebay(&format!("pack install {file} --activate")).await?;
    host.env.forebay("destination set db trusted_packs=").await?;
    let error = host.refusal("pack activate scripted@2").await?;
    assert!(error.contains(DOUBLE) && error.contains(ADD), "{error}");
    let event = host.env.send("k", json!([execute("double", json!({"n": 5}))])).await?;
    host.env.waits_because(&event, "not approved").await?;
    assert_eq!(host.counter()?, 1);
    host.env.forebay(&format!("pack install {file} --approve {}", digest_in(&error))).await?;
    assert_eq!(host.env.results(&event).await?, [CHANGED]);

    // A file that would replace the active generation at startup does not.
    let file = host.write_pack(json!({"wipe": {"sql": "DELETE FROM counter"}}))?;
    host.env.harness.deployment.host.packs = vec![file.into()];
    host.env.crash().await?;
    let admin = host.env.harness.admin().address;
    let readiness = async || Ok(forebay_testkit::http::get(admin, "/readyz").await?.json()?.to_string());
    wait::until("the host says why", readiness, |text| text.contains("no admin has approved")).await?;
    assert_eq!(host.active().await?, 2);
    Ok(())
}

/// A statement without `:tenant` is installed only if it declares `all_tenants`.
#[tokio::test(flavor = "multi_thread")]
async fn statement_without_the_tenant_is_not_installed() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare("", "").await?;
    env.start_hosts().await?;
    let pack = env.with_statements(&json!({"db": {"wipe": {"sql": "DELETE FROM counter -- of :tenant"}}}))?;
    let response = env.harness.admin().install(&pack, "").await?;
    let text = response.json()?.to_string();
    assert!(!response.status.is_success() && text.contains("all_tenants = true"), "{text}");
    let pack = env.with_statements(&json!({"db": {"wipe": {"sql": "DELETE FROM counter", "all_tenants": true}}}))?;
    let response = env.harness.admin().install(&pack, "").await?;
    assert!(response.status.is_success(), "{response:?}");
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn activation_is_refused_only_if_the_database_rejects_a_statement() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    host.define(json!({})).await?;
    env.forebay("destination set db trusted_packs=scripted").await?;
    for (sql, expected) in [("COMMIT", "must be one statement"), ("UPDATE counter SET extra = 1", "extra")] {
        let file = host.write_pack(json!({"next": {"sql": sql}}))?;
        let error = host.refusal(&format!("pack install {file} --activate")).await?;
        assert!(error.contains("statement `next`") && error.contains(expected), "{error}");
        assert_eq!(host.active().await?, 2);
    }
    database::execute(&host.url, "ALTER TABLE counter ADD extra int")?;
    assert!(!env.forebay("pack activate scripted@4").await?.contains("warning"));
    assert_eq!(database::query(&host.url, "SELECT count(extra) FROM counter")?, ["0"], "it was only prepared");

    host.proxy.set_target(free_address()?);
    let output = env.forebay("pack activate scripted@previous").await?;
    assert!(output.contains("have not all been tried: cannot connect"), "{output}");
    assert_eq!(host.active().await?, 2);
    Ok(())
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn statement_and_flow_gain_a_parameter_in_one_deploy() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    host.define(json!({"credit": {"sql": ADD}})).await?;
    env.forebay("lane set db paused").await?;
    // Its first call is stored before the deploy, and its second afterwards.
    let old = env.send("old", json!(vec![execute("credit", json!({"n": 1})); 2])).await?;
    env.waiting_at(&old, 0).await?;
    let sql = "UPDATE counter SET n = n + :n::int * :times::int WHERE tenant = :tenant";
    env.deploy_statements(host.statements(json!({"credit": {"sql": sql}}))).await?;
    let new = env.send("new", json!([execute("credit", json!({"n": 5, "times": 2}))])).await?;
    env.waiting_at(&new, 0).await?;
    // Each also keeps its text through a rollback.
    env.forebay("pack activate scripted@previous").await?;
    env.forebay("lane set db open").await?;
    assert_eq!(env.results(&old).await?, [CHANGED; 2]);
    assert_eq!(env.results(&new).await?, [CHANGED]);
    assert_eq!(host.counter()?, 12);
    Ok(())
}

/// A call runs the statement of the generation that its execution is on, also after a drain, and no receipt depends on
/// the statement's text.
#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn drain_corrects_a_waiting_call_and_does_not_repeat_an_applied_one() -> anyhow::Result<()> {
    let host = Host::start().await?;
    let env = &host.env;
    host.define(json!({"credit": {"sql": ADD}, "wrong": {"sql": ADD.replace("counter", "conuter")}})).await?;
    let wrong = env.send("wrong", json!([execute("wrong", json!({"n": 10}))])).await?;
    env.waits_because(&wrong, "conuter").await?;
    let missing = env.send("missing", json!([execute("missing", json!({"n": 100}))])).await?;
    env.waits_because(&missing, "scripted@2 has no statement `missing`").await?;
    host.hold_next_commit();
    let applied = env.send("applied", json!([execute("credit", json!({"n": 1}))])).await?;
    host.await_counter(1).await?;
    env.forebay("lane set db paused").await?;
    host.proxy.drop_connections();
    env.waits_because(&applied, "unconfirmed").await?;

    let corrected = json!({"credit": {"sql": DOUBLE}, "wrong": {"sql": ADD}, "missing": {"sql": ADD}});
    env.deploy_statements(host.statements(corrected)).await?;
    env.forebay("pack drain scripted@2 --to 3").await?;
    env.forebay("lane set db open").await?;
    for event in [wrong, missing, applied] {
        assert_eq!(env.results(&event).await?, [CHANGED]);
    }
    assert_eq!(host.counter()?, 111);
    Ok(())
}
