//! Hosts on a replicated database whose primary moves without losing a commit.

use std::net::TcpListener;
use std::ops::Range;
use std::sync::Arc;

use anyhow::Context;
use forebay_testkit::database::cluster::{Cluster, Replication, Topology};
use forebay_testkit::database::{self, PgBouncer, Product};
use forebay_testkit::deployment::destination;
use forebay_testkit::sink::Sink;
use serde_json::json;

use crate::faults::outages::{run_on_database, wait_for_readiness};
use crate::operations::doctor::assert_replication;
use crate::operations::startup::assert_startup_fails;
use crate::support::harness::{DESTINATION_SETTINGS, Harness};
use crate::support::wait;

const POSTGRES: Topology = Topology::Postgres(Replication::Asynchronous);
const MARIADB: Topology = Topology::MariaDb(Replication::Asynchronous);

fn prepare(sink: &Arc<Sink>, url: &str) -> anyhow::Result<Harness> {
    let ordered = destination("ordered", sink.address(), &format!("ordering = 'exact'\n{DESTINATION_SETTINGS}"));
    let settings = format!("{ordered}[database]\nurl = '{url}'\n[store]\nshards = 2\n");
    Harness::prepare_with_sink(Arc::clone(sink), &[], &settings)
}

async fn start(url: &str) -> anyhow::Result<Harness> {
    let mut host = prepare(&Arc::new(Sink::start().await?), url)?;
    host.restart().await?;
    Ok(host)
}

/// Sends each of `numbers` until it is acknowledged, and waits until all numbers up to the last have arrived in order.
async fn send(host: &Harness, numbers: Range<u32>) -> anyhow::Result<()> {
    for number in numbers.clone() {
        let message = json!({
            "destination": "ordered", "body": number, "ordering_key": "key", "idempotency_key": number.to_string(),
        });
        let post = async || Ok(host.admin().post("/api/v1/messages?tenant=demo", message.clone()).await?.status);
        let acknowledged = wait::until("the message is acknowledged", post, |status| status.is_success()).await;
        acknowledged.with_context(|| host.deployment.host.log_tail())?;
    }
    let received = async || {
        let bodies = host.sink.received().into_iter().map(|request| serde_json::from_slice(&request.body));
        let mut numbers: Vec<u32> = bodies.collect::<Result<_, _>>()?;
        // A message is sent again if its outcome could not be recorded.
        numbers.dedup();
        Ok(numbers)
    };
    let received = wait::until("all messages arrive", received, |received| received.contains(&(numbers.end - 1))).await;
    assert_eq!(received.with_context(|| host.deployment.host.log_tail())?, Vec::from_iter(0..numbers.end));
    Ok(())
}

async fn wait_until_unused(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let sql = match cluster.topology().product() {
        Product::Postgres => {
            "SELECT count(*) FROM pg_stat_activity WHERE usename = 'forebay' AND datname = current_database()"
        }
        _ => "SELECT count(*) FROM information_schema.processlist WHERE user = 'forebay'",
    };
    wait::until("no connection is left", async || cluster.query(node, sql), |count| count == &["0"]).await?;
    Ok(())
}

/// A host reads and writes only on a writable primary, whatever the privileges of its database user.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs mariadb"]
async fn privileged_host_leaves_a_read_only_mariadb() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(MARIADB)?;
    cluster.server(0).execute("GRANT ALL ON *.* TO forebay")?;
    let host = start(&cluster.url()).await?;
    send(&host, 0..5).await?;
    cluster.switch_over()?;
    send(&host, 5..10).await?;
    assert_eq!(cluster.query(0, "SELECT count(*) FROM message")?, ["5"], "the former primary was written to");
    wait_until_unused(&cluster, 0).await
}

/// Once the URL leads to another primary, all connections leave the former one within seconds, even if the host is idle
/// or that server still accepts writes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn idle_host_leaves_a_primary_that_stays_writable() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(POSTGRES)?;
    let host = start(&cluster.url()).await?;
    send(&host, 0..5).await?;
    host.settle().await?;
    cluster.catch_up(1)?;
    cluster.promote(1)?;
    wait_until_unused(&cluster, 0).await?;
    send(&host, 5..10).await?;
    assert!(std::fs::read_to_string(&host.deployment.host.log)?.contains("the database primary has changed"));
    Ok(())
}

/// The pooler keeps its connections to the former primary, and offers them to any client.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pgbouncer postgres"]
async fn host_follows_a_switchover_behind_a_pooler() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(POSTGRES)?;
    let pooler = PgBouncer::start_through(cluster.server(0), cluster.proxy().address())?;
    let host = start(&database::with_address(&cluster.url(), pooler.address())).await?;
    send(&host, 0..5).await?;
    cluster.switch_over()?;
    send(&host, 5..10).await?;
    wait_until_unused(&cluster, 0).await
}

/// A database URL may list several servers, as in libpq. Every command uses the first of their addresses that is a
/// writable primary, and skips an address that hangs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn host_list_skips_a_hanging_server_and_a_standby() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(POSTGRES)?;
    let hanging = TcpListener::bind("127.0.0.1:0")?;
    let (primary, standby) = (cluster.server(0).address(), cluster.server(1).address());
    let hosts = format!("{},localhost:{},{primary}", hanging.local_addr()?, standby.port());
    let url = cluster.node_url(0).replace(&primary.to_string(), &hosts);
    let url = format!("{url}?target_session_attrs=read-write&connect_timeout=2");
    for command in ["migrate", "doctor"] {
        let (succeeded, output) = run_on_database(command, &url).await?;
        assert!(succeeded, "{output}");
    }
    let host = start(&url).await?;
    drop(hanging);
    send(&host, 0..5).await?;
    host.settle().await?;
    cluster.catch_up(1)?;
    cluster.kill(0);
    wait_for_readiness(&host, "found no writable server").await?;
    cluster.promote(1)?;
    send(&host, 5..10).await
}

/// Starts hosts on different nodes, then kills the writer node.
async fn hosts_share_one_writer_node(topology: Topology) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(topology)?;
    let first = start(&cluster.multi_host_url()).await?;
    send(&first, 0..5).await?;

    let name = if topology == Topology::Galera { "Galera sends each commit to all 3" } else { "Group Replication" };
    assert_replication(&cluster.node_url(0), "ok", name).await?;

    let other_node = cluster.node_url(1);
    let stray = prepare(&first.sink, &other_node)?;
    let (log, (healthy, report)) =
        tokio::try_join!(assert_startup_fails(&stray), run_on_database("doctor", &other_node))?;
    assert!(log.contains("hosts are writing to another node"), "{log}");
    assert!(!healthy && report.contains("hosts are writing to another node"), "{report}");

    let [a, b, c] = [0, 1, 2].map(|node| cluster.server(node).address());
    let reversed = cluster.node_url(0).replace(&a.to_string(), &format!("{c},{b},{a}"));
    let mut second = prepare(&first.sink, &reversed)?;
    second.restart().await?;
    send(&second, 5..10).await?;

    cluster.kill(0);
    send(&first, 10..15).await?;
    send(&second, 15..20).await
}

/// On Galera and Group Replication, Forebay commits its transactions on one node at a time. A host or `doctor` that
/// reaches only another node is refused. If the node in use is lost, hosts continue without an operator, on a node that
/// has applied everything that they acknowledged.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs galera mariadb"]
async fn galera_has_one_writer_node_and_survives_its_loss() -> anyhow::Result<()> {
    hosts_share_one_writer_node(Topology::Galera).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs mysql"]
async fn multi_primary_group_has_one_writer_node_and_survives_its_loss() -> anyhow::Result<()> {
    hosts_share_one_writer_node(Topology::MultiPrimaryGroupReplication).await
}

/// Starting a cluster is slow, so only `make campaign NAME=failover` runs these variations.
mod campaign {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs mysql"]
    async fn host_follows_the_elections_of_a_single_primary_group() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Topology::GroupReplication)?;
        let host = start(&cluster.multi_host_url()).await?;
        send(&host, 0..5).await?;
        cluster.switch_over()?;
        send(&host, 5..10).await?;
        cluster.kill(1);
        send(&host, 10..15).await?;

        // A server that has left its group, or has restarted without joining it, has stale data.
        cluster.server(0).execute("STOP GROUP_REPLICATION; SET GLOBAL read_only = OFF")?;
        let (healthy, report) = run_on_database("doctor", &cluster.node_url(0)).await?;
        assert!(!healthy && report.contains("not an online member"), "{report}");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs galera mariadb"]
    async fn host_follows_a_proxy_to_another_writable_galera_node() -> anyhow::Result<()> {
        let mut cluster = Cluster::start(Topology::Galera)?;
        let host = start(&cluster.url()).await?;
        send(&host, 0..5).await?;
        cluster.promote(1)?;
        send(&host, 5..10).await?;
        wait_until_unused(&cluster, 0).await?;
        send(&host, 10..15).await
    }
}
