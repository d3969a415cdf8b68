//! What a host costs its database while it has nothing to do.

use forebay_testkit::database::{DatabaseServer, Product};
use forebay_testkit::github::push_body;
use serde_json::json;

use crate::support::harness::{Harness, edit_config, signed};
use crate::support::wait;

/// Number of consecutive renewals of the leases that are measured.
const RENEWALS: usize = 4;

/// Returns the statements and write transactions that the server has logged during the last [`RENEWALS`].
fn cost(server: &DatabaseServer) -> anyhow::Result<(usize, usize)> {
    let log = server.log()?;
    let periods: Vec<&str> = log.rsplit("UPDATE shard SET lease_until").skip(1).take(RENEWALS + 1).collect();
    anyhow::ensure!(periods.len() > RENEWALS, "the host has not renewed its leases often enough");
    let count = |text| periods[..RENEWALS].iter().map(|period| period.matches(text).count()).sum::<usize>();
    Ok((count("LOG:  execute ") + count("LOG:  statement: "), count("UPDATE commit_witness")))
}

/// While nothing changes, a host on PostgreSQL with default settings sends at most 17 statements a second, and writes
/// at most once every two seconds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn idle_host_writes_only_its_heartbeat() -> anyhow::Result<()> {
    let server = DatabaseServer::start(Product::Postgres)?;
    let url = server.create_database()?;
    server.execute("ALTER ROLE forebay SET log_statement = 'all'")?;
    let mut host = Harness::prepare(&["github"], &format!("[database]\nurl = '{url}'\n")).await?;
    edit_config(&host, |text| text.replace("lease_seconds = 2\n", ""))?;
    host.restart().await?;
    let message = json!({"destination": "sink", "body": 1, "delay_ms": 3_600_000});
    host.admin().post("/api/v1/messages?tenant=demo", json!({"messages": [message]})).await?.json()?;

    let is_quiet = |&(statements, writes): &(usize, usize)| statements <= 28 * RENEWALS && writes == RENEWALS;
    wait::until("the host is quiet", async || cost(&server), is_quiet).await?;

    host.deliver(&signed("after", "push", push_body(1, 2_000))).await?;
    host.admin().wait_for_metric(r#"forebay_messages{state="published"}"#, 1.0).await
}
