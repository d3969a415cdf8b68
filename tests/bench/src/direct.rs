//! `forebay-bench direct`: the time that a direct call adds to a request.
//!
//! One client alternates between calling a stand-in itself and calling it through the host, on keep-alive connections.
//! The call has an application's token and a tenant's key, and is audited.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::{Args, value_parser};
use forebay_platform::env::Env;
use forebay_testkit::deployment::{Deployment, LOOPBACK_ALLOWED};
use forebay_testkit::http::Connection;
use forebay_testkit::receiver::{Receiver, Reply};
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::Full;
use serde::Serialize;
use serde_json::json;

use super::peers::host_binary;
use super::report::{Machine, median};

const WARM_UP_CALLS: u32 = 100;
/// Size of each response, and of the request of a write.
const BODY_BYTES: usize = 2_048;
/// The most that a call is meant to add at the median.
const TARGET_MS: f64 = 2.0;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The host to measure [default: the `forebay` beside this program]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Number of calls with each method
    #[arg(long, value_name = "N", default_value_t = 2_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    calls: u32,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    machine: Machine,
    rows: Vec<Row>,
}

/// The median times of one method.
#[derive(Debug, Serialize)]
struct Row {
    method: String,
    stand_in_ms: f64,
    through_host_ms: f64,
    added_ms: f64,
}

/// A connection, and the path on it that leads to the stand-in.
struct Client {
    connection: Connection,
    path: &'static str,
    authorization: String,
}

impl Client {
    async fn open(address: SocketAddr, path: &'static str, token: &str) -> anyhow::Result<Self> {
        Ok(Self { connection: Connection::open(address).await?, path, authorization: format!("Bearer {token}") })
    }

    async fn time_ms(&mut self, method: &Method, env: &Env) -> anyhow::Result<f64> {
        let body = if method.is_safe() { Bytes::new() } else { vec![b'x'; BODY_BYTES].into() };
        let request = Request::builder().method(method).uri(self.path).header("host", "localhost");
        let request = request.header("authorization", &self.authorization).body(Full::new(body))?;
        let started_at = env.clock.monotonic();
        let response = self.connection.send(request).await?;
        let elapsed = env.clock.monotonic().saturating_sub(started_at);
        ensure!(response.status == StatusCode::OK && response.body.len() == BODY_BYTES, "{response:?}");
        Ok(elapsed.as_secs_f64() * 1_000.0)
    }
}

pub(super) async fn run(args: Arguments, env: &Env) -> anyhow::Result<()> {
    let reply =
        Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body: vec![b'x'; BODY_BYTES].into() };
    let api = Receiver::start(move |_| reply.clone()).await?;
    let destination = format!("url = 'http://{}'\ncredential = 'api'\ndirect_calls = true", api.address);
    let settings = format!("{LOOPBACK_ALLOWED}[destinations.api]\n{destination}\n");
    let deployment = Deployment::new(host_binary(args.binary.as_deref())?, Vec::new(), &settings)?;
    let process = deployment.host.start(env).await?;
    let mut admin = Connection::open(deployment.host.admin).await?;
    admin.call("PATCH", "/api/v1/tenants/acme", &json!({})).await?;
    let key = json!({"type": "bearer", "token": "the-key-of-the-customer"});
    admin.call("PUT", "/api/v1/credentials/api?tenant=acme", &key).await?;
    let created =
        admin.call("POST", "/api/v1/tokens", &json!({"name": "app", "roles": ["application"]})).await?.json()?;
    let token = created["token"].as_str().with_context(|| format!("no token was created: {created}"))?;

    let mut plain = Client::open(api.address, "/items", token).await?;
    let mut relayed = Client::open(deployment.host.admin, "/direct/acme/api/items", token).await?;
    let mut rows = Vec::new();
    for method in [Method::GET, Method::POST] {
        let mut samples = Vec::new();
        for _ in 0..WARM_UP_CALLS + args.calls {
            samples.push((plain.time_ms(&method, env).await?, relayed.time_ms(&method, env).await?));
        }
        let samples = &samples[WARM_UP_CALLS as usize..];
        let stand_in_ms = median(samples.iter().map(|sample| sample.0));
        let through_host_ms = median(samples.iter().map(|sample| sample.1));
        let added_ms = through_host_ms - stand_in_ms;
        rows.push(Row { method: method.to_string(), stand_in_ms, through_host_ms, added_ms });
    }
    process.stop().await?;

    let report = Report { machine: Machine::detect(), rows };
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
        return Ok(());
    }
    println!("{}\nmethod   stand-in   through the host      added", report.machine.describe());
    for Row { method, stand_in_ms, through_host_ms, added_ms } in report.rows {
        let note = if added_ms > TARGET_MS { format!("  (over the target of {TARGET_MS} ms)") } else { String::new() };
        println!("{method:<6} {stand_in_ms:>7.2} ms {through_host_ms:>15.2} ms {added_ms:>7.2} ms{note}");
    }
    Ok(())
}
