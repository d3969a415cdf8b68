//! Moves a killed host's SQLite database to each database server, and checks that its unfinished work ends there.
//! `scenario` creates that work and checks the results.

use std::fs;

use anyhow::Context;
use forebay_testkit::database::{Backend, Product};
use forebay_testkit::release;
use serde_json::Value;
use tokio::process::Command;

use super::site::{RECORDING, Site};
use super::{record, scenario};
use crate::support::paths;
use crate::support::programs::run;

/// Runs a command on the data directory, with the host's configuration but without the variable `unset`.
async fn forebay(site: &Site, arguments: &str, unset: &str) -> anyhow::Result<String> {
    let host = &site.deployment.host;
    let mut command = Command::new(paths::binary());
    command.args(arguments.split(' ')).arg("--data").arg(&host.data).arg("--config").arg(&host.config);
    run(command.envs(host.env.iter().filter(|(name, _)| *name != unset).cloned())).await
}

/// After `forebay migrate --to`, a host on the target continues all work of the SQLite store, with the same IDs and
/// keys, and reports no rewind.
#[forebay_testkit::apply(forebay_testkit::local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn moved_deployment_finishes_its_work() -> anyhow::Result<()> {
    let packs = tempfile::tempdir()?;
    record::write_packs(packs.path())?;
    let files = record::record_database(packs.path(), None).await?;
    assert!(!files["data/forebay.sqlite-wal"].is_empty());
    let product = Backend::current().product();
    let site = Site::after_downtime(product, &files).await?;
    let read_source = || {
        let mut files = release::read_directory(site.deployment.path(), "data")?;
        files.remove("data/moved");
        anyhow::Ok(files)
    };
    let source = read_source()?;

    let text = forebay(&site, "migrate --to", "FOREBAY_OBJECTS_LOCATION").await?;
    assert!(text.contains("blobs stay in") && text.contains("/moved"), "{text}");
    let report: Value = serde_json::from_str(&forebay(&site, "migrate --to --json", "").await?)?;
    assert_eq!([&report["shards"], &report["blobs"], &report["missing_blobs"]], [2, 1, 0], "{report}");
    assert!(read_source()? == source, "the source has changed");

    let keeps_directory = product == Some(Product::Postgres);
    if !keeps_directory {
        // Only the compiled packs are kept, which saves time.
        for entry in fs::read_dir(&site.deployment.host.data)? {
            let path = entry?.path();
            if !path.ends_with("cache") {
                fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path))?;
            }
        }
    }
    let site = site.start().await?;
    let host = &site.deployment.host;
    scenario::finish(&site, &serde_json::from_slice(&files[RECORDING])?).await.with_context(|| host.log_tail())?;
    let log = fs::read_to_string(&host.log)?;
    assert!(!log.contains("back in time") && !log.contains("lacks commits"), "{log}");
    if keeps_directory {
        for command in ["serve", "migrate", "migrate --to postgres://localhost/other", "backup unused"] {
            let error = forebay(&site, command, "FOREBAY_DATABASE_URL").await.unwrap_err();
            assert!(error.to_string().contains("has moved to a database server"), "{error}");
        }
    }
    Ok(())
}
