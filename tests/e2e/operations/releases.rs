//! Compatibility: the current binary must work with the packs, databases and commands that were recorded for each
//! release in `tests/data/releases`.

mod commands;
mod format_0;
mod integrations;
mod record;
mod scenario;
mod site;
mod transfer;

use std::fs;
use std::path::Path;

use anyhow::Context;
use forebay_testkit::database::{Backend, Product};
use forebay_testkit::release;
use forebay_wasm::PackFile;
use sqlx::{ConnectOptions, Connection};
use tokio::process::Command;

use self::site::Site;
use crate::support::harness::Harness;
use crate::support::paths;
use crate::support::programs::run;

/// The packs of a release, in Rust and in TypeScript.
const PACKS: [&str; 2] = ["scripted", "ts-scripted"];

fn pack_file(release: &Path, name: &str) -> std::path::PathBuf {
    release.join(name).with_extension("fpk")
}

/// Returns the packs in a recording's directory, sorted by name.
fn pack_files(release: &Path) -> anyhow::Result<Vec<std::path::PathBuf>> {
    let mut files = fs::read_dir(release)?.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "fpk"));
    files.sort();
    Ok(files)
}

fn database_archive(release: &Path, product: Option<Product>) -> std::path::PathBuf {
    let engine = product.map_or_else(|| "sqlite".to_owned(), |product| format!("{product:?}").to_lowercase());
    release.join(format!("{engine}.tar.zst"))
}

/// Returns the prefix of a release's database archives: the components of its packs, as SQLite and the dumps store them.
///
/// Without it, each archive would be as large as the packs.
fn archive_prefix(release: &Path) -> anyhow::Result<Vec<u8>> {
    let mut components = Vec::new();
    for file in pack_files(release)? {
        components.extend_from_slice(&PackFile::parse(&fs::read(file)?)?.component);
    }
    let (lower, upper) = (data_encoding::HEXLOWER.encode(&components), data_encoding::HEXUPPER.encode(&components));
    Ok([components, lower.into_bytes(), upper.into_bytes()].concat())
}

/// Returns the files of a release's database, and compiles the packs that it holds.
fn read_database(release: &Path, product: Option<Product>) -> anyhow::Result<release::Files> {
    for file in pack_files(release)? {
        forebay_builder::testing::compile(&file);
    }
    release::read_archive(&database_archive(release, product), &archive_prefix(release)?)
}

async fn finish_databases(product: Option<Product>) -> anyhow::Result<()> {
    for release in release::directories() {
        let files = read_database(&release, product)?;
        let site = Site::restore(product, &files).await?;
        let recording = serde_json::from_slice(&files[site::RECORDING])?;
        let finished = scenario::finish(&site, &recording).await;
        finished.with_context(|| format!("{}\n{}", release.display(), site.deployment.host.log_tail()))?;
    }
    Ok(())
}

#[test]
fn pack_format_is_unchanged() -> anyhow::Result<()> {
    for release in release::directories() {
        for name in PACKS {
            let file = fs::read(pack_file(&release, name))?;
            let pack = PackFile::parse(&file).with_context(|| format!("{name} of {}", release.display()))?;
            let rewritten = PackFile::encode(&pack.manifest_text, &pack.component)?;
            // The compressed bytes depend on the version of zstd.
            let is_same = zstd::decode_all(rewritten.as_slice())? == zstd::decode_all(file.as_slice())?;
            assert!(is_same, "packs are now written differently, so the host of {} may refuse them", release.display());
        }
    }
    Ok(())
}

/// A host, `migrate`, `doctor` and `restore` refuse a database whose migrations, finished or not, differ from the
/// binary's.
#[tokio::test(flavor = "multi_thread")]
async fn every_command_refuses_the_schema_of_another_build() -> anyhow::Result<()> {
    let mut harness = Harness::start(&[]).await?;
    harness.stop().await?;
    let (host, backup) = (&harness.deployment.host, harness.deployment.path().join("backup"));
    let forebay = async |command: &str, file: Option<&Path>| {
        run(Command::new(paths::binary()).args([command, "--data"]).arg(&host.data).args(file)).await
    };
    for (change, reason) in [
        ("UPDATE schema_migration SET checksum = 'other'", "run the build that migrated the database"),
        ("ALTER TABLE schema_migration DROP COLUMN checksum", "another program"),
    ] {
        let options = sqlx::sqlite::SqliteConnectOptions::new().filename(host.data.join("forebay.sqlite"));
        let mut connection = options.connect().await?;
        sqlx::query(change).execute(&mut connection).await?;
        connection.close().await?;
        forebay("backup", Some(&backup)).await?;
        for (command, file) in [("migrate", None), ("doctor", None), ("restore", Some(backup.as_path()))] {
            let error = forebay(command, file).await.unwrap_err().to_string();
            assert!(error.split_whitespace().collect::<Vec<_>>().join(" ").contains(reason), "{error}");
        }
        assert!(!host.spawn()?.wait().await?.success());
        assert!(host.log_tail().contains(reason), "{}", host.log_tail());
        fs::remove_file(&backup)?;
    }
    Ok(())
}

forebay_testkit::on_backends! {
    // A host opens the database of an earlier release, and finishes its runs and messages as that release would
    // have. It repeats no finished step, keeps idempotency keys, recognizes duplicates, and can use the stored
    // tokens, secrets and credentials. It keeps connections, parked events, schedules, records and notifications,
    // and applies no SQL write again that has a receipt or a spent business key.
    [on_sqlite Sqlite, on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres]
    #[tokio::test(flavor = "multi_thread")]
    async fn database_is_opened_and_finished() -> anyhow::Result<()> {
        finish_databases(Backend::current().product()).await
    }
}

/// This compiles a pack without a cache. In CI, `forebay-wasm` checks the versions of small components.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn pack_for_another_patch_version_of_the_interface_is_loaded() -> anyhow::Result<()> {
        let pack = PackFile::parse(&fs::read(pack_file(&release::directories()[0], PACKS[0]))?)?;
        let directory = tempfile::tempdir()?;
        for (version, is_compatible) in [(b"@0.1.9", true), (b"@0.2.0", false)] {
            let mut component = pack.component.to_vec();
            let names = pack.component.windows(version.len()).enumerate().filter(|(_, text)| text == b"@0.1.0");
            names.for_each(|(start, _)| component[start..][..version.len()].copy_from_slice(version));
            let file = directory.path().join("relabelled.fpk");
            fs::write(&file, PackFile::encode(&pack.manifest_text, &component)?)?;
            match run(Command::new(paths::binary()).args(["pack", "check"]).arg(file)).await {
                Ok(report) => assert!(is_compatible && report.contains("@0.1.9"), "{report}"),
                Err(error) => assert!(!is_compatible && error.to_string().contains("unsupported version"), "{error}"),
            }
        }
        Ok(())
    }
}
