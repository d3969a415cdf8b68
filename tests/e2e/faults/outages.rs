//! Hosts on a database server that fails in various ways. They must say so, and recover without a restart.

use std::sync::Arc;

use anyhow::Context;
use forebay_testkit::database::{self, Backend, DatabaseServer, Product};
use forebay_testkit::deployment::Deployment;
use forebay_testkit::proxy::Proxy;
use forebay_testkit::{apply, http, local_servers};

use crate::operations::startup::assert_startup_fails;
use crate::support::admin::count;
use crate::support::harness::{Harness, signed};
use crate::support::{cases, paths, received, wait};

const PACKS: [&str; 1] = ["github"];

fn settings(url: &str) -> String {
    format!("[database]\nurl = \"{url}\"\n[store]\nshards = 2\n")
}

/// Delivers a push, retrying as a provider would. All share one ordering lane, and each emits one message.
async fn push(host: &Harness, key: &str) -> anyhow::Result<()> {
    let delivery = signed(key, "push", push_body()?);
    wait::until(key, async || Ok(host.deliver(&delivery).await?.status), |status| status.is_success()).await?;
    Ok(())
}

fn push_body() -> anyhow::Result<bytes::Bytes> {
    Ok(cases::github().into_iter().find(|case| case.event == "push").context("no push sample")?.body)
}

/// Waits until the host is ready, and has processed and published exactly `pushes` pushes.
async fn assert_recovered(host: &Harness, pushes: u64) -> anyhow::Result<()> {
    host.settle_all().await.with_context(|| host.deployment.host.log_tail())?;
    wait_for_readiness(host, "\"ready\":true").await?;
    let stats = host.admin().stats().await?;
    assert_eq!((count(&stats, "runs", "succeeded"), count(&stats, "messages", "published")), (pushes, pushes));
    assert_eq!(received::messages(&host.sink).len() as u64, pushes);
    Ok(())
}

pub(crate) async fn wait_for_readiness(host: &Harness, text: &str) -> anyhow::Result<()> {
    let readiness = async || Ok(http::get(host.deployment.host.admin, "/readyz").await?.json()?.to_string());
    wait::until(text, readiness, |body| body.contains(text)).await.with_context(|| host.deployment.host.log_tail())?;
    Ok(())
}

/// Runs a command such as `doctor`. Returns whether it succeeded, and its output.
pub(crate) async fn run_on_database(name: &str, url: &str) -> anyhow::Result<(bool, String)> {
    let directory = tempfile::tempdir()?;
    let mut command = tokio::process::Command::new(paths::binary());
    command.arg(name).current_dir(&directory).env("FOREBAY_DATABASE_URL", url).env("FOREBAY_STORE_SHARDS", "2");
    let deployment = Deployment::new(paths::binary(), Vec::new(), "")?;
    // Any host that has used the database has encrypted something with the key that all deployments share.
    if name == "doctor" {
        command.arg("--secrets").arg(&deployment.host.secrets);
    }
    let output = command.output().await?;
    Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn four_hosts_start_together_on_empty_database() -> anyhow::Result<()> {
    let settings = settings(&Backend::current().create_database());
    let mut first = Harness::prepare(&PACKS, &settings).await?;
    let peer = || Harness::prepare_with_sink(Arc::clone(&first.sink), &PACKS, &settings);
    let (mut second, mut third, mut fourth) = (peer()?, peer()?, peer()?);
    tokio::try_join!(first.restart(), second.restart(), third.restart(), fourth.restart())?;
    tokio::try_join!(push(&first, "a"), push(&second, "b"), push(&third, "c"), push(&fourth, "d"))?;
    assert_recovered(&first, 4).await
}

/// The server answers probes and accepts events, but rejects every finish. Such a stall is never silent.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn failing_finishes_reach_log_metrics_and_readiness() -> anyhow::Result<()> {
    let url = Backend::current().create_database();
    let host = Harness::start_with(&PACKS, &settings(&url)).await?;
    database::execute(&url, "ALTER TABLE work_item ADD CONSTRAINT never_finishes CHECK (finished_at IS NULL)")?;
    push(&host, "stuck").await?;
    wait_for_readiness(&host, "store operation `finish` has failed").await?;
    host.admin().wait_for_metric("forebay_store_errors_total{operation=\"finish\"}", 3.0).await?;
    host.admin().wait_for_metric("forebay_stalls", 1.0).await?;
    let log = async || Ok(std::fs::read_to_string(&host.deployment.host.log)?);
    wait::until("the stall is logged", log, |log| log.contains("processing is stalled")).await?;
    database::execute(&url, "ALTER TABLE work_item DROP CONSTRAINT never_finishes")?;
    assert_recovered(&host, 1).await
}

/// This needs servers of its own, and waits for several timeouts.
mod extended {
    use super::*;

    /// A host recovers without a restart, as long as the failover loses no commit. `forebay doctor` names the server's
    /// settings that can lose acknowledged events. This is one test, because starting a server is expensive.
    #[apply(local_servers)]
    #[tokio::test(flavor = "multi_thread")]
    async fn host_survives_dropped_connections_read_only_server_and_failover() -> anyhow::Result<()> {
        let product = Backend::current().product().context("no server")?;
        let mut server = DatabaseServer::start(product)?;
        let (proxy, url) = Proxy::for_url(&server.create_database()?)?;
        let host = Harness::start_with(&PACKS, &settings(&url)).await?;
        push(&host, "before").await?;
        proxy.drop_connections();
        push(&host, "reconnected").await?;
        assert_recovered(&host, 2).await?;

        let primary = server.fail_over()?;
        wait_for_readiness(&host, "writable server").await?;
        assert_eq!(host.deliver(&signed("refused", "push", push_body()?)).await?.status, 503);
        let (healthy, report) = run_on_database("doctor", &url).await?;
        assert!(!healthy && report.contains("read_only = on"), "{report}");

        // The connections to the former primary stay open, so the host must give them up by itself.
        proxy.set_target(primary.address());
        push(&host, "failed-over").await?;
        assert_recovered(&host, 3).await?;

        // A firewall that has forgotten the connections drops their packets without closing them.
        proxy.freeze_existing();
        push(&host, "black-hole").await?;
        assert_recovered(&host, 4).await?;

        let (healthy, report) = run_on_database("doctor", &url).await?;
        assert!(healthy && report.contains("none is unsafe"), "{report}");
        let (statement, name, value) = match product {
            Product::Postgres => ("ALTER SYSTEM SET", "fsync", "off"),
            _ => ("SET GLOBAL", "innodb_flush_log_at_trx_commit", "2"),
        };
        let setting = format!("{name} = {value}");
        primary.execute(&format!("{statement} {setting}"))?;
        if product == Product::Postgres {
            primary.execute("SELECT pg_reload_conf()")?;
            wait::until("fsync is off", async || database::query(&url, "SHOW fsync"), |value| value == &["off"])
                .await?;
        }
        let (healthy, report) = run_on_database("doctor", &url).await?;
        assert!(!healthy && report.contains(&setting), "{report}");
        let log = assert_startup_fails(&Harness::prepare(&[], &settings(&url)).await?).await?;
        assert!(log.contains(&setting), "{log}");
        let (healthy, report) = run_on_database("doctor", &format!("{url}?allow_unsafe={name}")).await?;
        assert!(healthy && report.contains("accepted by allow_unsafe"), "{report}");
        Ok(())
    }
}
