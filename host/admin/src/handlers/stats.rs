//! Statistics: counts by state, traffic over time and the progress of retention.

use forebay_api as api;
use forebay_core::model::time::Timestamp;
use forebay_platform::traffic::{Count, Latency};
use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use forebay_core::model::names::PackName;
use forebay_store::{HistoryRange, SeriesCounts};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, Query, Reply};
use crate::operation::{Operation, get};
use crate::scope::{Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/stats", "stats", stats)
            .requires(Role::Read, Scope::Host)
            .summary("Counts runs and messages by state")
            .errors(&[codes::NOT_FOUND]),
        get("/api/v1/stats/history", "history", history)
            .requires(Role::Read, Scope::Host)
            .summary("Returns the throughput, failures and latency of all hosts over time")
            .description("Hosts report every ten seconds. One that crashes loses what it had not yet reported."),
        get("/api/v1/retention", "retention", retention)
            .requires(Role::Read, Scope::Host)
            .summary("Returns the retention periods, the deletion backlog and this host's progress"),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct StatsOptions {
    /// Count only this pack's runs. Messages are not filtered.
    pack: Option<PackName>,
    /// Count rows instead of reading the counters, and include additional statistics. The cost grows with the number
    /// of rows.
    #[serde(default)]
    exact: bool,
}

async fn stats(State(deps): Deps, Query(StatsOptions { pack, exact }): Query<StatsOptions>) -> Reply<api::Stats> {
    if let Some(pack) = &pack {
        deps.check_installed(pack).await?;
    }
    Ok(Json(match exact {
        true => deps.store.exact_stats(pack.as_ref(), deps.env.now()).await?.into(),
        false => deps.store.cheap_stats(pack.as_ref(), deps.env.now()).await?.into(),
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct HistoryOptions {
    /// Period to cover. Defaults to `day`.
    #[param(pattern = "^(hour|day|week)$")]
    range: Option<String>,
}

async fn history(State(deps): Deps, Query(options): Query<HistoryOptions>) -> Reply<api::History> {
    let range = options.range.as_deref().unwrap_or("day");
    let range = HistoryRange::ALL.into_iter().find(|known| known.as_str() == range);
    let range = range.ok_or_else(|| ApiError::invalid("parameter `range`: must be one of hour, day, week"))?;
    Ok(Json(summarize(range, &deps.store.history(range, deps.env.now()).await?)))
}

async fn retention(State(deps): Deps) -> Reply<api::Retention> {
    Ok(Json(deps.retention.status().await?))
}

fn summarize(range: HistoryRange, intervals: &BTreeMap<Timestamp, SeriesCounts>) -> api::History {
    let mut total = SeriesCounts::new();
    for (series, count) in intervals.values().flatten() {
        *total.entry(series.clone()).or_default() += count;
    }
    api::History {
        step_seconds: range.step().as_secs(),
        total: traffic(intervals.keys().next().copied().unwrap_or_default(), &total),
        items: intervals.iter().map(|(started_at, counts)| traffic(*started_at, counts)).collect(),
    }
}

fn traffic(started_at: Timestamp, counts: &SeriesCounts) -> api::Traffic {
    let latency = |series: Latency| {
        let millis = |quantile| series.quantile(counts, quantile).map(|seconds| (seconds * 1e6).round() / 1e3);
        Some(api::Latency { p50: millis(0.5)?, p95: millis(0.95)?, p99: millis(0.99)? })
    };
    api::Traffic {
        started_at,
        accepted: Count::Accepted.of(counts),
        rejected: Count::Rejected.of(counts),
        processed: Count::Processed.of(counts),
        failed_runs: Count::FailedRuns.of(counts),
        delivered: Count::Delivered.of(counts),
        failed_attempts: Count::FailedAttempts.of(counts),
        intake_latency: latency(Latency::Intake),
        queue_latency: latency(Latency::Queue),
        delivery_latency: latency(Latency::Delivery),
    }
}
