//! Credentials, bindings and settings through the CLI, and OAuth2 against `oidc-provider`.

mod aws;
mod jwt;

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, ensure};
use forebay_platform::outbound::testing::{DeniedListener, Sink, SinkResponse};
use forebay_testkit::database::{DatabaseServer, Product};
use forebay_testkit::http::{get, post};
use forebay_testkit::needs;
use forebay_testkit::process::free_address;
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::support::harness::{Harness, UNREACHABLE_URL, event_ids};
use crate::support::{paths, wait};

const CLIENT_SECRET: &str = "the client/secret+1";

fn spawn(host: &Harness, line: &str) -> std::io::Result<Child> {
    let mut command = Command::new(paths::binary());
    command.args(line.split_whitespace()).env("FOREBAY_ADMIN_URL", format!("http://{}", host.deployment.host.admin));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()
}

/// Runs a command that must succeed, and returns its output.
async fn cli(host: &Harness, line: &str, input: &str) -> anyhow::Result<String> {
    let mut child = spawn(host, line)?;
    child.stdin.take().context("no stdin")?.write_all(input.as_bytes()).await?;
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Starts a flow that makes the given requests in sequence, and returns its event ID.
async fn start_flow(host: &Harness, key: usize, requests: &[Value]) -> anyhow::Result<String> {
    let ops: Vec<Value> = requests.iter().map(|request| json!({"call": request})).collect();
    let body = json!({"key": key.to_string(), "ops": ops});
    Ok(event_ids(&post(host.deployment.host.intake, "/in/demo/ordered", &body).await?)?.remove(0))
}

/// Waits for a flow to finish, and returns the results of its requests.
async fn results(host: &Harness, event: &str) -> anyhow::Result<Vec<String>> {
    let item = async || Ok(host.admin().event(event).await?["runs"][0].take());
    let item =
        wait::until("the flow ends", item, |item| item["status"] == "succeeded" || item["status"] == "failed").await?;
    Ok(serde_json::from_str(item["note"].as_str().with_context(|| item.to_string())?)?)
}

/// Waits until the only scheduled message is held for `reason`, and checks that it has spent no attempt.
async fn assert_held(hosts: &[&Harness], reason: &str) -> anyhow::Result<()> {
    let explain = async || {
        let message = hosts[0].admin().scheduled_messages().await?.pop().context("no scheduled message")?;
        let path = format!("/api/v1/messages/{}?why=true", message["id"].as_str().context("no ID")?);
        let diagnoses = try_join_all(hosts.iter().map(async |host| host.admin().get(&path).await)).await?;
        let diagnoses: Vec<_> = diagnoses.iter().map(|message| &message["diagnosis"]).collect();
        Ok((json!(diagnoses).to_string(), message))
    };
    let (_, message) = wait::until(reason, explain, |(text, _)| text.contains(reason)).await?;
    ensure!(message["attempt"] == 0, "{message}");
    Ok(())
}

struct Provider {
    address: SocketAddr,
    /// The intake listener that the registered redirect URI leads to.
    intake: SocketAddr,
    _process: Child,
}

impl Provider {
    async fn start() -> anyhow::Result<Self> {
        let dir = paths::root().join("tests/services/oauth-provider");
        needs::file("oauth", dir.join("node_modules"))?;
        let (address, intake) = (free_address()?, free_address()?);
        let redirect_uri = format!("http://{intake}/connect/demo.api/callback");
        let mut command = Command::new("node");
        command.arg(dir.join("server.js")).arg(format!("http://{address}")).arg(&redirect_uri);
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()?;
        let provider = Self { address, intake, _process: process };
        wait::until("the provider starts", async || provider.stats().await, |_| true).await?;
        Ok(provider)
    }

    async fn stats(&self) -> anyhow::Result<Value> {
        get(self.address, "/stats").await?.json()
    }

    async fn authorize(&self, host: &Harness) -> anyhow::Result<()> {
        let mut child = spawn(host, "credential authorize api --tenant demo")?;
        let mut lines = BufReader::new(child.stderr.take().context("no stderr")?).lines();
        let mut printed = String::new();
        while let Some(line) = lines.next_line().await? {
            if line.starts_with("  http") {
                ensure!(post(self.address, "/browse", &json!(line.trim())).await?.status.is_success());
            }
            printed += &line;
        }
        ensure!(child.wait().await?.success(), "{printed}");
        Ok(())
    }
}

#[tokio::test]
async fn app_is_set_changed_and_removed_by_keys() -> anyhow::Result<()> {
    let host = Harness::start_with(&[], "[intake]\npublic_url = 'https://hooks.example'\n").await?;
    let set = "app set crm";
    let error = cli(&host, &format!("{set} scopes=a"), "").await.unwrap_err().to_string();
    assert!(error.contains("give a TYPE or preset=NAME"), "{error}");
    let endpoints = ["authorize_url", "token_url", "revoke_url"].map(|key| format!("{key}={UNREACHABLE_URL}"));
    let hubspot = format!("preset=hubspot client_id=1 {}", endpoints.join(" "));
    let shown = cli(&host, &format!("{set} {hubspot} scopes=oauth"), "first-secret").await?;
    assert!(shown.contains("https://hooks.example/connect/crm/callback") && !shown.contains("first-secret"), "{shown}");
    assert!(shown.contains("verified with client_secret"), "{shown}");
    cli(&host, &format!("{set} webhook_secrets=@-"), "signing-secret").await?;
    let shown = cli(&host, &format!("{set} {hubspot} scopes=oauth,more"), "first-secret").await?;
    assert!(shown.contains("verified with webhook_secrets") && !shown.contains("signing-secret"), "{shown}");
    cli(&host, &format!("{set} return_urls=https://app.example/a,https://app.example/b"), "").await?;
    let rotated: Value = serde_json::from_str(&cli(&host, &format!("{set} --json"), "second-secret").await?)?;
    let options = &rotated["options"];
    assert_eq!((&options["client_id"], &options["return_urls"][1]), (&json!("1"), &json!("https://app.example/b")));

    let link = cli(&host, "connection link crm --tenant demo --no-wait", "").await?;
    assert!(link.starts_with("https://hooks.example/connect/"), "{link}");
    cli(&host, "connection set crm --tenant demo account=62515", "refresh-token").await?;
    assert!(cli(&host, "connection show crm --account 62515", "").await?.contains("demo"));
    let own = "credential set own --tenant demo oauth2 client_id=2 token_url=https://localhost:9/tokn?key=hidden";
    let shown = cli(&host, own, "hidden").await?;
    assert!(shown.contains("https://localhost:9/tokn") && !shown.contains("hidden"), "{shown}");
    for (line, expected) in [
        ("connection show crm --account 404", "no connection to `crm`"),
        ("credential delete crm", "--shared"),
        ("credential set zoom --shared preset=zom", "`preset` must be one of"),
        ("credential set zoom --shared preset=zoom client_id=1", "`token_params.account_id`"),
        ("credential show crm --shared", "`forebay app show crm`"),
        ("credential delete crm --shared", "`forebay app delete crm`"),
        ("credential set crm --shared scopes=a", "`forebay app set crm`"),
        ("credential set new --shared preset=hubspot client_id=1", "`forebay app set new`"),
        ("credential set new --shared form", "`forebay app set new`"),
        ("credential set crm --tenant demo connection", "`forebay connection set crm`"),
        ("credential authorize crm --tenant demo", "`forebay connection`"),
        ("credential delete crm --tenant demo", "`forebay connection`"),
        ("connection delete own --tenant demo", "`forebay credential show own --tenant demo`"),
        ("connection link new --tenant demo", "`forebay app set new`"),
        ("app set new bearer", "`forebay credential set new`"),
        ("app delete crm", "has connections"),
    ] {
        let error = cli(&host, line, "").await.unwrap_err().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
    for (command, row) in
        [("app", "crm "), ("connection", "demo    crm  default  crm.1  ready"), ("credential", "demo    own ")]
    {
        let table = cli(&host, &format!("{command} show"), "").await?;
        assert!(table.lines().count() == 2 && table.contains(row), "{table}");
    }
    for line in ["connection delete crm --tenant demo --force", "app delete crm"] {
        assert_eq!(cli(&host, line, "").await?, "deleted crm\n");
    }
    Ok(())
}

mod smoke {
    use super::*;

    /// The host adds a credential at send time. The credential never reaches a guest, a message row, a journal, a log
    /// or an API response. Without a usable credential, the tenant's messages wait and spend no attempts.
    #[tokio::test]
    async fn tenant_has_its_own_url_key_and_settings() -> anyhow::Result<()> {
        const KEY: &str = "key-of-tenant";
        let echo = format!("HTTP/1.1 200 OK\r\nx-echo: {KEY}\r\ncontent-length: {}\r\n\r\n{KEY}", KEY.len());
        let mut api = Sink::start(move |_| SinkResponse::Raw(echo.clone())).await;
        let mut host =
            Harness::start_with(&["scripted"], "[destinations.api]\nurl = 'https://localhost:9'\ncredential = 'api'\n")
                .await?;
        let bind = "destination bind api --tenant demo --url";
        let denied = DeniedListener::bind();
        let refusal = cli(&host, &format!("{bind} http://{}/", denied.address), "").await.unwrap_err().to_string();
        assert!(refusal.contains("not a public network"), "{refusal}");
        assert_eq!(denied.take_connections(), 0);
        cli(&host, &format!("{bind} http://{}/v1?account=7", api.address), "").await?;
        assert!(cli(&host, "destination show api --bindings", "").await?.contains("/…"));
        assert!(cli(&host, "pack settings scripted --tenant demo valeu=1", "").await.is_err());
        cli(&host, "pack settings scripted --tenant demo value=old", "").await?;
        let requests = [json!({"path": "/{setting}"})];
        let held = start_flow(&host, 0, &requests).await?;
        assert_held(&[&host], "forebay credential set api --tenant demo").await?;
        cli(&host, "pack settings scripted --tenant demo value=new", "").await?;
        let shown = cli(&host, "credential set api --tenant demo --json api_key header=x-key", KEY).await?;
        assert!(!shown.contains(KEY));
        for (event, setting) in [(held, "old"), (start_flow(&host, 0, &requests).await?, "new")] {
            assert_eq!(results(&host, &event).await?, ["200 *************"]);
            let request = api.next().await;
            assert_eq!(request.request_line, format!("GET /v1/{setting}?account=7 HTTP/1.1"));
            assert_eq!(request.header("x-key"), Some(KEY));
        }
        let hostile = [json!({"path": "/a", "headers": {"X-Key": "mine"}}), json!({"path": "/a?account=8"})];
        assert_eq!(
            results(&host, &start_flow(&host, 1, &hostile).await?).await?,
            ["200 *************", "error failed"]
        );
        assert_eq!(api.next().await.header("x-key"), Some(KEY));
        assert!(api.received.is_empty());

        let keys = host.deployment.host.secrets.join("credentials.key");
        std::fs::write(&keys, format!("{}\n{}", "n".repeat(32), std::fs::read_to_string(&keys)?))?;
        assert!(cli(&host, "credential rekey --json", "").await?.contains(r#""rekeyed":3"#));
        host.stop().await?;
        for file in [host.deployment.host.data.join("forebay.sqlite"), host.deployment.host.log.clone()] {
            assert!(!String::from_utf8_lossy(&std::fs::read(&file)?).contains(KEY), "{}", file.display());
        }
        Ok(())
    }
}

/// The unit tests of `forebay-tenants` check concurrent refreshes without waiting for tokens to expire.
mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs mariadb node oauth"]
    async fn rotating_grant_survives_two_hosts_and_200_flows() -> anyhow::Result<()> {
        let provider = Provider::start().await?;
        let (server, issuer) = (DatabaseServer::start(Product::MariaDb)?, format!("http://{}", provider.address));
        // The rate limit stretches the flows over several token lifetimes.
        let settings = format!(
            "[database]\nurl = '{}'\n[store]\nshards = 4\n\
             [operational_events]\ndestination = 'notifications'\ninterval_seconds = 1\n\
             [intake]\npublic_url = 'http://{}'\n\
             [destinations.api]\nurl = '{issuer}/api'\ncredential = 'api'\nrate_limit = '50/s'\npartitions = 4\n",
            server.create_database()?,
            provider.intake
        );
        let mut first = Harness::prepare(&["scripted"], &settings).await?;
        let mut second = Harness::prepare_with_sink(Arc::clone(&first.sink), &["scripted"], &settings)?;
        first.deployment.host.intake = provider.intake;
        for host in [&mut first, &mut second] {
            host.allow_loopback_for_tenants();
            host.restart().await?;
        }
        let is_spread = |shards: &Value| {
            (1..4).any(|shard| {
                shards[shard]["owner"] != shards[0]["owner"]
                    && shards[shard]["owner"].is_string()
                    && shards[0]["owner"].is_string()
            })
        };
        wait::until(
            "both hosts own shards",
            async || Ok(first.admin().get("/api/v1/shards").await?["items"].take()),
            is_spread,
        )
        .await?;
        let (hosts, requests) = ([&first, &second], [json!({"path": "/a"}), json!({"path": "/b"})]);
        let set = format!("credential set api --tenant demo oauth2 client_id=forebay token_url={issuer}/token");
        let for_user = format!("{set} authorize_url={issuer}/auth?prompt=consent scopes=openid,offline_access");
        assert!(cli(&first, &for_user, CLIENT_SECRET).await?.contains("needs_authorization"));
        provider.authorize(&second).await?;

        for event in try_join_all((0..200).map(|key| start_flow(hosts[key % 2], key, &requests))).await? {
            assert_eq!(results(&first, &event).await?, ["200 "; 2]);
        }
        let stats = provider.stats().await?;
        assert!(stats["errors"] == 0 && stats["revoked"] == 0 && stats["refresh_token"].as_u64() >= Some(3), "{stats}");
        for host in hosts {
            let sent =
                host.admin().metric(r#"forebay_publish_attempts_total{destination="api",outcome="published"}"#).await?;
            assert!(sent > Some(0.0), "both hosts should have used the credential");
        }

        assert!(first.sink.received().is_empty(), "a first authorization is not an incident");
        get(provider.address, "/withdraw").await?;
        let token_expired = async || {
            let status = first.admin().get("/api/v1/credentials/api?tenant=demo").await?;
            let now = forebay_platform::env::Env::system().now().to_string();
            Ok(status["expires_at"].as_str() < Some(now.as_str()))
        };
        wait::until("the access token expires", token_expired, |expired| *expired).await?;
        let held = start_flow(&first, 0, &requests).await?;
        assert_held(&hosts, "forebay credential authorize api --tenant demo").await?;
        let events =
            wait::until("the operator is told", async || Ok(first.sink.received()), |all| !all.is_empty()).await?;
        let event: Value = serde_json::from_slice(&events[0].body)?;
        assert_eq!(event["type"], "forebay.credential.needs_authorization");
        assert_eq!(event["data"]["items"][0]["credential"], "api");
        provider.authorize(&first).await?;
        assert_eq!(results(&first, &held).await?, ["200 "; 2]);
        assert_eq!(provider.stats().await?["errors"], 1, "a revoked grant is tried once");

        cli(&first, &set, CLIENT_SECRET).await?;
        assert!(cli(&second, "credential show", "").await?.contains("ready"));
        assert_eq!(results(&first, &start_flow(&first, 0, &requests).await?).await?, ["200 "; 2]);
        assert_eq!(provider.stats().await?["client_credentials"], 1);
        assert!(first.sink.received().iter().all(|request| request.id == events[0].id), "both hosts sent an event");
        Ok(())
    }
}
