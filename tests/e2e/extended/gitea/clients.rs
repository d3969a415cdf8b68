//! Vendors' API clients against servers that we did not write: Octokit against Gitea, `stripe` against `localstripe`,
//! and `openai` against a mock that is generated from its OpenAPI description.

use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use forebay_platform::env;
use forebay_testkit::deployment::TENANT;
use forebay_testkit::http::{Connection, get};
use forebay_testkit::needs;
use forebay_testkit::process::free_address;
use forebay_testkit::proxy::Proxy;
use forebay_testkit::sink::Sink;
use http::Request;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::process::{Child, Command};

use super::{Gitea, REPO, USER, call, set_bearer_token};
use crate::support::admin::AdminClient;
use crate::support::harness::{Harness, seed, signed};
use crate::support::{paths, programs, wait};

const PACKS: [&str; 2] = ["ts-clients", "refund-bot"];
/// The key of both `localstripe` and the mock.
const KEY: &str = "sk_test_only_for_this_test";
/// `make campaign NAME=vendor-kills` raises this.
const KILLS_DEFAULT: usize = 4;

/// The three servers. The host reaches `localstripe` through a proxy.
struct Servers {
    gitea: Gitea,
    stripe: SocketAddr,
    stripe_proxy: Proxy,
    openai: SocketAddr,
    _processes: [Child; 2],
}

impl Servers {
    async fn start() -> anyhow::Result<Self> {
        let (scripts, tools) =
            (paths::root().join("tests/services/api-servers"), paths::programs_directory().join("api-servers"));
        let (python, description) = (tools.join("localstripe/bin/python"), tools.join("openai.com.json"));
        let files = [tools.join("localstripe/bin/localstripe"), description.clone(), scripts.join("node_modules")];
        for file in files {
            needs::file("vendors", file)?;
        }
        let gitea = Gitea::start().await?;
        let (stripe, openai) = (free_address()?, free_address()?);
        let mut commands = [Command::new(python), Command::new("node")];
        commands[0].arg(scripts.join("localstripe_server.py")).arg(stripe.port().to_string());
        commands[1].arg(scripts.join("openai.js")).arg(description).args([&openai.port().to_string(), KEY]);
        let [first, second] = commands.map(|mut command| command.kill_on_drop(true).spawn());
        let stripe_proxy = Proxy::start(stripe)?;
        let servers = Self { gitea, stripe, stripe_proxy, openai, _processes: [first?, second?] };
        for address in [stripe, openai] {
            wait::until("the API server is ready", async || stats(address).await, |_| true).await?;
        }
        servers.gitea.create("user/repos", json!({ "name": "demo", "auto_init": true, "private": true })).await?;
        Ok(servers)
    }

    async fn start_host(&self, packs: &[&str]) -> anyhow::Result<Harness> {
        let token = json!({ "name": "bot", "scopes": ["write:issue", "read:repository"] });
        let token = self.gitea.create(&format!("users/{USER}/tokens"), token).await?;
        let destinations = [
            ("github", format!("{}/api/v1", self.gitea.address), token["sha1"].as_str().context("no token")?),
            ("stripe", self.stripe_proxy.address().to_string(), KEY),
            ("openai", format!("{}/v1", self.openai), KEY),
        ];
        let settings = destinations.each_ref().map(|(name, url, _)| {
            let keys = if *name == "stripe" { "idempotency_key_hours = 24\n" } else { "" };
            format!("[destinations.{name}]\nurl = 'http://{url}'\ncredential = '{name}'\nretry_initial_ms = 50\n{keys}")
        });
        let mut harness = Harness::prepare_with_sink(Arc::new(Sink::start().await?), packs, &settings.concat())?;
        harness.restart().await?;
        for (name, _, token) in destinations {
            set_bearer_token(&harness, name, token).await?;
        }
        Ok(harness)
    }

    async fn call_stripe(&self, method: &str, path: &str, form: &str) -> anyhow::Result<Value> {
        let request = Request::builder()
            .method(method)
            .uri(format!("/v1/{path}"))
            .header("host", self.stripe.to_string())
            .header("authorization", format!("Bearer {KEY}"))
            .header("content-type", "application/x-www-form-urlencoded")
            .body(form.to_owned().into())?;
        let response = Connection::open(self.stripe).await?.send(request).await?;
        ensure!(response.status.is_success(), "{path}: {response:?}");
        response.json()
    }
}

async fn stats(server: SocketAddr) -> anyhow::Result<Value> {
    get(server, "/stats").await?.json()
}

/// Runs a flow of `ts-clients` and returns its result. Repeats the call while the host is down.
async fn run(admin: &AdminClient, flow: &str, input: Value) -> anyhow::Result<Value> {
    let key = format!("{flow}-{}", input["order"]);
    let start = json!({ "pack": "ts-clients", "flow": flow, "input": input, "idempotency_key": key });
    let path = format!("/api/v1/runs?tenant={TENANT}&wait_ms=10000");
    let has_ended = |run: &Value| run["status"] == "succeeded" || run["status"] == "failed";
    let run = wait::until(flow, async || admin.post(&path, start.clone()).await?.json(), has_ended).await?;
    ensure!(run["status"] == "succeeded", "{run:#}");
    Ok(run["result"].clone())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors"]
async fn vendors_clients_work_and_survive_kills() -> anyhow::Result<()> {
    let servers = Servers::start().await?;
    let mut harness = servers.start_host(&PACKS).await?;
    use_each_feature(&servers, &harness.admin()).await?;
    refund_across_a_lost_response(&servers, &mut harness, "refund-bot").await?;
    order_during_kills(&servers, &mut harness).await?;
    assert_eq!(harness.admin().stats().await?["runs"]["failed"], 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs node vendors"]
async fn rust_clients_work_and_survive_kills() -> anyhow::Result<()> {
    let servers = Servers::start().await?;
    let mut harness = servers.start_host(&["refund-bot-rust"]).await?;
    refund_across_a_lost_response(&servers, &mut harness, "refund-bot-rust").await
}

async fn use_each_feature(servers: &Servers, admin: &AdminClient) -> anyhow::Result<()> {
    let expected = json!({ "issues": ["é 0", "é 1", "é 2", "é 3", "é 4"], "customers": ["0", "1", "2", "3", "4"] });
    assert_eq!(run(admin, "pages", json!({ "count": 5 })).await?, expected);

    let expected = json!([
        ["HttpError", 404, "string"],
        ["StripeInvalidRequestError", 404, "Not Found"],
        [true, 400, "temperature"]
    ]);
    assert_eq!(run(admin, "errors", json!({})).await?, expected);

    assert_eq!(run(admin, "retries", json!({})).await?, json!(["customer", 1]));
    assert_eq!(run(admin, "timeouts", json!({})).await?, json!([1, true]));
    assert_eq!(stats(servers.stripe).await?, json!({ "conflicts": 1, "replayed": 0 }));
    assert_eq!(stats(servers.openai).await?, json!({ "conflicts": 2, "hung": 1 }));

    assert_eq!(run(admin, "stream", json!({})).await?, "a é 😀");

    // This exceeds `limits.response_kib`, so it is passed by reference.
    let content: String = (0..150_000).map(|line| format!("{{\"line\":{line}}}\n")).collect();
    let file = json!({ "content": BASE64_STANDARD.encode(&content) });
    servers.gitea.create(&format!("{REPO}/contents/large.jsonl"), file).await?;
    let digest: String = Sha256::digest(&content).iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(run(admin, "upload", json!({})).await?, json!([digest, "large é.jsonl", digest, content.len()]));
    Ok(())
}

/// Kills the host under the README's example, after Stripe has made the refund but before its response arrives, and
/// again between the flow's two requests.
async fn refund_across_a_lost_response(servers: &Servers, harness: &mut Harness, route: &str) -> anyhow::Result<()> {
    let card = "type=card&card[number]=4242424242424242&card[exp_month]=1&card[exp_year]=2099&card[cvc]=123";
    let method = servers.call_stripe("POST", "payment_methods", card).await?;
    let form = format!("amount=100&currency=eur&source={}", method["id"].as_str().context("no payment method")?);
    let charge = servers.call_stripe("POST", "charges", &form).await?;
    let title = format!("Refund {}", charge["id"].as_str().context("no charge")?);
    let issue = servers.gitea.create(&format!("{REPO}/issues"), json!({ "title": title })).await?;

    servers.stripe_proxy.freeze_after(b"charge=");
    // Gitea describes a new label differently, so this event has GitHub's form.
    let repository = json!({ "name": "demo", "full_name": format!("{USER}/demo"), "owner": { "login": USER } });
    let event = json!({ "action": "labeled", "label": { "name": "refund" }, "issue": issue, "repository": repository });
    let response = harness.deliver_to(route, &signed("labeled", "issues", event.to_string())).await?;
    ensure!(response.status.is_success(), "{response:?}");
    let list_refunds = async || servers.call_stripe("GET", "refunds", "").await;
    let refunds = wait::until("the charge is refunded", list_refunds, |refunds| refunds["total_count"] == 1).await?;
    let set_gate = async |harness: &Harness, gate: &str| {
        let url = format!("http://{}", harness.admin().address);
        let command = programs::forebay(harness.deployment.path(), &["lane", "set", "github", gate, "--admin", &url]);
        programs::run(&mut command.into()).await
    };
    set_gate(harness, "paused").await?;
    harness.kill().await?;
    harness.restart().await?;
    let has_update = |messages: &Vec<Value>| messages.iter().any(|message| message["destination"] == "github");
    let queued = async || {
        let page = harness.admin().get("/api/v1/messages?kind=request&state=scheduled").await?;
        Ok(serde_json::from_value(page["items"].clone())?)
    };
    wait::until("the second request is queued", queued, has_update).await?;
    harness.kill().await?;
    harness.restart().await?;
    set_gate(harness, "open").await?;

    let path = format!("{REPO}/issues/{}", issue["number"]);
    let read_issue = async || call(servers.gitea.address, "GET", &path, Value::Null).await;
    let closed = wait::until("the issue is closed", read_issue, |issue| issue["state"] == "closed").await?;
    assert_eq!(closed["title"], format!("{title} ({})", refunds["data"][0]["id"].as_str().context("no refund")?));
    assert_eq!(list_refunds().await?["total_count"], 1);
    assert_eq!(stats(servers.stripe).await?["replayed"], 1);
    Ok(())
}

/// Places orders, three at a time, while the host is killed `FOREBAY_CLIENT_KILLS` times.
async fn order_during_kills(servers: &Servers, harness: &mut Harness) -> anyhow::Result<()> {
    let kills = std::env::var("FOREBAY_CLIENT_KILLS").map_or(Ok(KILLS_DEFAULT), |text| text.parse())?;
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let (admin, orders, is_killing) = (harness.admin(), Cell::new(0), Cell::new(true));
    let place_orders = async || {
        while is_killing.get() {
            let order = orders.replace(orders.get() + 1);
            assert_eq!(run(&admin, "order", json!({ "order": order })).await?, true);
        }
        anyhow::Ok(())
    };
    let killer = async {
        for _ in 0..kills {
            let before = servers.stripe_proxy.round_trips();
            wait::until("runs continue", async || Ok(servers.stripe_proxy.round_trips()), |now| *now > before).await?;
            env::sleep(Duration::from_millis(rng.random_range(0..500))).await;
            harness.kill().await?;
            harness.restart().await?;
        }
        is_killing.set(false);
        Ok(())
    };
    tokio::try_join!(place_orders(), place_orders(), place_orders(), killer)?;

    println!("{} orders; localstripe: {}", orders.get(), stats(servers.stripe).await?);
    for list in ["customers?email=order@example.com", "invoiceitems"] {
        assert_eq!(servers.call_stripe("GET", list, "").await?["total_count"], orders.get(), "{list}");
    }
    Ok(())
}
