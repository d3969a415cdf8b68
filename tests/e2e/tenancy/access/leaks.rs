//! What a tenant's token must not learn or reach, and what a wrong token gets.

use forebay_platform::outbound::testing::UNRESOLVABLE_NAME;
use futures_util::future::join_all;

use super::*;
use crate::support::harness::event_ids;

const URL_SECRET: &str = "s3cr3t-of-the-url";

/// Has the `scripted` pack perform `ops`, and returns the event once its run has finished.
pub(super) async fn script(harness: &Harness, root: &Client, ops: Value) -> anyhow::Result<Value> {
    let (intake, body) = (harness.deployment.host.intake, json!({"key": "k", "ops": ops}));
    let id = event_ids(&forebay_testkit::http::post(intake, "/in/demo/ordered", &body).await?)?.remove(0);
    let event = async || Ok(root.get(&format!("events/{id}")).await);
    wait::until("the run has finished", event, |event| event["runs"][0]["finished_at"].is_string()).await
}

/// Sends a message, and returns its path.
pub(super) async fn send(client: &Client, tenant: &str, destination: &str) -> String {
    let message = json!({"destination": destination, "body": 1});
    let sent = client.expect(202, &format!("POST messages?tenant={tenant}"), message).await;
    format!("messages/{}", id(&sent["items"][0]["messages"][0]))
}

pub(super) async fn wait_for(client: &Client, path: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    wait::until(path, async || Ok(client.get(path).await), condition).await
}

pub(super) fn id(row: &Value) -> &str {
    row["id"].as_str().unwrap()
}

pub(super) fn log(harness: &Harness) -> String {
    std::fs::read_to_string(&harness.deployment.host.log).unwrap()
}

/// A tenant's token gets the status of a shared destination's response, but not its headers or body, whether through
/// attempts, journals, recorded reads or fixtures. The token does not get the note, log, progress or failure message of
/// a run that has seen such a response.
#[tokio::test(flavor = "multi_thread")]
async fn runs_hide_the_responses_of_shared_destinations() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let url = format!("http://{}/?token={URL_SECRET}", harness.sink.address());
    root.expect(200, "PUT destinations/api", json!({"url": url})).await;
    let headers = HeaderMap::from_iter([(http::header::ETAG, "confidential".parse()?)]);
    let body = format!("confidential {url}").into();
    harness.sink.set_reply(Reply::Custom { status: StatusCode::OK, headers, body });
    let event = script(&harness, &root, json!([{"call": {"path": "/a"}}, {"log": "a line"}])).await?;

    let (run, event) = (format!("executions/{}", id(&event["runs"][0])), format!("events/{}", id(&event)));
    for path in [format!("{run}?journal=true"), run.clone(), format!("{event}/fixture"), event] {
        let (status, seen) = tenant.call(&format!("GET {path}"), Value::Null).await;
        assert_eq!(status, if path.ends_with("fixture") { 403 } else { 200 }, "{path}");
        assert!(!seen.to_string().contains("confidential"), "{path}: {seen}");
        let recorded = root.get(&path).await.to_string();
        assert!(recorded.contains("confidential") && !recorded.contains(URL_SECRET), "{path}: {recorded}");
    }
    assert_eq!(tenant.get(&format!("{run}?journal=true")).await["journal"]["steps"][0]["response"]["status"], 200);
    assert_eq!(tenant.get(&run).await["logs"]["withheld"], true);

    let plain = script(&harness, &root, json!(["increment"])).await?;
    assert_eq!(tenant.get(&format!("events/{}", id(&plain))).await, plain);
    tenant.get(&format!("events/{}/fixture", id(&plain))).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_hidden_if_it_may_quote_a_shared_destination() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let monitor = root.create_token("monitor --role monitor");
    let progress = json!({"progress": "private"});
    let call = json!({"call": {"to": "sink"}});
    // The successor has no step that would show where its progress comes from.
    let inherited = json!([call, progress, {"continue": {"ops": []}}]);
    for (ops, is_shown) in [(json!([progress]), true), (json!([call, progress]), false), (inherited, false)] {
        let event = script(&harness, &root, ops).await?;
        let run = format!("runs/{}", id(&event["runs"][0]));
        let ended = wait_for(&root, &run, |run| run["status"] == "succeeded").await?;
        for path in [format!("executions/{}", ended["execution_id"].as_str().unwrap()), run] {
            assert_eq!(root.get(&path).await["progress"], "private", "{path}");
            assert_eq!(tenant.get(&path).await["progress"] == "private", is_shown, "{path}");
            assert_eq!(monitor.get(&path).await["progress"], Value::Null, "{path}");
        }
    }
    Ok(())
}

/// A `name=value` pair in the query of a base URL is masked like a credential before a response reaches a guest or a
/// journal.
#[tokio::test(flavor = "multi_thread")]
async fn cut_of_an_excerpt_neither_confirms_a_guess_nor_reveals_a_secret() -> anyhow::Result<()> {
    const TOKEN: &str = "sk_live_prefix_0123456789";
    let (harness, root) = start(&[], "").await?;
    root.expect(200, "PUT credentials/api?tenant=demo", json!({"type": "bearer", "token": TOKEN})).await;
    let url = format!("http://{}/{URL_SECRET}", harness.sink.address());
    root.expect(200, "PUT destinations/api", json!({"url": url, "credential": "api", "permanent_statuses": ["400"]}))
        .await;
    let path = format!("/{URL_SECRET}");
    let mut ends = Vec::new();
    // What the server quotes, and how much of it comes before the cut.
    for (quoted, visible) in
        [("sk_live_prefix_0 is bad", 16), ("sk_live_prefix_9 is bad", 16), (TOKEN, 11), (&path, 11)]
    {
        let body = (" ".repeat(1_024 - visible) + quoted).into();
        harness.sink.set_reply(Reply::Custom { status: StatusCode::BAD_REQUEST, headers: HeaderMap::new(), body });
        let message =
            wait_for(&root, &send(&root, "demo", "api").await, |message| message["state"] == "failed").await?;
        ends.push(message["attempts"][0]["response"].as_str().unwrap().trim().to_owned());
    }
    assert_eq!(ends, ["sk_live_prefix_0", "sk_live_prefix_9", "***********", "***********"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn untrusted_text_cannot_forge_log_lines_or_control_a_terminal() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "[log]\nlevel = 'info,guest=info'\n").await?;
    let text = "a\nFORGED audit\rFORGED\u{2028}FORGED\u{9b}2J\u{202e}";
    let event = script(&harness, &root, json!([{"log": text}])).await?;
    let run = id(&event["runs"][0]);
    let outputs =
        [log(&harness), root.cli(&format!("run show {run}")).1, root.cli(&format!("run show {run} --json")).1];
    let is_safe = |output: &String| {
        output.contains("FORGED")
            && !output.contains("\nFORGED")
            && !output.contains(['\r', '\u{2028}', '\u{9b}', '\u{202e}'])
    };
    assert_eq!(outputs.each_ref().map(is_safe), [true; 3], "{outputs:?}");
    assert_eq!(serde_json::from_str::<Value>(&outputs[2])?["execution"]["logs"]["lines"][0]["message"], text);
    Ok(())
}

/// Only an operator of all tenants gets callback URLs unmasked.
#[tokio::test(flavor = "multi_thread")]
async fn callback_urls_are_masked_for_tokens_that_only_read() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "[intake]\npublic_url = 'https://hooks.example.com'").await?;
    let viewer = root.create_token("viewer --role read");
    let ops = json!(["callback", {"call": {"to": "sink", "method": "POST", "body": "{callback}"}}, "return_results"]);
    // A step that is retried gets a message.
    harness.sink.set_reply(Reply::Status(StatusCode::REQUEST_TIMEOUT));
    let recover = async {
        wait_for(&root, "messages", |list| list["items"][0].is_object()).await?;
        harness.sink.set_reply(Reply::OK);
        anyhow::Ok(())
    };
    let (event, ()) = tokio::try_join!(script(&harness, &root, ops), recover)?;
    let run = format!("executions/{}?journal=true", id(&event["runs"][0]));
    let url = root.get(&run).await["journal"]["steps"][0]["response"]["body"]["data"].take();
    let token = url.as_str().and_then(|url| url.rsplit('/').next()).unwrap();
    for path in [run, format!("events/{}", id(&event)), format!("messages/{}", id(&event["messages"][0]))] {
        assert!(root.get(&path).await.to_string().contains(token), "{path}");
        let seen = viewer.get(&path).await.to_string();
        assert!(seen.contains("/callbacks/***") && !seen.contains(token), "{path}: {seen}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn operational_events_are_hidden_from_the_tenant_that_sends_them() -> anyhow::Result<()> {
    let settings = "[operational_events]\ndestination = 'notifications'\ninterval_seconds = 1";
    let (harness, root) = start(&[], settings).await?;
    let tenant = root.create_token("owner --role read --tenant demo");
    root.expect(200, "PATCH tenants/neighbour", json!({})).await;
    harness.sink.set_reply(Reply::Status(StatusCode::BAD_REQUEST));
    send(&root, "neighbour", "sink").await;
    let listed = wait_for(&tenant, "messages", |list| list["items"][0].is_object()).await?;
    let path = format!("messages/{}", id(&listed["items"][0]));
    assert!(root.get(&path).await.to_string().contains("neighbour"));
    assert!(!tenant.get(&path).await.to_string().contains("neighbour"));
    Ok(())
}

/// A tenant's token can neither see, change nor pause notifications, and changing one needs the role `operate` for all
/// tenants.
#[tokio::test(flavor = "multi_thread")]
async fn notifications_belong_to_the_operator() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "[notifications]\ndestination = 'notifications'").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let application = root.create_token("backend --role application");
    root.expect(200, "PUT destinations/notifications/bindings/demo", json!({})).await;
    assert_eq!(root.cli("lane set _demo/notifications paused").0, 0);
    script(&harness, &root, json!([{"reject_unless": "never"}])).await?;
    let listed = wait_for(&root, "messages?tenant=_demo", |list| list["items"][0].is_object()).await?;
    let message = format!("messages/{}", id(&listed["items"][0]));

    assert_eq!(tenant.get("messages").await["items"], json!([]));
    tenant.expect(403, "GET messages?tenant=_demo", Value::Null).await;
    tenant.expect(404, &format!("GET {message}"), Value::Null).await;
    tenant.expect(404, &format!("POST {message}/cancel"), Value::Null).await;
    assert_ne!(tenant.cli("lane set _demo/notifications open").0, 0);
    let forged = json!({"destination": "notifications", "body": {"type": "forebay.run.failed"}});
    tenant.expect(403, "POST messages", forged.clone()).await;
    application.expect(403, &format!("POST {message}/cancel"), Value::Null).await;
    application.expect(403, &format!("POST {message}/reschedule"), json!({"delay_ms": 1})).await;
    let batch = application.expect(200, "POST messages/cancel", json!({"ids": [id(&listed["items"][0])]})).await;
    assert_eq!(batch["skipped"][0]["error"]["code"], "forbidden");
    root.expect(404, "POST messages?tenant=_demo", forged).await;
    assert_ne!(root.cli("token create spy --role read --tenant _demo").0, 0);

    assert_eq!(root.cli("lane set _demo/notifications open").0, 0);
    wait_for(&root, &message, |message| message["state"] == "published").await.map(drop)
}

/// Once a pack has been taken from a tenant, the tenant's tokens can neither change the pack's runs, messages and
/// lanes, nor reach its settings and state. The pack's runs and timers for that tenant are postponed until the tenant
/// has the pack again.
#[tokio::test(flavor = "multi_thread")]
async fn removed_pack_cannot_be_put_to_work() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    harness.sink.set_reply(Reply::Status(StatusCode::BAD_REQUEST));
    let timer = json!({"set_timer": {"name": "later", "ms": 3_600_000, "ops": []}});
    let event = script(&harness, &root, json!([{"emit": "sink"}, timer])).await?;
    let [message, timer] = [0, 1].map(|index| format!("messages/{}", id(&event["messages"][index])));
    wait_for(&root, &message, |message| message["state"] == "failed").await?;

    let failed = script(&harness, &root, json!([{"reject_unless": "fixed"}])).await?;
    root.expect(200, "PATCH tenants/demo", json!({"packs": []})).await;
    let batches = [("POST runs/replay", &failed["runs"][0]), ("POST messages/redrive", &event["messages"][0])];
    for (line, row) in batches {
        let result = tenant.expect(200, line, json!({"ids": [id(row)]})).await;
        assert_eq!(result["skipped"][0]["error"]["code"], "forbidden", "{line}");
    }
    tenant.expect(403, &format!("POST {message}/resolve"), json!({"as": "retry"})).await;
    tenant.expect(403, &format!("POST {timer}/reschedule"), json!({"delay_ms": 0})).await;
    wait_for(&root, "lanes?destination=timer:scripted", |lanes| lanes["items"][0]["gate"] == "paused").await?;
    root.expect(200, &format!("POST {timer}/reschedule"), json!({"delay_ms": 0})).await;
    assert!(root.get(&format!("{timer}?why=true")).await.to_string().contains("no longer uses the pack"));

    root.expect(200, "PATCH tenants/demo", json!({"packs": ["scripted"]})).await;
    wait_for(&root, &timer, |timer| timer["state"] == "handed_off").await?;
    // An emitted message to a shared destination is never the tenant's to redrive.
    for ((line, row), client) in batches.into_iter().zip([&tenant, &root]) {
        assert_eq!(client.expect(200, line, json!({"ids": [id(row)]})).await["applied"], 1, "{line}");
    }
    Ok(())
}

/// An error that a tenant can read names no address that the tenant did not supply, and does not distinguish an
/// internal host name from one that does not exist. The host's log has the cause.
#[tokio::test(flavor = "multi_thread")]
async fn errors_reveal_neither_internal_names_nor_addresses() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let mut errors = Vec::new();
    for (name, host) in [("demo.internal", "localhost"), ("demo.unknown", UNRESOLVABLE_NAME)] {
        tenant.expect(200, &format!("PUT destinations/{name}"), json!({"url": format!("http://{host}:9/")})).await;
        let path = send(&tenant, "demo", name).await;
        errors.push(wait_for(&tenant, &path, |message| message["error"].is_string()).await?["error"].to_string());
    }
    assert!(errors[0] == errors[1] && !errors[0].contains("127.") && !errors[0].contains("::1"), "{errors:?}");
    assert!(log(&harness).lines().any(|line| line.contains("localhost") && line.contains("not a public network")));

    let own_listener = json!({"url": format!("http://{}/", root.address)});
    assert!(!tenant.expect(422, "PUT destinations/demo.host", own_listener).await.to_string().contains("listener"));

    let path = harness.deployment.host.data.join("forebay.sqlite");
    let mut database = SqliteConnection::connect(&format!("sqlite://{}", path.display())).await?;
    sqlx::raw_sql("DROP TABLE audit_entry").execute(&mut database).await?;
    let [hidden, shown] =
        [&tenant, &root].map(|client| client.expect(503, "DELETE destinations/demo.unknown", Value::Null));
    assert!(!hidden.await.to_string().contains("audit_entry") && shown.await.to_string().contains("audit_entry"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_tenant_inherits_neither_rate_limit_debt_nor_backoff() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let url = format!("http://{}/", harness.sink.address());
    root.expect(200, "PUT destinations/limited", json!({"url": url, "rate_limit": "1/d"})).await;
    root.expect(200, "PUT destinations/busy", json!({"url": url})).await;
    let is_published = |message: &Value| message["state"] == "published";
    let is_throttled = |lanes: &Value| lanes["items"][0]["throttled_until"].is_string();
    root.expect(200, "PATCH tenants/acme", json!({})).await;
    wait_for(&root, &send(&root, "acme", "limited").await, is_published).await?;
    send(&root, "acme", "limited").await;
    wait_for(&root, "lanes?destination=limited", is_throttled).await?;
    let headers = HeaderMap::from_iter([(http::header::RETRY_AFTER, "3600".parse()?)]);
    harness.sink.set_reply(Reply::Custom { status: StatusCode::TOO_MANY_REQUESTS, headers, body: "".into() });
    send(&root, "acme", "busy").await;
    wait_for(&root, "lanes?destination=busy", is_throttled).await?;
    harness.sink.set_reply(Reply::OK);

    assert_eq!(root.cli("tenant delete acme --yes").0, 0);
    root.expect(200, "PATCH tenants/acme", json!({})).await;
    for path in [send(&root, "acme", "busy").await, send(&root, "acme", "limited").await] {
        wait_for(&root, &path, is_published).await?;
    }
    Ok(())
}

/// Requests with a wrong, revoked or expired token are counted, logged at a bounded rate without the token, and
/// throttled. They never cause a valid token to be refused, and hold nothing but an anonymous connection.
#[tokio::test(flavor = "multi_thread")]
async fn wrong_tokens_are_throttled_and_logged_without_locking_out_valid_ones() -> anyhow::Result<()> {
    let (harness, root) = start(&[], "").await?;
    let tenant = root.create_token("owner --role read --tenant demo");
    let guesses = [root.with_token("a-guessed-admin-token"), root.with_token("fbt.demo.owner.guessed")];
    let (mut requests, mut throttled) = (0, 0);
    while throttled < 20 {
        let flood = guesses.iter().cycle().take(20).map(|client| client.call("GET /metrics", Value::Null));
        let (responses, ..) = tokio::join!(join_all(flood), root.get("whoami"), tenant.get("whoami"));
        assert!(responses.iter().all(|(status, _)| [401, 429].contains(status)), "{responses:?}");
        requests += responses.len();
        throttled += responses.iter().filter(|(status, _)| *status == 429).count();
        assert!(requests < 1_000, "nothing was throttled");
    }
    guesses[0].expect(200, "GET /readyz", Value::Null).await;
    root.with_token("").expect(401, "GET whoami", Value::Null).await;

    let request =
        Request::get("/metrics").header("host", "localhost").header("authorization", format!("Bearer {ADMIN_TOKEN}"));
    let metrics = Connection::open(root.address).await?.send(request.body("".into())?).await?.body;
    let series = format!("forebay_admin_token_failures_total{{reason=\"invalid\"}} {}\n", requests + 1);
    assert!(String::from_utf8_lossy(&metrics).contains(&series));
    let log = log(&harness);
    assert!((1..10).contains(&log.matches("refused an API token").count()) && !log.contains("guessed"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_suit_a_tenant_created_at_runtime() -> anyhow::Result<()> {
    let (harness, root) = start(&["github"], "").await?;
    root.expect(200, "PATCH tenants/acme", json!({})).await;
    let tenant = root.create_token("owner --role admin --tenant acme");
    assert!(tenant.cli("routes").1.contains("/in/acme/github"));

    root.expect(200, "POST lanes/gate", json!({"destination": "sink", "gate": "paused"})).await;
    let why = root.get(&format!("{}?why=true", send(&root, "acme", "sink").await)).await;
    assert!(why["diagnosis"]["advice"].to_string().contains("lane set sink open"), "{why}");

    std::fs::remove_file(harness.deployment.host.secrets.join("github"))?;
    let lacks_secret = |readiness: &Value| readiness.to_string().contains("missing secret `github`");
    wait_for(&root, "/readyz", lacks_secret).await?;
    tenant.expect(200, "PUT tenants/acme/secrets/github", json!({"values": ["own"]})).await;
    // The host may not have noticed yet that the shared file is gone for this tenant too.
    wait_for(&root, "/readyz", |readiness| !lacks_secret(readiness)).await?;
    Ok(())
}
