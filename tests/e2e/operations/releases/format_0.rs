//! The databases of format 0 in `tests/data/releases`, opened by the changelog's upgrade steps.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, ensure};
use forebay_testkit::database::{self, Backend, Product};
use forebay_testkit::http;
use forebay_testkit::release::{self, Files};
use forebay_wasm::PackFile;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::site::{OPERATOR_TOKEN, RECORDING, Site};
use super::{PACKS, archive_prefix, database_archive, pack_file, scenario};
use crate::support::programs::run;
use crate::support::{paths, wait};

pub(super) fn read_database(directory: &Path, product: Option<Product>) -> anyhow::Result<Files> {
    // The pack in TypeScript imports a function that no longer exists, and so does not compile.
    forebay_builder::testing::compile(&pack_file(directory, PACKS[0]));
    release::read_archive(&database_archive(directory, product), &archive_prefix(directory)?)
}

/// Returns a command that works on the site's database itself.
pub(super) fn offline(site: &Site, arguments: &[&str]) -> Command {
    let host = &site.deployment.host;
    let mut command = Command::new(paths::binary());
    command.envs(host.env.clone()).args(arguments).arg("--data").arg(&host.data);
    command.env("FOREBAY_INTAKE_LISTEN", host.intake.to_string()).env("FOREBAY_ADMIN_LISTEN", host.admin.to_string());
    command
}

/// Installs today's build of the test pack `name` with `manifest`, and drains the recorded generation.
pub(super) async fn rebuild_and_drain(site: &Site, name: &str, manifest: &str) -> anyhow::Result<()> {
    let file = pack_file(site.deployment.path(), name);
    fs::write(&file, PackFile::encode(manifest, &PackFile::parse(&fs::read(paths::pack(name))?)?.component)?)?;
    let forebay = |arguments: &[&str]| {
        let mut command = Command::new(paths::binary());
        command.envs(site.deployment.host.env.clone()).env("FOREBAY_ADMIN_TOKEN", OPERATOR_TOKEN);
        command.args(arguments).args(["--admin", &format!("http://{}", site.deployment.host.admin)]);
        command
    };
    run(forebay(&["pack", "install", "--activate"]).arg(file)).await?;
    run(&mut forebay(&["pack", "drain", &format!("{name}@1"), "--to", "2"])).await.map(drop)
}

/// Starts a host on a site with the first recording, and checks that all of its work ends as it would have.
async fn upgrade_and_finish(site: &Site, files: &Files) -> anyhow::Result<()> {
    let host = &site.deployment.host;
    let finished = async {
        *site.process.lock() = Some(host.spawn()?);
        let log = async || Ok(fs::read_to_string(&host.log)?);
        wait::until("the old pack is refused", log, |log| log.contains("failed to load generation")).await?;
        rebuild_and_drain(site, PACKS[1], &scenario::manifest(PACKS[1], "typescript")).await?;
        let status = async || Ok(http::get(host.admin, "/readyz").await?.status);
        wait::until("the host is ready", status, ::http::StatusCode::is_success).await?;
        scenario::finish(site, &serde_json::from_slice(&files[RECORDING])?).await
    };
    finished.await.with_context(|| host.log_tail())
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_of_format_0_is_restored_and_converted() -> anyhow::Result<()> {
    let files = read_database(&release::directory("format-0"), None)?;
    let site = Site::load(None, &files).await?;
    let backup = site.deployment.path().join("backup");
    run(offline(&site, &["backup"]).arg(&backup)).await?;
    run(offline(&site, &["restore"]).arg(&backup)).await?;
    let report = run(&mut offline(&site, &["migrate"])).await?;
    ensure!(report == "applied 6 migrations: schema is now at version 6 (was 0)\n", "{report}");
    Ok(())
}

// A lock on one table stands in for its size.
#[forebay_testkit::apply(forebay_testkit::only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn long_migration_reports_its_progress() -> anyhow::Result<()> {
    let product = Backend::current().product();
    let site = Site::load(product, &read_database(&release::directory("format-0"), product)?).await?;
    let (_, url) = site.database.as_ref().context("there is no server")?;
    let until_progress = async {
        let mut migration = offline(&site, &["migrate"]).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(migration.stderr.take().context("there is no pipe")?).lines();
        while !lines.next_line().await?.context("no progress was reported")?.contains("migrating the schema: statement")
        {
        }
        Ok((migration, lines))
    };
    let (_, (mut migration, _lines)) = database::with_postgres_session(url, "BEGIN; LOCK step", until_progress).await?;
    ensure!(migration.wait().await?.success());
    Ok(())
}

forebay_testkit::on_backends! {
    [on_sqlite Sqlite, on_mariadb MariaDb, on_mysql MySql, on_postgres Postgres]
    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs node"]
    async fn database_is_converted_and_finished() -> anyhow::Result<()> {
        let product = Backend::current().product();
        let files = read_database(&release::directory("format-0"), product)?;
        let site = Site::load(product, &files).await?;
        let report = run(offline(&site, &["doctor"]).arg("--config").arg(&site.deployment.host.config)).await;
        ensure!(format!("{report:?}").contains("conversion of format 0") && report.is_ok(), "{report:?}");
        upgrade_and_finish(&site, &files).await
    }
}
