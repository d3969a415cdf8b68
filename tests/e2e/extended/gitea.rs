//! Webhooks and API calls with a real Gitea. `GITEA` may name the binary.

mod clients;
mod connect;
mod issue_board;
mod issue_sync;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use forebay_platform::env;
use forebay_testkit::deployment::{GITHUB_SECRET, TENANT, destination};
use forebay_testkit::http::{Connection, get};
use forebay_testkit::needs;
use forebay_testkit::process::free_address;
use forebay_testkit::proxy::Proxy;
use forebay_testkit::sink::Sink;
use forebay_wasm::PackFile;
use http::Request;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::support::harness::{Harness, seed};
use crate::support::{paths, wait};

const USER: &str = "tester";
const OTHER_USER: &str = "other";
const THIRD_USER: &str = "third";
const REPO: &str = "repos/tester/demo";
const PASSWORD: &str = "only-for-this-test";

/// A temporary Gitea server with three users.
struct Gitea {
    address: SocketAddr,
    _process: Child,
    dir: TempDir,
}

impl Gitea {
    /// Starts the server.
    async fn start() -> anyhow::Result<Self> {
        let binary = needs::configurable_program("vendors", "GITEA", "gitea/bin/gitea")
            .or_else(|_| needs::program("vendors", "gitea"))?;
        let (dir, address) = (TempDir::new()?, free_address()?);
        let (config, log) = (dir.path().join("app.ini"), dir.path().join("gitea.log"));
        // CI containers often run as root.
        let settings = format!(
            "I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true\n\
             [server]\nROOT_URL = http://{address}/\nHTTP_ADDR = {}\nHTTP_PORT = {}\nDISABLE_SSH = true\n\
             [database]\nDB_TYPE = sqlite3\nSQLITE_TIMEOUT = 30000\n\
             [security]\nINSTALL_LOCK = true\n\
             [cron.update_checker]\nENABLED = false\n\
             [webhook]\nALLOWED_HOST_LIST = loopback\nDELIVER_TIMEOUT = 60\n",
            address.ip(),
            address.port()
        );
        fs::write(&config, settings)?;
        let command = |arguments: &str| {
            let mut command = Command::new(&binary);
            command.arg("--work-path").arg(dir.path()).arg("--config").arg(&config).args(arguments.split(' '));
            command.env("HOME", dir.path()).kill_on_drop(true);
            command
        };
        let create_user = |user: &str| {
            let options = "--must-change-password=false";
            format!("admin user create --username {user} --password {PASSWORD} --email {user}@example.com {options}")
        };
        for arguments in ["migrate".to_owned(), create_user(USER), create_user(OTHER_USER), create_user(THIRD_USER)] {
            let output = command(&arguments).output().await?;
            ensure!(output.status.success(), "gitea {arguments}: {output:?}");
        }
        let output = File::create(&log)?;
        let process = command("web").stdout(output.try_clone()?).stderr(output).spawn()?;
        wait::until("Gitea is ready", async || get(address, "/api/healthz").await, |reply| reply.status.is_success())
            .await
            .with_context(|| fs::read_to_string(&log).unwrap_or_default())?;
        Ok(Self { address, _process: process, dir })
    }

    async fn create(&self, path: &str, body: Value) -> anyhow::Result<Value> {
        call(self.address, "POST", path, body).await
    }

    /// Returns the comments in the `demo` repository.
    async fn comments(&self) -> anyhow::Result<Vec<Value>> {
        let mut comments = Vec::new();
        for page in 1.. {
            match call(self.address, "GET", &format!("{REPO}/issues/comments?page={page}"), Value::Null).await? {
                Value::Array(page) if !page.is_empty() => comments.extend(page),
                _ => break,
            }
        }
        Ok(comments)
    }
}

/// Calls Gitea's API as [`USER`].
async fn call(address: SocketAddr, method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
    call_as(USER, address, method, path, body).await
}

async fn call_as(user: &str, address: SocketAddr, method: &str, path: &str, body: Value) -> anyhow::Result<Value> {
    let request = Request::builder()
        .method(method)
        .uri(format!("/api/v1/{path}"))
        .header("host", address.to_string())
        .header("authorization", format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{PASSWORD}"))))
        .header("content-type", "application/json")
        .body(body.to_string().into())?;
    let response = Connection::open(address).await?.send(request).await?;
    ensure!(response.status.is_success(), "{path}: {response:?}");
    if response.body.is_empty() { Ok(Value::Null) } else { response.json() }
}

/// Adds an example pack with an edited manifest.
fn add_pack(harness: &mut Harness, name: &str, edit: impl FnOnce(String) -> String) -> anyhow::Result<()> {
    let pack = PackFile::parse(&fs::read(paths::pack(name))?)?;
    let file = harness.deployment.path().join(name).with_extension("fpk");
    fs::write(&file, PackFile::encode(&edit(pack.manifest_text), &pack.component)?)?;
    harness.deployment.host.packs.push(file);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors"]
async fn json_and_form_hooks_are_stored() -> anyhow::Result<()> {
    let gitea = Gitea::start().await?;
    let mut harness = Harness::prepare(&[], "").await?;
    add_pack(&mut harness, "github", |text| text + "[[routes]]\npath = 'gitea'\nverify = 'gitea'\nsecret = 'github'")?;
    harness.restart().await?;
    gitea.create("user/repos", json!({ "name": "demo" })).await?;
    let url = format!("http://{}/in/{TENANT}/gitea", harness.deployment.host.intake);
    for content_type in ["json", "form"] {
        let config = json!({ "url": url, "content_type": content_type, "secret": GITHUB_SECRET });
        let hook = json!({ "type": "gitea", "active": true, "events": ["issues", "issue_comment"], "config": config });
        gitea.create(&format!("{REPO}/hooks"), hook).await?;
    }
    let title = "a+b & c=100% é 😀";
    for path in ["issues", "issues", "issues/1/comments"] {
        gitea.create(&format!("{REPO}/{path}"), json!({ "title": title, "body": "text" })).await?;
    }

    let events = wait::until("six events", async || harness.admin().events().await, |events| events.len() == 6).await?;
    let count = |name: &str| events.iter().filter(|event| event["type"] == name).count();
    assert_eq!((count("issues"), count("issue_comment")), (4, 2));
    for event in &events {
        let detail = harness.admin().event(event["id"].as_str().context("no ID")?).await?;
        let body: Value = serde_json::from_str(detail["body"]["data"].as_str().context("no body")?)?;
        assert_eq!((&body["issue"]["title"], &detail["anomalies"]), (&json!(title), &json!([])));
    }
    Ok(())
}

/// Starts a host with the bot and the poller, which reach Gitea through `proxy`.
async fn start_connectors(gitea: &Gitea, proxy: &Proxy) -> anyhow::Result<Harness> {
    let sink = Arc::new(Sink::start().await?);
    let others = ["chat", "archive"].map(|name| destination(name, sink.address(), "retry_initial_ms = 50")).concat();
    let forge = format!("url = 'http://{}/api/v1'\ncredential = 'gitea'\nretry_initial_ms = 50", proxy.address());
    let forge = format!("{forge}\nidempotent = ['PATCH /repos/*/*/issues/comments/*']");
    let mut harness = Harness::prepare_with_sink(sink, &["pr-bot"], &format!("{others}[destinations.forge]\n{forge}"))?;
    add_pack(&mut harness, "comment-poller", |text| {
        text.replace("octo/hello", "tester/demo").replace("\"50\"", "'2'").replace("seconds = 60", "seconds = 1")
    })?;

    gitea.create("user/repos", json!({ "name": "demo", "auto_init": true })).await?;
    let url = format!("http://{}/in/{TENANT}/pr-bot", harness.deployment.host.intake);
    let config = json!({ "url": url, "content_type": "json", "secret": GITHUB_SECRET });
    let hook = json!({ "type": "gitea", "active": true, "events": ["pull_request"], "config": config });
    gitea.create(&format!("{REPO}/hooks"), hook).await?;
    let token = json!({ "name": "bot", "scopes": ["write:issue", "read:repository"] });
    let token = gitea.create(&format!("users/{USER}/tokens"), token).await?;

    harness.restart().await?;
    set_bearer_token(&harness, "gitea", token["sha1"].as_str().context("no token")?).await?;
    Ok(harness)
}

async fn set_bearer_token(harness: &Harness, credential: &str, token: &str) -> anyhow::Result<()> {
    let admin = harness.deployment.host.admin;
    let request = Request::put(format!("/api/v1/credentials/{credential}?tenant={TENANT}"))
        .header("host", admin.to_string())
        .header("content-type", "application/json")
        .body(json!({ "type": "bearer", "token": token }).to_string().into())?;
    let response = Connection::open(admin).await?.send(request).await?;
    ensure!(response.status.is_success(), "{response:?}");
    Ok(())
}

/// Waits for a webhook that mentions `commit`. Gitea does not retry, so the host must not be killed before.
async fn wait_for_webhook(harness: &Harness, commit: &str) -> anyhow::Result<()> {
    let stored = async || {
        let events = harness.admin().get("/api/v1/events?type=pull_request&limit=3").await?;
        for event in events["items"].as_array().context("no events")? {
            if harness.admin().event(event["id"].as_str().context("no ID")?).await?.to_string().contains(commit) {
                return Ok(true);
            }
        }
        Ok(false)
    };
    wait::until("the webhook is stored", stored, |stored| *stored).await.map(drop)
}

/// Opens `FOREBAY_PULL_REQUESTS` pull requests (default 2) and pushes to each, killing the host after every webhook.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors"]
async fn bot_and_poller_survive_kills() -> anyhow::Result<()> {
    let gitea = Gitea::start().await?;
    let pulls: usize = std::env::var("FOREBAY_PULL_REQUESTS").map_or(Ok(2), |count| count.parse())?;
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let proxy = Proxy::start(gitea.address)?;
    let mut harness = start_connectors(&gitea, &proxy).await?;
    let containing = |comments: &[Value], text: &str| {
        comments.iter().filter(|comment| comment["body"].as_str().is_some_and(|body| body.contains(text))).count()
    };

    // The first kill is the worst case: Gitea has stored the comment, but the host has not seen the response.
    proxy.freeze_after(b"<!-- pr-bot -->");
    for round in 0..2 * pulls {
        let (number, opens) = (round / 2 + 1, round % 2 == 0);
        let (branch, key) = (format!("change-{number}"), if opens { "new_branch" } else { "branch" });
        let file = gitea.create(&format!("{REPO}/contents/{round}"), json!({ key: branch, "content": "eAo=" })).await?;
        let commit = file["commit"]["sha"].as_str().context("no commit")?;
        if opens {
            gitea.create(&format!("{REPO}/pulls"), json!({ "title": branch, "head": branch, "base": "main" })).await?;
        }
        let summarized = async || {
            wait::until("the commit is summarized", async || gitea.comments().await, |all| containing(all, commit) > 0)
                .await
        };
        wait_for_webhook(&harness, commit).await?;
        if round == 0 {
            summarized().await?;
            assert_eq!(proxy.frozen_connections(), 1);
        }
        env::sleep(Duration::from_millis(rng.random_range(0..300))).await;
        harness.kill().await?;
        for _ in 0..3 {
            gitea.create(&format!("{REPO}/issues/{number}/comments"), json!({ "body": "While you were out" })).await?;
        }
        harness.restart().await?;
        summarized().await.with_context(|| harness.deployment.host.log_tail())?;
    }

    let comments = gitea.comments().await?;
    assert_eq!((containing(&comments, "<!-- pr-bot -->"), comments.len()), (pulls, 7 * pulls), "{comments:#?}");
    let expected: BTreeSet<_> = comments.iter().map(|comment| format!("{TENANT}:comment-{}", comment["id"])).collect();
    let archived = async || Ok(harness.sink.received().into_iter().map(|request| request.id).collect::<BTreeSet<_>>());
    wait::until("every comment is archived", archived, |archived| *archived == expected).await?;
    let messages = harness.admin().messages().await?;
    assert_eq!(messages.iter().filter(|message| message["destination"] == "archive").count(), expected.len());
    assert_eq!(harness.admin().stats().await?["runs"]["failed"], 0);
    Ok(())
}
