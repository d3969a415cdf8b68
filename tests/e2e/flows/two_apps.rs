//! A pack that uses two apps shares its records between their connections, also across a change of account.
//!
//! `TestEnv` (in `flows.rs`) is a host with the `scripted` pack, and a fake API. The destination `api` uses the app
//! `crm`, and a schedule names `chat`.

use super::*;

const MANIFEST: &str = "[[schedules]]\nname = 'digest'\ncron = '17 3 29 2 *'\napp = 'chat'";

/// Connects an account, whose key is `key-ACCOUNT`.
async fn connect(env: &TestEnv, app: &str, name: &str, account: &str) -> anyhow::Result<()> {
    let body = json!({"id": account}).to_string().into();
    env.answer("/me", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body });
    let path = format!("connections/{app}?tenant={TENANT}&connection={name}");
    env.api("PUT", &path, json!({"fields": {"key": format!("key-{account}")}})).await?;
    let show = async || env.api("GET", &path, Value::Null).await;
    wait::until("the key is kept", show, |connection| connection["status"] == "ready").await.map(drop)
}

/// Performs `op` in a run of `connection`, or of the tenant, and returns its result.
async fn perform(env: &TestEnv, connection: Option<&str>, op: Value) -> anyhow::Result<Value> {
    let input = json!({"ops": [op, "return_results"]});
    let request = json!({"pack": "scripted", "flow": "child", "connection": connection, "input": input});
    let run = env.api("POST", &format!("runs?tenant={TENANT}"), request).await?;
    let path = format!("runs/{}", run["id"].as_str().context("no ID")?);
    let show = async || env.api("GET", &path, Value::Null).await;
    let has_ended = |run: &Value| run["status"] == "succeeded" || run["status"] == "failed";
    let mut run = wait::until("the run ends", show, has_ended).await?;
    ensure!(run["status"] == "succeeded", "{run}");
    Ok(run["result"][0].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn apps_share_records_before_and_after_a_change_of_account() -> anyhow::Result<()> {
    let mut env = TestEnv::prepare(MANIFEST, "").await?;
    let config = &env.harness.deployment.host.config;
    let settings = format!("{API_SETTINGS}\ncredential = 'crm'");
    std::fs::write(config, std::fs::read_to_string(config)?.replace(API_SETTINGS, &settings))?;
    env.harness.restart().await?;
    let form = json!({
        "type": "form", "fields": [{"name": "key"}], "credential": {"type": "bearer", "token": "{key}"},
        "check": format!("http://{}/me", env.api.address), "account": "{/id}",
    });
    for (app, account) in [("crm", "ann"), ("chat", "team")] {
        env.api("PUT", &format!("credentials/{app}?shared=true"), form.clone()).await?;
        connect(&env, app, "default", account).await?;
    }
    let write = async |connection, key: &str| {
        perform(&env, connection, json!({"write_records": [{"key": key, "value": 1}]})).await
    };
    let list = async |connection| perform(&env, connection, json!({"list_records": {}})).await;
    let key_of = async |connection, named: Option<&str>| {
        let result = perform(&env, connection, json!({"call": {"path": "/ok", "connection": named}})).await?;
        let request = env.requests.lock().pop().filter(|_| result == "200 ok");
        anyhow::Ok(request.map(|request| request.headers["authorization"].clone()))
    };

    for (connection, key) in [(Some("crm.1"), "ann"), (Some("chat.1"), "team"), (None, "tenant")] {
        write(connection, key).await?;
    }
    for connection in [Some("crm.1"), Some("chat.1"), None] {
        assert_eq!(list(connection).await?, "records ann=1 team=1 tenant=1");
    }
    assert_eq!(key_of(Some("chat.1"), None).await?.context("not sent")?, "Bearer key-ann");

    env.forebay(&format!("connection delete crm --tenant {TENANT}")).await?;
    connect(&env, "crm", "default", "bob").await?;
    write(Some("crm.2"), "bob").await?;
    for connection in [Some("crm.2"), Some("chat.1"), None] {
        assert_eq!(list(connection).await?, "records bob=1 team=1 tenant=1");
    }
    assert_eq!(list(Some("crm.1")).await?, "records ann=1");
    assert_eq!(key_of(Some("chat.1"), None).await?.context("not sent")?, "Bearer key-bob");

    connect(&env, "crm", "work", "eve").await?;
    assert_eq!(list(Some("work")).await?, "records");
    assert_eq!(perform(&env, Some("work"), json!({"get_tenant_record": "tenant"})).await?, "records tenant=1");
    assert_eq!(key_of(Some("chat.1"), None).await?, None);
    assert_eq!(key_of(Some("chat.1"), Some("work")).await?.context("not sent")?, "Bearer key-eve");
    Ok(())
}
