//! The send API, with which an application queues messages without a pack: batches, idempotency keys, subscriptions,
//! scheduled messages, and the limits on senders.

use std::collections::BTreeSet;

use forebay_testkit::database::Backend;
use forebay_testkit::deployment::destination;
use forebay_testkit::http::HttpResponse;
use forebay_testkit::{apply, local_servers};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use crate::support::cli;
use crate::support::harness::{Harness, edit_config, signed};
use crate::support::partial_request::PartialRequest;
use crate::support::{received, wait};

async fn post(harness: &Harness, body: Value) -> anyhow::Result<HttpResponse> {
    harness.admin().post("/api/v1/messages?tenant=demo", body).await
}

/// Sends a request that must be accepted, and returns its results.
async fn send(harness: &Harness, body: Value) -> anyhow::Result<Value> {
    let response = post(harness, body).await?;
    assert_eq!(response.status, 202, "{:?}", response.body);
    Ok(response.json()?["items"].take())
}

/// Returns a valid message with additional or replaced `fields`.
fn message(fields: Value) -> Value {
    let mut message = json!({"destination": "sink", "body": 1});
    message.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    message
}

fn id(result: &Value) -> &str {
    result["messages"][0]["id"].as_str().unwrap()
}

fn allow_local_subscribers(harness: &Harness) -> anyhow::Result<()> {
    edit_config(harness, |text| text.replace("[publish]", "[publish]\ntenant_networks = ['127.0.0.0/8']"))
}

fn subscribe(harness: &Harness, name: &str, pattern: &str) {
    let (url, types) = (format!("url=http://{}/{name}", harness.sink.address()), format!("subscribe={pattern}"));
    let output = cli::forebay(harness, &["destination", "set", name, &url, &types]);
    assert!(output.status.success(), "{output:?}");
}

pub(crate) fn assert_overload(response: &HttpResponse, status: u16, code: &str) {
    assert_eq!((response.status.as_u16(), &response.json().unwrap()["error"]["code"]), (status, &json!(code)));
    assert!((1..=30).contains(&response.headers["retry-after"].to_str().unwrap().parse::<u8>().unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_sends_exact_bodies_in_order() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&[], "").await?;
    edit_config(&harness, |text| text + &destination("ordered", harness.sink.address(), "ordering = 'exact'"))?;
    harness.restart().await?;
    let file = harness.deployment.path().join("input");
    let run = |args: &str| {
        let line = format!("message send --tenant demo {args} {}", file.display());
        cli::forebay(&harness, &line.split(' ').collect::<Vec<_>>()).status.code()
    };
    let bodies: Vec<_> = (0..20).map(|number| format!(r#"{{"z": {number}, "a": [1e400, 0.10, "\u00e9"]}}"#)).collect();
    let batch: Vec<_> =
        bodies.iter().map(|body| format!(r#"{{"destination":"ordered","ordering_key":"k","body":{body}}}"#)).collect();
    std::fs::write(&file, format!(r#"{{"messages":[{}]}}"#, batch.join(",")))?;
    assert_eq!(run("--batch"), Some(0));
    let binary: Vec<u8> = (0..=255).cycle().take(1_500_000).collect();
    std::fs::write(&file, &binary)?;
    assert_eq!(run("--to ordered --file"), Some(2), "not JSON");
    assert_eq!(run("--to ordered --ordering-key k --idempotency-key png --content-type image/png --file"), Some(0));
    assert_eq!(run("--to sink --idempotency-key png --content-type image/png --file"), Some(4));
    harness.settle_all().await?;
    let expected = bodies.into_iter().map(String::into_bytes).chain([binary]);
    assert!(harness.sink.received().into_iter().map(|request| request.body).eq(expected));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn json_files_and_request_bodies_may_have_a_byte_order_mark() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let file = harness.deployment.path().join("input");
    // The command passes a batch on as it is, so the API has to decode that one.
    let batch = r#"{"messages":[{"destination":"sink","body":["Zoë"]}]}"#;
    for (args, json) in [("--batch", batch), ("--to sink --file", r#"["Zoë"]"#)] {
        let text = format!("\u{feff}{json}");
        for bytes in [text.as_bytes().to_vec(), Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))] {
            std::fs::write(&file, bytes)?;
            let line = format!("message send --tenant demo {args} {}", file.display());
            assert_eq!(cli::forebay(&harness, &line.split(' ').collect::<Vec<_>>()).status.code(), Some(0), "{args}");
        }
    }
    harness.settle_all().await?;
    let expected = vec![r#"["Zoë"]"#.as_bytes().to_vec(); 4];
    assert!(harness.sink.received().into_iter().map(|request| request.body).eq(expected));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_id_of_a_message_without_a_key_names_its_tenant() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let results = send(&harness, message(json!({}))).await?;
    harness.settle_all().await?;
    assert_eq!(harness.sink.received()[0].id, format!("demo:{}", id(&results[0])));
    Ok(())
}

/// Messages with the same ordering key are in order unless their destination has `ordering = "none"`.
#[tokio::test(flavor = "multi_thread")]
async fn keyed_messages_are_in_order_by_default_and_block_no_others() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&[], "").await?;
    edit_config(&harness, |text| text + &destination("wide", harness.sink.address(), "partitions = 2"))?;
    harness.restart().await?;
    let keyed = |key: Value, body: &str| json!({"destination": "wide", "ordering_key": key, "body_text": body});
    let mut messages = Vec::from_iter((0..8).map(|number| keyed(json!("k"), &number.to_string())));
    messages[0]["delay_ms"] = json!(3_600_000);
    messages.extend([keyed(json!("other"), "free"), keyed(Value::Null, "free")]);
    let results = send(&harness, json!({ "messages": messages })).await?;
    let bodies = || Vec::from_iter(harness.sink.received().into_iter().map(|request| request.body));
    wait::until("the others have arrived", async || Ok(bodies().len()), |count| *count >= 2).await?;
    harness.admin().post(&format!("/api/v1/messages/{}/cancel", id(&results[0])), json!({})).await?.json()?;
    harness.settle_all().await?;
    assert_eq!(bodies(), ["free", "free", "1", "2", "3", "4", "5", "6", "7"]);
    Ok(())
}

/// A send is stored completely and in order, or not at all.
#[tokio::test(flavor = "multi_thread")]
async fn one_bad_message_rejects_its_batch() -> anyhow::Result<()> {
    let harness = Harness::start_with(&[], "[intake]\nbody_max_mib = 1").await?;
    let good = message(json!({"idempotency_key": "key"}));
    for (fields, status, reason) in [
        (json!({"idempotency_key": "key", "body": 2}), 409, "messages[1]"),
        (json!({"destination": "missing"}), 404, "`missing`"),
        (json!({"destination": "timer:github"}), 404, "`timer:github`"),
        (json!({"destination": null}), 422, "`destination`"),
        (json!({"type": "a\nb"}), 400, "message type"),
        (json!({"body_text": ""}), 422, "exactly one"),
        (json!({"body": null, "body_base64": "!"}), 422, "base64"),
        (json!({"delay": 5}), 400, "unknown field `delay`"),
        (json!({"delay_ms": u64::MAX}), 422, "ten years"),
        (json!({"due_at": "tomorrow"}), 400, "RFC 3339"),
        (json!({"headers": {"Webhook-Id": "a"}}), 422, "reserved"),
        (json!({"headers": {"Authorization": "a"}}), 422, "credential"),
        (json!({"headers": {"a": "b\r\nc: d"}}), 422, "invalid value"),
        (json!({"idempotency_key": "a b"}), 422, "ASCII"),
        (json!({"body": "x".repeat(1 << 20)}), 413, "1048576"),
    ] {
        let response = post(&harness, json!({"messages": [good, message(fields)]})).await?;
        assert!(response.status == status && response.json()?.to_string().contains(reason), "{response:?}");
    }
    assert_eq!(post(&harness, json!({"messages": vec![&good; 1_001]})).await?.status, 400);
    assert_eq!(harness.admin().post("/api/v1/messages?tenant=missing", good.clone()).await?.status, 404);
    assert!(harness.admin().messages().await?.is_empty());
    let results = send(&harness, json!({"messages": [good, good]})).await?;
    assert!(results[0]["duplicate"] == false && results[1]["duplicate"] == true);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn senders_get_only_spare_file_descriptors() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&[], "[intake]\ndeadline_ms = 300_000").await?;
    harness.deployment.host.limits = Some("ulimit -n 1024".to_owned());
    harness.restart().await?;
    let head = "POST /api/v1/messages?tenant=demo HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\n";
    let mut stalled = Vec::new();
    while stalled.len() < 16 {
        stalled.push(PartialRequest::send(harness.admin().address, head, "{}".into()).await?);
        harness.admin().wait_for_metric("forebay_send_bytes_in_flight", 2.0 * stalled.len() as f64).await?;
    }
    assert_overload(&post(&harness, message(json!({}))).await?, 503, "busy");
    Ok(())
}

/// Overload returns `429` or `503` with `Retry-After`. Sends use neither the budget of webhooks nor that of another
/// tenant.
#[tokio::test(flavor = "multi_thread")]
async fn stalled_senders_exhaust_only_their_own_budget() -> anyhow::Result<()> {
    // Sends get 32 MiB.
    let settings = "[intake]\ndeadline_ms = 300_000\n[memory]\nbuffers_mib = 128\n[forward.github]\nverify = 'github'\nto = ['sink']";
    let mut harness = Harness::prepare(&[], settings).await?;
    edit_config(&harness, |text| text.replace(r#"["demo"]"#, "['demo', 'b']"))?;
    harness.restart().await?;
    let (admin, mut body) = (harness.admin(), message(json!({"idempotency_key": "key"})).to_string());
    body += &" ".repeat((2 << 20) - body.len());
    let mut stalled = Vec::new();
    for (tenant, share, status, code) in [("demo", 12, 429, "tenant_busy"), ("b", 4, 503, "busy")] {
        let path = format!("/api/v1/messages?tenant={tenant}");
        let head = format!(
            "POST {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        for _ in 0..share {
            stalled.push(PartialRequest::send(admin.address, &head, body.clone().into()).await?);
        }
        admin.wait_for_metric("forebay_send_bytes_in_flight", (stalled.len() * body.len()) as f64).await?;
        assert_overload(&admin.post(&path, message(json!({}))).await?, status, code);
    }
    assert_eq!(harness.deliver(&signed("one", "push", "{}")).await?.status, 202);
    let statuses = try_join_all(stalled.into_iter().map(PartialRequest::finish)).await?;
    assert!(statuses.iter().all(|status| status.contains("202")), "{statuses:?}");
    harness.settle_all().await?;
    assert_eq!(harness.sink.received().len(), 3, "the webhook, and one message per tenant");
    assert_eq!(admin.metric("forebay_send_bytes_in_flight").await?, Some(0.0));
    Ok(())
}

/// Within a tenant, sends with the same idempotency key store their messages only once, on any number of hosts, and
/// return the original IDs. A send to a message type reaches every subscription that any host has acknowledged.
#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn hosts_agree_on_keys_and_subscriptions() -> anyhow::Result<()> {
    let settings = format!("[database]\nurl = '{}'\n[store]\nshards = 1", Backend::current().create_database());
    let mut first = Harness::prepare(&[], &settings).await?;
    let mut second = Harness::prepare_with_sink(first.sink.clone(), &[], &settings)?;
    for host in [&mut first, &mut second] {
        allow_local_subscribers(host)?;
        host.restart().await?;
    }
    for key in 0..10 {
        let body = message(json!({"idempotency_key": key.to_string()}));
        let results =
            try_join_all([&first, &second].repeat(4).into_iter().map(|host| send(host, body.clone()))).await?;
        assert_eq!(results.iter().filter(|result| result[0]["duplicate"] == false).count(), 1);
        assert_eq!(results.iter().map(|result| id(&result[0])).collect::<BTreeSet<_>>().len(), 1);
    }
    send(&first, json!({"messages": [message(json!({})), message(json!({"type": "a"}))]})).await?;
    first.settle_all().await?;
    assert_eq!((first.admin().messages().await?.len(), received::messages(&first.sink).len()), (12, 12));
    for (index, name) in ["demo.a", "demo.b", "demo.c"].into_iter().enumerate() {
        subscribe(&first, name, "*");
        let results = send(&second, json!({"type": "a", "body": 1, "delay_ms": 3_600_000})).await?;
        assert_eq!(results[0]["messages"][index]["destination"], name);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn type_reaches_only_the_tenants_subscribers() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&[], "").await?;
    allow_local_subscribers(&harness)?;
    harness.restart().await?;
    assert!(cli::forebay(&harness, &["tenant", "create", "other"]).status.success());
    let paid = json!({"type": "invoice.paid", "body": 1, "idempotency_key": "key"});
    assert_eq!(send(&harness, paid.clone()).await?, json!([{"duplicate": false, "messages": []}]));
    for (name, pattern) in [("demo.a", "invoice.*"), ("demo.b", "*"), ("demo.c", "order.*"), ("other.a", "*")] {
        subscribe(&harness, name, pattern);
    }
    let first = send(&harness, paid.clone()).await?;
    subscribe(&harness, "demo.late", "*");
    assert_eq!(send(&harness, paid).await?, json!([{"duplicate": true, "messages": first[0]["messages"]}]));
    assert_eq!(post(&harness, message(json!({"destination": "other.a"}))).await?.status, 404);
    harness.settle_all().await?;
    let mut paths: Vec<_> = harness.sink.received().into_iter().map(|request| request.path).collect();
    paths.sort();
    assert_eq!(paths, ["/demo.a", "/demo.b"]);
    Ok(())
}

mod smoke {
    use super::*;

    /// The `202` of a send follows a durable commit.
    #[tokio::test(flavor = "multi_thread")]
    async fn scheduled_messages_survive_a_kill_and_can_be_changed() -> anyhow::Result<()> {
        let mut harness = Harness::start(&[]).await?;
        let batch = json!({"messages": [
            message(json!({
                "idempotency_key": "a", "delay_ms": 3_600_000, "type": "reminder", "headers": {"X-Cart": "7"},
            })),
            message(json!({"idempotency_key": "b", "delay_ms": 3_600_000})),
            message(json!({
                "idempotency_key": "c", "due_at": "2001-01-01T00:00:00Z", "expire_at": "2002-01-01T00:00:00Z",
            })),
        ]});
        let first = send(&harness, batch.clone()).await?;
        harness.kill().await?;
        harness.restart().await?;
        let retry = send(&harness, batch).await?;
        assert!((0..3).all(|index| retry[index]["duplicate"] == true && id(&retry[index]) == id(&first[index])));
        assert!(cli::forebay(&harness, &["message", "reschedule", id(&first[0]), "--in", "0s"]).status.success());
        assert!(cli::forebay(&harness, &["message", "cancel", id(&first[1])]).status.success());
        harness.settle_all().await?;

        let received = received::messages(&harness.sink);
        assert_eq!(received.keys().collect::<Vec<_>>(), ["demo:a"]);
        let headers = ["content-type", "forebay-event-type", "x-cart"].map(|name| &received["demo:a"][0].headers[name]);
        assert_eq!(headers, ["application/json", "reminder", "7"]);
        let states: Vec<_> = harness.admin().messages().await?.iter().map(|message| message["state"].clone()).collect();
        assert_eq!(states, ["expired", "cancelled", "published"]);
        assert!(String::from_utf8(cli::forebay(&harness, &["message", "show"]).stdout)?.contains("reminder"));
        let found = &harness.admin().get("/api/v1/messages?type=reminder&key=a").await?["items"][0];
        assert_eq!((&found["type"], &found["event_id"]), (&json!("reminder"), &Value::Null));
        Ok(())
    }
}
