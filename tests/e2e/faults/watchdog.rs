//! The host's watchdog must report work that stalls without an error, and a restarted host must take over its own
//! leases. The tests cause the stalls by editing the database of a running host.

use forebay_testkit::database::{self, Backend};
use forebay_testkit::deployment::destination;
use forebay_testkit::github::push_body;
use forebay_testkit::http;
use forebay_testkit::receiver::Reply;
use serde_json::{Value, json};
use sqlx::{Connection as _, SqliteConnection};

use crate::support::admin::count;
use crate::support::harness::{Harness, edit_config, signed};
use crate::support::wait;
use crate::tenancy::tenants::run;

async fn execute(host: &Harness, sql: &'static str) -> anyhow::Result<()> {
    let path = host.deployment.host.data.join("forebay.sqlite");
    let mut database = SqliteConnection::connect(&format!("sqlite://{}", path.display())).await?;
    sqlx::raw_sql(sql).execute(&mut database).await?;
    Ok(database.close().await?)
}

async fn send(host: &Harness, delay_ms: u64) -> anyhow::Result<String> {
    let message = json!({"destination": "sink", "body": 1, "delay_ms": delay_ms});
    let response = host.admin().post("/api/v1/messages?tenant=demo", json!({"messages": [message]})).await?.json()?;
    Ok(response["items"][0]["messages"][0]["id"].as_str().expect("the message is accepted").to_owned())
}

async fn wait_for_count(host: &Harness, kind: &str, state: &str, expected: u64) -> anyhow::Result<()> {
    wait::until(state, async || host.admin().stats().await, |stats| count(stats, kind, state) == expected).await?;
    Ok(())
}

/// Waits for a finding whose detail contains `text`, and returns the whole response.
async fn wait_for_finding(host: &Harness, text: &str) -> anyhow::Result<Value> {
    let readiness = async || http::get(host.deployment.host.admin, "/readyz").await?.json();
    wait::until(text, readiness, |body| body["findings"].to_string().contains(text)).await
}

async fn why(host: &Harness, id: &str) -> anyhow::Result<String> {
    Ok(host.admin().get(&format!("/api/v1/messages/{id}?why=true")).await?["diagnosis"].to_string())
}

fn log(host: &Harness) -> anyhow::Result<String> {
    Ok(std::fs::read_to_string(&host.deployment.host.log)?)
}

/// Work that is due and has had no recorded reason to wait for 10 s is a stall. The host reports it in a metric, the
/// log, readiness and `message show`, and tries to repair it. This is one test, because a stall takes ten seconds to
/// show.
#[tokio::test(flavor = "multi_thread")]
async fn silent_stalls_are_reported() -> anyhow::Result<()> {
    let mut host = Harness::prepare(&["github"], "").await?;
    edit_config(&host, |text| text.replace("[inbound]", "[inbound]\nworkers_per_pack = 0"))?;
    host.restart().await?;
    host.deliver(&signed("unclaimed", "push", push_body(1, 2_000))).await?;
    let lost = send(&host, 3_600_000).await?;
    send(&host, 0).await?;
    wait_for_count(&host, "messages", "published", 1).await?;
    // The message is beyond the end of the feed, where no repair finds it, so the stall lasts.
    execute(&host, "UPDATE message SET seq = 1000, due_at = 0, eligible_at = 0 WHERE state = 0").await?;

    let explain = async || why(&host, &lost).await;
    wait::until("`message show` names the stall", explain, |why| why.contains("The watchdog reports")).await?;
    wait_for_finding(&host, "due messages are not sent").await?;
    host.admin().wait_for_metric(r#"forebay_watchdog_repairs_total{stage="messages"}"#, 1.0).await?;

    wait_for_finding(&host, "runs are ready but no host claims them").await?;
    host.admin().wait_for_metric(r#"forebay_overdue_seconds{stage="runs"}"#, 10.0).await?;
    assert!(log(&host)?.contains("reconnecting and reconciling"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unrecorded_ticks_and_unreclaimed_leases_are_overdue() -> anyhow::Result<()> {
    let mut host = Harness::prepare(&["github", "ledger"], "").await?;
    let destinations = ["api", "ordered"].map(|name| destination(name, host.sink.address(), "")).concat();
    edit_config(&host, |text| text.replace("[inbound]", "[inbound]\nworkers_per_pack = 0") + &destinations)?;
    host.restart().await?;
    host.deliver(&signed("abandoned", "push", push_body(1, 2_000))).await?;
    // The counters still call the run ready.
    execute(&host, "UPDATE work_item SET state = 3, sort_key = 1, lease_token = id WHERE pack = 'github'").await?;
    let refuse = "CREATE TRIGGER refuse BEFORE UPDATE ON schedule_cursor BEGIN SELECT RAISE(ABORT, 'refused'); END";
    execute(&host, refuse).await?;
    host.admin().wait_for_metric(r#"forebay_overdue_seconds{stage="leases"}"#, 2.0).await?;
    host.admin().wait_for_metric(r#"forebay_overdue_seconds{stage="schedules"}"#, 2.0).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn reads_that_miss_a_commit_are_overdue() -> anyhow::Result<()> {
    let url = Backend::Postgres.create_database();
    let host = Harness::start_with(&[], &format!("[database]\nurl = '{url}'\n[store]\nshards = 1\n")).await?;
    run(&host, "lane set sink paused")?;
    // Only transactions that write see the version of the gates.
    let hide = "DO $$ BEGIN ALTER TABLE mark RENAME TO all_marks; CREATE VIEW mark AS SELECT * FROM all_marks \
                WHERE name <> 'gates' \
                OR EXISTS (SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'); END $$";
    database::execute(&url, hide)?;
    host.admin().wait_for_metric(r#"forebay_overdue_seconds{stage="reads"}"#, 2.0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_from_a_clock_that_was_ahead_is_sent_and_the_clock_is_named() -> anyhow::Result<()> {
    let mut host = Harness::start(&[]).await?;
    host.sink.set_reply(Reply::Status(::http::StatusCode::INTERNAL_SERVER_ERROR));
    send(&host, 0).await?;
    let delayed = send(&host, 600_000).await?;
    wait_for_count(&host, "messages", "retrying", 1).await?;
    host.stop().await?;
    let two_hours_ahead = "UPDATE message SET created_at = created_at + 7200000, due_at = due_at + 7200000, \
                           eligible_at = eligible_at + 7200000, admitted_at = admitted_at + 7200000, \
                           queued_at = queued_at + 7200000";
    execute(&host, two_hours_ahead).await?;
    std::fs::remove_dir_all(host.deployment.host.data.join("timeline"))?;
    host.sink.set_reply(Reply::OK);
    host.restart().await?;

    wait_for_count(&host, "messages", "published", 1).await?;
    assert_eq!(wait_for_finding(&host, "a clock was ahead").await?["ready"], true);
    assert!(log(&host)?.contains("a clock was ahead"));
    assert!(why(&host, &delayed).await?.contains("a clock was ahead"));
    Ok(())
}

mod smoke {
    use super::*;

    /// A host on SQLite cannot have peers, so the leases that it finds are its predecessor's.
    #[tokio::test(flavor = "multi_thread")]
    async fn restarted_host_does_not_wait_for_its_own_leases() -> anyhow::Result<()> {
        let mut host = Harness::prepare(&[], "").await?;
        edit_config(&host, |text| text.replace("lease_seconds = 2", "lease_seconds = 3600"))?;
        host.restart().await?;
        host.kill().await?;
        host.restart().await?;
        send(&host, 0).await?;
        wait_for_count(&host, "messages", "published", 1).await
    }
}
