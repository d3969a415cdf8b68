//! Forwarding without code: `[forward.NAME]`, `forebay forward`, and packs with `[forward]`.

use std::net::SocketAddr;
use std::process::Stdio;

use bytes::Bytes;
use forebay_platform::env::Env;
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::{DESTINATION_SECRET, GITHUB_SECRET};
use forebay_testkit::http::{Connection, get};
use forebay_testkit::providers::Provider;
use forebay_testkit::receiver::Reply;
use forebay_testkit::sink::Sink;
use forebay_testkit::{apply, local_servers};
use forebay_wasm::verify_names;
use http::{Request, StatusCode};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::support::cli::forebay;
use crate::support::harness::{Harness, edit_config, event_ids, signed};
use crate::support::{paths, received, wait};

const GITHUB: &str =
    "[forward.github]\nverify = 'github'\ntypes = ['push', 'issue*']\nto = ['sink', 'notifications']\n";

async fn post(address: SocketAddr, path: &str, headers: &[(&str, String)], body: Bytes) -> anyhow::Result<StatusCode> {
    let request = Request::post(path).header("host", "localhost");
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, value));
    Ok(Connection::open(address).await?.send(request.body(body.into())?).await?.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn query_is_stored_and_forwarded_without_secrets() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&[], &GITHUB.replace(", 'notifications'", "")).await?;
    edit_config(&harness, |text| text.replace("/sink\"", "/sink?account=1\""))?;
    harness.restart().await?;
    let body = Bytes::from("{}");
    let mut headers = Provider::GitHub.signature(GITHUB_SECRET, "", 0, &body);
    headers.extend([("x-github-event", "push".to_owned()), ("forebay-query", "forged=1".to_owned())]);
    let secret: String = GITHUB_SECRET.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let path = format!("/in/demo/github?customer=x&token=t0ps3cret&account=2&s={secret}&odd={{%zz|}}");
    assert_eq!(post(harness.deployment.host.intake, &path, &headers, body).await?, 202);
    harness.settle_all().await?;

    let id = harness.admin().events().await?[0]["id"].as_str().unwrap().to_owned();
    let event = harness.admin().event(&id).await?;
    let stored = "customer=x&token=<redacted>&account=2&s=<redacted>&odd={%zz|}";
    assert_eq!(event["headers"].as_array().unwrap().last(), Some(&json!({"name": "forebay-query", "value": stored})));
    assert!(forebay(&harness, &["run", "replay", event["runs"][0]["id"].as_str().unwrap()]).status.success());
    harness.settle_all().await?;

    let requests = Vec::from_iter(received::messages(&harness.sink).into_values().flatten());
    assert_eq!(requests.len(), 2);
    for request in requests {
        assert_eq!(request.query.as_deref(), Some("account=1&customer=x&odd={%zz|}"));
        assert!(!request.headers.contains_key("forebay-query"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn long_query_and_header_are_forwarded_whole() -> anyhow::Result<()> {
    let harness = Harness::start_with(&[], "[forward.github]\nverify = 'github'\nto = ['sink']").await?;
    let long = "x".repeat(9 << 10);
    let body = Bytes::from("{}");
    let mut headers = Provider::GitHub.signature(GITHUB_SECRET, "", 0, &body);
    headers.push(("x-github-event", long.clone()));
    assert_eq!(post(harness.deployment.host.intake, &format!("/in/demo/github?a={long}"), &headers, body).await?, 202);
    harness.settle_all().await?;
    let request = harness.sink.received().remove(0);
    assert!(request.query == Some(format!("a={long}")) && request.headers["x-github-event"] == long);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_start_applies_the_configuration() -> anyhow::Result<()> {
    let mut harness = Harness::start_with(&[], GITHUB).await?;
    let restart = async |harness: &mut Harness, old: &str, new: &str| {
        harness.stop().await?;
        edit_config(harness, |text| text.replace(old, new))?;
        harness.restart().await
    };
    // Sends a ping, and returns its event once it is processed.
    let ping = async |harness: &Harness, id: &str| {
        let event = event_ids(&harness.deliver(&signed(id, "ping", "{}")).await?)?.remove(0);
        harness.settle_all().await?;
        harness.admin().event(&event).await
    };
    let ignored = ping(&harness, "1").await?;
    assert_eq!(ignored["messages"], json!([]));

    restart(&mut harness, "'push'", "'ping'").await?;
    let preview = json!({"generation": 2, "last": 10, "against": "1"});
    assert_eq!(harness.admin().post("/api/v1/packs/forward-github/preview", preview).await?.json()?["changed"], 1);
    assert!(forebay(&harness, &["run", "replay", ignored["runs"][0]["id"].as_str().unwrap()]).status.success());
    ping(&harness, "2").await?;
    assert_eq!(received::messages(&harness.sink).len(), 4);
    assert_eq!(harness.admin().post("/api/v1/events/verify", json!({"last": 10})).await?.json()?["same"], 3);

    restart(&mut harness, "'ping'", "'push'").await?;
    assert_eq!(ping(&harness, "3").await?["generation"], 1, "reverting the file reactivates its generation");
    assert!(forebay(&harness, &["pack", "activate", "forward-github@2"]).status.success());
    assert_eq!(ping(&harness, "4").await?["generation"], 2);

    restart(&mut harness, GITHUB, "").await?;
    assert_eq!(harness.deliver(&signed("5", "push", "{}")).await?.status, 404);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_preset_opens_its_route_and_handshake() -> anyhow::Result<()> {
    let mut tables = Vec::new();
    for name in verify_names() {
        let key = if ["basic", "plain"].contains(&name) { "dedup_key = { header = 'x-id' }\n" } else { "" };
        tables.push(format!("[forward.{name}]\nverify = '{name}'\nto = ['sink']\n{key}"));
    }
    let mut harness =
        Harness::prepare(&[], &format!("[intake]\npublic_url = 'https://a.example'\n{}", tables.concat())).await?;
    for name in verify_names().into_iter().filter(|name| *name != "github") {
        harness.deployment.add_secret(name, DESTINATION_SECRET)?;
    }
    harness.deployment.add_secret("meta-verify-token", "token")?;
    harness.restart().await?;
    let (intake, body) = (harness.deployment.host.intake, Bytes::from(r#"{"id":"1","type":"a"}"#));
    for name in verify_names() {
        let status = post(intake, &format!("/in/demo/{name}"), &[], body.clone()).await?;
        assert_eq!(status, if name == "plain" { 202 } else { 401 }, "{name}");
    }
    for path in ["meta?hub.mode=subscribe&hub.verify_token=token&hub.challenge=42", "dropbox?challenge=42"] {
        assert_eq!(get(intake, &format!("/in/demo/{path}")).await?.body, "42");
    }
    // The last one keeps `webhook-id`, which a message must not set.
    for (name, provider) in [
        ("stripe", Provider::Stripe),
        ("shopify", Provider::Shopify),
        ("standard-webhooks", Provider::StandardWebhooks),
    ] {
        let mut headers = provider.signature(DESTINATION_SECRET, "1", Env::system().now().as_millis() / 1_000, &body);
        headers.push(("webhook-id", "1".to_owned()));
        assert!(post(intake, &format!("/in/demo/{name}"), &headers, body.clone()).await?.is_success());
    }
    harness.settle_all().await?;
    assert_eq!(received::messages(&harness.sink).len(), 4);
    assert!(harness.sink.received().iter().all(|request| !request.headers.contains_key("content-type")));
    Ok(())
}

#[tokio::test]
async fn configuration_errors_say_what_to_do() -> anyhow::Result<()> {
    for (table, expected) in [
        ("verify = 'githb'\nto = ['sink']", "did you mean `github`"),
        ("verify = 'github'", "`forward.a.to` is missing"),
        ("verify = 'github'\nto = ['https://a.example/hunter']", "[destinations.NAME]"),
        ("verify = 'github'\nto = ['sink']\nsecret = 'Its hunter'", "not its content"),
        ("verify = 'github'\nto = ['sink']\ntypes = ['*.paid']", "prefix"),
        ("verify = 'dropbox'\nto = ['sink']\ntypes = ['a']", "remove `types`"),
        ("verify = 'twilio'\nto = ['sink']", "set `intake.public_url`"),
        ("verify = 'plain'\nto = ['sink']", "`forward.a.dedup_key` is missing"),
        ("verify = 'plain'\ndedup_key = 'none'\nto = ['sink']\n[intake]\nbody_max_mib = 64", "must not exceed 63"),
    ] {
        let harness = Harness::prepare(&[], &format!("[forward.a]\n{table}")).await?;
        let output = forebay(&harness, &["config", "--check", harness.deployment.host.config.to_str().unwrap()]);
        let text = String::from_utf8(output.stderr)?;
        assert!(!output.status.success() && text.contains(expected) && !text.contains("hunter"), "{text}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn command_needs_nothing_but_the_binary() -> anyhow::Result<()> {
    let (directory, sink) = (tempfile::tempdir()?, Sink::start().await?);
    let port = sink.address().port();
    let line = format!(
        "forward github --type push --to http://localhost:{port}/a?b=c --to audit=http://127.0.0.1:{port}/audit \
         --intake 127.0.0.1:0 --admin 127.0.0.1:0"
    );
    let mut command = Command::new(paths::binary());
    command.args(line.split(' ')).env("PATH", "").current_dir(&directory).kill_on_drop(true);
    command.env("FOREBAY_FORWARD_SIGNING_SECRET", DESTINATION_SECRET);
    assert!(String::from_utf8(command.output().await?.stderr)?.contains("set FOREBAY_FORWARD_SECRET"));
    assert!(!directory.path().join("forebay-data/secrets/forward-signing").exists(), "a failed command keeps nothing");

    command.env("FOREBAY_FORWARD_SECRET", GITHUB_SECRET);
    let mut host = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let mut lines = BufReader::new(host.stdout.take().unwrap()).lines();
    let url: http::Uri = lines.next_line().await?.unwrap().trim_start_matches("Webhook URL: ").parse()?;
    let console = lines.next_line().await?.unwrap();
    assert!(console.contains("admin.token") && !console.contains("#token="), "a pipe may be a log: {console}");
    assert!(!command.env("FOREBAY_FORWARD_SECRET", "of a second command").output().await?.status.success());
    assert_eq!(std::fs::read_to_string(directory.path().join("forebay-data/secrets/github"))?, GITHUB_SECRET);
    let mut connection = Connection::open(url.authority().unwrap().as_str().parse()?).await?;
    assert_eq!(connection.send(signed("1", "push", "{}").request("localhost", url.path())?).await?.status, 202);
    wait::until("both URLs have the event", async || Ok(received::messages(&sink).len()), |count| *count == 2).await?;
    Ok(host.kill().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn command_starts_without_a_secret_that_the_handshake_brings() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut command = Command::new(paths::binary());
    command.args("forward notion --to http://127.0.0.1:1/ --intake 127.0.0.1:0 --admin 127.0.0.1:0".split(' '));
    let mut host = command.current_dir(&directory).kill_on_drop(true).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(host.stdout.take().unwrap()).lines();
    let url: http::Uri = lines.next_line().await?.unwrap().trim_start_matches("Webhook URL: ").parse()?;
    let mut connection = Connection::open(url.authority().unwrap().as_str().parse()?).await?;
    let response = connection.call("POST", url.path(), &json!({"verification_token": "secret_abc"})).await?;
    assert_eq!(response.status, 200);
    Ok(host.kill().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_events_follow_a_corrected_url() -> anyhow::Result<()> {
    let (directory, sink) = (tempfile::tempdir()?, Sink::start().await?);
    let start = async |port: u16| {
        let line = format!(
            "forward plain --dedup-key none --to http://127.0.0.1:{port}/a --intake 127.0.0.1:0 --admin 127.0.0.1:0"
        );
        let mut command = Command::new(paths::binary());
        command.args(line.split(' ')).current_dir(&directory).kill_on_drop(true);
        let mut host = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let line = BufReader::new(host.stdout.take().unwrap()).lines().next_line().await?.unwrap();
        let url: http::Uri = line.trim_start_matches("Webhook URL: ").parse()?;
        anyhow::Ok((host, url.authority().unwrap().as_str().parse::<SocketAddr>()?))
    };
    let wrong = Sink::start().await?;
    wrong.set_reply(Reply::Status(StatusCode::NOT_FOUND));
    let (mut host, intake) = start(wrong.address().port()).await?;
    assert_eq!(post(intake, "/in/default/plain", &[], "{}".into()).await?, 202);
    wait::until("the first attempt", async || Ok(wrong.received().len()), |count| *count > 0).await?;
    host.kill().await?;
    let (mut host, _) = start(sink.address().port()).await?;
    wait::until("the new URL has the event", async || Ok(sink.received().len()), |count| *count > 0).await?;
    Ok(host.kill().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn manifest_alone_is_a_pack_that_outlives_restarts() -> anyhow::Result<()> {
    let mut harness = Harness::start(&[]).await?;
    let directory = harness.deployment.path().to_owned();
    let manifest = "name = 'shop'\nversion = '1'\ndestinations = ['sink']\n[forward]\n\
        [[routes]]\npath = 'shop'\nverify = 'plain'\ndedup_key = 'none'\n\
        ordering = 'source'\nsource_key = { pointer = '/order' }";
    std::fs::write(directory.join("pack.toml"), manifest)?;
    let built = Command::new(paths::binary()).args(["pack", "build"]).arg(&directory).env("PATH", "").output().await?;
    assert!(built.status.success(), "{built:?}");
    let installed =
        forebay(&harness, &["pack", "install", "--activate", directory.join("shop-1.fpk").to_str().unwrap()]);
    assert!(installed.status.success(), "{installed:?}");
    harness.stop().await?;
    harness.restart().await?;
    assert_eq!(harness.deliver_to("shop", &signed("1", "", r#"{"order":"7"}"#)).await?.status, 202);
    harness.settle_all().await?;
    assert_eq!(harness.admin().get("/api/v1/messages?key=7").await?["items"][0]["state"], "published");
    Ok(())
}

/// With `collect`, each event of a batch is filtered by its own type, and sent in order with its own `webhook-id`.
#[tokio::test(flavor = "multi_thread")]
async fn stored_batch_is_forwarded_event_by_event() -> anyhow::Result<()> {
    let mut harness = Harness::prepare(&[], "").await?;
    let manifest = "name = 'shop'\nversion = '1'\ndestinations = ['sink']\n[forward]\ntypes = ['order.*']\n\
        [[routes]]\npath = 'shop'\nverify = 'plain'\ndedup_key = 'none'\nevent_type = { pointer = '/kind' }\n\
        source_key = { pointer = '/order' }\ncollect = { max_wait_ms = 3_600_000, max_events = 5 }";
    let file = harness.deployment.path().join("shop.fpk");
    std::fs::write(&file, forebay_wasm::PackFile::encode(manifest, &[])?)?;
    harness.restart().await?;
    let installed = forebay(&harness, &["pack", "install", "--activate", file.to_str().unwrap()]);
    assert!(installed.status.success(), "{installed:?}");
    let webhook = |kind: &str| signed("1", "", json!({"order": "7", "kind": kind}).to_string());
    for kind in ["ping", "order.changed", "order.changed", "ping"] {
        assert_eq!(harness.deliver_to("shop", &webhook(kind)).await?.status, 202);
    }
    harness.stop().await?;
    harness.restart().await?;
    assert_eq!(harness.deliver_to("shop", &webhook("order.paid")).await?.status, 202);
    let count = async || Ok(received::messages(&harness.sink).len());
    wait::until("the batch is forwarded", count, |count| *count >= 3).await?;
    harness.settle_all().await?;

    let mut kinds = Vec::new();
    for request in harness.sink.received() {
        let body: serde_json::Value = serde_json::from_slice(&request.body)?;
        let kind = request.headers["forebay-event-type"].to_str()?;
        assert_eq!(body["kind"], kind);
        kinds.push(kind.to_owned());
    }
    assert_eq!(kinds, ["order.changed", "order.changed", "order.paid"]);
    Ok(())
}

/// A pack is installed only if each of its routes has a dedup key, or says that it has none.
#[tokio::test(flavor = "multi_thread")]
async fn new_route_names_its_dedup_key_or_says_that_it_has_none() -> anyhow::Result<()> {
    let mut harness = Harness::start(&[]).await?;
    let directory = harness.deployment.path().to_owned();
    let manifest = "name = 'shop'\nversion = '1'\ndestinations = ['sink']\n[forward]\n\
        [[routes]]\npath = 'shop'\nverify = 'plain'\n";
    let file = directory.join("shop.fpk");
    std::fs::write(directory.join("pack.toml"), manifest)?;
    std::fs::write(&file, forebay_wasm::PackFile::encode(manifest, &[])?)?;
    let built = Command::new(paths::binary()).args(["pack", "build"]).arg(&directory).output().await?;
    let installed = forebay(&harness, &["pack", "install", file.to_str().unwrap()]);
    for output in [built, installed] {
        let text = String::from_utf8(output.stderr)?;
        assert!(!output.status.success() && text.contains(r#"`dedup_key = "none"`"#), "{text}");
    }
    harness.stop().await?;
    harness.deployment.host.packs.push(file.clone());
    assert!(!harness.deployment.host.spawn()?.wait().await?.success());
    assert!(harness.deployment.host.log_tail().contains("`routes[0].dedup_key` is missing"));

    std::fs::write(&file, forebay_wasm::PackFile::encode(&format!("{manifest}dedup_key = 'none'"), &[])?)?;
    harness.restart().await?;
    for _ in 0..2 {
        assert_eq!(harness.deliver_to("shop", &signed("1", "", "{}")).await?.json()?["duplicate"], false);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn activation_warns_of_missing_secrets_and_destinations() -> anyhow::Result<()> {
    let harness = Harness::start(&[]).await?;
    let manifest = "name = 'shop'\nversion = '1'\ndestinations = ['erp']\n[forward]\n\
        [[routes]]\npath = 'shop'\nverify = 'stripe'\nsecret = 'shop'";
    let file = harness.deployment.path().join("shop.fpk");
    std::fs::write(&file, forebay_wasm::PackFile::encode(manifest, &[])?)?;
    let text = String::from_utf8(forebay(&harness, &["pack", "install", "--activate", file.to_str().unwrap()]).stderr)?;
    assert!(text.contains("missing secret `shop`") && text.contains("unknown destination `erp`"), "{text}");
    Ok(())
}

#[apply(local_servers)]
#[tokio::test(flavor = "multi_thread")]
async fn forward_closes_once_no_live_host_has_it() -> anyhow::Result<()> {
    let shared = format!("[database]\nurl = '{}'\n[store]\nshards = 1\n", Backend::current().create_database());
    let mut updated = Harness::start_with(&[], &format!("{shared}{GITHUB}")).await?;
    let outdated = Harness::start_with(&[], &shared).await?;
    assert_eq!(outdated.deliver(&signed("1", "ping", "{}")).await?.status, 202);

    updated.stop().await?;
    edit_config(&updated, |text| text.replace(GITHUB, ""))?;
    updated.restart().await?;
    assert_eq!(updated.deliver(&signed("2", "ping", "{}")).await?.status, 404);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn runtime_tenant_gets_a_forward_only_by_name() -> anyhow::Result<()> {
    let harness =
        Harness::start_with(&[], "[forward.shop]\nverify = 'plain'\ndedup_key = 'none'\nto = ['sink']").await?;
    for (command, status) in [("tenant create acme", 404), ("tenant set acme --packs forward-shop", 202)] {
        assert!(forebay(&harness, &command.split(' ').collect::<Vec<_>>()).status.success());
        assert_eq!(post(harness.deployment.host.intake, "/in/acme/shop", &[], "{}".into()).await?, status);
    }
    Ok(())
}

mod smoke {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn matching_events_reach_every_destination_unchanged() -> anyhow::Result<()> {
        let harness = Harness::start_with(&[], &format!("{GITHUB}order_by = '/id'")).await?;
        // Larger than a guest's default output limit, and not UTF-8.
        let large = Bytes::from(b"\xff\0\r\nx".repeat(1 << 20));
        let mut headers = Provider::GitHub.signature(GITHUB_SECRET, "", 0, &large);
        let kept = [("x-github-event", "push"), ("content-type", "image/x; v=1"), ("content-encoding", "br")];
        headers.extend(kept.map(|(name, value)| (name, value.to_owned())));
        let intake = harness.deployment.host.intake;
        assert_eq!(post(intake, "/in/demo/github", &headers[..1], "forged".into()).await?, 401);
        assert_eq!(post(intake, "/in/demo/github", &headers, large.clone()).await?, 202);
        for event_type in ["issues", "issues", "ping", "pushed"] {
            assert_eq!(harness.deliver(&signed(event_type, event_type, r#"{"id":"7"}"#)).await?.status, 202);
        }
        harness.settle_all().await?;
        let mut seen = Vec::new();
        for request in received::messages(&harness.sink).values().map(|attempts| &attempts[0]) {
            let event_type = request.headers["forebay-event-type"].to_str()?;
            if event_type == "push" {
                assert!(request.body == large && kept.iter().all(|(name, value)| request.headers[*name] == value));
            }
            seen.push(format!("{} {event_type}", request.path));
        }
        assert_eq!(harness.admin().get("/api/v1/messages?key=7").await?["items"][0]["type"], "issues");
        seen.sort();
        assert_eq!(seen, ["/notifications issues", "/notifications push", "/sink issues", "/sink push"]);
        Ok(())
    }
}
