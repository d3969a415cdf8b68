//! The data directory, when other users and programs touch it.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::Command;

use forebay_testkit::needs;
use sqlx::{Connection, SqliteConnection};

use crate::support::harness::Harness;
use crate::support::{paths, wait};

const NOBODY: u32 = 65_534;

fn run(data: &Path, arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(paths::binary()).args(arguments).arg("--data").arg(data).output()?;
    anyhow::ensure!(output.status.success(), "{arguments:?}: {output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_leaves_no_lock_file_and_startup_names_an_unusable_one() -> anyhow::Result<()> {
    let harness = Harness::prepare(&[], "").await?;
    let host = &harness.deployment.host;
    std::fs::remove_file(host.data.join("cache"))?;
    run(&host.data, &["doctor"])?;
    assert_eq!(std::fs::read_dir(&host.data)?.count(), 0);

    std::fs::create_dir(host.data.join("forebay.lock"))?;
    assert!(!host.spawn()?.wait().await?.success());
    let log = std::fs::read_to_string(&host.log)?;
    assert!(log.contains("forebay.lock") && log.contains("chown"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn commands_of_root_leave_only_files_of_the_directorys_owner() -> anyhow::Result<()> {
    let mut harness = Harness::start(&[]).await?;
    harness.stop().await?;
    let (data, backup) = (harness.deployment.path().join("owned"), harness.deployment.path().join("backup"));
    std::fs::create_dir(&data)?;
    std::fs::copy(harness.deployment.host.data.join("forebay.sqlite"), data.join("forebay.sqlite"))?;
    needs::declared("root");
    for path in [&data.join("forebay.sqlite"), &data] {
        chown(path, Some(NOBODY), None)?;
    }
    let backup = backup.to_str().unwrap();
    let doctor = ["doctor", "--secrets", harness.deployment.host.secrets.to_str().unwrap()];
    for arguments in [&doctor[..], &["migrate"], &["shard", "resize", "3"], &["backup", backup], &["restore", backup]] {
        run(&data, arguments)?;
        for entry in std::fs::read_dir(&data)?.flatten() {
            assert_eq!(entry.metadata()?.uid(), NOBODY, "{arguments:?} left {entry:?}");
        }
        let _ = std::fs::remove_file(data.join("forebay.lock"));
    }
    Ok(())
}

/// If a long read keeps SQLite's WAL above a size limit, the host reports it in the log and as a warning of `/readyz`.
/// Once the read has ended, the file shrinks to that size without a restart.
#[tokio::test(flavor = "multi_thread")]
async fn wal_that_a_reader_holds_is_reported_and_shrinks_afterwards() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let host = &harness.deployment.host;
    let url = format!("sqlite://{}", host.data.join("forebay.sqlite").display());
    let (mut reader, mut writer) = (SqliteConnection::connect(&url).await?, SqliteConnection::connect(&url).await?);
    sqlx::raw_sql("BEGIN; SELECT * FROM shard").execute(&mut reader).await?;
    sqlx::raw_sql("PRAGMA wal_autocheckpoint = 0; CREATE TABLE filler (bytes)").execute(&mut writer).await?;
    for _ in 0..80 {
        sqlx::raw_sql("INSERT INTO filler VALUES (zeroblob(1024 * 1024))").execute(&mut writer).await?;
    }
    writer.close().await?;
    let is_reported = async || Ok(harness.admin().get("/readyz").await?.to_string().contains("forebay.sqlite-wal"));
    wait::until("the WAL is reported", is_reported, |is_reported| *is_reported).await?;

    reader.close().await?;
    wait::until("the report ends", is_reported, |is_reported| !*is_reported).await?;
    assert!(std::fs::metadata(host.data.join("forebay.sqlite-wal"))?.len() <= 64 << 20);
    assert_eq!(std::fs::read_to_string(&host.log)?.matches("forebay.sqlite-wal has grown").count(), 1);
    Ok(())
}
