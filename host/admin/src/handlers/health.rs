//! Liveness, readiness and metrics endpoints.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Extension, State};
use axum::response::{IntoResponse, Response};
use forebay_delivery::timeline::ShardFault;
use forebay_store::{Stats, Store};
use http::{StatusCode, header};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use tokio::sync::Mutex;

use crate::access::DENIED;
use crate::deps::{AdminDeps, Services, Stage};
use crate::extract::Deps;
use crate::operation::{Content, JsonContent, Operation, get};
use crate::scope::{Caller, Role, Scope};
use crate::wire;

/// Timeout for the store queries that these endpoints make.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a store probe result is cached.
const PROBE_CACHE_TTL: Duration = Duration::from_secs(1);
/// Replaces the reasons in unauthenticated responses, because they reveal pack names, hosts and errors.
const REASONS_REDACTED: &str = "send the admin token to see the reasons";
/// Content type of the Prometheus text exposition format.
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

const WORK_ITEMS: &str = "forebay_work_items";
const MESSAGES: &str = "forebay_messages";
const OLDEST_UNCERTAIN: &str = "forebay_oldest_uncertain_seconds";
const STATS_FAILURES: &str = "forebay_stats_failures_total";

/// Registers the descriptions of this module's metrics.
pub(crate) fn describe() {
    describe_gauge!(WORK_ITEMS, "Current number of work items, by state");
    describe_gauge!(MESSAGES, "Current number of messages, by state");
    describe_gauge!(
        OLDEST_UNCERTAIN,
        metrics::Unit::Seconds,
        "Age of the oldest uncertain message awaiting manual resolution, or 0 if there is none"
    );
    describe_counter!(DENIED, "API requests refused before they reached their handler, by error code");
    describe_counter!(STATS_FAILURES, "Failed store queries for statistics during metrics scrapes");
}

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/healthz", "health", healthz).public().summary("Checks liveness"),
        get("/readyz", "readiness", readyz)
            .public()
            .summary("Checks whether the host is ready to accept and process webhooks")
            .description("`reasons` and `notes` require a token that may read all tenants.")
            .response(StatusCode::OK, wire::Readiness::content())
            .response(StatusCode::SERVICE_UNAVAILABLE, wire::Readiness::content()),
        get("/metrics", "metrics", metrics)
            .requires(Role::Read, Scope::Host)
            .summary("Returns the host's metrics in the Prometheus text format")
            .response(StatusCode::OK, Content::Other("text/plain; version=0.0.4")),
    ]
}

/// Liveness probe. Always succeeds.
async fn healthz() -> Json<wire::Health> {
    Json(wire::Health { healthy: true })
}

/// Caches the latest store probe. Concurrent requests share a single probe.
#[derive(Default)]
pub(crate) struct StoreProbe {
    last: Mutex<Option<ProbeResult>>,
}

#[derive(Clone)]
struct ProbeResult {
    /// Monotonic time of the probe.
    at: Duration,
    error: Option<String>,
}

impl StoreProbe {
    async fn check(&self, deps: &AdminDeps) -> Option<String> {
        let mut last = self.last.lock().await;
        let clock = &deps.env.clock;
        if let Some(cached) = &*last
            && clock.monotonic().saturating_sub(cached.at) < PROBE_CACHE_TTL
        {
            return cached.error.clone();
        }
        let error = probe_store(&deps.store).await;
        *last = Some(ProbeResult { at: clock.monotonic(), error: error.clone() });
        error
    }
}

/// Readiness probe. Succeeds if the host is accepting and processing webhooks.
async fn readyz(
    State(deps): Deps,
    Extension(probe): Extension<Arc<StoreProbe>>,
    caller: Option<Extension<Caller>>,
) -> Response {
    let authorized = caller.filter(|caller| caller.check(Some(Role::Read), Scope::Host).is_ok());
    // Use a set, because the supervisor reports a failed store probe with the same message.
    let mut reasons = BTreeSet::new();
    reasons.extend(probe.check(&deps).await);
    let stage = deps.stage.borrow().clone();
    let mut notes = Vec::new();
    match stage {
        Stage::Starting => {
            reasons.insert("the host is starting".to_owned());
        }
        Stage::Stopping => {
            reasons.insert("the host is shutting down".to_owned());
        }
        Stage::Serving(services) => {
            let Services { supervisor, timeline, destinations, intake, .. } = &*services;
            if authorized.is_some() {
                // A store failure is already reported in `reasons`.
                let warnings = destinations.warnings(supervisor.declared_destinations());
                notes =
                    tokio::time::timeout(PROBE_TIMEOUT, warnings).await.ok().and_then(Result::ok).unwrap_or_default();
                notes.extend(supervisor.notes());
                notes.extend(intake.warnings());
                notes.extend((!timeline.all_shards_owned()).then(|| "some shards are moving or recovering".to_owned()));
            }
            reasons.extend(supervisor.readiness().reasons);
            // All survivors take over shards at once, so a failover must not make them unready.
            reasons.extend(timeline_failures(timeline.active_faults(), timeline.is_stalled()));
            reasons.extend(destinations.readiness_error());
        }
    }
    let status = if reasons.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let ready = reasons.is_empty();
    let reasons = match authorized {
        None if !ready => vec![REASONS_REDACTED.to_owned()],
        Some(_) | None => reasons.into_iter().collect(),
    };
    let body = wire::Readiness { ready, reasons, notes };
    (status, Json(body)).into_response()
}

/// Returns readiness failures for shards that are not publishing.
pub(crate) fn timeline_failures(faults: Vec<ShardFault>, is_stalled: bool) -> Vec<String> {
    let describe_fault = |fault: ShardFault| {
        let shard = fault.shard.0;
        wire::ShardFaultStatus::from(fault).describe(shard)
    };
    let mut reasons: Vec<String> = faults.into_iter().map(describe_fault).collect();
    if is_stalled {
        reasons.push("the timeline is not publishing: a shard has no owner, or is catching up".to_owned());
    }
    reasons
}

async fn probe_store(store: &Store) -> Option<String> {
    match tokio::time::timeout(PROBE_TIMEOUT, store.probe()).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(format!("store probe failed: {error}")),
        Err(_) => Some(format!("store probe failed: timed out after {} s", PROBE_TIMEOUT.as_secs())),
    }
}

/// Renders the Prometheus metrics, first refreshing the per-state gauges if the store is available.
async fn metrics(State(deps): Deps) -> Response {
    match tokio::time::timeout(PROBE_TIMEOUT, deps.store.cheap_stats(None, deps.env.now())).await {
        Ok(Ok(stats)) => record_stats(&stats.counters),
        Ok(Err(_)) | Err(_) => counter!(STATS_FAILURES).increment(1),
    }
    match tokio::time::timeout(PROBE_TIMEOUT, deps.store.oldest_uncertain()).await {
        Ok(Ok(since)) => {
            let age = since.map_or(Duration::ZERO, |since| deps.env.now().since(since));
            gauge!(OLDEST_UNCERTAIN).set(age.as_secs_f64());
        }
        Ok(Err(_)) | Err(_) => counter!(STATS_FAILURES).increment(1),
    }
    ([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], deps.metrics.render()).into_response()
}

fn record_stats(stats: &Stats) {
    for (state, count) in &stats.work_items {
        gauge!(WORK_ITEMS, "state" => state.as_str()).set(*count as f64);
    }
    for (state, count) in &stats.messages {
        gauge!(MESSAGES, "state" => state.as_str()).set(*count as f64);
    }
}
