//! Startup checks and their diagnostics.

use std::os::unix::fs::MetadataExt;

use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use crate::support::harness::{Harness, signed};
use crate::support::{cases, wait};

/// Asserts that the host exits with an error at startup, and returns its log.
pub(crate) async fn assert_startup_fails(harness: &Harness) -> anyhow::Result<String> {
    let _ = std::fs::remove_file(&harness.deployment.host.log);
    let status = harness.deployment.host.spawn()?.wait().await?;
    assert!(!status.success(), "startup should fail");
    assert!(status.code().is_some(), "the host was killed by a signal: {status}");
    Ok(std::fs::read_to_string(&harness.deployment.host.log)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_database_fails_startup_unmodified() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&["github"], "").await?;
    let file = harness.deployment.host.data.join("forebay.sqlite");
    std::fs::create_dir_all(&harness.deployment.host.data)?;
    let garbage = b"this is not a database, whatever its name says".repeat(100);
    std::fs::write(&file, &garbage)?;
    let log = assert_startup_fails(&harness).await?;
    assert!(log.contains("forebay.sqlite"), "{log}");
    assert_eq!(std::fs::read(&file)?, garbage);
    std::fs::remove_file(&file)?;
    harness.restart().await
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_secret_is_logged_and_explains_retries() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&["github"], "").await?;
    let secret = harness.deployment.host.secrets.join("notifications");
    let contents = std::fs::read(&secret)?;
    std::fs::remove_file(&secret)?;
    harness.restart().await?;
    let log = std::fs::read_to_string(&harness.deployment.host.log)?;
    assert!(log.contains("destination `notifications`") && log.contains("missing secret `notifications`"), "{log}");
    assert!(!log.contains("route `github`"), "the route's secret exists: {log}");

    let mut body: Value = serde_json::from_slice(&cases::github_body("pull_request"))?;
    body["action"] = "opened".into();
    harness.deliver(&signed("one", "pull_request", body.to_string())).await?;
    let path = "/api/v1/messages?state=retrying";
    let messages = wait::until(
        "an attempt failed",
        async || harness.admin().get(path).await,
        |page| page["items"].as_array().is_some_and(|items| !items.is_empty()),
    );
    let id = messages.await?["items"][0]["id"].as_str().expect("missing message ID").to_owned();
    let path = format!("/api/v1/messages/{id}?why=true");
    let message = wait::until(
        "the message is between two attempts",
        async || harness.admin().get(&path).await,
        |message| message["diagnosis"]["state"] == "retrying",
    );
    let diagnosis = message.await?["diagnosis"].take();
    let explanation = diagnosis["explanation"].as_str().expect("missing explanation");
    assert!(
        explanation.starts_with("This host cannot send the message: missing secret `notifications`"),
        "{diagnosis}"
    );

    std::fs::write(&secret, contents)?;
    harness.settle().await
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_schema_fails_startup() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["github"]).await?;
    assert!(harness.stop().await?.success());
    add_unknown_migration(&harness).await?;
    let log = assert_startup_fails(&harness).await?;
    assert!(log.contains("newer"), "{log}");
    Ok(())
}

async fn add_unknown_migration(harness: &Harness) -> anyhow::Result<()> {
    use sqlx::{ConnectOptions, Connection};
    let file = harness.deployment.host.data.join("forebay.sqlite");
    let mut connection = sqlx::sqlite::SqliteConnectOptions::new().filename(file).connect().await?;
    sqlx::query("INSERT INTO schema_migration VALUES (99, 99, 0, 1, '')").execute(&mut connection).await?;
    Ok(connection.close().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn second_host_on_same_data_dir_fails_startup() -> anyhow::Result<()> {
    let mut harness = Harness::start(&["github"]).await?;
    let first = harness.take_host()?;
    let first_log = std::fs::read_to_string(&harness.deployment.host.log)?;
    let addresses = (harness.deployment.host.intake, harness.deployment.host.admin);
    harness.deployment.host.intake = forebay_testkit::process::free_address()?;
    harness.deployment.host.admin = forebay_testkit::process::free_address()?;
    let log = assert_startup_fails(&harness).await?;
    assert!(log.contains("another") || log.contains("in use"), "{log}");
    (harness.deployment.host.intake, harness.deployment.host.admin) = addresses;
    assert!(harness.admin().get("/readyz").await.is_ok(), "the first host is not ready: {first_log}");
    first.signal(Signal::TERM)?;
    assert!(first.wait().await?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn low_file_descriptor_limit_fails_startup() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&["github"], "").await?;
    harness.deployment.host.limits = Some("ulimit -n 300".to_owned());
    let log = assert_startup_fails(&harness).await?;
    assert!(log.contains("intake.requests_max = 256 needs") && log.contains("the limit is 300"), "{log}");
    // The host raises a low soft limit itself.
    harness.deployment.host.limits = Some("ulimit -S -n 300".to_owned());
    harness.restart().await
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_logs_effective_limits() -> anyhow::Result<()> {
    let harness = Harness::start(&["github"]).await?;
    let log = std::fs::read_to_string(&harness.deployment.host.log)?;
    let line = log.lines().find(|line| line.contains("server started")).expect("no startup log line");
    for field in [
        "workers_per_pack=64",
        "max_processing_rows=192",
        "store_connections_max=16",
        "guest_instances_max=128",
        "publish_in_flight_max=",
        "shards=1",
    ] {
        assert!(line.contains(field), "{field}: {line}");
    }
    assert!(line.contains(&format!("console=http://{}/console/", harness.deployment.host.admin)), "{line}");
    // Each executor pool logs its limits too.
    let pool = log.lines().find(|line| line.contains("executor pool started")).expect("no pool log line");
    assert!(pool.contains("executors=64") && pool.contains("max_processing_rows=192"), "{pool}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_variables_only_warn() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&["github"], "").await?;
    let variables = "export FOREBAY_PORT=tcp://10.0.0.1:80 FOREBAY_SERVICE_HOST=10.0.0.1 FOREBAY_LOG_LEVLE=debug";
    harness.deployment.host.limits = Some(variables.to_owned());
    harness.restart().await?;
    let log = std::fs::read_to_string(&harness.deployment.host.log)?;
    assert!(log.contains("enableServiceLinks") && log.contains("did you mean `FOREBAY_LOG_LEVEL`"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn recovering_postgres_is_not_blamed_on_the_password() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let settings = format!("[database]\nurl = 'postgres://a@{}/a?sslmode=disable'", listener.local_addr()?);
    let harness = Harness::prepare(&[], &settings).await?;
    let refuse = async {
        let fields = b"SFATAL\0C57P03\0Mthe database system is starting up\0\0";
        let error_response = [b"E".as_slice(), &(fields.len() as u32 + 4).to_be_bytes(), fields].concat();
        let (mut stream, _) = listener.accept().await?;
        stream.write_all(&error_response).await?;
        anyhow::Ok(stream)
    };
    let (log, _stream) = tokio::try_join!(assert_startup_fails(&harness), refuse)?;
    assert!(log.contains("try again when it is ready") && !log.contains("password"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn data_files_are_private_whatever_the_umask() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&[], "").await?;
    std::fs::remove_dir_all(&harness.deployment.host.data)?;
    harness.deployment.host.limits = Some("umask 0".to_owned());
    harness.restart().await?;
    for name in ["forebay.sqlite", "forebay.sqlite-wal", "checkpoints", "timeline", "cache"] {
        assert_eq!(std::fs::metadata(harness.deployment.host.data.join(name))?.mode() & 0o077, 0, "{name}");
    }
    Ok(())
}
