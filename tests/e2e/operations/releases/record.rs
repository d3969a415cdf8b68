//! Records the current code in `tests/data/releases`, with a directory for each scenario.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use forebay_testkit::database::Product;
use forebay_testkit::release::{self, Files, INTERFACE_ARCHIVE, INTERFACES};
use forebay_wasm::PackFile;
use serde_json::Value;
use tokio::process::Command;
use url::Url;

use super::site::{CONFIGURATION, DUMP, RECORDING, Site};
use super::{PACKS, archive_prefix, commands, database_archive, integrations, pack_file, pack_files, scenario};
use crate::support::paths;
use crate::support::programs::run;

const ENCRYPTION_KEY: &str = "T25seSBmb3IgdGhlIHRlc3RzIG9mIGEgcmVsZWFzZS4=\n";

const ENGINES: [Option<Product>; 4] = [None, Some(Product::Postgres), Some(Product::MariaDb), Some(Product::MySql)];

/// With `FREEZE=NAME`, which `make freeze` sets, this first records the current code under that name.
#[tokio::test(flavor = "multi_thread")]
async fn releases_are_complete() -> anyhow::Result<()> {
    if let Ok(name) = std::env::var("FREEZE") {
        freeze(&name).await?;
    }
    for release in release::directories() {
        let named = [INTERFACE_ARCHIVE, commands::FILE].map(|name| release.join(name));
        let packs = PACKS.map(|name| pack_file(&release, name));
        for file in named.into_iter().chain(packs).chain(ENGINES.map(|product| database_archive(&release, product))) {
            ensure!(file.is_file(), "{} is missing: a release needs every file of `make freeze`", file.display());
        }
    }
    Ok(())
}

async fn freeze(name: &str) -> anyhow::Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let usage = format!("run `make freeze NAME={version}-LABEL`, with a label that says what is new");
    ensure!(
        name == version || name.starts_with(&format!("{version}-")),
        "the name must begin with the version: {usage}"
    );
    let targets = [release::directory(name), integrations::directory(&release::directory(name))];
    ensure!(!targets.iter().any(|target| target.exists()), "{name} is recorded already: {usage}");

    // A recording that fails must leave nothing that looks like a release.
    let staging = [tempfile::tempdir()?, tempfile::tempdir()?];
    record_interfaces(staging[0].path()).await?;
    write_packs(staging[0].path())?;
    record_archives(staging[0].path(), record_database).await?;
    integrations::write_packs(staging[1].path())?;
    record_archives(staging[1].path(), integrations::record).await?;

    for (directory, target) in staging.iter().zip(targets) {
        fs::create_dir_all(&target)?;
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            fs::copy(entry.path(), target.join(entry.file_name()))?;
        }
    }
    Ok(())
}

async fn record_interfaces(directory: &Path) -> anyhow::Result<()> {
    let mut interfaces = Files::new();
    for path in INTERFACES {
        interfaces.extend(release::read_directory(&paths::root(), path)?);
    }
    release::write_archive(&directory.join(INTERFACE_ARCHIVE), &interfaces, &[])?;
    Ok(fs::write(directory.join(commands::FILE), commands::list().await?)?)
}

/// Writes the archive of each engine to `directory`, which has the packs.
async fn record_archives(
    directory: &Path,
    record: impl AsyncFn(&Path, Option<Product>) -> anyhow::Result<Files>,
) -> anyhow::Result<()> {
    for product in ENGINES {
        let files = record(directory, product).await.with_context(|| format!("recording {product:?}"))?;
        release::write_archive(&database_archive(directory, product), &files, &archive_prefix(directory)?)?;
    }
    Ok(())
}

/// Writes the current test packs to `directory`, with the manifests of the scenario.
pub(super) fn write_packs(directory: &Path) -> anyhow::Result<()> {
    for (name, kind) in PACKS.into_iter().zip(["rust", "typescript"]) {
        write_pack(directory, name, &scenario::manifest(name, kind))?;
    }
    Ok(())
}

/// Writes the test pack `name` to `directory`, with another manifest.
pub(super) fn write_pack(directory: &Path, name: &str, manifest: &str) -> anyhow::Result<()> {
    let component = PackFile::parse(&fs::read(paths::pack(name))?)?.component;
    Ok(fs::write(pack_file(directory, name), PackFile::encode(manifest, &component)?)?)
}

/// Returns the files with which every recorded host starts.
pub(super) fn initial_files(configuration: String) -> Files {
    Files::from([
        (CONFIGURATION.to_owned(), configuration.into_bytes()),
        ("secrets/credentials.key".to_owned(), ENCRYPTION_KEY.into()),
    ])
}

/// Populates a database, kills its host, and returns what another host needs to continue.
pub(super) async fn record_database(release: &Path, product: Option<Product>) -> anyhow::Result<Files> {
    let files = initial_files(scenario::configuration());
    let site = Site::create(product, &files, pack_files(release)?, scenario::reply_before).await?.start().await?;
    let recording = scenario::populate(&site).await.with_context(|| site.deployment.host.log_tail())?;
    capture(&site, product, files, &recording).await
}

/// Kills the host, and returns `files` together with the recording and everything that the host has stored.
pub(super) async fn capture(
    site: &Site,
    product: Option<Product>,
    mut files: Files,
    recording: &Value,
) -> anyhow::Result<Files> {
    site.take_process()?.kill().await?;
    files.insert(RECORDING.to_owned(), serde_json::to_vec_pretty(recording)?);
    if let Some((product, (_, url))) = product.zip(site.database.as_ref()) {
        files.insert(DUMP.to_owned(), dump(product, url).await?.into_bytes());
    }
    files.extend(release::read_directory(site.deployment.path(), if product.is_some() { "objects" } else { "data" })?);
    // RocksDB's log describes the machine, and the owner of the blobs is a database that will not exist any more.
    files.retain(|name, _| !name.contains("/LOG") && !name.ends_with("/owner"));

    let home = std::env::home_dir().context("there is no home directory")?;
    let mut local =
        vec![home.join(".cargo"), home.join(".cache"), paths::root().join("sdk"), paths::target_directory()];
    local.push(site.deployment.path().to_owned());
    local.extend(std::env::var_os("FOREBAY_GUEST_TARGET_DIR").map(Into::into));
    for (name, contents) in &files {
        let contents = String::from_utf8_lossy(contents);
        for path in local.iter().map(|path| path.display().to_string()) {
            ensure!(!contents.contains(&path), "{name} names a directory of this machine: {path}");
        }
    }
    Ok(files)
}

/// Runs the server's own dump program. MySQL needs its own, because it refuses the values of generated columns that
/// `mariadb-dump` writes.
pub(super) async fn dump(product: Product, url: &str) -> anyhow::Result<String> {
    let (program, options) = match product {
        Product::Postgres => {
            // Unlike `COPY`, inserts can be loaded without `psql`.
            return run(Command::new("pg_dump").args(["--no-owner", "--rows-per-insert=100", url])).await;
        }
        Product::OceanBase => anyhow::bail!("releases record no database from OceanBase"),
        Product::MariaDb => ("mariadb-dump".into(), ""),
        Product::MySql => (
            std::env::var_os("MYSQLDUMP").context("MYSQLDUMP is not set: run `make freeze`")?,
            "--get-server-public-key --set-gtid-purged=OFF",
        ),
    };
    let url = Url::parse(url)?;
    let (user, password, port) = (url.username(), url.password().unwrap_or_default(), url.port().unwrap_or(3306));
    let arguments = format!(
        "--no-defaults --hex-blob --no-tablespaces --skip-comments {options} -h127.0.0.1 -P{port} -u{user} -p{password} {}",
        &url.path()[1..]
    );
    run(Command::new(program).args(arguments.split_whitespace())).await
}
