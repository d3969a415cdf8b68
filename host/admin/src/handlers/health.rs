//! Liveness, readiness and metrics endpoints, for load balancers and Prometheus.
//!
//! `checks` decides whether the host is ready. Most metrics are recorded where things happen, but the gauges below
//! describe the database, so each scrape of `/metrics` refreshes them.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Extension, State};
use axum::response::{IntoResponse, Response};
use forebay_api::{self as api, QueueReason};
use forebay_core::clock::ClockName;
use futures_util::future::try_join;
use http::{StatusCode, header};
use metrics::{counter, describe_counter, describe_gauge, gauge};

use crate::access::DENIED;
use crate::checks::{Checks, Disclosure};
use crate::extract::Deps;
use crate::operation::{Content, JsonContent, Operation, get};
use crate::scope::{Caller, Role, Scope};
use crate::throttle::TOKEN_FAILURES;

/// Timeout for the store queries that these endpoints make.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Content type of the Prometheus text exposition format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

const RUNS: &str = "forebay_runs";
const TIMER_RUNS: &str = "forebay_timer_runs";
const MESSAGES: &str = "forebay_messages";
const QUEUED_RUNS: &str = "forebay_queued_runs";
const REQUESTS: &str = "forebay_requests";
const OLDEST_UNCERTAIN: &str = "forebay_oldest_uncertain_seconds";
const OLDEST_RETRY: &str = "forebay_oldest_retry_seconds";
const CLOCK_JUMP: &str = "forebay_clock_jump_seconds";
const REWIND_SINCE: &str = "forebay_rewind_since_timestamp_seconds";
const REWIND_UNTIL: &str = "forebay_rewind_until_timestamp_seconds";
const HELD: &str = "forebay_held";
const STATS_FAILURES: &str = "forebay_stats_failures_total";

/// Registers the descriptions of this module's metrics.
pub(crate) fn describe() {
    describe_gauge!(RUNS, "Current number of runs, by status");
    describe_gauge!(TIMER_RUNS, "Current number of unfinished runs of timers that are not listed, by status");
    describe_gauge!(MESSAGES, "Current number of messages, by state");
    describe_gauge!(QUEUED_RUNS, "Current number of queued runs, by what they wait for");
    describe_gauge!(REQUESTS, "Current number of unfinished requests of steps that had to wait, by state");
    describe_gauge!(
        OLDEST_UNCERTAIN,
        metrics::Unit::Seconds,
        "Age of the oldest attempt with an unknown outcome whose message has not ended, or 0"
    );
    describe_gauge!(OLDEST_RETRY, "Age of the oldest failed attempt whose message has not ended, or 0");
    describe_gauge!(CLOCK_JUMP, "The jump of a clock that this host has not accepted, or 0");
    describe_gauge!(REWIND_SINCE, "Start of what unacknowledged rewinds may have lost, or 0 if there are none");
    describe_gauge!(REWIND_UNTIL, "End of what unacknowledged rewinds may have lost, or 0 if there are none");
    describe_gauge!(HELD, "1 while restored work, or all work, waits for an operator's release");
    describe_counter!(DENIED, "API requests refused before they reached their handler, by error code");
    describe_counter!(TOKEN_FAILURES, "Requests with an invalid or expired API token, by reason");
    describe_counter!(STATS_FAILURES, "Failed store queries for statistics during metrics scrapes");
}

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/healthz", "health", healthz).public().summary("Checks liveness"),
        get("/readyz", "readiness", readyz)
            .public()
            .summary("Checks whether the host is ready to accept and process webhooks")
            .description("The findings require a token that may read all tenants.")
            .response(StatusCode::OK, api::Readiness::content())
            .response(StatusCode::SERVICE_UNAVAILABLE, api::Readiness::content()),
        get("/metrics", "metrics", metrics)
            .requires(Role::Monitor, Scope::Host)
            .summary("Returns the host's metrics in the Prometheus text format")
            .response(StatusCode::OK, Content::Text("text/plain; version=0.0.4")),
    ]
}

/// Liveness probe. Always succeeds.
async fn healthz() -> Json<api::Health> {
    Json(api::Health { healthy: true })
}

/// Readiness probe. Succeeds if the host is accepting and processing webhooks.
async fn readyz(
    State(deps): Deps,
    Extension(checks): Extension<Arc<Checks>>,
    caller: Option<Extension<Caller>>,
) -> Response {
    // The probe needs no token. Its findings can name tenants and packs, so other callers get only the verdict.
    let is_authorized = caller.is_some_and(|caller| caller.check(Some(Role::Monitor), Scope::Host).is_ok());
    let readiness =
        checks.readiness(&deps, if is_authorized { Disclosure::Findings } else { Disclosure::Verdict }).await;
    let status = if readiness.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(readiness)).into_response()
}

/// Renders the Prometheus metrics, first refreshing the per-state gauges if the store is available.
async fn metrics(State(deps): Deps) -> Response {
    match tokio::time::timeout(PROBE_TIMEOUT, deps.store.queries().cheap_stats(None, deps.env.now())).await {
        Ok(Ok(stats)) => record_stats(&stats),
        Ok(Err(_)) | Err(_) => counter!(STATS_FAILURES).increment(1),
    }
    let oldest = try_join(deps.store.queries().oldest_uncertain(), deps.store.queries().oldest_failing());
    match tokio::time::timeout(PROBE_TIMEOUT, oldest).await {
        Ok(Ok((uncertain, failing))) => {
            for (name, since) in [(OLDEST_UNCERTAIN, uncertain), (OLDEST_RETRY, failing)] {
                gauge!(name).set(since.map_or(Duration::ZERO, |since| deps.env.now().since(since)));
            }
        }
        Ok(Err(_)) | Err(_) => counter!(STATS_FAILURES).increment(1),
    }
    // A rewind is *open* until an operator acknowledges it, and the operator can *hold* all work meanwhile.
    match tokio::time::timeout(PROBE_TIMEOUT, deps.store.rewinds().list()).await {
        Ok(Ok(rewinds)) => {
            let (since, until) = api::Rewind::span(rewinds.open()).unwrap_or_default();
            gauge!(REWIND_SINCE).set(since.as_millis() as f64 / 1e3);
            gauge!(REWIND_UNTIL).set(until.as_millis() as f64 / 1e3);
            gauge!(HELD).set(u8::from(rewinds.holds_work()));
        }
        Ok(Err(_)) | Err(_) => counter!(STATS_FAILURES).increment(1),
    }
    // These are sudden changes of the host's or the database's wall clock, which the host does not trust yet.
    let jumps = deps.env.guard.pending();
    for clock in ClockName::ALL {
        let jump_ms = jumps.iter().find(|jump| jump.clock == clock).map_or(0, |jump| jump.jump_ms);
        gauge!(CLOCK_JUMP, "clock" => clock.as_str()).set(jump_ms as f64 / 1e3);
    }
    let mut text = deps.metrics.render();
    if let Ok(services) = deps.services() {
        text += &services.timeline.render_lane_metrics();
    }
    ([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text).into_response()
}

fn record_stats(stats: &api::Stats) {
    for (name, counts) in [(RUNS, &stats.runs), (TIMER_RUNS, &stats.timer_runs)] {
        for (status, count) in counts {
            gauge!(name, "status" => status.as_str()).set(*count as f64);
        }
    }
    for (state, count) in &stats.messages {
        gauge!(MESSAGES, "state" => state.as_str()).set(*count as f64);
    }
    // A queued run waits for a free executor, for an earlier run that must end first, or because the host holds it
    // back.
    let queued = [stats.claimable.ready, stats.blocked, stats.held];
    for (reason, count) in [QueueReason::Executor, QueueReason::EarlierRun, QueueReason::Hold].into_iter().zip(queued) {
        gauge!(QUEUED_RUNS, "queued_for" => reason.as_str()).set(count as f64);
    }
    for (state, count) in &stats.requests {
        gauge!(REQUESTS, "state" => state.as_str()).set(*count as f64);
    }
}
