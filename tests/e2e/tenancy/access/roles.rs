//! A token must not see or reach more than its role allows by way of an operation that it may call, such as one for a
//! part of a run or a pack.

use forebay_wasm::PackFile;

use super::leaks::{id, script, send, wait_for};
use super::*;
use crate::support::harness::event_ids;

/// Starts the `scripted` pack with `ops`, and returns its run once that waits for a step of this `kind`.
pub(super) async fn waiting_run(harness: &Harness, root: &Client, ops: Value, kind: &str) -> anyhow::Result<Value> {
    let body = json!({"key": ops.to_string(), "ops": ops});
    let response = forebay_testkit::http::post(harness.deployment.host.intake, "/in/demo/ordered", &body).await?;
    let path = format!("events/{}", event_ids(&response)?[0]);
    Ok(wait_for(root, &path, |event| event["runs"][0]["waiting_for"][0]["kind"] == kind).await?["runs"][0].take())
}

/// Activates a generation of the `scripted` pack that offers the flow `child` and the signal `go` to the API.
fn offer(harness: &Harness, root: &Client) -> anyhow::Result<()> {
    activate_with(harness, root, "api = { flows = ['child'], signals = ['go'] }")
}

/// Activates a generation of the `scripted` pack whose manifest also has `keys`.
pub(super) fn activate_with(harness: &Harness, root: &Client, keys: &str) -> anyhow::Result<()> {
    activate_with_route(harness, root, keys, "")
}

/// Like [`activate_with`], and also adds `route_keys` to the pack's route.
pub(super) fn activate_with_route(
    harness: &Harness,
    root: &Client,
    keys: &str,
    route_keys: &str,
) -> anyhow::Result<()> {
    let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let manifest = format!("{keys}\n{}\n{route_keys}", pack.manifest_text);
    let file = harness.deployment.path().join("offering.fpk");
    std::fs::write(&file, PackFile::encode(&manifest, &pack.component)?)?;
    let (code, output) = root.cli(&format!("pack install {} --activate", file.display()));
    assert_eq!(code, 0, "{output}");
    Ok(())
}

/// Returns the requests that are not refused as `forbidden`.
pub(super) async fn admitted(client: &Client, requests: &[(String, Value)]) -> Vec<String> {
    let mut admitted = Vec::new();
    for (line, body) in requests {
        let (_, response) = client.call(line, body.clone()).await;
        if response["error"]["code"] != "forbidden" && response["skipped"][0]["error"]["code"] != "forbidden" {
            admitted.push(line.clone());
        }
    }
    admitted
}

/// Changing a message that a run has emitted needs the rights to that run, and in general changing a part needs the
/// rights to the whole.
#[tokio::test(flavor = "multi_thread")]
async fn part_needs_the_rights_to_the_whole() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let run = waiting_run(&harness, &root, json!([{"sleep": 3_600_000}]), "sleep").await?;
    let messages = root.get("messages?tenant=demo").await;
    let sleep = id(&messages["items"][0]);
    let mut requests = vec![
        (format!("POST messages/{sleep}/reschedule"), json!({"delay_ms": 7_200_000})),
        (format!("POST messages/{sleep}/cancel"), Value::Null),
        ("POST messages/cancel".to_owned(), json!({"ids": [sleep]})),
    ];
    let mut wrongly = admitted(&root.create_token("app --role send --tenant demo"), &requests).await;
    wrongly.extend(admitted(&root.create_token("app --role send"), &requests).await);

    let owner = root.create_token("owner --role admin --tenant demo");
    root.expect(200, "PATCH tenants/demo", json!({"packs": []})).await;
    requests.extend([
        ("GET packs/scripted/settings/demo".to_owned(), Value::Null),
        ("PATCH packs/scripted/settings/demo".to_owned(), json!({"overrides": {"value": "a"}})),
        (format!("GET executions/{}?journal=true", id(&run)), Value::Null),
        (format!("GET events/{}/fixture", run["event_id"].as_str().unwrap()), Value::Null),
        ("GET records?pack=scripted".to_owned(), Value::Null),
        ("DELETE record?pack=scripted&key=k".to_owned(), Value::Null),
        ("POST lanes/gate".to_owned(), json!({"destination": "timer:scripted", "gate": "open"})),
        (format!("POST runs/{}/skip", id(&run)), Value::Null),
        (format!("POST runs/{}/cancel", id(&run)), Value::Null),
    ]);
    wrongly.extend(admitted(&owner, &requests).await);
    assert_eq!(wrongly, [""; 0]);

    root.expect(200, "PATCH tenants/demo", json!({"packs": ["scripted"]})).await;
    // The others would change what belongs to the pack.
    let reads_and_settings = requests.iter().map(|(line, _)| line.clone());
    let expected =
        Vec::from_iter(reads_and_settings.filter(|line| line.starts_with("GET") || line.starts_with("PATCH")));
    assert_eq!(admitted(&owner, &requests).await, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn application_reaches_the_successors_of_its_own_runs_only() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    offer(&harness, &root)?;
    let app = root.create_token("app --role send --tenant demo");
    let script = json!({"key": "k", "ops": [{"continue": {"ops": [{"sleep": 3_600_000}]}}]});
    let own = app.expect(202, "POST runs", json!({"pack": "scripted", "flow": "child", "input": script})).await;
    let response = forebay_testkit::http::post(harness.deployment.host.intake, "/in/demo/ordered", &script).await?;
    let other = root.get(&format!("events/{}", event_ids(&response)?[0])).await["runs"][0].take();
    for (run, status) in [(&own, 200), (&other, 403)] {
        let last = wait_for(&root, &format!("runs/{}", id(run)), |run| run["waiting"]["reason"] == "sleep").await?;
        app.expect(status, &format!("GET runs/{}", last["execution_id"].as_str().unwrap()), Value::Null).await;
    }
    app.expect(403, &format!("POST runs/{}/cancel?force=true", id(&own)), Value::Null).await;
    app.expect(200, &format!("POST runs/{}/cancel", id(&own)), Value::Null).await;
    wait_for(&app, &format!("runs/{}?wait_ms=1000", id(&own)), |run| run["finished_at"].is_string()).await?;
    Ok(())
}

/// The role `send` can read and list the runs of offered flows that were started through the API, and the runs of
/// connections' schedules, with their result, error and progress. It can read no other run, and no execution.
#[tokio::test(flavor = "multi_thread")]
async fn application_reads_the_error_and_progress_of_the_runs_that_it_may_start() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    offer(&harness, &root)?;
    let app = root.create_token("app --role send");
    let tenant = root.create_token("app --role send --tenant demo");
    let monitor = root.create_token("monitor --role monitor");
    let fail = json!({"seq": [{"progress": "halfway"}, {"sleep": 0}, {"reject_unless": "fixed"}]});
    let mut runs = Vec::new();
    for ops in [json!([fail]), json!([{"call": {"to": "sink"}}, fail])] {
        let request = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}});
        runs.insert(0, tenant.expect(200, "POST runs?wait_ms=60000", request).await["id"].take());
    }
    let webhook = script(&harness, &root, json!([fail])).await?;

    // The newer run has seen the response of a shared destination.
    for (client, expected) in [(&app, [true, true]), (&tenant, [false, true]), (&monitor, [false, false])] {
        let listed = client.get("runs?flow=child").await;
        for (index, is_shown) in expected.into_iter().enumerate() {
            let run = client.get(&format!("runs/{}", runs[index].as_str().unwrap())).await;
            for run in [&run, &listed["items"][index]] {
                assert_eq!(run["error"]["class"], "rejected");
                let shown = [run.to_string().contains("scripted rejection"), run["progress"] == "halfway"];
                assert_eq!(shown, [is_shown; 2], "{run}");
            }
        }
    }

    // A tenant pages through its runs with cursors that name no event.
    let first = tenant.get("runs?limit=1").await;
    let cursor = first["next"].as_str().unwrap();
    assert!(!cursor.contains(first["items"][0]["event_id"].as_str().unwrap()));
    let rest = tenant.get(&format!("runs?after={cursor}")).await;
    assert_eq!([&first["items"][0]["id"], &rest["items"][0]["id"]], [&runs[0], &runs[1]]);
    assert!(rest["items"][1].is_null() && !app.get("runs").await.to_string().contains(id(&webhook["runs"][0])));
    tenant.expect(422, "GET runs?after=1", Value::Null).await;
    app.expect(403, &format!("GET executions/{}", runs[0].as_str().unwrap()), Value::Null).await;
    Ok(())
}

/// A token without the role `read` gets no payloads and no responses of destinations, apart from the results of the
/// runs that it may start.
#[tokio::test(flavor = "multi_thread")]
async fn responses_show_no_more_than_the_role_may_read() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "[intake]\npublic_url = 'https://hooks.example.com'").await?;
    offer(&harness, &root)?;
    let app = root.create_token("app --role send");
    let mut seen = Vec::new();

    let message =
        json!({"destination": "sink", "body": "private", "headers": {"x-a": "private"}, "delay_ms": 3_600_000});
    let sent = root.expect(202, "POST messages?tenant=demo", message).await;
    let path = format!("messages/{}", id(&sent["items"][0]["messages"][0]));
    seen.push(app.expect(200, &format!("POST {path}/reschedule"), json!({"delay_ms": 7_200_000})).await);
    seen.push(app.expect(200, &format!("POST {path}/cancel"), Value::Null).await);

    let body = "private".into();
    harness.sink.set_reply(Reply::Custom { status: StatusCode::BAD_GATEWAY, headers: HeaderMap::new(), body });
    let request = json!({"pack": "scripted", "flow": "child", "input": {"ops": [{"call": {"to": "sink"}}]}});
    let started = root.expect(202, "POST runs?tenant=demo", request).await;
    let path = format!("runs/{}", id(&started));
    let execution = format!("executions/{}", id(&started));
    wait_for(&root, &execution, |run| run["steps"][0]["failed_attempts"][0]["response"] == "private").await?;
    seen.push(app.get(&path).await);
    // The pack quotes the response in its note.
    harness.sink.set_reply(Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: "private".into() });
    wait_for(&root, &execution, |run| run["note"].to_string().contains("private")).await?;
    seen.push(app.get(&path).await);
    let mut leaks = Vec::from_iter(seen.iter().map(|response| response.to_string().contains("private")));

    // With a callback URL, a tenant could give the approval that its run waits for.
    let run = waiting_run(&harness, &root, json!(["callback", {"wait_callback": {}}]), "wait").await?;
    let owner = root.create_token("owner --role admin --tenant demo");
    leaks.push(
        !owner.get(&format!("executions/{}?journal=true", id(&run))).await.to_string().contains("/callbacks/***"),
    );
    assert_eq!(leaks, [false; 5]);

    // A message that no run has emitted is still the application's to cancel.
    root.expect(200, "POST lanes/gate", json!({"destination": "sink", "gate": "paused"})).await;
    let (status, _) = app.call(&format!("POST {}/cancel", send(&app, "demo", "sink").await), Value::Null).await;
    assert_ne!(status, 403);
    Ok(())
}

/// A token can start only the flows, and send only the signals, that the pack's manifest offers to the API, unless it
/// belongs to an operator of all tenants.
#[tokio::test(flavor = "multi_thread")]
async fn applications_reach_only_the_flows_and_signals_that_a_pack_offers() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let signal = |name: &str| ("POST signals?tenant=demo".to_owned(), json!({"pack": "scripted", "name": name}));
    let flow = json!({"pack": "scripted", "flow": "child", "input": {"ops": []}});
    let follow =
        (format!("GET runs/{}", id(&root.expect(202, "POST runs?tenant=demo", flow.clone()).await)), Value::Null);
    let requests = [("POST runs?tenant=demo".to_owned(), flow), signal("go"), signal("approved"), follow];
    let clients = ["a --role send --tenant demo", "b --role send", "c --role admin --tenant demo", "d --role operate"];
    let clients = clients.map(|arguments| root.create_token(arguments));
    let counts = async || {
        futures_util::future::join_all(clients.iter().map(async |client| admitted(client, &requests).await.len())).await
    };
    assert_eq!(counts().await, [0, 0, 1, 4]);

    offer(&harness, &root)?;
    assert_eq!(counts().await, [3, 3, 3, 4]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn application_keeps_its_runs_when_their_flow_is_no_longer_offered() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    offer(&harness, &root)?;
    let app = root.create_token("app --role send --tenant demo");
    let flow = json!({"pack": "scripted", "flow": "child", "input": {"ops": [{"sleep": 3_600_000}]}});
    let own = app.expect(202, "POST runs", flow.clone()).await;
    wait_for(&app, &format!("runs/{}", id(&own)), |run| run["waiting"]["reason"] == "sleep").await?;

    activate_with(&harness, &root, "api = { signals = ['go'] }")?;
    app.expect(403, "POST runs", flow.clone()).await;
    let other = root.expect(202, "POST runs?tenant=demo", flow).await;
    for command in ["pack show", "pack activate scripted@none"] {
        assert_eq!(root.cli(command).0, 0);
        app.get(&format!("runs/{}", id(&own))).await;
        app.expect(403, &format!("GET runs/{}", id(&other)), Value::Null).await;
        let listed = app.get("runs").await;
        assert_eq!((&listed["items"][0]["id"], &listed["items"][1]), (&own["id"], &Value::Null));
    }
    app.expect(200, &format!("POST runs/{}/cancel", id(&own)), Value::Null).await;
    Ok(())
}

/// No rule in a manifest can read or keep a header that carries a secret.
#[tokio::test(flavor = "multi_thread")]
async fn no_rule_of_a_manifest_reaches_a_secret() -> anyhow::Result<()> {
    let (harness, root) = start(&["github"], "").await?;
    let component = PackFile::parse(&std::fs::read(paths::pack("github"))?)?.component;
    let file = harness.deployment.path().join("greedy.fpk");
    let token = "{ scheme = 'shared-token', header = 'x-own' }";
    let mut accepted = Vec::new();
    for (keys, explanation) in [
        ("verify = 'gitlab', secret = 's', dedup_key = { header = 'x-gitlab-token' }", "carries a secret"),
        ("verify = 'basic', secret = 's', event_type = { header = 'Authorization' }", "carries a secret"),
        (
            "verify = 'plain', signal = 'a', source_key = { first = [{ pointer = '/a' }, { header = 'cookie' }] }",
            "carries a secret",
        ),
        ("verify = 'plain', keep_headers = ['x-gitlab-token']", "carries a secret"),
        (
            &format!("verify = {token}, secret = 's', queue_class = {{ header = 'x-own', values = {{}} }}"),
            "carries a secret",
        ),
        (&format!("verify = {token}, app = 'crm', account = {{ header = 'x-own' }}"), "carries a secret"),
        ("verify = 'meta', secret = 'github', handshake = { scheme = 'meta', secret = 'github' }", "must differ"),
        // The pack `github` verifies its webhooks with this secret.
        ("verify = 'x', secret = 'github'", "for something else"),
        ("verify = 'zoom', secret = 'github'", "for something else"),
    ] {
        let manifest = format!(
            "name = 'greedy'\nversion = '1'\nimports = ['log', 'config', 'clock', 'random']\nroutes = [{{ path = 'a', {keys} }}]"
        );
        let refusal = match PackFile::encode(&manifest, &component) {
            Ok(pack) => {
                std::fs::write(&file, pack)?;
                root.cli(&format!("pack install {} --activate", file.display())).1
            }
            Err(error) => error.to_string(),
        };
        accepted.extend((!refusal.contains(explanation)).then(|| format!("{keys}: {refusal}")));
    }
    assert_eq!(accepted, [""; 0]);
    Ok(())
}
