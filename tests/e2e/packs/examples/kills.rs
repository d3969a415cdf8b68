//! Runs the examples that wait, start children and answer, while their hosts are killed at random points.
//!
//! Clients repeat a request until a host accepts it. The [`Services`] that the examples call fail now and then.

mod scenarios;
mod services;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use forebay_platform::env::Env;
use forebay_testkit::database::Backend;
use forebay_testkit::deployment::{TENANT, destination};
use forebay_testkit::http::{Connection, HttpResponse};
use forebay_testkit::providers::{Provider, twilio_signature};
use http::Request;
use http_body_util::Full;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::process::Command;

use self::services::Services;
use crate::support::admin::AdminClient;
use crate::support::harness::{DESTINATION_SETTINGS, Harness, seed};
use crate::support::{paths, wait};

const PUBLIC_URL: &str = "https://hooks.example";
/// Signs the webhooks of all providers.
const SECRET: &str = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";
const DESTINATIONS: [&str; 7] = ["stripe", "mail", "salesforce", "warehouse", "crm", "slack", "payments"];
/// Each example, and the settings that shorten its waits.
const RUST_EXAMPLES: [(&str, &str); 3] = [("dunning", "first_wait_seconds=1"), ("export", ""), ("backfill", "")];
const TYPESCRIPT_EXAMPLES: [(&str, &str); 2] =
    [("approval", "decision_seconds=4 payout_delay_seconds=1"), ("twilio-call", "")];
/// `make campaign NAME=flows` raises this.
const KILLS_DEFAULT: u32 = 4;

/// In CI, the examples pass their fixtures, and `flows::runs` kills a host under every kind of wait.
mod extended {
    use super::*;

    forebay_testkit::on_backends! {
        [on_sqlite Sqlite, on_postgres Postgres]
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "needs node"]
        async fn examples_finish_despite_kills() -> anyhow::Result<()> {
            run_with_kills().await
        }
    }
}

async fn run_with_kills() -> anyhow::Result<()> {
    let kills = std::env::var("FOREBAY_EXAMPLE_KILLS").map_or(Ok(KILLS_DEFAULT), |text| text.parse())?;
    let examples = [&RUST_EXAMPLES[..], &TYPESCRIPT_EXAMPLES].concat();
    let services = Services::start().await?;
    let mut hosts = start_hosts(&examples, services.address()).await?;
    let addresses = hosts.iter().map(|host| (host.deployment.host.intake, host.admin())).collect();
    let client = Client { hosts: addresses, turn: Cell::new(0), services: &services };

    let is_killing = Cell::new(true);
    let rounds = async {
        for round in (0..).take_while(|_| is_killing.get()) {
            scenarios::run_all(&client, round).await?;
        }
        Ok(())
    };
    let killer = async {
        kill_repeatedly(&mut hosts, &services, kills).await?;
        is_killing.set(false);
        anyhow::Ok(())
    };
    tokio::try_join!(rounds, killer)?;
    hosts[0].settle().await?;
    services.assert_each_write_has_one_key();
    assert_eq!(hosts[0].admin().stats().await?["runs"]["failed"], 0);
    Ok(())
}

/// Starts one host on SQLite, or two on a server.
async fn start_hosts(examples: &[(&str, &str)], services: SocketAddr) -> anyhow::Result<Vec<Harness>> {
    let honours_keys = format!("{DESTINATION_SETTINGS}\nidempotency_key_hours = 24");
    let mut settings = DESTINATIONS.map(|name| destination(name, services, &honours_keys)).concat();
    settings += &format!("[intake]\npublic_url = '{PUBLIC_URL}'\n");
    let mut count = 1;
    if Backend::current() != Backend::Sqlite {
        settings += &format!("[database]\nurl = '{}'\n[store]\nshards = 4\n", Backend::current().create_database());
        count = 2;
    }
    let mut hosts = Vec::new();
    for _ in 0..count {
        let mut host = Harness::prepare(&Vec::from_iter(examples.iter().map(|(pack, _)| *pack)), &settings).await?;
        for name in ["dunning", "expenses", "slack", "twilio"] {
            host.deployment.add_secret(name, SECRET)?;
        }
        host.restart().await?;
        hosts.push(host);
    }
    for (pack, settings) in examples.iter().filter(|(_, settings)| !settings.is_empty()) {
        let mut command = Command::new(paths::binary());
        command.args(["pack", "settings", pack, "--tenant", TENANT]).args(settings.split(' '));
        let output = command.env("FOREBAY_ADMIN_URL", format!("http://{}", hosts[0].admin().address)).output().await?;
        ensure!(output.status.success(), "{output:?}");
    }
    Ok(hosts)
}

/// Kills and restarts random hosts, either at the moment of a request or while runs wait.
async fn kill_repeatedly(hosts: &mut [Harness], services: &Services, kills: u32) -> anyhow::Result<()> {
    let seed = seed();
    println!("FOREBAY_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    for _ in 0..kills {
        services.await_requests(1).await;
        let pause = Duration::from_millis(rng.random_range(0..3_000));
        let _ = tokio::time::timeout(pause, services.await_requests(rng.random_range(0..40))).await;
        let host = &mut hosts[rng.random_range(0..hosts.len())];
        host.kill().await?;
        host.restart().await?;
    }
    Ok(())
}

/// Plays the providers and applications. It uses the hosts in turn.
struct Client<'a> {
    hosts: Vec<(SocketAddr, AdminClient)>,
    turn: Cell<usize>,
    services: &'a Services,
}

impl Client<'_> {
    fn next_host(&self) -> (SocketAddr, AdminClient) {
        self.hosts[self.turn.replace(self.turn.get() + 1) % self.hosts.len()]
    }

    /// Posts to intake until a host responds with another status than 503.
    async fn post(&self, path: &str, headers: &[(&str, String)], body: String) -> anyhow::Result<HttpResponse> {
        let request = Request::post(path).header("host", "hooks.example");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, value));
        let request = request.body(Full::new(Bytes::from(body)))?;
        let attempt = async || Connection::open(self.next_host().0).await?.send(request.clone()).await;
        wait::until(path, attempt, |response| response.status != 503).await
    }

    /// Delivers a webhook that is either JSON or a form.
    async fn deliver(&self, route: &str, provider: Provider, id: &str, body: String) -> anyhow::Result<()> {
        let mut headers = provider.signature(SECRET, id, Env::system().now().as_millis() / 1_000, body.as_bytes());
        let content_type = if body.starts_with('{') { "application/json" } else { FORM };
        headers.extend([("webhook-id", id.to_owned()), ("content-type", content_type.to_owned())]);
        let response = self.post(&format!("/in/{TENANT}/{route}"), &headers, body).await?;
        ensure!(response.status.is_success(), "{route}: {response:?}");
        Ok(())
    }

    async fn post_as_twilio(&self, path: &str, id: &str, fields: &[(&str, &str)]) -> anyhow::Result<HttpResponse> {
        let signature = twilio_signature(SECRET, &format!("{PUBLIC_URL}{path}"), &BTreeMap::from_iter(fields.to_vec()));
        let headers = [
            ("x-twilio-signature", signature),
            ("i-twilio-idempotency-token", id.to_owned()),
            ("content-type", FORM.to_owned()),
        ];
        self.post(path, &headers, form(fields)).await
    }

    async fn get(&self, path: &str, condition: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        wait::until(path, async || self.next_host().1.get(&format!("/api/v1/{path}")).await, condition).await
    }

    async fn events(&self, route: &str) -> anyhow::Result<Vec<Value>> {
        let mut events =
            wait::until("a host lists the events", async || self.next_host().1.events().await, |_| true).await?;
        events.retain(|event| event["route"] == route);
        Ok(events)
    }

    /// Posts to the API until a host accepts the request.
    async fn command(&self, path: &str, body: Value) -> anyhow::Result<Value> {
        let attempt = async || self.next_host().1.post(&format!("/api/v1/{path}"), body.clone()).await;
        let response = wait::until(path, attempt, |response| response.status != 503).await?;
        ensure!(response.status.is_success(), "{path}: {response:?}");
        response.json()
    }

    /// Waits until a run has ended, which must be with this status, and returns its result.
    async fn result(&self, run: &Value, status: &str) -> anyhow::Result<Value> {
        let path = format!("runs/{}?wait_ms=10000", run.as_str().context("no run ID")?);
        let mut run = self.get(&path, |run| run["finished_at"].is_string()).await?;
        ensure!(run["status"] == status, "the run has not {status}: {run}");
        Ok(run["result"].take())
    }

    /// Waits for the result of the run that the webhook with this ID has started.
    async fn result_of_webhook(&self, route: &str, id: &str) -> anyhow::Result<Value> {
        let events = self.events(route).await?;
        let [event] = Vec::from_iter(events.iter().filter(|event| event["dedup_key"] == id))[..] else {
            bail!("{id} is not exactly one of {events:?}");
        };
        self.result(&event["run_ids"][0], "succeeded").await
    }
}

const FORM: &str = "application/x-www-form-urlencoded";

fn form(fields: &[(&str, &str)]) -> String {
    url::form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish()
}
