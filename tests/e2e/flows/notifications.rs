//! Notifications, in which the host tells the application about changes to runs and connections. Unless a test has a
//! receiver of its own, they go to the sink.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use forebay_platform::env::{self, Env};
use forebay_testkit::only_postgres;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::*;
use crate::operations::doctor::await_finding;
use crate::support::received;

const SETTINGS: &str = "[notifications]\ndestination = 'notifications'\n";
/// Names the destination that [`create_app_destination`] creates.
const APP_SETTINGS: &str = "[notifications]\ndestination = 'app'\n";
const API_FLOWS: &str = "\n[api]\nflows = ['child']\n";

/// Returns the body of each distinct notification of one type that the sink has received, whatever its reply.
fn notifications(harness: &Harness, kind: &str) -> Vec<Value> {
    let messages = received::messages(&harness.sink).into_values();
    let bodies = messages.filter_map(|attempts| serde_json::from_slice::<Value>(&attempts[0].body).ok());
    bodies.filter(|body| body["type"] == format!("forebay.{kind}")).collect()
}

async fn await_notifications(harness: &Harness, kind: &str, count: usize) -> anyhow::Result<Vec<Value>> {
    wait::until(kind, async || Ok(notifications(harness, kind)), |found| found.len() >= count).await
}

/// Creates a destination for the sink that has the default settings.
async fn create_app_destination(env: &TestEnv) -> anyhow::Result<()> {
    let url = format!("http://{}/app", env.harness.sink.address());
    env.api("PUT", "destinations/app", json!({"url": url, "secret": "notifications"})).await?;
    Ok(())
}

/// Sends a request that is safe to repeat, to each host in turn until one has accepted it.
async fn call_any(hosts: &[SocketAddr], method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
    let mut addresses = hosts.iter().cycle();
    let clock = Env::system().clock;
    let deadline = clock.monotonic() + Duration::from_secs(120);
    loop {
        let address = *addresses.next().context("no hosts")?;
        let attempt = async { Connection::open(address).await?.call(method, &format!("/api/v1/{path}"), &body).await };
        match attempt.await {
            Ok(response) if response.status.is_success() => return response.json(),
            other => ensure!(clock.monotonic() < deadline, "{method} {path}: {other:?}"),
        }
        env::sleep(Duration::from_millis(20)).await;
    }
}

/// Starts a run through the API, and returns its ID.
async fn start_run(hosts: &[SocketAddr], tenant: &str, key: &str, ops: Value) -> anyhow::Result<String> {
    let body = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}, "idempotency_key": key});
    let run = call_any(hosts, "POST", &format!("runs?tenant={tenant}"), body).await?;
    Ok(run["id"].as_str().context("no ID")?.to_owned())
}

/// If the destination of notifications does not exist, they wait, and a finding says so.
#[tokio::test(flavor = "multi_thread")]
async fn notifications_wait_for_their_destination_and_ignore_the_state_of_their_tenant() -> anyhow::Result<()> {
    let env = TestEnv::start_with(API_FLOWS, APP_SETTINGS).await?;
    let hosts = [env.harness.admin().address];
    await_finding(&env.harness, "notifications", "no such HTTP destination").await?;
    env.api("PATCH", "tenants/acme", json!({})).await?;
    env.api("PATCH", "tenants/acme", json!({"state": "suspended"})).await?;
    let failed = start_run(&hosts, "acme", "1", json!([{"reject_unless": "a value of the provider"}])).await?;
    let ended = start_run(&hosts, "acme", "2", json!([{"result": "a value of the provider"}])).await?;
    let stored = async || env.harness.admin().list_all("/api/v1/messages", "&tenant=_acme").await;
    wait::until("both runs have ended", stored, |messages| messages.len() == 2).await?;
    env.api("DELETE", "tenants/acme", Value::Null).await?;
    let show = async || Ok(env.try_api("GET", "tenants/acme", Value::Null).await?.status);
    wait::until("the tenant is erased", show, |status| *status == 404).await?;

    create_app_destination(&env).await?;
    for (kind, run, status, cause) in
        [("run.failed", failed, "failed", json!("rejected")), ("run.ended", ended, "succeeded", Value::Null)]
    {
        let found = await_notifications(&env.harness, kind, 1).await?;
        let data = json!({
            "tenant": "acme", "run_id": run, "root_run_id": run, "pack": "scripted", "flow": "child",
            "status": status, "cause": cause,
        });
        assert_eq!(
            found,
            [json!({"type": format!("forebay.{kind}"), "timestamp": found[0]["timestamp"], "data": data})]
        );
    }
    assert_eq!(env.try_api("PATCH", "tenants/_acme", json!({})).await?.status, 422);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_pack_nor_an_application_can_send_to_the_destination_of_notifications() -> anyhow::Result<()> {
    let env = TestEnv::start_with(API_FLOWS, "[notifications]\ndestination = 'sink'\n").await?;
    let admin = env.harness.admin();
    let forged = json!({"destination": "sink", "body": {"type": "forebay.run.failed"}});
    assert_eq!(env.try_api("POST", &format!("messages?tenant={TENANT}"), forged).await?.status, 403);
    start_run(&[admin.address], TENANT, "1", json!([call_sink(), {"emit": "sink"}])).await?;
    await_notifications(&env.harness, "run.ended", 1).await?;
    let failed = async || admin.list_all("/api/v1/messages", "&state=failed").await;
    wait::until("the pack's message has failed", failed, |messages| messages.len() == 1).await?;
    assert_eq!(received::messages(&env.harness.sink).len(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn notification_that_is_answered_with_410_is_retried() -> anyhow::Result<()> {
    let env = TestEnv::start_with(API_FLOWS, SETTINGS).await?;
    let admin = env.harness.admin();
    env.harness.sink.set_reply(Reply::Status(StatusCode::GONE));
    start_run(&[admin.address], TENANT, "1", json!([])).await?;
    await_notifications(&env.harness, "run.ended", 1).await?;
    env.harness.sink.set_reply(Reply::OK);
    let published = async || admin.list_all("/api/v1/messages", "&state=published").await;
    wait::until("its lane has not been paused", published, |found| !found.is_empty()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn notifications_of_one_tenant_do_not_wait_for_those_of_another() -> anyhow::Result<()> {
    let receiver = Receiver::start(|request| {
        let is_flooding = request.headers["forebay-tenant"] == "_other";
        if is_flooding { Reply::After(Latch::default(), Box::new(Reply::OK)) } else { Reply::OK }
    })
    .await?;
    let app = destination("app", receiver.address, "in_flight_messages = 1\ndeadline_ms = 30_000");
    let env = TestEnv::start_with(API_FLOWS, &(app + APP_SETTINGS)).await?;
    let admin = env.harness.admin();
    for key in 0..20 {
        start_run(&[admin.address], "other", &key.to_string(), json!([])).await?;
    }
    let flood = async || admin.list_all("/api/v1/messages", "&tenant=_other").await;
    wait::until("no run has waited for the receiver", flood, |messages| messages.len() == 20).await?;
    start_run(&[admin.address], TENANT, "1", json!([])).await?;
    let published = async || admin.list_all("/api/v1/messages", "&state=published").await;
    let published = wait::until("the other tenant's is delivered", published, |found| !found.is_empty()).await?;
    assert_eq!(published[0]["tenant"], "_demo");
    Ok(())
}

/// The size of [`every_change_arrives`].
struct Storm {
    failures: usize,
    keys: usize,
    kills: usize,
    /// The least time for which the receiver is down. It is down until all changes have happened.
    outage: Duration,
}

/// Prepares two hosts whose destination `crm` needs a pasted key. That API rejects every key on the path `/revoked`.
async fn start_hosts_with_app() -> anyhow::Result<(TestEnv, Receiver)> {
    let crm = Receiver::start(|request| {
        if request.path.ends_with("/revoked") { Reply::Status(StatusCode::UNAUTHORIZED) } else { Reply::OK }
    })
    .await?;
    let settings = destination("crm", crm.address, "credential = 'crm'\nretry_initial_ms = 20\nretry_max_ms = 200");
    let mut env = TestEnv::prepare(API_FLOWS, &(settings + APP_SETTINGS)).await?;
    env.edit_manifest("\"sink\"", "'crm'")?;
    // Unlike `start_hosts`, this keeps the short leases, for which every kill has to wait.
    let first = &mut env.harness.deployment.host;
    first.env.extend([("FOREBAY_DATABASE_URL", create_database_url()), ("FOREBAY_STORE_SHARDS", "2".to_owned())]);
    let mut peer = Harness::prepare(&[], "").await?;
    let second = &mut peer.deployment.host;
    second.config.clone_from(&first.config);
    second.packs.clone_from(&first.packs);
    second.env.clone_from(&first.env);
    env.harness.restart().await?;
    peer.restart().await?;
    env.peer = Some(peer);
    // No tenant has enough notifications to open its circuit. With the harness's short backoff, the outage would
    // therefore ask for thousands of attempts a second, and leave unoptimized hosts no CPU time for their leases.
    create_app_destination(&env).await?;
    let app = json!({
        "type": "form", "fields": [{"name": "key"}], "check": format!("http://{}/me", crm.address),
        "credential": {"type": "bearer", "token": "{key}"}, "same_account": true,
    });
    env.api("PUT", "credentials/crm?shared=true", app).await?;
    Ok((env, crm))
}

/// Makes runs fail and keys be rejected, and counts its progress. Returns the runs that fail.
async fn cause_changes(
    hosts: [SocketAddr; 2],
    storm: &Storm,
    progress: &tokio::sync::watch::Sender<usize>,
) -> anyhow::Result<BTreeSet<String>> {
    let total = storm.failures + storm.keys;
    let change = |number: usize| async move {
        let order = [hosts[number % 2], hosts[1 - number % 2]];
        let tenant = format!("t{}", number * storm.keys / total);
        // The first change of each tenant revokes its key, which spreads both kinds over the whole storm.
        let revokes = number * storm.keys % total < storm.keys;
        let op =
            if revokes { json!({"call": {"to": "crm", "path": "/revoked"}}) } else { json!({"reject_unless": "x"}) };
        let run = start_run(&order, &tenant, &number.to_string(), json!([op])).await?;
        progress.send_modify(|done| *done += 1);
        anyhow::Ok(if revokes { None } else { Some(run) })
    };
    let runs: Vec<Option<String>> = stream::iter(0..total).map(change).buffer_unordered(8).try_collect().await?;
    Ok(runs.into_iter().flatten().collect())
}

/// Counts the distinct messages of one type for each value of a field of their data.
fn count_by(harness: &Harness, kind: &str, field: &str) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for body in notifications(harness, kind) {
        *counts.entry(body["data"][field].as_str().unwrap().to_owned()).or_default() += 1;
    }
    counts
}

/// Runs fail and keys are revoked on two hosts that are killed in turn, while the receiver is down.
async fn every_change_arrives(storm: Storm) -> anyhow::Result<()> {
    let (mut env, _crm) = start_hosts_with_app().await?;
    let hosts = [env.harness.admin().address, env.peer.as_ref().context("no peer")?.admin().address];
    let tenants = BTreeSet::from_iter((0..storm.keys).map(|number| format!("t{number}")));
    for tenant in &tenants {
        env.api("PATCH", &format!("tenants/{tenant}"), json!({})).await?;
        let grant = json!({"fields": {"key": format!("the-key-of-{tenant}")}});
        env.api("PUT", &format!("connections/crm?tenant={tenant}"), grant).await?;
    }
    await_notifications(&env.harness, "connection.ready", storm.keys).await?;

    env.harness.sink.set_reply(Reply::Hangup);
    let (progress, mut progressed) = tokio::sync::watch::channel(0);
    let kills = async {
        for kill in 0..storm.kills {
            let due = (kill + 1) * (storm.failures + storm.keys) / (storm.kills + 1);
            progressed.wait_for(|done| *done >= due).await?;
            let host = if kill % 2 == 0 { &mut env.harness } else { env.peer.as_mut().context("no peer")? };
            host.kill().await?;
            host.restart().await?;
        }
        anyhow::Ok(())
    };
    let outage = async {
        env::sleep(storm.outage).await;
        anyhow::Ok(())
    };
    let (failed, (), ()) = tokio::try_join!(cause_changes(hosts, &storm, &progress), kills, outage)?;
    assert_eq!(failed.len(), storm.failures);
    let admin = env.harness.admin();
    let changes = async || {
        let rejected = admin.list_all("/api/v1/connections", "&status=rejected").await?.len();
        Ok((admin.stats().await?["runs"]["failed"].clone(), rejected))
    };
    let all = (json!(storm.failures), storm.keys);
    wait::until("the receiver holds up no change", changes, |changes| *changes == all).await?;

    env.harness.sink.set_reply(Reply::OK);
    let expected = [("run.failed", "run_id", &failed), ("connection.rejected", "tenant", &tenants)];
    for (kind, field, subjects) in expected {
        let filter = format!("&type=forebay.{kind}&state=published");
        let published = async || Ok(admin.list_all("/api/v1/messages", &filter).await?.len());
        wait::until(kind, published, |count| *count >= subjects.len()).await?;
        let stored = admin.list_all("/api/v1/messages", &format!("&type=forebay.{kind}")).await?;
        assert_eq!(stored.len(), subjects.len(), "{kind}");
        let once_each = BTreeMap::from_iter(subjects.iter().map(|subject| (subject.clone(), 1)));
        assert_eq!(count_by(&env.harness, kind, field), once_each, "{kind}");
    }
    Ok(())
}

/// Each change has exactly one message ID, despite crashes.
#[apply(only_postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn few_changes_arrive_once_each_through_a_kill_and_an_outage() -> anyhow::Result<()> {
    every_change_arrives(Storm { failures: 12, keys: 3, kills: 1, outage: Duration::ZERO }).await
}

mod extended {
    use super::*;

    #[apply(only_postgres)]
    #[tokio::test(flavor = "multi_thread")]
    async fn many_changes_arrive_once_each_through_kills_and_an_outage() -> anyhow::Result<()> {
        every_change_arrives(Storm { failures: 1_000, keys: 200, kills: 6, outage: Duration::from_secs(60) }).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn runs_behind_an_open_circuit_are_stuck_without_an_attempt() -> anyhow::Result<()> {
        let down = destination("down", forebay_testkit::process::free_address()?, "in_flight_messages = 1");
        let mut env = TestEnv::prepare(API_FLOWS, &(down + SETTINGS)).await?;
        env.edit_manifest("\"sink\"", "'down'")?;
        env.harness.restart().await?;
        let mut runs = BTreeMap::new();
        for key in 0..60 {
            let ops = json!([{"call": {"to": "down"}}]);
            runs.insert(start_run(&[env.harness.admin().address], TENANT, &key.to_string(), ops).await?, 1);
        }
        await_notifications(&env.harness, "run.stuck", runs.len()).await?;
        assert_eq!(count_by(&env.harness, "run.stuck", "run_id"), runs);
        assert!(count_by(&env.harness, "run.stuck", "cause").contains_key("blocked"));
        Ok(())
    }
}
