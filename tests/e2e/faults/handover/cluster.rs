//! Two hosts, `old` and `new`, that share two shards, and the calls that the handover tests make through them. A *call*
//! is a message, or a run that makes one request.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, ensure};
use forebay_platform::env::Env;
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED};
use forebay_testkit::process::HostProcess;
use forebay_testkit::residency::Residency;
use forebay_wasm::PackFile;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::api::Api;
use crate::support::admin::AdminClient;
use crate::support::{harness, paths, wait};

pub(super) const OLD: &str = "old";
pub(super) const NEW: &str = "new";

/// The tenants with long calls. Names that differ in one lowest bit hash to different shards for every destination, so
/// whichever shard moves has a lane of each kind.
pub(super) const CALLERS: [&str; 2] = ["caller0", "caller1"];
/// The tenants whose API is quick, likewise one for each shard.
pub(super) const BYSTANDERS: [&str; 2] = ["bystander0", "bystander1"];
const SHARDS: usize = 2;

/// A configured limit also keeps the steps of a lane in its home shard.
const DESTINATIONS: [(&str, &str); 10] = [
    ("quick", ""),
    ("plain", ""),
    ("ordered", "ordering = 'exact'"),
    ("single", "in_flight_messages = 1"),
    ("limited", "in_flight_messages = 2"),
    ("bytes", "in_flight_mib = 1"),
    ("hold", "uncertain = 'hold'"),
    ("end", "uncertain = 'end'\nin_flight_messages = 8"),
    ("busy", "in_flight_messages = 8"),
    ("abortable", "in_flight_messages = 8"),
];
/// Only one such message fits in a lane of `bytes`.
const LARGE_BYTES: usize = 520 * 1024;
/// Much shorter than the destinations' deadline, so that no wait ends because a call has timed out.
const WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) async fn until<T: Debug>(
    description: &str,
    poll: impl AsyncFnMut() -> anyhow::Result<T>,
    condition: impl Fn(&T) -> bool,
) -> anyhow::Result<T> {
    wait::within(WAIT_MAX, description, poll, condition).await
}

/// A message, or a run that makes one request.
pub(super) struct Call {
    /// `TENANT/DESTINATION/LABEL`.
    pub(super) name: String,
    /// Where the admin API shows it.
    path: String,
    /// Whether a fault has cost it the response to its first request.
    pub(super) is_interrupted: bool,
}

impl Call {
    pub(super) fn is_step(&self) -> bool {
        self.path.contains("/executions/")
    }

    pub(super) fn destination(&self) -> &str {
        lane_of(&self.name).1
    }

    /// Returns the pattern of its requests.
    pub(super) fn pattern(&self) -> String {
        format!("{}#", self.name)
    }
}

/// Returns the tenant and the destination in the name of a call.
fn lane_of(name: &str) -> (&str, &str) {
    let mut parts = name.split('/');
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

/// Returns the operation of the `scripted` pack that makes the request of the call `name`.
pub(super) fn request(name: &str) -> Value {
    json!({"call": {"to": lane_of(name).1, "method": "POST", "path": "/step", "body": name}})
}

pub(super) struct Cluster {
    processes: BTreeMap<&'static str, HostProcess>,
    deployments: BTreeMap<&'static str, Deployment>,
    /// The hosts that should own shards. The first gets the test's requests.
    pub(super) serving: Vec<&'static str>,
    pub(super) api: Api,
    /// The calls of the [`CALLERS`].
    pub(super) calls: Vec<Call>,
}

impl Cluster {
    /// Starts the host [`OLD`]. Both hosts have the default configuration, apart from `settings`.
    pub(super) async fn start(settings: &str) -> anyhow::Result<Self> {
        let api = Api::start().await?;
        api.answer("/quick/");
        let deployments = BTreeMap::from([(OLD, deploy(OLD, &api, settings)?), (NEW, deploy(NEW, &api, settings)?)]);
        let mut cluster = Self { processes: BTreeMap::new(), deployments, serving: Vec::new(), api, calls: Vec::new() };
        cluster.join(OLD).await?;
        Ok(cluster)
    }

    /// Runs `scenario`, and prints what the API and the hosts have seen if it fails.
    pub(super) async fn run(
        mut self,
        scenario: impl AsyncFnOnce(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let result = scenario(&mut self).await;
        if result.is_err() {
            eprintln!("requests:\n{}", self.api);
            for (host, deployment) in &self.deployments {
                eprintln!("log of {host}:\n{}", std::fs::read_to_string(&deployment.host.log).unwrap_or_default());
            }
        }
        result
    }

    /// Starts a host, and waits until it has its share of the shards.
    pub(super) async fn join(&mut self, host: &'static str) -> anyhow::Result<()> {
        self.processes.insert(host, self.deployments[host].host.start(&Env::system()).await?);
        self.serving.push(host);
        self.await_shards().await.with_context(|| format!("after {host} has started"))
    }

    /// Stops, kills, freezes or wakes a host, and waits until the shards have moved accordingly.
    pub(super) async fn signal(&mut self, host: &'static str, signal: Signal) -> anyhow::Result<()> {
        self.processes[host].signal(signal)?;
        self.serving.retain(|other| *other != host);
        if signal == Signal::CONT {
            self.serving.push(host);
        }
        self.await_shards().await.with_context(|| format!("after {signal:?} to {host}"))
    }

    pub(super) async fn await_exit(&mut self, host: &str) -> anyhow::Result<ExitStatus> {
        let mut process = self.processes.remove(host).context("the host is not running")?;
        until(&format!("{host} exits"), async || process.exit_status(), Option::is_some).await?.context("no status")
    }

    pub(super) async fn await_shards(&self) -> anyhow::Result<()> {
        for host in &self.serving {
            let share = SHARDS / self.serving.len();
            let has_share = |shards: &Value| {
                let views = shards["items"].as_array().into_iter().flatten().map(|shard| &shard["local"]);
                views.filter(|view| view.is_object() && view["blocked_by"].is_null()).count() == share
            };
            let description = format!("{host} publishes from {share} of the shards");
            until(&description, async || self.admin(host).get("/api/v1/shards").await, has_share).await?;
        }
        Ok(())
    }

    pub(super) fn admin(&self, host: &str) -> AdminClient {
        AdminClient { address: self.deployments[host].host.admin }
    }

    /// Makes an idempotent request, and repeats it while the host is unavailable.
    pub(super) async fn post(&self, resource: &str, tenant: &str, body: Value) -> anyhow::Result<Value> {
        let path = format!("/api/v1/{resource}?tenant={tenant}");
        let post = async || self.admin(self.serving[0]).post(&path, body.clone()).await;
        let response = until(&path, post, |response| response.status != 503).await?;
        ensure!(response.status.is_success(), "{path}: {response:?}");
        response.json()
    }

    pub(super) async fn send_message(&self, name: &str) -> anyhow::Result<Call> {
        let (tenant, destination) = lane_of(name);
        let mut message = json!({"destination": destination, "body_text": name, "idempotency_key": name});
        match destination {
            "ordered" => message["ordering_key"] = "k".into(),
            "bytes" => message["body_text"] = format!("{name}{}", " ".repeat(LARGE_BYTES)).into(),
            _ => {}
        }
        let sent = self.post("messages", tenant, message).await?;
        let id = sent["items"][0]["messages"][0]["id"].as_str().with_context(|| sent.to_string())?;
        Ok(Call { name: name.to_owned(), path: format!("/api/v1/messages/{id}"), is_interrupted: false })
    }

    pub(super) async fn start_step(&self, name: &str) -> anyhow::Result<Call> {
        self.start_run(name, json!([request(name)])).await
    }

    /// Starts a run, and waits until its first step is stored.
    pub(super) async fn start_run(&self, name: &str, ops: Value) -> anyhow::Result<Call> {
        let start = json!({"pack": "scripted", "flow": "child", "input": {"ops": ops}, "idempotency_key": name});
        let started = self.post("runs", lane_of(name).0, start).await?;
        let id = started["id"].as_str().with_context(|| started.to_string())?;
        let call = Call { name: name.to_owned(), path: format!("/api/v1/executions/{id}"), is_interrupted: false };
        let has_step = |run: &Value| run["step_count"].as_u64() > Some(0);
        until(&format!("{name} starts its step"), async || self.show(&call).await, has_step).await?;
        Ok(call)
    }

    /// Returns the message or the run.
    pub(super) async fn show(&self, call: &Call) -> anyhow::Result<Value> {
        let mut shown = self.admin(self.serving[0]).get(&call.path).await?;
        // A large body would hide everything else in a failure.
        shown["body"].take();
        Ok(shown)
    }

    /// Waits until at least `count` requests match `pattern`, and returns them.
    pub(super) async fn await_requests(&self, pattern: &str, count: usize) -> anyhow::Result<Vec<String>> {
        let description = format!("the API has received {count} of `{pattern}`");
        until(&description, async || Ok(self.api.requests(pattern)), |requests| requests.len() >= count).await
    }
}

/// Creates the directory of a host, whose URLs tell the API who is calling.
fn deploy(host: &str, api: &Api, settings: &str) -> anyhow::Result<Deployment> {
    let mut deployment = harness::deployment(&[], "")?;
    let tenants = [CALLERS, BYSTANDERS].concat();
    let mut config = format!("tenants = {tenants:?}\nstore.shards = {SHARDS}\n{settings}\n{LOOPBACK_ALLOWED}");
    for (name, extra) in DESTINATIONS {
        let url = format!("http://{}/{host}/{name}", api.address());
        config += &format!("[destinations.{name}]\nurl = '{url}'\ndeadline_ms = 300_000\nidempotent = true\n{extra}\n");
    }
    std::fs::write(&deployment.host.config, config)?;

    let pack = PackFile::parse(&std::fs::read(paths::pack("scripted"))?)?;
    let destinations = format!("{:?}", DESTINATIONS.map(|(name, _)| name));
    let manifest = pack.manifest_text.replace(r#"["api", "sink"]"#, &destinations);
    let path = deployment.path().join("scripted.fpk");
    std::fs::write(&path, PackFile::encode(&manifest, &pack.component)?)?;
    deployment.host.packs = vec![path];
    Residency::Always.apply(&mut deployment.host);
    Ok(deployment)
}
