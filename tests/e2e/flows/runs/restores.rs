//! Follows an operator's procedure after a restore: the restored work is held, the provider resends the webhooks of the
//! interval that the host reports as lost, and the operator releases the work and acknowledges the restore.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_core::model::time::Timestamp;
use forebay_platform::env::Env;
use forebay_testkit::deployment::TENANT;
use forebay_testkit::http;
use serde_json::{Value, json};
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions, Connection};
use tokio::process::Command;

use super::{Host, call, id, post, sleep, time, wait, wait_at_most};
use crate::flows::{TestEnv, await_clock, schedule, ticks, timer};
use crate::support::browser::Browser;
use crate::support::programs::run;
use crate::support::wait::until;

const ORDERS: u32 = 9;

/// The webhooks that a provider has sent, with their times and routes.
#[derive(Default)]
struct Provider(Vec<(Timestamp, &'static str, Value)>);

impl Provider {
    async fn send(&mut self, host: &Host, route: &'static str, body: Value) -> anyhow::Result<()> {
        let sent_at = Env::system().now();
        let intake = host.env.harness.deployment.host.intake;
        let response = http::post(intake, &format!("/in/{TENANT}/{route}"), &body).await?;
        ensure!(response.status.is_success(), "{response:?}");
        self.0.push((sent_at, route, body));
        Ok(())
    }

    /// Starts runs that charge, wait for a signal and then ship.
    async fn order(&mut self, host: &Host, orders: Range<u32>) -> anyhow::Result<()> {
        for order in orders.clone() {
            let key = order.to_string();
            let ops = json!([call(&format!("/charge/{order}/ok")), wait(&key), call(&format!("/ship/{order}/ok"))]);
            self.send(host, "constant", json!({"key": key, "ops": ops})).await?;
        }
        host.env.await_requests("/api/charge", orders.end as usize).await
    }

    async fn approve(&mut self, host: &Host, orders: Range<u32>) -> anyhow::Result<()> {
        for order in orders {
            self.send(host, "go", json!({"key": order.to_string()})).await?;
        }
        Ok(())
    }
}

impl Host {
    async fn await_runs(&self, status: &str, count: u32) -> anyhow::Result<()> {
        let filter = format!("&status={status}");
        let list = async || self.env.harness.admin().list_all("/api/v1/runs", &filter).await;
        until(&filter, list, |events| events.len() == count as usize).await.map(drop)
    }

    async fn message(&self, expire_at: Option<Timestamp>) -> anyhow::Result<String> {
        let message = json!({"destination": "sink", "body": 1, "expire_at": expire_at});
        id(&self.api(&format!("messages?tenant={TENANT}"), message).await?.json()?["items"][0]["messages"][0]["id"])
    }

    /// Returns the IDs of the messages that the sink has received. Each `webhook-id` starts with the tenant.
    fn delivered(&self) -> Vec<String> {
        let prefix = format!("{TENANT}:");
        self.env.harness.sink.received().into_iter().map(|request| request.id.replace(&prefix, "")).collect()
    }

    async fn findings(&self) -> anyhow::Result<Vec<Value>> {
        let readiness = self.env.harness.admin().get("/readyz").await?;
        let findings = readiness["findings"].as_array().context("no findings")?.iter();
        Ok(findings.map(|finding| finding["name"].clone()).filter(|name| name == "rewind" || name == "hold").collect())
    }
}

/// How a backup gets into the data directory.
#[derive(Clone, Copy)]
enum Method {
    Command,
    /// The file is copied, so that the host has to notice the rewind.
    Copy,
}

impl TestEnv {
    /// Kills the host, and starts it again on `backup`.
    async fn go_back(&mut self, backup: &Path, method: Method) -> anyhow::Result<()> {
        self.harness.kill().await?;
        let data = self.harness.deployment.host.data.clone();
        match method {
            Method::Command => {
                _ = self.forebay(&format!("restore {} --data {}", backup.display(), data.display())).await?
            }
            Method::Copy => {
                for name in ["forebay.sqlite-wal", "forebay.sqlite-shm", "witness"] {
                    std::fs::remove_file(data.join(name))?;
                }
                std::fs::copy(backup, data.join("forebay.sqlite"))?;
            }
        }
        self.harness.restart().await
    }

    /// Stops the host, and points it at the directory `name`, which `program` makes of its data directory.
    async fn relocate(&mut self, program: &[&str], name: &str) -> anyhow::Result<()> {
        self.harness.stop().await?;
        let target = self.harness.deployment.path().join(name);
        let source = std::mem::replace(&mut self.harness.deployment.host.data, target.clone());
        run(Command::new(program[0]).args(&program[1..]).arg(source).arg(target)).await.map(drop)
    }

    /// Starts the host, and returns its record of rewinds.
    async fn start_with_rewinds(&mut self) -> anyhow::Result<forebay_api::Rewinds> {
        self.harness.restart().await?;
        Ok(serde_json::from_value(self.harness.admin().stats().await?["rewinds"].take())?)
    }
}

async fn restored_work_waits_while_new_work_goes_on(method: Method) -> anyhow::Result<()> {
    // Nothing may become due before the kill, even on a busy machine.
    const DUE_MS: u64 = 10_000;
    let mut host = Host::start().await?;
    host.env.forebay("lane set sink paused").await?;
    let soon = Env::system().now() + Duration::from_millis(DUE_MS);
    let pending = host.message(None).await?;
    let cancelled = host.message(None).await?;
    let overdue = host.message(Some(soon)).await?;
    let signalled = host.begin(json!([wait_at_most("resent", DUE_MS), post("/old/signalled")])).await?;
    let sleeping = host.begin(json!([sleep(DUE_MS), post("/old/woken")])).await?;
    host.env.run("timer", json!([timer("later", DUE_MS, &json!([post("/old/timer")]))])).await?;
    host.waiting(&signalled, "wait").await?;
    host.waiting(&sleeping, "sleep").await?;
    let backup = host.back_up().await?;
    host.env.go_back(&backup, method).await?;

    // This run ends after all of the above have become due.
    host.env.forebay("lane set sink open").await?;
    let new = host.message(None).await?;
    host.run(json!([sleep(DUE_MS + 500), post("/new")])).await?;
    host.signal("resent", 1).await?;
    host.run(json!([post("/new")])).await?;
    assert_eq!((host.paths(), host.delivered()), (vec!["/new".to_owned(); 2], vec![new.clone()]));
    let stuck = host.find_runs("stuck=true").await?;
    assert_eq!(
        BTreeSet::from_iter(stuck.iter().filter_map(|run| run["id"].as_str())),
        [&*signalled, &*sleeping].into()
    );
    assert!(stuck.iter().all(|run| run["waiting"]["reason"] == "hold"), "{stuck:?}");
    assert_eq!(host.findings().await?, ["rewind", "hold"]);
    let admin = host.env.harness.admin();
    let show = async |id: &str| admin.get(&format!("/api/v1/messages/{id}?why=true")).await;
    assert!(show(&pending).await?.to_string().contains("rewind --release"));
    assert_eq!(show(&overdue).await?["state"], "scheduled");
    host.env.forebay(&format!("message cancel {cancelled}")).await?;

    host.env.forebay("rewind --release").await?;
    host.env.await_requests("/api/old", 3).await?;
    assert!(host.results(&signalled).await?[0].contains("resent"), "the wait should not have timed out");
    host.env.harness.settle().await?;
    assert_eq!((host.delivered(), &show(&overdue).await?["state"]), (vec![new, pending], &json!("expired")));
    assert_eq!(host.findings().await?, ["rewind"]);
    Ok(())
}

/// Other work goes on, unless its ordering lane or ordering key puts it behind restored work.
#[tokio::test(flavor = "multi_thread")]
async fn restore_holds_only_the_restored_work() -> anyhow::Result<()> {
    restored_work_waits_while_new_work_goes_on(Method::Command).await
}

#[tokio::test(flavor = "multi_thread")]
async fn host_on_a_copied_backup_holds_only_the_restored_work() -> anyhow::Result<()> {
    restored_work_waits_while_new_work_goes_on(Method::Copy).await
}

/// A host that can tell that it starts on a copy of a database records a rewind before it starts any work.
#[tokio::test(flavor = "multi_thread")]
async fn copied_data_directory_is_held_once_and_a_renamed_one_is_not() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    host.env.forebay("lane set sink paused").await?;
    let pending = host.message(None).await?;
    let token = host.api("tokens", json!({"name": "old", "roles": ["read"]})).await?;
    ensure!(token.status.is_success(), "{token:?}");
    host.env.relocate(&["mv"], "renamed").await?;
    assert!(host.env.start_with_rewinds().await?.findings().is_empty());

    host.env.relocate(&["cp", "-a"], "copy").await?;
    let rewinds = host.env.start_with_rewinds().await?;
    assert!(rewinds.restored.is_some() && rewinds.tokens_suspended, "{rewinds:?}");
    assert!(!host.env.harness.admin().get("/readyz").await?.to_string().contains("another copy"));
    host.env.forebay("lane set sink open").await?;
    let lanes = async || host.env.forebay("lane show").await;
    until("the lane is held", lanes, |lanes| lanes.contains("held by a rewind")).await?;
    assert!(host.env.forebay("message show").await?.contains("scheduled (held)"));
    assert!(host.env.forebay("rewind").await?.starts_with("Before you resend or release"));
    assert!(host.env.harness.sink.received().is_empty());

    host.env.forebay("lane set sink paused").await?;
    host.env.forebay("rewind --release --resume-tokens").await?;
    host.env.harness.stop().await?;
    let rewinds = host.env.start_with_rewinds().await?;
    assert!(rewinds.items.len() == 1 && !rewinds.holds_work() && !rewinds.tokens_suspended, "{rewinds:?}");

    // A copy of the released copy is held again, and so is the work that was added during a hold.
    host.env.relocate(&["cp", "-a"], "second").await?;
    assert_eq!(host.env.start_with_rewinds().await?.restored.map(|held| held.messages), Some(1));
    let added = host.message(None).await?;
    host.env.relocate(&["cp", "-a"], "third").await?;
    assert_eq!(host.env.start_with_rewinds().await?.restored.map(|held| held.messages), Some(2));

    // A restore has already recorded what the host would notice.
    host.env.relocate(&["cp", "-a"], "restored").await?;
    host.env.forebay(&format!("restore --data {}", host.env.harness.deployment.host.data.display())).await?;
    assert_eq!(host.env.start_with_rewinds().await?.items.len(), 4);
    host.env.forebay("rewind --release").await?;
    host.env.forebay("lane set sink open").await?;
    host.env.harness.settle().await?;
    assert_eq!(BTreeSet::from_iter(host.delivered()), [pending, added].into());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tick_of_the_lost_interval_waits_for_the_release() -> anyhow::Result<()> {
    let mut env = TestEnv::start(&schedule("cron = '0 0 1 1 *'", &json!([]))).await?;
    await_clock(&env, 1).await?;
    env.harness.stop().await?;
    let data = env.harness.deployment.host.data.clone();
    // The database is from before this year's tick.
    let mut connection = SqliteConnectOptions::new().filename(data.join("forebay.sqlite")).connect().await?;
    sqlx::raw_sql("UPDATE schedule_cursor SET tick = tick - 1 WHERE name = 'poll'").execute(&mut connection).await?;
    connection.close().await?;
    let backup = env.harness.deployment.path().join("backup");
    for command in ["backup", "restore"] {
        env.forebay(&format!("{command} {} --data {}", backup.display(), data.display())).await?;
    }
    env.harness.restart().await?;
    // A tick that was active in the backup would block the later ones, so these are of another tenant.
    env.forebay("tenant create later").await?;
    let has_ticked = |events: &Vec<Value>| events.iter().any(|event| event["tenant"] == "later");
    until("new ticks go on", async || env.harness.admin().events().await, has_ticked).await?;
    assert_eq!(ticks(&env, "poll", 0).await?, 0);
    env.forebay("rewind --release").await?;
    ticks(&env, "poll", 1).await.map(drop)
}

/// A rewind is recorded with an interval of time. Every request whose commit was lost was sent within that interval,
/// provided that the sender's clock is within 30 s of the host's or the database's.
#[tokio::test(flavor = "multi_thread")]
async fn resending_the_reported_interval_applies_every_effect_once() -> anyhow::Result<()> {
    let mut host = Host::start().await?;
    let mut provider = Provider::default();
    let data = host.env.harness.deployment.host.data.clone();
    let backup = host.env.harness.deployment.path().join("backup");
    let files = format!("--data {} {}", data.display(), backup.display());

    // The backup has three runs that have ended, three that wait for signals, and a message that is due.
    provider.order(&host, 0..6).await?;
    host.await_runs("waiting", 6).await?;
    provider.approve(&host, 0..3).await?;
    host.await_runs("succeeded", 3).await?;
    host.env.forebay("lane set sink paused").await?;
    let pending = host.message(None).await?;
    host.env.forebay(&format!("backup {files}")).await?;
    provider.order(&host, 6..ORDERS).await?;
    provider.approve(&host, 3..ORDERS).await?;
    host.await_runs("succeeded", ORDERS).await?;
    host.env.harness.kill().await?;
    let requests = host.env.count("/").0;

    // As on a new machine.
    std::fs::remove_file(data.join("witness"))?;
    let restored: Value = serde_json::from_str(&host.env.forebay(&format!("restore --hold --json {files}")).await?)?;
    let rewind = &restored["rewinds"]["items"][0];
    let lost = time(&rewind["since"])?..time(&rewind["until"])?;
    let interval = format!("from {} to {}", lost.start, lost.end);
    let diagnosis = host.env.try_forebay(&format!("doctor --data {}", data.display())).await?;
    assert!(String::from_utf8_lossy(&diagnosis.stdout).contains(&interval), "{diagnosis:?}");
    host.env.harness.restart().await?;
    let admin = host.env.harness.admin();
    assert!(host.env.forebay("status").await?.contains(&interval));
    let filter = format!("&active_since={}&until={}", lost.start, time(&rewind["noticed_at"])?);
    assert_eq!((admin.list_all("/api/v1/runs", &filter).await?.len(), &rewind["runs"]), (6, &json!(6)));
    let filter = format!("&active_since={}", time(&rewind["noticed_at"])?);
    assert_eq!(admin.list_all("/api/v1/runs", &filter).await?.len(), 3);

    // The hold accepts everything, starts nothing and lets nothing expire, also after a crash.
    host.env.forebay("lane set sink open").await?;
    let expired = host.message(Some(Timestamp::from_millis(1))).await?;
    for (_, route, body) in std::mem::take(&mut provider.0).into_iter().filter(|(at, ..)| lost.contains(at)) {
        provider.send(&host, route, body).await?;
    }
    let unwanted = host.begin(json!([call("/unwanted")])).await?;
    host.env.crash().await?;
    until("the runs are held", async || admin.stats().await, |stats| stats["held"] == 7).await?;
    let is_paused = |lanes: &Value| lanes["items"][0]["gate"] == "paused";
    until("the lanes are paused", async || admin.get("/api/v1/lanes").await, is_paused).await?;
    assert_eq!(host.findings().await?, ["rewind", "hold"]);
    assert_eq!(admin.metric("forebay_held").await?, Some(1.0));
    assert_eq!(admin.get(&format!("/api/v1/messages/{expired}")).await?["state"], "scheduled");
    assert_eq!((host.env.count("/").0, host.env.harness.sink.received().len()), (requests, 0));
    host.cancel(&unwanted, "").await?;

    host.env.forebay("rewind --release").await?;
    host.await_runs("succeeded", ORDERS).await?;
    host.env.harness.settle().await?;
    assert_eq!(host.delivered(), [pending]);
    // A receiver applies one effect for each idempotency key.
    let mut keys = BTreeMap::<_, BTreeSet<_>>::new();
    for request in host.env.requests.lock().iter() {
        keys.entry(request.path.clone()).or_default().insert(request.headers["x-key"].clone());
    }
    assert_eq!(Vec::from_iter(keys.values().map(BTreeSet::len)), [1; 2 * ORDERS as usize], "{keys:?}");
    assert_eq!(host.env.count("/").0, requests + 9, "the lost steps should have been repeated");

    assert_eq!(host.findings().await?, ["rewind"]);
    assert_eq!(host.env.try_forebay("rewind --acknowledge 2").await?.status.code(), Some(3));
    host.env.forebay("rewind --acknowledge 1").await?;
    assert!(host.findings().await?.is_empty());
    assert_eq!(admin.metric("forebay_rewind_until_timestamp_seconds").await?, Some(0.0));
    assert!(host.env.forebay("audit --json").await?.contains("acknowledge"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs browser"]
async fn console_shows_a_restored_disk_until_it_is_acknowledged() -> anyhow::Result<()> {
    let browser = Browser::start().await?;
    let mut host = Host::start().await?;
    Provider::default().order(&host, 0..2).await?;
    host.env.harness.kill().await?;
    host.env.forebay(&format!("restore --hold --data {}", host.env.harness.deployment.host.data.display())).await?;
    host.env.harness.restart().await?;
    let since = id(&host.env.harness.admin().stats().await?["rewinds"]["items"][0]["since"])?;

    let console = format!("http://{}/console/", host.env.harness.deployment.host.admin);
    browser.open(&console).await?;
    browser.wait_for_text(&since).await?;
    browser.screenshot("rewind").await?;
    browser.click("//a[text()='2 runs that were active']").await?;
    browser.wait_for_text("constant").await?;
    browser.open(&console).await?;
    for (label, findings) in [("Release", 1), ("Acknowledge", 0)] {
        browser.click_button(&format!("{label}…")).await?;
        browser.click_dialog_button(label).await?;
        until(label, async || host.findings().await, |found| found.len() == findings).await?;
        browser.reload().await?;
    }
    browser.close().await
}
