//! What `forebay doctor` and a running host both report: the encryption key and the database's replication.

use std::fs;

use forebay_testkit::database::cluster::{Cluster, Replication, Topology};
use forebay_testkit::database::{DatabaseServer, Product};
use serde_json::Value;
use tokio::process::Command;

use crate::faults::outages::run_on_database;
use crate::support::harness::Harness;
use crate::support::{paths, wait};

/// Runs `doctor` with the options of `harness` and `arguments`. Returns its exit code and its report.
pub(crate) async fn doctor(harness: &Harness, arguments: &[&str]) -> anyhow::Result<(Option<i32>, Value)> {
    let host = &harness.deployment.host;
    let mut command = Command::new(paths::binary());
    command.args(["doctor", "--json"]).args(arguments).envs(host.env.clone());
    command.arg("--config").arg(&host.config).arg("--data").arg(&host.data).arg("--secrets").arg(&host.secrets);
    let output = command.output().await?;
    Ok((output.status.code(), serde_json::from_slice(&output.stdout)?))
}

/// Returns the findings of the check `name` in a report as text, or `none`.
pub(crate) fn finding(report: &Value, name: &str) -> String {
    let findings = report["findings"].as_array().into_iter().flatten().filter(|finding| finding["name"] == name);
    findings.map(Value::to_string).reduce(|all, next| all + &next).unwrap_or_else(|| "none".to_owned())
}

/// Waits until the [`finding`] in `/readyz` contains `text`.
pub(crate) async fn await_finding(host: &Harness, name: &str, text: &str) -> anyhow::Result<()> {
    let found = async || Ok(finding(&host.admin().get("/readyz").await?, name));
    wait::until(text, found, |found| found.contains(text)).await.map(drop)
}

/// If a host cannot decrypt a stored credential or secret, it reports a failure that names `credentials.key` in its
/// log, `/readyz` and `forebay doctor`.
#[tokio::test(flavor = "multi_thread")]
async fn missing_or_wrong_key_is_a_failure_until_it_is_put_back() -> anyhow::Result<()> {
    const CHECK: &str = "encryption key";
    let mut host = Harness::start(&[]).await?;
    let secret = serde_json::json!({"values": ["value"]}).to_string();
    let request = http::Request::put("/api/v1/tenants/demo/secrets/first").header("host", "localhost");
    let mut connection = forebay_testkit::http::Connection::open(host.admin().address).await?;
    assert_eq!(connection.send(request.body(secret.into())?).await?.status, 200);
    host.stop().await?;
    let file = host.deployment.host.secrets.join("credentials.key");
    let key = fs::read(&file)?;
    fs::remove_file(&file)?;
    let admin = format!("http://{}", host.admin().address);
    let assert_fails = async |host: &Harness, arguments: &[&str], cause: &str| {
        let (code, report) = doctor(host, arguments).await?;
        let found = finding(&report, CHECK);
        assert!(code == Some(1) && found.contains(cause) && found.contains("secret `first`"), "{report}");
        anyhow::Ok(())
    };
    assert_fails(&host, &[], "has no credentials.key").await?;

    host.restart().await?;
    await_finding(&host, CHECK, "has no credentials.key").await?;
    assert!(fs::read_to_string(&host.deployment.host.log)?.contains("has no credentials.key") && !file.exists());
    assert_fails(&host, &[], "has no credentials.key").await?;
    fs::write(&file, "w".repeat(32))?;
    assert_fails(&host, &["--admin", &admin], "credentials.key lacks their key").await?;

    fs::write(&file, key)?;
    await_finding(&host, CHECK, "none").await?;
    assert_eq!(doctor(&host, &["--admin", &admin]).await?.0, Some(0));
    Ok(())
}

/// A host generates a key only while nothing is stored encrypted.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_encrypted_with_another_key_is_not_replaced() -> anyhow::Result<()> {
    let mut host = Harness::start(&[]).await?;
    let bearer = serde_json::json!({"type": "bearer", "token": "{key}"});
    let changes = [
        ("/api/v1/tenants/demo/secrets/first", serde_json::json!({"values": ["value"]})),
        ("/api/v1/credentials/crm?tenant=demo", bearer.clone()),
        (
            "/api/v1/credentials/app?shared=true",
            serde_json::json!({"type": "form", "fields": [{"name": "key"}], "credential": bearer}),
        ),
    ];
    let mut admin = forebay_testkit::http::Connection::open(host.admin().address).await?;
    for (path, body) in &changes {
        assert_eq!(admin.call("PUT", path, body).await?.status, 200, "{path}");
    }
    let file = host.deployment.host.secrets.join("credentials.key");
    fs::remove_file(&file)?;
    for key in [None, Some("w".repeat(32))] {
        host.stop().await?;
        key.map(|key| fs::write(&file, key)).transpose()?;
        host.restart().await?;
        admin = forebay_testkit::http::Connection::open(host.admin().address).await?;
        for (path, body) in &changes {
            let response = admin.call("PUT", path, body).await?;
            let text = String::from_utf8_lossy(&response.body);
            assert!(response.status == 409 && text.contains("credentials.key"), "{path}: {text}");
            assert!(text.contains("delete"), "{path}: {text}");
        }
    }
    // That is the way out if the key is lost for good.
    for (path, body) in &changes {
        assert!(admin.call("DELETE", path, &Value::Null).await?.status.is_success(), "{path}");
        assert_eq!(admin.call("PUT", path, body).await?.status, 200, "{path}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_signing_secret_is_found_without_a_running_host() -> anyhow::Result<()> {
    let mut host =
        Harness::start_with(&[], "[destinations.signed]\nurl = 'http://127.0.0.1:9/'\nsecret = 'out'").await?;
    assert!(finding(&doctor(&host, &[]).await?.1, "secrets").contains("missing secret `out`"));
    let mut admin = forebay_testkit::http::Connection::open(host.admin().address).await?;
    let secret = serde_json::json!({"values": ["whsec_c2VjcmV0"]});
    for tenant in host.admin().get("/api/v1/tenants").await?["items"].as_array().into_iter().flatten() {
        let path = format!("/api/v1/tenants/{}/secrets/out", tenant["name"].as_str().unwrap_or_default());
        assert_eq!(admin.call("PUT", &path, &secret).await?.status, 200);
    }
    host.stop().await?;
    let (code, report) = doctor(&host, &[]).await?;
    assert!(code == Some(0) && !finding(&report, "secrets").contains("missing"), "{report}");
    Ok(())
}

/// Asserts that the doctor passes, and that its line about replication has this severity and text.
pub(crate) async fn assert_replication(url: &str, severity: &str, text: &str) -> anyhow::Result<()> {
    let (healthy, report) = run_on_database("doctor", url).await?;
    let line = report.lines().find(|line| line.contains("database replication")).unwrap_or_default();
    assert!(healthy && line.starts_with(severity) && line.contains(text), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn links_without_https_get_a_warning() -> anyhow::Result<()> {
    let mut host = Harness::start(&[]).await?;
    let mut admin = forebay_testkit::http::Connection::open(host.admin().address).await?;
    let bearer = serde_json::json!({"type": "bearer", "token": "{key}"});
    let form = serde_json::json!({"type": "form", "fields": [{"name": "key"}], "credential": bearer});
    for (credential, scheme, warns) in [(&bearer, "http", false), (&form, "https", false), (&form, "http", true)] {
        assert_eq!(admin.call("PUT", "/api/v1/credentials/crm?shared=true", credential).await?.status, 200);
        host.deployment.host.env.push(("FOREBAY_INTAKE_PUBLIC_URL", format!("{scheme}://hooks.example")));
        let (_, report) = doctor(&host, &[]).await?;
        assert_eq!(finding(&report, "links").contains("lacks HTTPS"), warns, "{report}");
    }
    Ok(())
}

/// These need replicated servers, or MySQL.
mod extended {
    use super::*;

    /// `forebay doctor` says what a failover of the database server can lose, or that the database user lacks the
    /// privileges to find out. If a failover can lose commits, `/readyz` has the same warning.
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs postgres"]
    async fn replication_of_postgres_is_described() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Topology::Postgres(Replication::Asynchronous))?;
        let url = cluster.url();
        assert_replication(&url, "warning", "asynchronous (1 connected, seeing their lag needs the role").await?;
        let host = Harness::start_with(&[], &format!("[database]\nurl = '{url}'\n[store]\nshards = 2")).await?;
        await_finding(&host, "database replication", "a failover can lose the latest commits").await?;
        cluster.set_replication(Replication::Synchronous)?;
        assert_replication(&url, "ok", "needs the role pg_monitor").await?;
        cluster.query(0, "GRANT pg_monitor TO forebay")?;
        assert_replication(&url, "ok", "(1 of 1 connected)").await?;
        cluster.set_replication(Replication::Asynchronous)?;
        assert_replication(&url, "warning", "lag of up to").await?;
        cluster.fail_over()?;
        assert_replication(&url, "ok", "no replica is connected").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs mariadb"]
    async fn replication_of_mariadb_is_described() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Topology::MariaDb(Replication::Asynchronous))?;
        let url = cluster.url();
        assert_replication(&url, "warning", "all replicas are asynchronous").await?;
        cluster.set_replication(Replication::Synchronous)?;
        assert_replication(&url, "ok", "semi-synchronous replicas (1 connected)").await?;
        cluster.query(0, "SET GLOBAL rpl_semi_sync_master_wait_point = AFTER_COMMIT")?;
        assert_replication(&url, "warning", "no replica has received").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs mysql"]
    async fn replication_of_mysql_is_unknown_without_a_privilege() -> anyhow::Result<()> {
        let server = DatabaseServer::start(Product::MySql)?;
        let url = server.create_database()?;
        assert_replication(&url, "warning", "privileges do not show").await?;
        server.execute("GRANT PROCESS ON *.* TO forebay")?;
        assert_replication(&url, "ok", "no replica is connected").await
    }
}
