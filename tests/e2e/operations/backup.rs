//! `forebay backup` and `forebay restore`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use forebay_testkit::deployment::TENANT;
use forebay_testkit::http::post;
use forebay_testkit::needs;
use serde_json::{Value, json};
use sqlx::sqlite::{SqliteConnectOptions, SqliteConnection};
use sqlx::{ConnectOptions, Connection};
use tokio::process::Command;

use crate::support::harness::{Harness, event_ids};
use crate::support::programs::run;
use crate::support::{paths, wait};

const DATABASE: &str = "forebay.sqlite";
const COUNT_EVENTS: &str = "SELECT count(*) FROM event";

/// Runs `backup` or `restore`.
async fn forebay(command: &str, data: &Path, file: &Path) -> anyhow::Result<Value> {
    let output = run(Command::new(paths::binary()).args([command, "--json", "--data"]).arg(data).arg(file)).await?;
    Ok(serde_json::from_str(&output)?)
}

async fn assert_refused(command: &str, data: &Path, file: &Path, reason: &str) {
    let error = forebay(command, data, file).await.unwrap_err().to_string();
    assert!(error.contains(reason), "expected `{reason}`: {error}");
}

/// Sends an event that emits one message.
async fn send(harness: &Harness) -> anyhow::Result<()> {
    let body = json!({"key": "k", "ops": ["increment", {"emit": "sink"}]});
    event_ids(&post(harness.deployment.host.intake, &format!("/in/{TENANT}/ordered"), &body).await?).map(drop)
}

async fn operate(harness: &Harness, arguments: &str) -> anyhow::Result<String> {
    let url = format!("http://{}", harness.deployment.host.admin);
    run(Command::new(paths::binary()).args(arguments.split(' ')).args(["--admin", &url])).await
}

async fn open(file: &Path) -> sqlx::Result<SqliteConnection> {
    SqliteConnectOptions::new().filename(file).connect().await
}

async fn scalar(file: &Path, sql: &'static str) -> anyhow::Result<i64> {
    let mut connection = open(file).await?;
    let value = sqlx::query_scalar(sql).fetch_one(&mut connection).await?;
    connection.close().await?;
    Ok(value)
}

/// Returns a running host with two events, its data directory, and a backup with one event.
async fn host_ahead_of_backup() -> anyhow::Result<(Harness, PathBuf, PathBuf)> {
    let harness = Harness::start(&["scripted"]).await?;
    let (data, backup) = (harness.deployment.host.data.clone(), harness.deployment.path().join("it's a backup"));
    send(&harness).await?;
    forebay("backup", &data, &backup).await?;
    send(&harness).await?;
    Ok((harness, data, backup))
}

/// A backup of the embedded store is a consistent snapshot that contains everything acknowledged before it began. It
/// does not stop the host, and it is complete or absent.
#[tokio::test(flavor = "multi_thread")]
async fn backup_under_load_is_consistent() -> anyhow::Result<()> {
    let harness = Harness::start(&["scripted"]).await?;
    let (backup, copy) = (harness.deployment.path().join("backup"), harness.deployment.path().join("copy"));
    for _ in 0..20 {
        send(&harness).await?;
    }
    let load = async { while send(&harness).await.is_ok() {} };
    let report = tokio::select! {
        report = forebay("backup", &harness.deployment.host.data, &backup) => report?,
        () = load => panic!("intake failed during the backup"),
    };
    let metadata = fs::metadata(&backup)?;
    assert_eq!((report["bytes"].as_u64(), metadata.permissions().mode() & 0o777), (Some(metadata.len()), 0o600));
    assert!(scalar(&backup, COUNT_EVENTS).await? >= 20);

    fs::create_dir(&copy)?;
    let report = forebay("restore", &copy, &backup).await?;
    assert_eq!([&report["replaced"], &report["missing_blobs"]], [&Value::Null, &json!(0)]);
    let repairs = run(Command::new(paths::binary()).args(["migrate", "--json", "--data"]).arg(&copy)).await?;
    assert!(repairs.contains(r#""repaired":0,"uncovered":0,"recounted":0"#), "{repairs}");
    Ok(())
}

/// No log, index or checkpoint of the old store is ever applied to the restored one.
#[tokio::test(flavor = "multi_thread")]
async fn restore_ignores_newer_wal_index_and_checkpoints() -> anyhow::Result<()> {
    let checkpoints = tempfile::tempdir()?;
    let settings = format!("[objects]\nlocation = {:?}\n", checkpoints.path());
    let mut harness = Harness::start_with(&["scripted"], &settings).await?;
    let (data, backup) = (harness.deployment.host.data.clone(), harness.deployment.path().join("backup"));
    operate(&harness, "lane set sink paused").await?;
    send(&harness).await?;
    wait::until("the message is stored", async || harness.admin().messages().await, |all| all.len() == 1).await?;
    operate(&harness, "shard checkpoint 0").await?;
    forebay("backup", &data, &backup).await?;

    operate(&harness, "lane set sink open").await?;
    harness.settle().await?;
    send(&harness).await?;
    harness.settle().await?;
    operate(&harness, "shard checkpoint 0").await?;
    harness.kill().await?;
    ensure!(fs::metadata(data.join("forebay.sqlite-wal"))?.len() > 0);

    let report = forebay("restore", &data, &backup).await?;
    let replaced = Path::new(report["replaced"].as_str().context("the old store was not kept")?);
    assert_eq!(scalar(&replaced.join(DATABASE), COUNT_EVENTS).await?, 2);
    harness.restart().await?;
    assert_eq!(harness.admin().events().await?.len(), 1);
    operate(&harness, "rewind --release").await?;
    operate(&harness, "lane set sink open").await?;
    harness.settle().await?;
    // This message reuses a feed position that the old index had passed.
    send(&harness).await?;
    harness.settle().await?;
    let received = harness.sink.received();
    let bodies: Vec<_> = received.iter().map(|request| request.body.clone()).collect();
    assert_eq!(bodies, [r#"["1"]"#, r#"["2"]"#, r#"["1"]"#, r#"["2"]"#]);
    assert_eq!(received[0].id, received[2].id);
    operate(&harness, "shard checkpoint 0").await?;
    let prefixes = async || Ok(fs::read_dir(checkpoints.path().join("checkpoints"))?.count());
    wait::until("each store has its own checkpoints", prefixes, |count| *count == 2).await.map(drop)
}

/// A restore refuses a store that is in use, and a backup that fails verification.
#[tokio::test(flavor = "multi_thread")]
async fn refused_commands_change_nothing() -> anyhow::Result<()> {
    let (mut harness, data, backup) = host_ahead_of_backup().await?;
    assert_refused("backup", &data, &backup, "already exists").await;
    assert_refused("backup", harness.deployment.path(), &backup, "no store found").await;
    assert_refused("restore", &data, &backup, "locked by another process").await;
    harness.kill().await?;

    let mistyped = harness.deployment.path().join("dat");
    assert_refused("restore", &mistyped, &backup, "dat is not a directory: correct --data").await;
    assert_refused("backup", &data, &mistyped.join("backup"), "dat is not a directory: create it").await;
    assert_refused("backup", &data, harness.deployment.path(), "not `-` or a directory").await;
    assert!(!mistyped.exists());

    let (bad, bytes) = (harness.deployment.path().join("bad"), fs::read(&backup)?);
    assert_refused("restore", &data, &bad, "No such file").await;
    for (contents, reason) in [
        (&[][..], "not a Forebay database"),
        (&b"some text"[..], "bad: is not a Forebay database"),
        (&bytes[1..], "damaged"),
        (&bytes[..bytes.len() / 2], "bad: is corrupt or truncated"),
    ] {
        fs::write(&bad, contents)?;
        assert_refused("restore", &data, &bad, reason).await;
    }
    // The file now ends inside a value, where no structural check can notice a loss.
    fs::write(&bad, &bytes)?;
    scalar(&bad, "CREATE TABLE padding AS SELECT randomblob(1000000); SELECT 1").await?;
    fs::File::options().write(true).open(&bad)?.set_len(fs::metadata(&bad)?.len() - 100)?;
    assert_refused("restore", &data, &bad, "is truncated").await;
    // The last page has the checksum, which these changes would break.
    fs::write(&bad, &bytes[..bytes.len() - usize::from(u16::from_be_bytes([bytes[16], bytes[17]]))])?;
    scalar(&bad, "UPDATE schema_migration SET compatible_from = 999 RETURNING version").await?;
    assert_refused("restore", &data, &bad, "run the newer binary").await;
    for change in [
        "UPDATE schema_migration SET compatible_from = 1, finished = 0 RETURNING version",
        "DELETE FROM schema_migration RETURNING version",
    ] {
        scalar(&bad, change).await?;
        assert_refused("restore", &data, &bad, "schema_migration").await;
    }

    let mut other_program = open(&data.join(DATABASE)).await?;
    sqlx::query(COUNT_EVENTS).execute(&mut other_program).await?;
    assert_refused("restore", &data, &backup, "close all programs").await;
    other_program.close().await?;
    assert_eq!(scalar(&data.join(DATABASE), COUNT_EVENTS).await?, 2);
    assert!(data.join("timeline").exists() && !data.join("partial-restore").exists());
    Ok(())
}

/// A restore also accepts a renamed backup, and a store that an earlier restore has set aside.
#[tokio::test(flavor = "multi_thread")]
async fn backup_with_a_changed_byte_is_refused() -> anyhow::Result<()> {
    let (mut harness, data, backup) = host_ahead_of_backup().await?;
    harness.kill().await?;
    let (renamed, bytes) = (harness.deployment.path().join("renamed"), fs::read(&backup)?);
    let name = bytes.windows(8).position(|window| window == b"scripted").context("the pack is not named")?;
    // The last page starts with the mark by which a checksum is recognized, and the header counts the other pages.
    let last_page = bytes.len() - usize::from(u16::from_be_bytes([bytes[16], bytes[17]]));
    for position in [name, 0, 16, 30, 31, 70, 80, 100, last_page, last_page + 100, bytes.len() - 1] {
        let mut changed = bytes.clone();
        changed[position] ^= 1;
        fs::write(&renamed, changed)?;
        let error = forebay("restore", &data, &renamed).await.unwrap_err().to_string();
        assert!(error.contains("damaged"), "byte {position}: {error}");
    }
    assert_eq!(scalar(&data.join(DATABASE), COUNT_EVENTS).await?, 2);

    fs::write(&renamed, bytes)?;
    let report = forebay("restore", &data, &renamed).await?;
    // The old store has no checksum, like the backups of earlier releases.
    let replaced = Path::new(report["replaced"].as_str().context("the old store was not kept")?);
    forebay("restore", &data, &replaced.join(DATABASE)).await?;
    assert_eq!(scalar(&data.join(DATABASE), COUNT_EVENTS).await?, 2);

    // A backup that has been used as a store still ends with its checksum, which no longer applies.
    fs::copy(&backup, data.join(DATABASE))?;
    let mut store = open(&data.join(DATABASE)).await?;
    sqlx::raw_sql("PRAGMA journal_mode = WAL; UPDATE writer SET beat = 7").execute(&mut store).await?;
    store.close().await?;
    fs::copy(data.join(DATABASE), &renamed)?;
    let report = forebay("restore", &data, &renamed).await?;
    let replaced = Path::new(report["replaced"].as_str().context("the old store was not kept")?);
    forebay("restore", &data, &replaced.join(DATABASE)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_of_another_deployment_replaces_only_an_unused_store() -> anyhow::Result<()> {
    let (_original, _, backup) = host_ahead_of_backup().await?;
    let mut other = Harness::start(&["scripted"]).await?;
    let data = other.deployment.host.data.clone();
    other.stop().await?;
    let report = forebay("restore", &data, &backup).await?;
    let replaced = Path::new(report["replaced"].as_str().context("the old store was not kept")?);
    forebay("restore", &data, &replaced.join(DATABASE)).await?;

    other.restart().await?;
    send(&other).await?;
    other.stop().await?;
    assert_refused("restore", &data, &backup, "another deployment").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs programs"]
async fn killed_restore_leaves_the_old_or_the_new_store() -> anyhow::Result<()> {
    let strace = needs::program("programs", "strace")?;
    let (mut harness, original, backup) = host_ahead_of_backup().await?;
    harness.kill().await?;
    let mut outcomes = Vec::new();
    for calls in ["/^rename", "/^link", "/^unlink"] {
        for nth in 1.. {
            let copy = tempfile::tempdir()?;
            let data = copy.path().join("data");
            run(Command::new("cp").arg("-r").arg(&original).arg(&data)).await?;
            let mut command = Command::new(&strace);
            command.args(["-f", &format!("--trace={calls}"), &format!("--inject={calls}:signal=KILL:when={nth}")]);
            let output =
                command.arg(paths::binary()).args(["restore", "--data"]).args([&data, &backup]).output().await?;
            if output.status.success() {
                break;
            }
            ensure!(output.status.signal().is_some(), "{output:?}");
            let events = scalar(&data.join(DATABASE), COUNT_EVENTS).await?;
            assert!(events == 2 || events == 1 && !data.join("timeline").exists(), "{calls} {nth}: {events} events");
            outcomes.push(events);
            forebay("restore", &data, &backup).await?;
            assert_eq!(scalar(&data.join(DATABASE), COUNT_EVENTS).await?, 1);
        }
    }
    assert!(outcomes.len() >= 4, "{outcomes:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_refuses_a_store_that_the_configuration_has_replaced() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let (host, file) = (&harness.deployment.host, harness.deployment.path().join("backup"));
    assert_refused("backup", &host.data, &file.join(""), "name of a new file").await;
    fs::write(&host.config, "database.url = 'postgres://forebay@127.0.0.1:9/forebay'")?;
    let mut command = Command::new(paths::binary());
    command.env("FOREBAY_CONFIG", &host.config).args(["backup", "--data"]).arg(&host.data).arg(file);
    assert!(run(&mut command).await.unwrap_err().to_string().contains("pg_dump"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn move_that_fails_to_create_the_schema_keeps_hosts_out() -> anyhow::Result<()> {
    use forebay_testkit::database::{Backend, execute};

    let url = Backend::Postgres.create_database();
    let mut source = Harness::start(&[]).await?;
    source.stop().await?;
    let mut command = std::process::Command::new(crate::support::paths::binary());
    command.args(["migrate", "--to", &url, "--data"]).arg(&source.deployment.host.data);
    execute(&url, "CREATE VIEW event AS SELECT 1").unwrap();
    assert!(!command.output()?.status.success());
    execute(&url, "DROP VIEW event").unwrap();
    let mut target = Harness::prepare(&[], &format!("[database]\nurl = '{url}'")).await?;
    assert!(target.restart().await.is_err());
    assert!(command.output()?.status.success());
    target.restart().await?;
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn restore_replaces_a_lost_or_corrupt_database() -> anyhow::Result<()> {
        let (mut harness, data, backup) = host_ahead_of_backup().await?;
        let database = data.join(DATABASE);
        let damages: [fn(&Path) -> std::io::Result<()>; 2] =
            [|file| fs::remove_file(file), |file| fs::write(file, [b'x'; 10_000])];
        for damage in damages {
            send(&harness).await?;
            harness.kill().await?;
            damage(&database)?;
            forebay("restore", &data, &backup).await?;
            harness.restart().await?;
            assert_eq!(harness.admin().events().await?.len(), 1);
        }
        Ok(())
    }
}
