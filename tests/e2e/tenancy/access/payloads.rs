//! Which tokens may see payloads and the seeds of runs' random values, and how that is audited. Cursors and positions
//! must reveal nothing about other tenants.

use super::leaks::{id, log, script, send, wait_for};
use super::roles::waiting_run;
use super::*;

/// The role `monitor` sees events, runs, messages, metrics and the configuration. It gets their names, sizes and
/// statuses, but no keys, tags, bodies, headers, paths of steps, results, logs, progress, failure messages, records or
/// settings.
#[tokio::test(flavor = "multi_thread")]
async fn monitor_sees_runs_without_payloads() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    harness.sink.set_reply(Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: "private".into() });
    let call = json!({"call": {"to": "sink", "path": "/private"}});
    let ops = json!([call, {"log": "private"}, {"respond": {"body": "private"}}, {"emit": "sink"}, "return_results"]);
    let event = script(&harness, &root, ops).await?;
    let run = format!("executions/{}", id(&event["runs"][0]));
    let message = format!("messages/{}?why=true", id(&root.get("messages").await["items"][0]));
    for arguments in ["a --role monitor", "b --role monitor,send", "c --role monitor --tenant demo"] {
        let monitor = root.create_token(arguments);
        for path in [&run, &message, &format!("events/{}", id(&event))] {
            assert!(root.get(path).await.to_string().contains("private"), "{path}");
            let seen = monitor.get(path).await.to_string();
            assert!(!seen.contains("private"), "{path}: {seen}");
        }
        assert_eq!(monitor.get(&run).await["steps"][0]["status"], 200);
        assert_eq!(monitor.cli(&format!("run show {}", id(&event["runs"][0]))).0, 0);
    }
    assert_eq!(root.get("audit?actor=a").await["items"], json!([]));
    Ok(())
}

/// A payload is shown to a token with the role `read` only after a durable audit entry, which identical reads within
/// ten minutes may share. If the entry cannot be stored, only `admin.token` can still inspect payloads.
#[tokio::test(flavor = "multi_thread")]
async fn reading_a_payload_is_audited() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let viewer = root.create_token("viewer --role read");
    let event = script(&harness, &root, json!(["increment", {"emit": "sink"}])).await?;
    for (operation, path) in [
        ("show_event", format!("events/{}", id(&event))),
        ("export_fixture", format!("events/{}/fixture", id(&event))),
        ("show_execution", format!("executions/{}?journal=true", id(&event["runs"][0]))),
        ("show_run", format!("runs/{}", id(&event["runs"][0]))),
        ("follow_run", format!("runs/{}/events", id(&event["runs"][0]))),
        ("list_runs", "runs?tenant=demo".to_owned()),
        ("show_message", format!("messages/{}", id(&event["messages"][0]))),
        ("show_record", "record?tenant=demo&pack=scripted&kind=state&key=k".to_owned()),
    ] {
        for _ in 0..3 {
            viewer.get(&path).await;
        }
        let entries = root.get(&format!("audit?actor=viewer&tenant=demo&operation={operation}")).await;
        // Repeated reads share an entry, unless a period has ended in between.
        assert!((1..3).contains(&entries["items"].as_array().unwrap().len()), "{operation}: {entries}");
    }

    let path = harness.deployment.host.data.join("forebay.sqlite");
    let mut database = SqliteConnection::connect(&format!("sqlite://{}", path.display())).await?;
    sqlx::raw_sql("DROP TABLE audit_entry").execute(&mut database).await?;
    let unrecorded = format!("GET executions/{}", id(&event["runs"][0]));
    viewer.expect(503, &unrecorded, Value::Null).await;
    root.expect(200, &unrecorded, Value::Null).await;
    Ok(())
}

/// Only an admin of all tenants gets a seed, and each such export is audited.
#[tokio::test(flavor = "multi_thread")]
async fn only_an_admin_exports_a_seed_and_only_a_spent_one() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let operator = root.create_token("operator --role operate");
    let owner = root.create_token("owner --role admin --tenant demo");
    let done = script(&harness, &root, json!([])).await?["runs"][0].take();
    let failed = script(&harness, &root, json!([{"reject_unless": "fixed"}])).await?["runs"][0].take();
    let waiting = waiting_run(&harness, &root, json!([{"sleep": 3_600_000}]), "sleep").await?;
    let mut exported = Vec::new();
    for (client, run) in [(&root, &done), (&operator, &done), (&owner, &done), (&root, &failed), (&root, &waiting)] {
        let fixture = client.get(&format!("events/{}/fixture", run["event_id"].as_str().unwrap())).await;
        exported.push(fixture.to_string().contains("random_seed"));
    }
    assert_eq!(exported, [true, false, false, false, false]);
    assert_eq!(root.get("audit").await.to_string().matches("seed_of").count(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn preview_shows_no_value_that_a_run_has_yet_to_draw() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    root.expect(200, "PATCH rewinds", json!({"held": true})).await;
    let input = json!({"ops": [{"secure_bytes": 16}, "return_results"]});
    let run =
        root.expect(202, "POST runs?tenant=demo", json!({"pack": "scripted", "flow": "child", "input": input})).await;
    // A pack without the flow differs from the active one, so the preview shows both outcomes.
    let pack = forebay_wasm::PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let file = harness.deployment.path().join("other.fpk");
    std::fs::write(
        &file,
        forebay_wasm::PackFile::encode(&pack.manifest_text.replace("child", "other"), &pack.component)?,
    )?;
    let (_, preview) = root.cli(&format!("pack preview {} --json", file.display()));
    root.expect(200, "PATCH rewinds", json!({"held": false})).await;
    let run = wait_for(&root, &format!("runs/{}", id(&run)), |run| run["status"] == "succeeded").await?;
    assert!(preview.contains("\"bytes ") && !preview.contains(run["result"][0].as_str().unwrap()), "{preview}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cursors_and_positions_reveal_nothing_of_other_tenants() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    let tenant = root.create_token("viewer --role read --tenant demo");
    root.expect(200, "PATCH tenants/other", json!({})).await;
    let oldest = send(&root, "demo", "sink").await;
    let foreign = root.get(&send(&root, "other", "sink").await).await;
    let newest = send(&root, "demo", "sink").await;
    let existing = tenant.call(&format!("GET messages?after={}", id(&foreign)), Value::Null).await;
    assert_eq!(existing, tenant.call(&format!("GET messages?after=msg_{:032}", 0), Value::Null).await);

    let first = tenant.get("messages?limit=1").await;
    let cursor = first["next"].as_str().unwrap();
    root.expect(404, &format!("GET messages/{cursor}"), Value::Null).await;
    assert!(oldest.ends_with(id(&tenant.get(&format!("messages?after={cursor}")).await["items"][0])));
    assert_eq!(first["items"][0]["position"], tenant.get(&newest).await["position"]);
    assert_ne!(first["items"][0]["position"], root.get(&newest).await["position"]);
    Ok(())
}

/// Each tenant's guests write to a host's log at a bounded rate. The host reports when it omits lines, and never omits
/// one tenant's lines because of another's.
#[tokio::test(flavor = "multi_thread")]
async fn guest_log_has_a_rate_per_tenant() -> anyhow::Result<()> {
    let settings = format!("[admin]\ntoken = '{ADMIN_TOKEN}'\n[log]\nlevel = 'info,guest=info'\n");
    let mut harness = Harness::prepare(&["scripted"], &settings).await?;
    // Writing the lines counts towards the deadline.
    harness.deployment.host.env.push(("FOREBAY_FLOW_DEADLINE_MS", "300000".to_owned()));
    harness.restart().await?;
    let root = Client { address: harness.deployment.host.admin, token: ADMIN_TOKEN.to_owned() };
    // With its escapes, such a line counts as 7,261 bytes. The burst of 2 MiB thus has 289, and a busy machine still
    // exceeds the rate, which it would not with short lines.
    let line = format!("flood{}", "\u{1}".repeat(1_000));
    let round = json!({"seq": [{"repeat": {"times": 60, "op": {"log": line}}}, {"sleep": 0}]});
    script(&harness, &root, json!(vec![round; 16])).await?;
    root.expect(200, "PATCH tenants/other", json!({})).await;
    let input = json!({"ops": vec![json!({"log": "neighbour"}); 500]});
    let request = json!({"pack": "scripted", "flow": "child", "input": input});
    root.expect(200, "POST runs?tenant=other&wait_ms=60000", request).await;
    let log = log(&harness);
    let written = log.matches("flood").count();
    assert!((289..960).contains(&written) && log.contains("guest log rate exceeded"), "{written} lines");
    assert_eq!(log.matches("neighbour").count(), 500);
    Ok(())
}

/// `run show --step` prints what the journal shows to its token, and no character that steers a terminal.
#[tokio::test(flavor = "multi_thread")]
async fn step_is_printed_with_its_request_and_response() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let url = format!("http://{}/?token=s3cr3t-of-the-url", harness.sink.address());
    root.expect(200, "PUT destinations/api", json!({"url": url})).await;
    let headers = HeaderMap::from_iter([(http::header::ETAG, "v7".parse()?)]);
    let body = format!("paid\u{1b}[2J\u{9b}\nresponse: HTTP 500 {url}").into();
    harness.sink.set_reply(Reply::Custom { status: StatusCode::CREATED, headers, body });
    let call = json!({"method": "POST", "path": "/pay?a=1", "body": "amount=7", "headers": {"x-note": "urgent"}});
    let event = script(&harness, &root, json!([{"sleep": 1}, {"call": call}])).await?;
    let command = format!("run show {}", id(&event["runs"][0]));

    let (_, text) = root.cli(&format!("{command} --step 1"));
    for line in ["request: POST api /pay?a=1", "  x-note: urgent", "  amount=7", "response: HTTP 201", "  etag: v7"] {
        assert!(text.lines().any(|shown| shown == line), "{line} in {text}");
    }
    assert_eq!(text.matches("\nresponse:").count(), 1, "{text}");
    let (_, json) = root.cli(&format!("{command} --step 1 --json"));
    let step: Value = serde_json::from_str(&json)?;
    assert!(step["response"]["body"]["data"].as_str().unwrap().starts_with("paid\u{1b}[2J\u{9b}"), "{step}");
    for output in [text, json] {
        assert!(!output.contains(['\u{1b}', '\u{9b}']) && !output.contains("s3cr3t"), "{output}");
    }

    let (_, hidden) = root.create_token("own --role read --tenant demo").cli(&format!("{command} --step 1"));
    assert!(hidden.contains("hidden from this token") && !hidden.contains("paid"), "{hidden}");
    let monitor = root.create_token("monitor --role monitor");
    // These lack the role `monitor` too, which would not be enough.
    let application = root.create_token("app --role application --tenant demo");
    let deployer = root.create_token("deployer --role deploy");
    for (client, step, reason) in [
        (&root, 2, "has no step 2: it has 2 steps"),
        (&monitor, 1, "the role `read`"),
        (&application, 1, "the role `read`"),
        (&deployer, 1, "the role `read`"),
    ] {
        let (code, error) = client.cli(&format!("{command} --step {step}"));
        assert!(code != 0 && error.contains(reason), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_names_all_that_the_token_lacks() -> anyhow::Result<()> {
    let (_harness, root) = start(&["scripted"], "").await?;
    let monitor = root.create_token("monitor --role monitor");
    let tenant = root.create_token("own --role send --tenant demo");
    for (client, request, body, missing) in [
        (&monitor, "GET events?key=a&tag=b", Value::Null, ["`key`", "`tag`"]),
        (&tenant, "GET events?key=a", Value::Null, ["`monitor`", "`read`"]),
        (&tenant, "PATCH rewinds", json!({}), ["`operate`", "for all tenants"]),
        (&monitor, "PATCH rewinds", json!({"resume_tokens": true}), ["`operate`", "`admin`"]),
    ] {
        let refusal = client.expect(403, request, body).await.to_string();
        assert!(missing.iter().all(|part| refusal.contains(part)), "{request}: {refusal}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_cursor_does_not_start_a_list_again() -> anyhow::Result<()> {
    let (_harness, root) = start(&[], "").await?;
    for list in ["tokens", "credentials", "connections", "destinations/sink/bindings"] {
        for (after, status) in [("demo", 422), ("Demo/a", 422), ("demo/a", 200), ("/a", 200)] {
            root.expect(status, &format!("GET {list}?after={after}"), Value::Null).await;
        }
    }
    Ok(())
}
