//! A closed-loop load generator: each keep-alive connection sends signed webhooks back to back.
//!
//! Each body is signed once and reused with fresh delivery IDs, so signing is not measured.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env::{self, Env};
use forebay_testkit::github::{Webhook, push_body};
use forebay_testkit::http::Connection;
use http::StatusCode;

/// Number of distinct repositories, each with its own source key.
const REPOSITORIES: usize = 512;
/// Size of a push in bytes, as in GitHub's published examples.
const BODY_BYTES: usize = 6_900;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Returns one signed push event per repository.
pub(super) fn pushes(secret: &[u8]) -> Vec<Webhook> {
    (0..REPOSITORIES).map(|number| Webhook::signed(secret, "", "push", push_body(number, BODY_BYTES))).collect()
}

/// Parameters of a load test.
#[derive(Clone)]
pub(super) struct Load {
    /// Intake address.
    pub(super) address: SocketAddr,
    /// Request paths. Each connection uses one of them.
    pub(super) paths: Vec<String>,
    /// Number of connections, each with one request in flight.
    pub(super) connections: usize,
    /// How long to keep starting new requests.
    pub(super) duration: Duration,
    /// Number of requests after which to stop early.
    pub(super) requests_max: Option<u64>,
    /// Request templates, sent repeatedly with fresh delivery IDs.
    pub(super) deliveries: Arc<Vec<Webhook>>,
}

/// Results of a load test.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Response counts by status code.
    pub(super) statuses: BTreeMap<u16, u64>,
    /// Time from the first request to the last response.
    pub(super) elapsed: Duration,
    /// Latencies of accepted requests in microseconds, sorted.
    latencies: Vec<u32>,
}

impl Outcome {
    /// Returns the number of `202` responses.
    pub(super) fn accepted(&self) -> u64 {
        self.statuses.get(&StatusCode::ACCEPTED.as_u16()).copied().unwrap_or(0)
    }

    /// Returns the accepted requests per second.
    pub(super) fn rate(&self) -> f64 {
        self.accepted() as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns a latency quantile (0.0..=1.0) of the accepted requests, in milliseconds.
    pub(super) fn latency_ms(&self, quantile: f64) -> f64 {
        let Some(last) = self.latencies.len().checked_sub(1) else { return 0.0 };
        f64::from(self.latencies[(last as f64 * quantile).round() as usize]) / 1_000.0
    }
}

/// Sends each webhook once on a single connection. Returns the number accepted.
pub(super) async fn send_each(load: &Load) -> anyhow::Result<u64> {
    let host = load.address.to_string();
    let mut connection = Connection::open(load.address).await?;
    let mut accepted = 0;
    for (number, delivery) in load.deliveries.iter().enumerate() {
        let delivery = Webhook { id: format!("warm-up-{number}"), ..delivery.clone() };
        let response = connection.send(delivery.request(&host, &load.paths[0])?).await?;
        accepted += u64::from(response.status == StatusCode::ACCEPTED);
    }
    Ok(accepted)
}

/// Runs the load test, reporting progress on stderr.
pub(super) async fn run(load: Load, env: &Env) -> anyhow::Result<Outcome> {
    let sent = Arc::new(AtomicU64::new(0));
    let start = env.clock.monotonic();
    let workers: Vec<_> = (0..load.connections)
        .map(|number| env::spawn("load", run_connection(number, load.clone(), env.clone(), sent.clone())))
        .collect();
    let progress = env::spawn("load progress", report_progress(sent, load.duration));
    let mut outcome = Outcome::default();
    for worker in workers {
        let partial = worker.await.context("a load connection panicked")??;
        for (status, count) in partial.statuses {
            *outcome.statuses.entry(status).or_default() += count;
        }
        outcome.latencies.extend(partial.latencies);
    }
    progress.abort();
    outcome.elapsed = env.clock.monotonic() - start;
    outcome.latencies.sort_unstable();
    Ok(outcome)
}

async fn run_connection(number: usize, load: Load, env: Env, sent: Arc<AtomicU64>) -> anyhow::Result<Outcome> {
    let host = load.address.to_string();
    let deadline = env.clock.monotonic() + load.duration;
    let mut connection = Connection::open(load.address).await?;
    let mut outcome = Outcome::default();
    let run_id = u64::from_be_bytes(*env.id_entropy().first_chunk().expect("entropy has at least 8 bytes"));
    // Keeps the generators of several hosts from sending the same keys in lockstep.
    let first_round = usize::from(run_id as u8);
    for round in 0.. {
        let start = env.clock.monotonic();
        let sent_before = sent.fetch_add(1, Ordering::Relaxed);
        if start >= deadline || load.requests_max.is_some_and(|max| sent_before >= max) {
            break;
        }
        let mut delivery =
            load.deliveries[(number + (first_round + round) * load.connections) % load.deliveries.len()].clone();
        delivery.id = format!("{run_id:016x}-{number:04x}-{round:08x}");
        let response = connection.send(delivery.request(&host, &load.paths[number % load.paths.len()])?).await?;
        *outcome.statuses.entry(response.status.as_u16()).or_default() += 1;
        if response.status == StatusCode::ACCEPTED {
            let latency = (env.clock.monotonic() - start).as_micros();
            outcome.latencies.push(u32::try_from(latency).unwrap_or(u32::MAX));
        }
    }
    Ok(outcome)
}

async fn report_progress(sent: Arc<AtomicU64>, duration: Duration) {
    let mut previous = 0;
    let mut elapsed = PROGRESS_INTERVAL;
    while elapsed < duration {
        env::sleep(PROGRESS_INTERVAL).await;
        let current = sent.load(Ordering::Relaxed);
        eprintln!("  {} s: {} requests/s", elapsed.as_secs(), (current - previous) / PROGRESS_INTERVAL.as_secs());
        previous = current;
        elapsed += PROGRESS_INTERVAL;
    }
}
