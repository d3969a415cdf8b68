//! The destination of all messages and steps. It records every request, and fails some at random.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use forebay_testkit::receiver::{ReceivedRequest, Receiver, Reply};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;

use crate::faults::HOSTILE_PREFIX;
use crate::history::{Effect, Entry, History, Receipt, Response, now};
use crate::soak::{PROBE_PREFIX, provider};

/// Share of requests that fail outside an outage.
const FAILURE_RATE: f64 = 0.04;
/// Keeps attempts in flight long enough for faults to hit them.
const RESPONSE_DELAY_MS_MAX: u64 = 60;
/// Response time of the destination `slow`.
const SLOW_DELAY_MS: u64 = 2_000;
/// The destination `flaky` fails every request during the first part of each period.
const FLAKY_OUTAGE_MS: i64 = 5_000;
const FLAKY_PERIOD_MS: i64 = 30_000;

/// The destination of operational events.
pub(crate) const OPERATIONS: &str = "operations";

pub(crate) struct RecordingReceiver {
    server: Receiver,
    /// While set, every request fails.
    pub(crate) is_down: Arc<AtomicBool>,
}

impl RecordingReceiver {
    pub(crate) async fn start(history: Arc<History>, rng: StdRng) -> anyhow::Result<Self> {
        let is_down = Arc::<AtomicBool>::default();
        let (outage, rng) = (Arc::clone(&is_down), Mutex::new(rng));
        let server = Receiver::start(move |request| {
            if request.path.ends_with(OPERATIONS) {
                let event: Value = serde_json::from_slice(&request.body).unwrap_or_default();
                if event["type"] == "forebay.database.rewound" {
                    history.record(Entry::RewindReported { key: request.id });
                }
                return Reply::OK;
            }
            if let Some(reply) = provider::respond(&request) {
                return reply;
            }
            // The pack's schedule runs for hostile tenants too.
            if request
                .headers
                .get("forebay-tenant")
                .is_some_and(|name| name.as_bytes().starts_with(HOSTILE_PREFIX.as_bytes()))
            {
                return Reply::OK;
            }
            let is_flaking = request.path == "/flaky" && now() % FLAKY_PERIOD_MS < FLAKY_OUTAGE_MS;
            let failure_rate = if is_flaking || outage.load(Ordering::Relaxed) { 1.0 } else { FAILURE_RATE };
            let (entry, reply) = respond(&request, failure_rate, &mut rng.lock())
                .unwrap_or_else(|error| (Entry::Malfunction(format!("{error:#}: {request:?}")), Reply::OK));
            history.record(entry);
            reply
        });
        Ok(Self { server: server.await?, is_down })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.server.address
    }
}

fn respond(request: &ReceivedRequest, failure_rate: f64, rng: &mut StdRng) -> anyhow::Result<(Entry, Reply)> {
    let effect: Effect = serde_json::from_slice(&request.body)?;
    let answer = u64::from(rng.random::<u32>());
    let (key_header, success) = if effect.cause.is_step() {
        let body = answer.to_string().into();
        ("idempotency-key", Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body })
    } else {
        let delay_ms = if request.path == "/slow" { SLOW_DELAY_MS } else { rng.random_range(0..RESPONSE_DELAY_MS_MAX) };
        ("webhook-id", Reply::Delayed(Duration::from_millis(delay_ms)))
    };
    let key = request.headers.get(key_header).context("no idempotency key")?.to_str()?.to_owned();
    // A retry would add its backoff to the latency that a probe measures.
    let fails = !effect.id.stream.starts_with(PROBE_PREFIX) && rng.random_bool(failure_rate);
    let (response, reply) = match fails {
        false => (Response::Accepted(answer), success),
        true if rng.random() => (Response::Refused, Reply::Status(StatusCode::INTERNAL_SERVER_ERROR)),
        true => (Response::Dropped, Reply::Hangup),
    };
    Ok((Entry::Received(Receipt { effect, key, response }), reply))
}
