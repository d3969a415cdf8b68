//! Statistics: counts by state, traffic over time and the progress of retention.
//!
//! `GET /api/v1/stats` always returns the counts and the [`Rewinds`](forebay_api::Rewinds). The other parts cost
//! further queries, so a client has to ask for them.
//!
//! A tenant's token gets no statistics. The counters have no tenant, and adding one would make every group commit
//! update a row per tenant.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::names::PackName;
use forebay_core::model::time::Timestamp;
use forebay_platform::traffic::{Count, Latency};
use forebay_store::{HistoryRange, SeriesCounts};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use crate::error_codes as codes;
use crate::extract::{Deps, Query, Reply};
use crate::operation::{Operation, get};
use crate::scope::{Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/stats", "stats", stats)
            .requires(Role::Monitor, Scope::Host)
            .summary("Counts runs and messages, and reports on rewinds, traffic and retention")
            .errors(&[codes::NOT_FOUND]),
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
    /// Include the traffic of all hosts during this period. Hosts report every ten seconds, so one that crashes loses
    /// what it had not yet reported.
    #[param(inline)]
    history: Option<Range>,
    /// Include the retention periods, the deletion backlog and this host's progress.
    #[serde(default)]
    retention: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Range {
    Hour,
    Day,
    Week,
}

async fn stats(State(deps): Deps, Query(options): Query<StatsOptions>) -> Reply<api::StatsReport> {
    let pack = options.pack.as_ref();
    let now = deps.env.now();
    if let Some(pack) = pack {
        deps.check_installed(pack).await?;
    }
    let stats = match options.exact {
        true => deps.store.queries().exact_stats(pack, now).await?.into(),
        false => deps.store.queries().cheap_stats(pack, now).await?,
    };
    let range = options.history.map(|range| match range {
        Range::Hour => HistoryRange::Hour,
        Range::Day => HistoryRange::Day,
        Range::Week => HistoryRange::Week,
    });
    let history = match range {
        Some(range) => Some(summarize(range, &deps.store.history().read(range, now).await?)),
        None => None,
    };
    let retention = if options.retention { Some(deps.retention.status().await?) } else { None };
    let rewinds = deps.store.rewinds().list().await?;
    Ok(Json(api::StatsReport { stats, rewinds, history, retention }))
}

/// Converts the counts of each interval, and their sum. A *series* is one counter, or one bucket of a latency
/// histogram, so percentiles can be computed from sums too.
fn summarize(range: HistoryRange, intervals: &BTreeMap<Timestamp, SeriesCounts>) -> api::History {
    let mut total = SeriesCounts::new();
    for (series, count) in intervals.values().flatten() {
        *total.entry(series.clone()).or_default() += count;
    }
    api::History {
        step_seconds: range.interval().as_secs(),
        total: traffic(intervals.keys().next().copied().unwrap_or_default(), &total),
        items: intervals.iter().map(|(started_at, counts)| traffic(*started_at, counts)).collect(),
    }
}

/// Returns the percentiles of `series` in milliseconds, rounded to microseconds, or `None` if it has no samples.
fn percentiles(series: Latency, counts: &SeriesCounts) -> Option<api::Latency> {
    let millis = |quantile| series.quantile(counts, quantile).map(|seconds| (seconds * 1e6).round() / 1e3);
    Some(api::Latency { p50: millis(0.5)?, p95: millis(0.95)?, p99: millis(0.99)? })
}

fn traffic(started_at: Timestamp, counts: &SeriesCounts) -> api::Traffic {
    api::Traffic {
        started_at,
        accepted: Count::Accepted.of(counts),
        rejected: Count::Rejected.of(counts),
        succeeded: Count::Succeeded.of(counts),
        failed_executions: Count::FailedExecutions.of(counts),
        published: Count::Published.of(counts),
        requests: Count::Requests.of(counts),
        failed_attempts: Count::FailedAttempts.of(counts),
        intake_latency: percentiles(Latency::Intake, counts),
        queue_latency: percentiles(Latency::Queue, counts),
        delivery_latency: percentiles(Latency::Delivery, counts),
    }
}
