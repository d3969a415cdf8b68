//! Cutovers, and the operations of legacy workers that use the API instead of SQL.
//!
//! The API calls a stage of a cutover a `step`. During a cutover, a legacy worker claims an event under a lease, and
//! then renews, releases or finishes its claim. The store implements the rules, and these handlers only validate the
//! requests.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_store::LegacyScan;
use serde::Deserialize;
use utoipa::IntoParams;

use super::packs::PACK_TIMEOUT;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Limit, Path, Query, Reply};
use crate::operation::{Operation, get, post};
use crate::scope::{Role, Scope};

const LEASE_MS: RangeInclusive<u64> = 1_000..=86_400_000;
const WORKER_BYTES: RangeInclusive<usize> = 1..=255;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/packs/{pack}/cutover", "show_cutover", status)
            .requires(Role::Monitor, Scope::Host)
            .timeout(PACK_TIMEOUT)
            .summary("Returns the status of a pack's cutover from legacy workers"),
        post("/api/v1/packs/{pack}/cutover", "step_cutover", step)
            .audit_values(&["step", "lease_ms"])
            .timeout(PACK_TIMEOUT)
            .summary("Takes a step of a cutover")
            .description("A wrong or blocked step is `rejected`. Repeat `backfill` until the mode is `mixed`."),
        get("/api/v1/packs/{pack}/legacy-events", "list_legacy_events", list)
            .requires(Role::Read, Scope::Host)
            .audit_values(&[])
            .summary("Lists the oldest unfinished events that only legacy workers can run"),
        // This and the next operation are not audited, because workers call them for every event.
        post("/api/v1/packs/{pack}/legacy-events/claim", "claim_legacy_event", claim)
            .requires(Role::Operate, Scope::Host)
            .unaudited()
            .summary("Claims an event for a legacy worker"),
        post("/api/v1/events/{id}/legacy", "update_legacy_event", update)
            .requires(Role::Operate, Scope::Host)
            .unaudited()
            .summary("Renews, releases or finalizes a legacy worker's claim")
            .errors(&[codes::LEASE_LOST]),
    ]
}

async fn status(State(deps): Deps, Path(pack): Path<PackName>) -> Reply<api::Cutover> {
    deps.check_installed(&pack).await?;
    Ok(Json(deps.store.cutover().status(&pack, deps.env.now()).await?))
}

async fn step(
    State(deps): Deps,
    Path(pack): Path<PackName>,
    JsonBody(request): JsonBody<api::CutoverRequest>,
) -> Reply<api::Cutover> {
    let api::CutoverRequest { step, lease_ms } = request;
    if lease_ms.is_some_and(|lease_ms| !LEASE_MS.contains(&lease_ms)) {
        return Err(ApiError::invalid("the lease must be between 1 second and 1 day"));
    }
    deps.check_installed(&pack).await?;
    let mode = deps.store.cutover().cut_over(&pack, step, lease_ms.map(Duration::from_millis), &deps.env).await?;
    tracing::info!(%pack, %step, %mode, "cutover step applied");
    Ok(Json(deps.store.cutover().status(&pack, deps.env.now()).await?))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Return only events that can be claimed now.
    #[serde(default)]
    claimable: bool,
    /// Maximum number of events.
    #[serde(default)]
    #[param(inline)]
    limit: Limit,
}

async fn list(State(deps): Deps, Path(pack): Path<PackName>, Query(filter): Query<Filter>) -> Reply<api::LegacyEvents> {
    let scan = if filter.claimable { LegacyScan::Peek } else { LegacyScan::List };
    deps.check_installed(&pack).await?;
    let items = deps.store.cutover().legacy_events(&pack, scan, filter.limit.0, deps.env.now()).await?;
    Ok(Json(api::LegacyEvents { items }))
}

async fn claim(
    State(deps): Deps,
    Path(pack): Path<PackName>,
    JsonBody(request): JsonBody<api::LegacyClaimRequest>,
) -> Reply<api::LegacyClaim> {
    let api::LegacyClaimRequest { worker, event } = request;
    if !WORKER_BYTES.contains(&worker.len()) {
        return Err(ApiError::Unprocessable("`worker` must be 1 to 255 bytes long".to_owned()));
    }
    deps.check_installed(&pack).await?;
    let claimed = deps.store.cutover().legacy_claim(&pack, &worker, event, deps.env.now()).await?;
    Ok(Json(api::LegacyClaim { claimed }))
}

async fn update(
    State(deps): Deps,
    Path(event): Path<EventId>,
    JsonBody(request): JsonBody<api::LegacyUpdate>,
) -> Reply<api::LegacyClaim> {
    let lease_lost = || ApiError::new(codes::LEASE_LOST, "this worker does not hold the event: stop working on it");
    deps.store.cutover().legacy_update(event, request, deps.env.now()).await?.map(Json).ok_or_else(lease_lost)
}
