//! Long requests to an API that are in flight while hosts join, stop or fail, and while the database is unreachable. A
//! *handover* is the move of a shard from one host to another.
//!
//! The fake API leaves each request unanswered until the test answers it, so the tests assert order and counts instead
//! of times. All of them use the same [`workload`].

mod api;
mod cluster;
mod workload;

use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env;
use forebay_store::testing::create_database_url;
use forebay_testkit::database::{DatabaseServer, Product};
use forebay_testkit::http::Connection;
use forebay_testkit::process::free_address;
use forebay_testkit::proxy::Proxy;
use forebay_testkit::{apply, local_servers, only_postgres};
use rustix::process::Signal;
use serde_json::json;
use tokio::task::block_in_place;
use url::Url;

use self::cluster::{CALLERS, Cluster, NEW, OLD, until};

/// A stopping host waits for longer than any test holds a call.
const LONG_SHUTDOWN: &str = "shutdown.timeout_seconds = 600";
/// For tests in which no host fails. On a busy machine, a shorter lease could expire.
const LONG_LEASE: &str = "timeline.lease_seconds = 15";
/// The calls for which a stopping host waits before its shutdown timeout begins.
const UNREPEATABLE: &str = "/end/step";
/// More than three times the default lease.
const OUTAGE: Duration = Duration::from_secs(20);

async fn start_on(url: &str, settings: &[&str]) -> anyhow::Result<Cluster> {
    Cluster::start(&format!("database.url = '{url}'\n{}", settings.join("\n"))).await
}

async fn check_exit(cluster: &mut Cluster, host: &str, code: i32) -> anyhow::Result<()> {
    let status = cluster.await_exit(host).await?;
    ensure!(status.code() == Some(code), "{host} should exit with {code}: {status}");
    Ok(())
}

/// When a host stops or joins, no request that ends within the shutdown timeout is repeated.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn stopping_host_gives_its_shards_away_and_finishes_its_calls() -> anyhow::Result<()> {
    stop_one_of_two_hosts(Duration::ZERO).await
}

/// The calls go on for at least `call_time` after the handover.
async fn stop_one_of_two_hosts(call_time: Duration) -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| {
        cluster.join(NEW).await?;
        cluster.start_long_calls().await?;
        cluster.signal(OLD, Signal::TERM).await?;
        let sent_before = cluster.api.requests(&format!("{OLD}:")).len();
        env::sleep(call_time).await;
        cluster.check_handover("stopping").await?;
        cluster.check_senders_and_owners_cooperate().await?;
        cluster.finish().await?;
        let sent_later = cluster.api.requests(&format!("{OLD}:")).split_off(sent_before);
        ensure!(sent_later.is_empty(), "a host without shards has sent {sent_later:?}");
        check_exit(cluster, OLD, 0).await
    };
    start_on(&create_database_url(), &[LONG_SHUTDOWN, LONG_LEASE]).await?.run(scenario).await
}

/// An attempt belongs to the host that admitted it, so a shard can move without waiting for its attempts.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn shard_moves_to_a_joining_host_and_back_during_its_calls() -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| {
        cluster.start_long_calls().await?;
        cluster.join(NEW).await?;
        cluster.check_handover("joined").await?;
        cluster.check_senders_and_owners_cooperate().await?;

        // The attempts that the new host only counts must not keep it from exiting.
        cluster.signal(NEW, Signal::TERM).await?;
        check_exit(cluster, NEW, 0).await?;
        cluster.check_handover("returned").await?;
        cluster.finish().await
    };
    start_on(&create_database_url(), &[LONG_SHUTDOWN, LONG_LEASE]).await?.run(scenario).await
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn calls_of_a_stopping_host_are_recovered_only_once_it_is_killed() -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| {
        cluster.join(NEW).await?;
        cluster.start_long_calls().await?;
        cluster.signal(OLD, Signal::TERM).await?;
        // This outlasts the lease, so the stopping host has to keep up its heartbeat.
        env::sleep(Duration::from_secs(7)).await;
        cluster.check_handover("stopping").await?;

        cluster.expect_interruption();
        cluster.signal(OLD, Signal::KILL).await?;
        cluster.check_bystanders_go_on("killed").await?;
        cluster.check_recovered().await?;
        cluster.finish().await
    };
    start_on(&create_database_url(), &[LONG_SHUTDOWN]).await?.run(scenario).await
}

/// A host never changes an attempt that has been recovered, except that its response ends a hold.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn host_frozen_during_a_handover_changes_nothing_that_was_recovered() -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| {
        cluster.start_long_calls().await?;
        cluster.join(NEW).await?;
        cluster.check_handover("joined").await?;

        cluster.expect_interruption();
        cluster.signal(OLD, Signal::STOP).await?;
        cluster.check_recovered().await.context("while the old host is frozen")?;

        // It wakes up to its responses, and gets a shard back while the repetitions are in flight.
        cluster.api.answer("#1");
        cluster.signal(OLD, Signal::CONT).await?;
        cluster.check_bystanders_go_on("woken").await?;
        cluster.check_recovered().await.context("after the old host has woken up")?;
        cluster.finish().await
    };
    start_on(&create_database_url(), &[]).await?.run(scenario).await
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn calls_that_outlast_the_shutdown_timeout_are_recovered_before_their_deadline() -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| {
        cluster.join(NEW).await?;
        cluster.start_long_calls().await?;
        cluster.finish_calls(UNREPEATABLE).await?;
        cluster.expect_interruption();
        cluster.signal(OLD, Signal::TERM).await?;
        check_exit(cluster, OLD, 1).await?;
        cluster.check_recovered().await?;
        cluster.finish().await
    };
    start_on(&create_database_url(), &["shutdown.timeout_seconds = 2"]).await?.run(scenario).await
}

#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn rewind_during_a_handover_ends_the_attempts_of_a_live_host() -> anyhow::Result<()> {
    let mut server = DatabaseServer::start(Product::Postgres)?;
    let url = server.create_database()?;
    let scenario = async |cluster: &mut Cluster| {
        cluster.start_long_calls().await?;
        cluster.join(NEW).await?;
        // The admissions survive the rewind, and both hosts lose later commits.
        let snapshot = block_in_place(|| server.snapshot())?;
        cluster.check_bystanders_go_on("lost").await?;
        cluster.expect_interruption();
        block_in_place(|| server.restore(&snapshot))?;
        let admin = cluster.admin(NEW);
        let is_held = async || Ok(admin.stats().await.is_ok_and(|stats| stats["rewinds"]["restored"].is_object()));
        until("the restored work is held", is_held, |is_held| *is_held).await?;
        let update = json!({"held": false});
        let release = async || Connection::open(admin.address).await?.call("PATCH", "/api/v1/rewinds", &update).await;
        until("the work is released", release, |response| response.status.is_success()).await?;
        cluster.await_requests("/plain/message#2", CALLERS.len()).await?;
        cluster.await_shards().await?;
        cluster.check_recovered().await.context("after the rewind")?;

        cluster.api.answer("#1");
        cluster.check_bystanders_go_on("rewound").await?;
        cluster.check_recovered().await.context("after the responses to the requests from before the rewind")?;
        cluster.finish().await
    };
    start_on(&url, &[]).await?.run(scenario).await
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn only_host_keeps_its_responses_through_a_database_outage() -> anyhow::Result<()> {
    interrupt_database(&[], OUTAGE).await
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn two_hosts_keep_their_responses_through_a_database_outage() -> anyhow::Result<()> {
    interrupt_database(&[NEW], OUTAGE).await
}

/// One tenant's calls are answered during the outage, and the other's stay in flight throughout.
async fn interrupt_database(other_hosts: &[&'static str], outage: Duration) -> anyhow::Result<()> {
    let url = create_database_url();
    let server = Url::parse(&url)?.socket_addrs(|| None)?.into_iter().min().context("the server has no address")?;
    let (proxy, url) = Proxy::for_url(&url)?;
    let scenario = async |cluster: &mut Cluster| {
        for host in other_hosts {
            cluster.join(host).await?;
        }
        cluster.start_long_calls().await?;
        let sent_before = cluster.api.requests("").len();
        proxy.set_target(free_address()?);
        proxy.drop_connections();
        cluster.api.answer(CALLERS[0]);
        env::sleep(outage).await;
        let sent_during = cluster.api.requests("").split_off(sent_before);
        ensure!(sent_during.is_empty(), "requests were sent without a durable admission: {sent_during:?}");

        proxy.set_target(server);
        cluster.finish_calls(CALLERS[0]).await?;
        cluster.await_shards().await?;
        cluster.check_handover("reconnected").await?;
        cluster.finish().await
    };
    start_on(&url, &[]).await?.run(scenario).await
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_on_sqlite_repeats_no_call_that_ends_within_the_timeout() -> anyhow::Result<()> {
    restart_only_host(Duration::from_secs(2)).await
}

/// The calls go on for `call_time` after the host has begun to stop.
async fn restart_only_host(call_time: Duration) -> anyhow::Result<()> {
    let scenario = async |cluster: &mut Cluster| {
        cluster.start_long_calls().await?;
        cluster.finish_calls(UNREPEATABLE).await?;
        cluster.signal(OLD, Signal::TERM).await?;
        let is_ready = async || Ok(cluster.admin(OLD).get("/readyz").await.is_ok());
        until("the host is stopping", is_ready, |is_ready| !is_ready).await?;
        env::sleep(call_time).await;
        cluster.api.answer_all();
        check_exit(cluster, OLD, 0).await?;
        cluster.join(OLD).await?;
        cluster.finish().await
    };
    Cluster::start(LONG_SHUTDOWN).await?.run(scenario).await
}

/// These outlast any fixed bound of a minute.
mod extended {
    use super::*;

    const OVER_A_MINUTE: Duration = Duration::from_secs(75);

    #[apply(only_postgres)]
    #[tokio::test(flavor = "multi_thread")]
    async fn stopping_host_waits_for_as_long_as_its_timeout_allows() -> anyhow::Result<()> {
        tokio::try_join!(Box::pin(stop_one_of_two_hosts(OVER_A_MINUTE)), Box::pin(restart_only_host(OVER_A_MINUTE)))?;
        Ok(())
    }

    #[apply(only_postgres)]
    #[tokio::test(flavor = "multi_thread")]
    async fn responses_are_kept_through_a_long_database_outage() -> anyhow::Result<()> {
        interrupt_database(&[NEW], OVER_A_MINUTE).await
    }
}
