//! Secrets and credentials that a tenant supplies must not change how other data is masked or sent. A token that only
//! reads must not see values that it could use, such as callback URLs and keys.

use super::leaks::{id, script, send, wait_for};
use super::roles::waiting_run;
use super::*;

fn reply_with(harness: &Harness, status: StatusCode, body: &str) {
    harness.sink.set_reply(Reply::Custom { status, headers: HeaderMap::new(), body: body.to_owned().into() });
}

/// Returns what a flow gets for a request to `destination`.
async fn call(harness: &Harness, root: &Client, destination: &str) -> anyhow::Result<Value> {
    let mut event = script(harness, root, json!([{"call": {"to": destination}}, "return_results"])).await?;
    Ok(event["runs"][0]["result"][0].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_secret_is_no_mask() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    reply_with(&harness, StatusCode::OK, "payouts_blocked");
    let (status, _) =
        tenant.call("PUT tenants/demo/secrets/registered-x", json!({"values": ["payouts_blocked"]})).await;
    assert_eq!(call(&harness, &root, "sink").await?, "200 payouts_blocked");
    assert_eq!(status, 422);
    Ok(())
}

/// If a tenant's token has chosen the secret and the destination is shared, a response with a copy is not masked but
/// fails its step or read, so that no flow sees an edited response.
#[tokio::test(flavor = "multi_thread")]
async fn tenants_credential_cannot_edit_a_shared_response() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let url = format!("http://{}/", harness.sink.address());
    root.expect(200, "PUT destinations/api", json!({"url": url, "credential": "api"})).await;
    reply_with(&harness, StatusCode::OK, "payouts_blocked frozen");
    for (password, expected) in
        [("payouts_blocked", "error failed"), ("frozen", "error failed"), ("unrelated", "200 payouts_blocked frozen")]
    {
        let credential = json!({"type": "basic", "username": "the-real-key", "password": password});
        tenant.expect(200, "PUT credentials/api", credential).await;
        assert_eq!(call(&harness, &root, "api").await?, expected, "{password}");
    }

    root.expect(200, "PUT credentials/api?tenant=demo", json!({"type": "bearer", "token": "of-the-operator"})).await;
    tenant.expect(200, "PATCH credentials/api", json!({"token": "payouts_blocked"})).await;
    assert_eq!(call(&harness, &root, "api").await?, "error failed");
    wait_for(&root, &send(&root, "demo", "api").await, |message| message["state"] == "published").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn short_secret_is_masked_as_a_word() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    root.expect(200, "PUT credentials/api?tenant=demo", json!({"type": "bearer", "token": "hunter2"})).await;
    let url = format!("http://{}/", harness.sink.address());
    root.expect(200, "PUT destinations/api", json!({"url": url, "credential": "api", "permanent_statuses": ["400"]}))
        .await;
    let echo = "hunter2, Bearer%20hunter2, hunter25, ahunter2";
    let masked = "*******, Bearer%20*******, hunter25, ahunter2";
    reply_with(&harness, StatusCode::OK, echo);
    assert_eq!(call(&harness, &root, "api").await?, format!("200 {masked}"));
    reply_with(&harness, StatusCode::BAD_REQUEST, echo);
    let message = wait_for(&root, &send(&root, "demo", "api").await, |message| message["state"] == "failed").await?;
    assert_eq!(message["attempts"][0]["response"], masked);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn callback_url_in_a_binary_body_is_masked() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "[intake]\npublic_url = 'https://hooks.example.com'").await?;
    let viewer = root.create_token("viewer --role read");
    let run = waiting_run(&harness, &root, json!(["callback", {"wait_callback": {}}]), "wait").await?;
    let journal = root.get(&format!("executions/{}?journal=true", id(&run))).await;
    let url = journal["journal"]["steps"][0]["response"]["body"]["data"].as_str().unwrap();
    let encoded = data_encoding::BASE64.encode(&[&[0xff], url.as_bytes()].concat());
    let message = json!({"destination": "sink", "body_base64": encoded});
    let sent = root.expect(202, "POST messages?tenant=demo", message).await;
    let path = format!("messages/{}", id(&sent["items"][0]["messages"][0]));
    assert_eq!(root.get(&path).await["body"]["data"], encoded);
    let seen = viewer.get(&path).await["body"]["data"].take();
    assert!(seen.as_str().unwrap().chars().all(|character| "*=".contains(character)), "{seen}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn monitor_neither_sees_nor_confirms_keys() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let monitor = root.create_token("monitor --role monitor");
    let ops = json!([{"start": {"ops": [], "source_key": "private"}}, {"wait": {"name": "n", "key": "private"}}]);
    let run = waiting_run(&harness, &root, ops, "wait").await?;
    root.expect(200, "PUT destinations/ordered", json!({"url": UNREACHABLE_URL, "ordering": "exact"})).await;
    root.expect(200, "POST lanes/gate", json!({"destination": "ordered", "gate": "paused"})).await;
    let message = json!({"destination": "ordered", "body": 1, "idempotency_key": "private", "ordering_key": "private"});
    let sent = root.expect(202, "POST messages?tenant=demo", message).await;
    for path in [
        "events".to_owned(),
        format!("events/{}", run["event_id"].as_str().unwrap()),
        "runs".to_owned(),
        format!("executions/{}", id(&run)),
        format!("messages/{}?why=true", id(&sent["items"][0]["messages"][0])),
    ] {
        wait_for(&root, &path, |seen| seen.to_string().contains("private")).await?;
        let seen = monitor.get(&path).await.to_string();
        assert!(!seen.contains("private"), "{path}: {seen}");
    }
    let lanes = wait_for(&monitor, "lanes?destination=ordered", |lanes| lanes["items"][0].is_object()).await?;
    assert_eq!(lanes["items"][0]["lane"], "demo/ordered:…");
    for search in [
        "events?key=private",
        "events?tag=private",
        "runs?tag=private",
        "runs?source_key=private",
        "messages?key=private",
    ] {
        monitor.expect(403, &format!("GET {search}"), Value::Null).await;
    }
    Ok(())
}

/// At a shared destination, a credential that a tenant's token has defined replaces only `authorization`. The other
/// headers of the flow and of the destination, and the idempotency header, take precedence over it.
#[tokio::test(flavor = "multi_thread")]
async fn tenants_credential_replaces_only_authorization() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let tenant = root.create_token("owner --role admin --tenant demo");
    let api = forebay_testkit::receiver::Receiver::start(|request| {
        let chosen = request.headers.iter().filter(|(_, value)| value.as_bytes() == b"of-the-tenant");
        let mut names: Vec<&str> = chosen.map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: names.join(" ").into() }
    })
    .await?;
    let url = format!("http://{}/", api.address);
    let destination = json!({"url": url, "credential": "api", "headers": {"x-mode": "live"}});
    root.expect(200, "PUT destinations/api", destination).await;
    let headers = json!({
        "authorization": "{key}", "idempotency-key": "{key}", "x-mode": "{key}", "x_account": "{key}", "x-key": "{key}",
    });
    let credential = json!({"type": "template", "headers": headers, "secrets": {"key": "of-the-tenant"}});
    tenant.expect(200, "PUT credentials/api", credential).await;
    let request = json!({"method": "POST", "body": "1", "headers": {"authorization": "none", "x-account": "flow"}});
    let event = script(&harness, &root, json!([{"call": request}, "return_results"])).await?;
    assert_eq!(event["runs"][0]["result"][0], "200 authorization x-key");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn conventional_password_is_no_secret() -> anyhow::Result<()> {
    let (harness, root) = start(&["scripted"], "").await?;
    let url = format!("http://{}/", harness.sink.address());
    root.expect(200, "PUT destinations/api", json!({"url": url, "credential": "api"})).await;
    let key = "k3y-of-twenty-or-more-bytes";
    for (username, password, is_public) in [
        ("the-real-key", "api_token", true),
        (key, "X", true),
        (key, "unused", true),
        (key, "X-Api-Token", true),
        (key, "hunter2", false),
        (key, "hUnTeRtwo", false),
        ("reporting", "swordfish", false),
        ("reporting@accounts.example.com", "swordfish", false),
    ] {
        let credential = json!({"type": "basic", "username": username, "password": password});
        root.expect(200, "PUT credentials/api?tenant=demo", credential).await;
        let echo = format!("{password}: {username}");
        reply_with(&harness, StatusCode::OK, &echo);
        let secret = if is_public { username } else { password };
        let masked = echo.replace(secret, &"*".repeat(secret.len()));
        assert_eq!(call(&harness, &root, "api").await?, format!("200 {masked}"));
    }
    Ok(())
}
