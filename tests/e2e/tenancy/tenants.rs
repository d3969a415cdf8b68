//! Tenants at runtime: their lifecycle, secrets and own destinations.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::{DESTINATION_SECRET, GITHUB_SECRET};
use forebay_testkit::github::Webhook;
use forebay_testkit::http::{self, Connection};
use serde_json::{Value, json};

use crate::support::harness::Harness;
use crate::support::{paths, wait};

const SIGNING_SECRET: &str = "whsec_dGhlIHRlbmFudCdzIG93biBzZWNyZXQ=";

/// Runs a command and returns its JSON output. The error has its diagnostics.
fn run_with_input(host: &Harness, command: &str, input: &str) -> Result<Value> {
    let mut child = Command::new(paths::binary())
        .args(command.split(' '))
        .arg("--json")
        .env("FOREBAY_ADMIN_URL", format!("http://{}", host.deployment.host.admin))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    child.stdin.take().context("no stdin")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}

pub(crate) fn run(host: &Harness, command: &str) -> Result<Value> {
    run_with_input(host, command, "")
}

pub(crate) fn assert_fails(host: &Harness, command: &str, reason: &str) {
    let error = run(host, command).expect_err(command).to_string();
    assert!(error.contains(reason), "{command}: {error}");
}

/// Starts a host whose tenants may reach the sink.
pub(crate) async fn start(mut host: Harness) -> Result<Harness> {
    let config = &host.deployment.host.config;
    let settings =
        std::fs::read_to_string(config)?.replace("[publish]", "[publish]\ntenant_networks = ['127.0.0.0/8']");
    std::fs::write(config, settings)?;
    host.restart().await?;
    Ok(host)
}

pub(crate) fn subscribe(host: &Harness, destination: &str, settings: &str) -> Result<Value> {
    run(
        host,
        &format!("destination set {destination} url=http://{}/{destination} subscribe={settings}", host.sink.address()),
    )
}

/// Has the `scripted` pack perform `ops`, and returns the status of the webhook.
async fn script(host: &Harness, tenant: &str, ops: Value) -> Result<u16> {
    let (intake, path) = (host.deployment.host.intake, format!("/in/{tenant}/ordered"));
    Ok(http::post(intake, &path, &json!({"key": "k", "ops": ops})).await?.status.as_u16())
}

/// Waits for `count` requests, and returns their sorted paths.
pub(crate) async fn received(host: &Harness, count: usize) -> Result<Vec<String>> {
    let requests = wait::until("messages arrive", async || Ok(host.sink.received()), |all| all.len() >= count).await?;
    let mut paths: Vec<_> = requests.into_iter().map(|request| request.path).collect();
    paths.sort();
    Ok(paths)
}

#[tokio::test(flavor = "multi_thread")]
async fn intake_follows_the_secrets_and_packs_of_a_tenant() -> Result<()> {
    let host = Harness::start(&["github"]).await?;
    let status = async |secret: &str| -> Result<u16> {
        let request = Webhook::signed(secret.as_bytes(), "1", "ping", "{}").request("host", "/in/acme/github")?;
        Ok(Connection::open(host.deployment.host.intake).await?.send(request).await?.status.as_u16())
    };
    assert_fails(&host, "tenant create acme --packs gitbub", "not installed");
    assert_fails(&host, "tenant create acme --weight 0", "from 1 to 1000");
    assert_fails(&host, "tenant set acme --state suspended", "not found");
    assert_fails(&host, "tenant set acme --weight 2", "not found");
    assert_fails(&host, "tenant delete demo --yes", "is in the configuration");
    run(&host, "tenant create acme --packs=")?;
    assert_fails(&host, "tenant create acme", "already exists");
    assert_eq!(status(GITHUB_SECRET).await?, 404);

    run(&host, "tenant set acme --packs github")?;
    assert_eq!(status(GITHUB_SECRET).await?, 503, "the shared file is for the configured tenants");
    let stored = run_with_input(&host, "secret set github --tenant acme", "newer\nolder\n")?;
    assert!(stored["values"] == 2 && !stored.to_string().contains("newer"), "{stored}");
    assert_eq!([status("newer").await?, status("older").await?, status(GITHUB_SECRET).await?], [202, 202, 401]);
    run(&host, "secret delete github --tenant acme")?;
    assert_eq!([status("newer").await?, status(GITHUB_SECRET).await?], [503, 503]);
    assert!(run(&host, "routes --tenant acme")?.to_string().contains("github.shared"));
    std::fs::write(host.deployment.host.secrets.join("github.shared"), "")?;
    wait::until("the file is shared", async || status(GITHUB_SECRET).await, |status| *status == 202).await?;

    assert_ne!(run(&host, "routes --rejections --tenant acme")?["items"], json!([]));
    run(&host, "tenant delete acme --yes")?;
    run(&host, "tenant create acme")?;
    assert_eq!(run(&host, "routes --rejections --tenant acme")?["items"], json!([]));
    Ok(())
}

/// Binds `demo` to the path `/own` at `crm`, and returns the path of a message that is then pending there.
async fn send_while_bound(host: &Harness) -> Result<String> {
    let sink = host.sink.address();
    run(host, &format!("destination set crm url=http://{sink}/shared"))?;
    run(host, &format!("destination bind crm --tenant demo --url http://{sink}/own"))?;
    let message = json!({"destination": "crm", "body": 1, "delay_ms": 3_600_000});
    ensure!(host.admin().post("/api/v1/messages?tenant=demo", message).await?.status == 202);
    let pending = host.admin().scheduled_messages().await?.pop().context("no message")?;
    Ok(format!("/api/v1/messages/{}", pending["id"].as_str().context("no ID")?))
}

/// Makes a message due, and checks that it waits for a binding.
async fn assert_waits_for_a_binding(host: &Harness, path: &str) -> Result<()> {
    host.admin().post(&format!("{path}/reschedule"), json!({"delay_ms": 0})).await?;
    let explain = async || host.admin().get(&format!("{path}?why=true")).await;
    let waits = |message: &Value| message["diagnosis"].to_string().contains("destination bind crm --tenant demo");
    let message = wait::until("it is due", explain, |message| waits(message) || message["attempt"] != 0).await?;
    assert_eq!(message["attempt"], 0, "{message}");
    Ok(())
}

/// Messages that are pending when the binding that chose their URL or credential is deleted wait for a new binding.
#[tokio::test(flavor = "multi_thread")]
async fn pending_messages_wait_after_an_unbind() -> Result<()> {
    let host = Harness::start(&[]).await?;
    let sink = host.sink.address();
    let message = send_while_bound(&host).await?;
    run(&host, "destination bind crm --tenant demo --delete")?;
    assert_waits_for_a_binding(&host, &message).await?;
    // A client that repeats the request releases nothing.
    run(&host, "destination bind crm --tenant demo --delete")?;
    assert_waits_for_a_binding(&host, &message).await?;
    assert_eq!(run(&host, "destination show crm --bindings")?["items"], json!([]));

    // Another tenant neither waits, nor is kept from the shared URL by these messages.
    run(&host, "tenant create acme")?;
    run(&host, &format!("destination bind crm --tenant acme --url http://{sink}/acme"))?;
    run(&host, "destination bind crm --tenant acme --delete")?;
    host.admin().post("/api/v1/messages?tenant=acme", json!({"destination": "crm", "body": 2})).await?;
    assert_eq!(received(&host, 1).await?, ["/shared"]);

    run(&host, &format!("destination bind crm --tenant demo --url http://{sink}/moved"))?;
    assert_eq!(received(&host, 2).await?, ["/moved", "/shared"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_messages_wait_after_their_binding_went_with_its_destination() -> Result<()> {
    let host = Harness::start(&[]).await?;
    let message = send_while_bound(&host).await?;
    run(&host, "destination delete crm --pending wait")?;
    run(&host, &format!("destination set crm url=http://{}/shared", host.sink.address()))?;
    assert_waits_for_a_binding(&host, &message).await?;
    run(&host, "destination bind crm --tenant demo")?;
    assert_eq!(received(&host, 1).await?, ["/shared"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_of_a_binding_leaves_its_url_alone() -> Result<()> {
    let host = Harness::start(&[]).await?;
    let message = send_while_bound(&host).await?;
    assert!(run(&host, "destination bind crm --tenant demo --rate-limit 5/s")?["url"].is_string());
    host.admin().post("/api/v1/messages?tenant=demo", json!({"destination": "crm", "body": 2})).await?;
    assert_eq!(received(&host, 1).await?, ["/own"]);

    run(&host, "destination bind crm --tenant demo --delete")?;
    assert_fails(&host, "destination bind crm --tenant demo --rate-limit 5/s", "messages were pending");
    assert_waits_for_a_binding(&host, &message).await?;
    let binding = run(&host, "destination bind crm --tenant demo --url= --rate-limit 5/s")?;
    assert!(binding["url"].is_null() && binding["rate_limit"].is_string(), "{binding}");
    assert_eq!(received(&host, 2).await?, ["/own", "/shared"]);
    Ok(())
}

/// A request to a binding's URL is signed with a shared secret only if the operator has marked that for all tenants.
#[tokio::test(flavor = "multi_thread")]
async fn bound_url_gets_no_signature_of_the_shared_secret() -> Result<()> {
    let host = Harness::start(&[]).await?;
    let sink = host.sink.address();
    std::fs::write(host.deployment.host.secrets.join("crm"), DESTINATION_SECRET)?;
    run(&host, &format!("destination set crm url=http://{sink}/shared secret=crm"))?;
    run(&host, &format!("destination bind crm --tenant demo --url http://{sink}/own"))?;
    let sent = host.admin().post("/api/v1/messages?tenant=demo", json!({"destination": "crm", "body": 1})).await?;
    assert_eq!(sent.status, 202);
    let id = host.admin().get("/api/v1/messages").await?["items"][0]["id"].as_str().context("no ID")?.to_owned();
    let message = async || Ok(host.admin().get(&format!("/api/v1/messages/{id}")).await?.to_string());
    let is_refused = |message: &String| message.contains("secret set crm --tenant demo");
    wait::until("it is tried", message, |message| is_refused(message) || !host.sink.received().is_empty()).await?;
    assert!(host.sink.received().is_empty());
    run_with_input(&host, "secret set crm --tenant demo", SIGNING_SECRET)?;
    assert_eq!(received(&host, 1).await?, ["/own"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn url_of_a_binding_is_stored_encrypted() -> Result<()> {
    const PATH: &str = "/the-token-of-a-hook";
    let mut host = Harness::start(&[]).await?;
    run(&host, &format!("destination bind sink --tenant demo --url http://{}{PATH}", host.sink.address()))?;
    host.stop().await?;
    for file in ["forebay.sqlite", "forebay.sqlite-wal"] {
        let bytes = std::fs::read(host.deployment.host.data.join(file)).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&bytes).contains(PATH), "{file}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_destination_shows_what_is_stored() -> Result<()> {
    let mut host = Harness::start(&[]).await?;
    run(&host, &format!("destination set crm url=http://{}/token in_flight_messages=777", host.sink.address()))?;
    host.stop().await?;
    host.deployment.host.env.push(("FOREBAY_PUBLISH_IN_FLIGHT_MAX", "1024".to_owned()));
    host.restart().await?;
    let shown = run(&host, "destination show crm")?;
    assert!(shown["error"].is_string() && !shown.to_string().contains("/token"), "{shown}");
    assert_eq!(shown["stored_settings"]["in_flight_messages"], 777, "{shown}");
    Ok(())
}

/// A tenant's own destination accepts messages only from that tenant. It cannot reach the operator's private networks,
/// sign with a secret file, or use a credential other than the tenant's.
#[tokio::test(flavor = "multi_thread")]
async fn own_destination_reaches_nothing_of_the_operator() -> Result<()> {
    let host = Harness::start(&["scripted"]).await?;
    let (address, port) = (host.sink.address(), host.sink.address().port());
    assert_fails(&host, "destination set acme.x url=https://localhost:9", "not found");
    run(&host, "tenant create acme")?;
    assert_fails(&host, &format!("destination set acme.x url=http://{address}"), "not a public network");
    for (setting, reason) in [
        ("secret=notifications", "missing secret"),
        ("allow_shared_credential=true", "cannot be set"),
        ("ordering=none", "cannot be set"),
        ("in_flight_messages=65", "must not exceed"),
    ] {
        assert_fails(&host, &format!("destination set acme.x url=https://localhost:9 {setting}"), reason);
    }

    // Names are only checked once they are resolved.
    let url = format!("http://localhost:{port}/");
    run_with_input(&host, &format!("credential set oauth --tenant acme oauth2 client_id=c token_url={url}"), "s")?;
    for owner in ["--shared", "--tenant demo"] {
        run_with_input(&host, &format!("credential set api {owner} bearer"), "token")?;
    }
    for (name, credential) in [("direct", ""), ("oauth", "oauth"), ("borrowed", "api")] {
        run(&host, &format!("destination set acme.{name} url={url} subscribe=* credential={credential}"))?;
    }
    script(&host, "acme", json!([{"emit": "type:x"}])).await?;
    host.admin().wait_for_metric("forebay_publish_denied_total{destination=\"tenant\"}", 1.0).await?;
    let is_denied = |credential: &Value| credential["error"].to_string().contains("is not allowed");
    wait::until("the token request is denied", async || run(&host, "credential show oauth --tenant acme"), is_denied)
        .await?;
    let held = host.admin().get("/api/v1/messages?destination=acme.borrowed").await?;
    let why = run(&host, &format!("message show {}", held["items"][0]["id"].as_str().context("no message")?))?;
    assert!(why.to_string().contains("credential set api --tenant acme"), "{why}");
    assert!(host.sink.received().is_empty());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs postgres"]
async fn other_hosts_follow_a_tenant() -> Result<()> {
    let url = Backend::Postgres.create_database();
    let settings = format!("[database]\nurl = '{url}'\n[store]\nshards = 2\n");
    let mut first = start(Harness::prepare(&["scripted"], &settings).await?).await?;
    let second = start(Harness::prepare_with_sink(first.sink.clone(), &[], &settings)?).await?;
    run(&first, "tenant create acme --packs=")?;
    run_with_input(&first, "secret set signing --tenant acme", SIGNING_SECRET)?;
    subscribe(&first, "acme.hooks", "* secret=signing")?;
    run(&first, "tenant set acme --all-packs")?;
    let emit = async || script(&second, "acme", json!([{"emit": "type:x"}])).await;
    wait::until("the other host serves the tenant", emit, |status| *status == 202).await?;
    assert_eq!(received(&first, 1).await?, ["/acme.hooks"]);

    run(&first, "tenant delete acme --yes --no-wait")?;
    assert!(matches!(emit().await?, 404 | 503));
    first.kill().await?;
    assert_eq!(run(&second, "tenant delete acme --yes")?["state"], "erased");
    assert!(second.admin().events().await?.is_empty() && second.admin().messages().await?.is_empty());
    Ok(())
}

mod smoke {
    use super::*;

    /// Suspending a tenant loses nothing. Its input is still accepted. Its messages, steps, timers, schedules and
    /// successors are postponed without spending attempts, also across restarts. A message addressed to a type becomes
    /// one message for each of the sender's own destinations that subscribes to it.
    #[tokio::test(flavor = "multi_thread")]
    async fn tenant_is_created_suspended_and_erased() -> Result<()> {
        let mut host = start(Harness::prepare(&["scripted"], "").await?).await?;
        assert_eq!(script(&host, "acme", json!([])).await?, 404);
        assert_eq!(run(&host, "tenant create acme --weight 3")?["weight"], 3);
        run(&host, "tenant create globex")?;
        run_with_input(&host, "secret set signing --tenant acme", SIGNING_SECRET)?;
        subscribe(&host, "acme.billing", "invoice.* secret=signing")?;
        subscribe(&host, "acme.all", "* secret=signing")?;
        subscribe(&host, "acme.users", "invoice,user.*")?;
        subscribe(&host, "globex.all", "*")?;

        run(&host, "tenant set acme --state suspended")?;
        let timer = |name: &str, ms: u64| json!({"set_timer": {"name": name, "ms": ms, "ops": [{"emit": "sink"}]}});
        let ops = json!(["increment", {"emit": "type:invoice.paid"}, timer("now", 0), timer("later", 3_600_000)]);
        assert_eq!(script(&host, "acme", ops).await?, 202);
        wait::until("the flow runs", async || host.admin().scheduled_messages().await, |all| all.len() == 4).await?;
        host.stop().await?;
        host.restart().await?;
        script(&host, "globex", json!([{"emit": "type:barrier"}])).await?;
        assert_eq!(received(&host, 1).await?, ["/globex.all"]);
        assert_eq!(host.admin().scheduled_messages().await?.len(), 4);

        run(&host, "tenant set acme --state active")?;
        assert_eq!(received(&host, 4).await?, ["/acme.all", "/acme.billing", "/globex.all", "/sink"]);
        for request in host.sink.received().iter().filter(|request| request.path.starts_with("/acme")) {
            assert!(request.is_signed_with(SIGNING_SECRET) && !request.is_signed_with(DESTINATION_SECRET));
            assert_eq!(request.headers["forebay-event-type"], "invoice.paid");
        }

        assert_eq!(run(&host, "tenant delete acme --yes --no-wait")?["state"], "deleting");
        assert_eq!(script(&host, "acme", json!([])).await?, 404);
        // Only the bounded series of the worst lanes may name a tenant that was created at runtime.
        let metrics = http::get(host.deployment.host.admin, "/metrics").await?.body;
        for line in String::from_utf8_lossy(&metrics).lines().filter(|line| line.contains("acme")) {
            assert!(line.starts_with("forebay_timeline_lane_"), "{line}");
        }
        host.kill().await?;
        host.restart().await?;
        wait::until(
            "the erasure ends",
            async || run(&host, "tenant show --state deleting"),
            |list| list["items"] == json!([]),
        )
        .await?;
        assert_eq!((host.admin().events().await?.len(), host.admin().messages().await?.len()), (1, 1));
        assert_eq!(run(&host, "tenant create acme")?["weight"], 1);
        for kind in ["secret", "destination"] {
            assert_eq!(run(&host, &format!("{kind} show --tenant acme"))?["items"], json!([]));
        }
        Ok(())
    }
}
