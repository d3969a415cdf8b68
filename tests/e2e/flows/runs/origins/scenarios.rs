//! The scenarios for the table in `origins.rs`. Each checks one rule for a run of any origin.
//!
//! A `Stage` starts a host and stops the run under test, the *subject*, just before it executes its script, which is a
//! list of operations for the `scripted` pack. The scenario then changes something, and releases the subject.

use anyhow::{Context, ensure};
use forebay_core::model::origin::RunOrigin;
use serde_json::{Value, json};

use super::super::{continue_with, start, time, wait};
use super::Origin;
use super::stage::{RARELY, Setup, Stage};
use crate::flows::call;
use crate::support::wait::until;

#[derive(Debug, Clone, Copy)]
pub(super) enum Scenario {
    HeldBySuspension,
    StepsHeldBySuspension,
    Disabled,
    OverQuota,
    Erased,
    LostPack,
    Hold,
    Ordering,
    FailedHead,
    Coalescing,
    QueueClass,
    ExecutorQueue,
    Moves,
    Stays,
    Cancellation,
    Descendants,
    Retention,
    Account,
    Audited(&'static str),
    Counted,
}

impl Scenario {
    pub(super) async fn run(self, origin: Origin) -> anyhow::Result<()> {
        let active = json!({"state": "active"});
        match self {
            Self::HeldBySuspension => held(origin, TENANT, json!({"state": "suspended"}), active).await,
            Self::Disabled => held(origin, TENANT, json!({"state": "disabled"}), active).await,
            Self::OverQuota => held(origin, TENANT, json!({"quota_rows": 1}), json!({"quota_rows": null})).await,
            Self::LostPack => held(origin, TENANT, json!({"packs": []}), json!({"packs": null})).await,
            Self::Hold => held(origin, "rewinds", json!({"held": true}), json!({"held": false})).await,
            Self::StepsHeldBySuspension => steps_held(origin).await,
            Self::Erased => erased(origin).await,
            Self::Ordering => ordering(origin).await,
            Self::FailedHead => failed_head(origin).await,
            Self::Coalescing => coalescing(origin).await,
            Self::QueueClass => queue_class(origin).await,
            Self::ExecutorQueue => executor_queue(origin).await,
            Self::Moves | Self::Stays => generation(origin, self).await,
            Self::Cancellation => cancellation(origin).await,
            Self::Descendants => descendants(origin).await,
            Self::Retention => retention(origin).await,
            Self::Account => account(origin).await,
            Self::Audited(operation) => audited(origin, operation).await,
            Self::Counted => counted(origin).await,
        }
    }
}

const TENANT: &str = "tenants/acme";

fn script(ops: impl Into<Vec<Value>>) -> Setup {
    Setup { ops: ops.into(), ..Setup::default() }
}

fn has_ended(run: &Value) -> bool {
    run["finished_at"].is_string()
}

/// The subject waits while `resource` has the fields of `hold`, and succeeds once it has those of `release`.
async fn held(origin: Origin, resource: &str, hold: Value, release: Value) -> anyhow::Result<()> {
    let stage = Stage::new(origin, Setup::default()).await?;
    // Runs are held only from this number of rows on, however small the quota is.
    stage.host.edit_database("UPDATE usage_counter SET stored_rows = stored_rows + 100000").await?;
    stage.api("PATCH", resource, hold.clone()).await?;
    if hold["quota_rows"].is_number() {
        let log = async || Ok(std::fs::read_to_string(&stage.host.env.harness.deployment.host.log)?);
        until("the host has measured the tenant", log, |log| log.contains("twenty times")).await?;
    }
    stage.release().await?;
    let is_decided = |run: &Value| run["queued_for"] == "hold" || has_ended(run);
    let mut run = stage.host.until(&stage.first, "the run is held or ends", is_decided).await?;
    if has_ended(&run) {
        run = stage.host.until(&stage.subject().await?, "the subject is held or ends", is_decided).await?;
    }
    ensure!(!has_ended(&run), "it has run");
    stage.api("PATCH", resource, release).await?;
    stage.host.ended(&stage.subject().await?, "succeeded").await.map(drop)
}

async fn steps_held(origin: Origin) -> anyhow::Result<()> {
    let stage = Stage::new(origin, script([call("/effect")])).await?;
    stage.api("PATCH", TENANT, json!({"state": "suspended"})).await?;
    // Lanes follow a tenant's state after a moment.
    let probe = async || {
        let run = stage.send("probe", json!([call("/probe")])).await?;
        is_step_held(&stage, &run, "/probe").await
    };
    until("the tenant's lanes are held", probe, |is_held| *is_held).await?;
    stage.release().await?;
    ensure!(is_step_held(&stage, &stage.first, "/effect").await?, "its request was sent");
    stage.api("PATCH", TENANT, json!({"state": "active"})).await?;
    stage.host.ended(&stage.first, "succeeded").await.map(drop)
}

/// Waits until the run's request for `path` is said to wait for its suspended tenant, or the run has ended.
async fn is_step_held(stage: &Stage, run: &str, path: &str) -> anyhow::Result<bool> {
    let check = async || {
        let run = stage.host.show(run).await?;
        if has_ended(&run) {
            return Ok(false);
        }
        let step = run["steps"].as_array().into_iter().flatten().find(|step| step.to_string().contains(path));
        let message = step.and_then(|step| step["message_id"].as_str()).context("no message")?;
        let why = stage.host.env.forebay(&format!("message show {message} --json")).await?;
        ensure!(why.contains("lane_paused"), "{why}");
        Ok(true)
    };
    until("the step is held or sent", check, |_| true).await
}

async fn erased(origin: Origin) -> anyhow::Result<()> {
    let stage = Stage::new(origin, script([wait("never")])).await?;
    stage.release().await?;
    let subject = stage.subject().await?;
    stage.host.waiting(&subject, "wait").await?;
    stage.api("DELETE", TENANT, Value::Null).await?;
    until("the subject is erased", async || stage.host.exists(&subject).await, |exists| !exists).await.map(drop)
}

async fn ordering(origin: Origin) -> anyhow::Result<()> {
    let stage = Stage::new(origin, Setup { has_later_event: true, ..script([wait("end")]) }).await?;
    let later = stage.later.as_deref().context("no later event")?;
    stage.release().await?;
    stage.host.waiting(&stage.subject().await?, "wait").await?;
    ensure!(stage.host.show(later).await?["queued_for"] == "earlier_run", "a later event has overtaken it");
    stage.signal("end").await?;
    stage.host.ended(later, "succeeded").await.map(drop)
}

async fn failed_head(origin: Origin) -> anyhow::Result<()> {
    let route = "failed_head = { failed = 'block' }";
    let stage = Stage::new(origin, Setup { route, ..script([json!({"reject_unless": "never"})]) }).await?;
    ensure!(stage.finish().await?["status"] == "failed", "it has not failed");
    let later = stage.send(stage.key(), json!([])).await?;
    ensure!(stage.host.show(&later).await?["queued_for"] == "earlier_run", "a later event does not wait");
    Ok(())
}

async fn coalescing(origin: Origin) -> anyhow::Result<()> {
    let stage = Stage::new(origin, Setup { route: "coalescing = 'latest_by_source'", ..Setup::default() }).await?;
    let outdated = stage.send(stage.key(), json!([{"result": 1}])).await?;
    let latest = stage.send(stage.key(), json!([{"result": 2}])).await?;
    stage.finish().await?;
    stage.host.ended(&latest, "succeeded").await?;
    ensure!(stage.host.show(&outdated).await?["status"] == "ignored", "an outdated event has run");
    Ok(())
}

async fn queue_class(origin: Origin) -> anyhow::Result<()> {
    let stage = Stage::new(origin, Setup { route: "queue_class = 'bulk'", ..Setup::default() }).await?;
    ensure!(stage.finish().await?["queue_class"] == "bulk", "it has left its class");
    Ok(())
}

/// The subject does not exceed a budget of one run, and then precedes a rival only if it is the older one.
async fn executor_queue(origin: Origin) -> anyhow::Result<()> {
    let stage = Stage::new(origin, Setup { budget: Some(1), ..Setup::default() }).await?;
    let hog = stage.send("hog", json!([{"spin_until": 100}])).await?;
    stage.host.until(&hog, "the budget is used up", |run| run["status"] == "running").await?;
    let rival = stage.send("rival", json!([])).await?;
    stage.release().await?;
    let waiting = stage.host.until(&stage.first, "it needs an executor", |run| run["status"] != "waiting").await?;
    ensure!(!has_ended(&waiting) && waiting["status"] != "running", "it has exceeded the budget");
    stage.cancel_by_force(&hog).await?;
    let subject = stage.finish().await?;
    let rival = stage.host.ended(&rival, "succeeded").await?;
    let [older, newer] = if origin == Origin::New(RunOrigin::Successor) { [rival, subject] } else { [subject, rival] };
    ensure!(time(&older["finished_at"])? <= time(&newer["finished_at"])?, "the newer run came first");
    Ok(())
}

async fn generation(origin: Origin, expected: Scenario) -> anyhow::Result<()> {
    let stage = Stage::new(origin, Setup { needs_unstarted_flow: true, ..script([call("/{setting}")]) }).await?;
    stage.deploy("fixed", RARELY).await?;
    let note = stage.finish().await?["note"].to_string();
    ensure!(note.contains("200 fixed") == matches!(expected, Scenario::Moves), "it has run with {note}");
    Ok(())
}

async fn cancellation(origin: Origin) -> anyhow::Result<()> {
    let forever = json!([wait("never")]);
    let can_continue = origin != Origin::New(RunOrigin::Connection);
    let last = if can_continue { continue_with(&forever) } else { wait("never") };
    let stage = Stage::new(origin, script([start(&forever), last])).await?;
    stage.release().await?;
    let subject = stage.subject().await?;
    let last = if can_continue { stage.host.successor(&subject).await? } else { subject.clone() };
    stage.host.waiting(&last, "wait").await?;
    stage.api("POST", &format!("runs/{last}/cancel"), Value::Null).await?;
    stage.host.ended(&last, "cancelled").await?;
    for event in stage.events_of("child").await? {
        let run = stage.host.env.item(&event, 0, |run| has_ended(run) || run["status"] == "waiting").await?;
        ensure!(has_ended(&run), "a child of an earlier run goes on");
    }
    Ok(())
}

/// The limit is two. A child is one of them, and the predecessor of a successor has started one.
async fn descendants(origin: Origin) -> anyhow::Result<()> {
    let stage = Stage::new(origin, script(vec![start(&json!([wait("never")])); 3])).await?;
    let started = stage.finish().await?["note"].to_string().matches("started").count();
    let expected = if matches!(origin, Origin::New(RunOrigin::Child | RunOrigin::Successor)) { 1 } else { 2 };
    ensure!(started == expected, "it has started {started} children");
    Ok(())
}

async fn retention(origin: Origin) -> anyhow::Result<()> {
    let mut stage =
        Stage::new(origin, script([continue_with(&json!([continue_with(&json!([wait("never")]))]))])).await?;
    stage.release().await?;
    let middle = stage.host.successor(&stage.subject().await?).await?;
    let last = stage.host.successor(&middle).await?;
    stage.host.waiting(&last, "wait").await?;
    stage.host.age().await?;
    ensure!(!stage.host.exists(&middle).await?, "a run in the middle of the chain is kept");
    stage.cancel_by_force(&stage.first).await.context("the chain has lost its first ID")?;
    stage.host.ended(&last, "cancelled").await.map(drop)
}

/// The tenant connects another account just before the subject makes its request.
async fn account(origin: Origin) -> anyhow::Result<()> {
    let stage = Stage::new(origin, Setup { uses_app: true, ..script([call("/old")]) }).await?;
    stage.api("DELETE", "connections/crm?tenant=acme&force=true", Value::Null).await?;
    let connection = json!({"access_token": "other-token", "account": "8"});
    stage.api("PUT", "connections/crm?tenant=acme", connection).await?;
    let subject = stage.finish().await?;
    ensure!(stage.host.env.count("/old").0 == 0, "its request has reached the new account");
    ensure!(subject.to_string().contains("account_changed"), "it has ended as {subject}");
    if origin == Origin::New(RunOrigin::Replay) {
        // The replay itself is made after the change.
        stage.api("POST", "runs/replay?from_start=true", json!({"ids": [subject["id"]]})).await?;
        stage.host.env.finished(subject["event_id"].as_str().context("no event")?, 2).await?;
        ensure!(stage.host.env.count("/old").0 == 0, "a later replay has reached the new account");
    }
    let event = stage.host.env.send_to("acme", json!({"key": "new", "ops": [call("/new")]})).await?;
    ensure!(stage.host.env.results(&event).await? == ["200 new"], "new work cannot use the new account");
    Ok(())
}

async fn audited(origin: Origin, operation: &str) -> anyhow::Result<()> {
    let stage = Stage::new(origin, Setup::default()).await?;
    let log = stage.api("GET", "audit", Value::Null).await?;
    ensure!(log.to_string().contains(operation), "the audit log is {log}");
    Ok(())
}

async fn counted(origin: Origin) -> anyhow::Result<()> {
    // Other tenants have ticks too, which must not fail.
    let stage = Stage::new(origin, script([wait("fail"), json!({"reject_unless": "never"})])).await?;
    stage.signal("fail").await?;
    stage.finish().await?;
    let admin = stage.host.env.harness.admin();
    let failed = admin.stats().await?["runs"]["failed"].take();
    ensure!(failed == 1, "{failed} runs count as failed");
    admin.wait_for_metric(r#"forebay_executions_total{pack="scripted",outcome="rejected"}"#, 1.0).await
}
