//! The receiver: the test's HTTP server, to which the hosts send their messages and steps.
//!
//! It records the requests in the history, from which the checker tells what was delivered. It fails some at random, so
//! that retries are tested too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use forebay_platform::env;
use forebay_testkit::deployment::TENANT;
use forebay_testkit::receiver::{Latch, ReceivedRequest, Receiver, Reply};
use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;

use crate::canaries::{FRAGILE, TARGET_PREFIX};
use crate::faults::HOSTILE_PREFIX;
use crate::history::{
    Cause, Effect, Entry, FamilyRequest, HANG_MS, History, Outage, Receipt, Response, TIMED_OUT, Trouble, now,
};
use crate::mailer::{self, MAILER};
use crate::soak::{PROBE_PREFIX, provider};

/// Keeps attempts in flight long enough for faults to hit them.
const RESPONSE_DELAY_MS_MAX: u64 = 60;
/// Response time of the destination `slow`.
const SLOW_DELAY_MS: u64 = 2_000;
/// Requests that hang also fail often, so that many are aborted while they wait for a retry.
const HANG_FAILURE_RATE: f64 = 0.4;
/// The destination `flaky` fails every request during the first part of each period.
const FLAKY_OUTAGE_MS: i64 = 5_000;
const FLAKY_PERIOD_MS: i64 = 30_000;

/// The capacity of a receiver with an [`Overload`].
const WORKERS: usize = 2;
const SERVICE_TIME_MS: i64 = 200;

/// The destination of operational events.
pub(crate) const OPERATIONS: &str = "operations";
/// The destination of notifications.
pub(crate) const APPLICATION: &str = "application";

pub(crate) struct RecordingReceiver {
    server: Receiver,
    pub(crate) behaviour: Arc<Mutex<Behaviour>>,
    has_outage: Arc<AtomicBool>,
    history: Arc<History>,
}

/// How the receiver treats messages, steps and the reads of `lookup`, unless their operation has a target.
#[derive(Clone, Copy)]
pub(crate) struct Behaviour {
    pub(crate) failure_rate: f64,
    /// Time for which each response is held back.
    pub(crate) delay: Duration,
    /// If this is set, it works on only [`WORKERS`] requests at once, and treats further ones in this way.
    pub(crate) overload: Option<Overload>,
}

/// What an API does with a request for which it has no worker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Overload {
    Refuse,
    #[cfg_attr(not(test), expect(dead_code, reason = "only the simulation overloads its receiver"))]
    Queue,
}

/// The times until which the workers of an overloaded receiver are busy.
#[derive(Default)]
struct Workers([i64; WORKERS]);

impl Workers {
    /// Gives a request to the worker that is free first. Returns the time until its response, unless it is refused.
    fn accept(&mut self, overload: Overload) -> Option<Duration> {
        let (now, busy_until) = (now(), self.0.iter_mut().min()?);
        if *busy_until > now && overload == Overload::Refuse {
            return None;
        }
        *busy_until = now.max(*busy_until) + SERVICE_TIME_MS;
        Some(Duration::from_millis((*busy_until - now).cast_unsigned()))
    }
}

impl Behaviour {
    pub(crate) const NORMAL: Self = Self { failure_rate: 0.04, delay: Duration::ZERO, overload: None };
    pub(crate) const FAILING: Self = Self { failure_rate: 1.0, ..Self::NORMAL };
}

impl RecordingReceiver {
    pub(crate) async fn start(history: Arc<History>, rng: StdRng) -> anyhow::Result<Self> {
        let behaviour = Arc::new(Mutex::new(Behaviour::NORMAL));
        let current = Arc::clone(&behaviour);
        let rng = Mutex::new(rng);
        let workers = Mutex::new(Workers::default());
        let has_outage = Arc::new(AtomicBool::new(false));
        let is_fragile_down = Arc::clone(&has_outage);
        let own_history = Arc::clone(&history);
        let server = Receiver::start(move |request| {
            if let Some(reply) = respond_to_other(&request, &history) {
                return reply;
            }
            let name = request.path.split('/').nth(1).unwrap_or_default();
            let is_down = name == FRAGILE && is_fragile_down.load(Ordering::Relaxed);
            // A circuit's own probe.
            if request.method == Method::HEAD {
                return Reply::Status(if is_down { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::NOT_FOUND });
            }
            if name == MAILER {
                let (entry, reply) = mailer::respond(&request, &mut rng.lock())
                    .unwrap_or_else(|error| (Entry::Malfunction(format!("{error:#}: {request:?}")), Reply::OK));
                history.record(entry);
                return reply;
            }
            if name.starts_with(TARGET_PREFIX) {
                let (entry, reply) = respond_as_target(&request, is_down, &mut rng.lock())
                    .unwrap_or_else(|error| (Entry::Malfunction(format!("{error:#}: {request:?}")), Reply::OK));
                history.record(entry);
                return reply;
            }
            let is_flaking = request.path == "/flaky" && now() % FLAKY_PERIOD_MS < FLAKY_OUTAGE_MS;
            let mut behaviour = if is_flaking { Behaviour::FAILING } else { *current.lock() };
            let mut failure = StatusCode::INTERNAL_SERVER_ERROR;
            match behaviour.overload.map(|overload| workers.lock().accept(overload)) {
                Some(Some(delay)) => behaviour.delay += delay,
                Some(None) => (behaviour, failure) = (Behaviour::FAILING, StatusCode::SERVICE_UNAVAILABLE),
                None => {}
            }
            let Behaviour { failure_rate, delay, .. } = behaviour;
            let (entry, reply) = respond(&request, (failure_rate, failure), &mut rng.lock())
                .unwrap_or_else(|error| (Entry::Malfunction(format!("{error:#}: {request:?}")), Reply::OK));
            history.record(entry);
            if delay.is_zero() { reply } else { hold_back(reply, delay) }
        });
        Ok(Self { server: server.await?, behaviour, has_outage, history: own_history })
    }

    /// Answers [`FRAGILE`] with `503` for as long as `period` takes, and records both ends of that outage.
    pub(crate) async fn during_outage<T>(&self, period: impl Future<Output = T>) -> T {
        let outage = Outage { trouble: Trouble::Status(503), destination: FRAGILE.to_owned() };
        self.history.record(Entry::OutageBegan(outage.clone()));
        self.has_outage.store(true, Ordering::Relaxed);
        let output = period.await;
        self.has_outage.store(false, Ordering::Relaxed);
        self.history.record(Entry::OutageEnded(outage));
        output
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.server.address
    }
}

/// Answers a request that is not an effect of the workload.
fn respond_to_other(request: &ReceivedRequest, history: &History) -> Option<Reply> {
    if request.path.ends_with(OPERATIONS) || request.path.ends_with(APPLICATION) {
        let event: Value = serde_json::from_slice(&request.body).unwrap_or_default();
        if event["type"] == "forebay.database.rewound" {
            history.record(Entry::RewindReported { key: request.id.clone() });
        }
        if event["type"] == "forebay.run.failed"
            && event["data"]["tenant"].as_str().is_some_and(|tenant| !tenant.starts_with(HOSTILE_PREFIX))
        {
            history.record(Entry::RunsFailed(event["data"].to_string()));
        }
        return Some(Reply::OK);
    }
    let tenant = request.headers.get("forebay-tenant").and_then(|name| name.to_str().ok()).unwrap_or(TENANT);
    // The pack's schedule runs for every tenant, and the checker follows that of one.
    let is_tick = || serde_json::from_slice(&request.body).is_ok_and(|effect: Effect| effect.cause == Cause::Tick);
    let is_ignored = tenant.starts_with(HOSTILE_PREFIX) || (tenant != TENANT && is_tick());
    provider::respond(request).or(is_ignored.then_some(Reply::OK))
}

pub(crate) fn hold_back(reply: Reply, delay: Duration) -> Reply {
    let latch = Latch::default();
    let held = Reply::After(latch.clone(), Box::new(reply));
    env::spawn("held response", async move {
        env::sleep(delay).await;
        latch.open();
    });
    held
}

/// Accepts a request after the time that its path asks for, unless its destination has an outage.
fn respond_as_target(request: &ReceivedRequest, is_down: bool, rng: &mut StdRng) -> anyhow::Result<(Entry, Reply)> {
    let effect: Effect = serde_json::from_slice(&request.body)?;
    let key_header = if effect.cause.is_step() { "idempotency-key" } else { "webhook-id" };
    let key = request.headers.get(key_header).context("no idempotency key")?.to_str()?.to_owned();
    let (response, reply) = if is_down {
        (Response::Refused, Reply::Status(StatusCode::SERVICE_UNAVAILABLE))
    } else {
        let call_ms = request.path.split_once("/wait/").map_or("0", |(_, call_ms)| call_ms);
        let answer = TIMED_OUT + 1 + u64::from(rng.random::<u32>());
        let body = answer.to_string().into();
        let reply = Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body };
        (Response::Accepted(answer), hold_back(reply, Duration::from_millis(call_ms.parse()?)))
    };
    Ok((Entry::Received(Receipt { effect, key, response }), reply))
}

/// Fails a part of the requests, half of them with the status `failure`.
fn respond(
    request: &ReceivedRequest,
    (failure_rate, failure): (f64, StatusCode),
    rng: &mut StdRng,
) -> anyhow::Result<(Entry, Reply)> {
    if request.path.ends_with("/lookup") {
        let status = if rng.random_bool(failure_rate) { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK };
        let reply = Reply::Custom { status, headers: HeaderMap::new(), body: request.body.clone() };
        return Ok((Entry::Read { events: serde_json::from_slice(&request.body)? }, reply));
    }
    if let ["", "api", "family", family, round, role] = request.path.split('/').collect::<Vec<_>>()[..] {
        let is_accepted = !rng.random_bool(failure_rate);
        let received = FamilyRequest {
            family: family.parse()?,
            round: round.parse()?,
            role: serde_json::from_value(role.into())?,
            release: request.headers.get("user-agent").context("no release")?.to_str()?.parse()?,
            key: request.headers.get("idempotency-key").context("no idempotency key")?.to_str()?.to_owned(),
            is_accepted,
        };
        let status = if is_accepted { StatusCode::OK } else { failure };
        let reply = Reply::Custom { status, headers: HeaderMap::new(), body: now().to_string().into() };
        return Ok((Entry::FamilyRequest(received), reply));
    }
    let effect: Effect = serde_json::from_slice(&request.body)?;
    let answer = TIMED_OUT + 1 + u64::from(rng.random::<u32>());
    let hangs = request.path.ends_with("/hang");
    let (key_header, success) = if effect.cause.is_step() {
        let body = answer.to_string().into();
        let reply = Reply::Custom { status: StatusCode::OK, headers: HeaderMap::new(), body };
        let delay = Duration::from_millis(HANG_MS.cast_unsigned());
        ("idempotency-key", if hangs { hold_back(reply, delay) } else { reply })
    } else {
        let delay_ms = if request.path == "/slow" { SLOW_DELAY_MS } else { rng.random_range(0..RESPONSE_DELAY_MS_MAX) };
        ("webhook-id", Reply::Delayed(Duration::from_millis(delay_ms)))
    };
    let key = request.headers.get(key_header).context("no idempotency key")?.to_str()?.to_owned();
    let failure_rate = if hangs { failure_rate.max(HANG_FAILURE_RATE) } else { failure_rate };
    // A retry would add its backoff to the latency that a probe measures.
    let fails = !effect.id.stream.starts_with(PROBE_PREFIX) && rng.random_bool(failure_rate);
    let (response, reply) = match fails {
        false => (Response::Accepted(answer), success),
        true if rng.random() => (Response::Refused, Reply::Status(failure)),
        true => (Response::Dropped, Reply::Hangup),
    };
    Ok((Entry::Received(Receipt { effect, key, response }), reply))
}
