//! Handlers for cutovers, and for legacy workers that use the API instead of SQL.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use bytes::Bytes;
use forebay_core::model::ids::EventId;
use forebay_core::model::names::PackName;
use forebay_store::{LegacyAction, LegacyLease, LegacyOutcome, LegacyScan};

use super::error::ApiError;
use super::packs::check_installed;
use super::parameters::{Parameters, PathId, parse_json};
use super::{AdminDeps, wire};

const LEASE_MS: RangeInclusive<u64> = 1_000..=86_400_000;
const WORKER_BYTES: RangeInclusive<usize> = 1..=255;

pub(super) async fn status(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
) -> Result<Json<wire::Cutover>, ApiError> {
    check_installed(&deps, &pack).await?;
    Ok(Json(deps.store.cutover_status(&pack, deps.env.now()).await?.into()))
}

pub(super) async fn step(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::Cutover>, ApiError> {
    let wire::CutoverRequest { step, lease_ms } = parse_json(body)?;
    let step = step.parse().map_err(|_| invalid("`step` must be start, backfill, drain, finish or rollback"))?;
    if lease_ms.is_some_and(|lease_ms| !LEASE_MS.contains(&lease_ms)) {
        return Err(invalid("the lease must be between 1 second and 1 day"));
    }
    check_installed(&deps, &pack).await?;
    let mode = deps.store.cut_over(&pack, step, lease_ms.map(Duration::from_millis), &deps.env).await?;
    tracing::info!(%pack, %step, %mode, "cutover step applied");
    Ok(Json(deps.store.cutover_status(&pack, deps.env.now()).await?.into()))
}

pub(super) async fn list(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
    mut parameters: Parameters,
) -> Result<Json<wire::LegacyEvents>, ApiError> {
    let scan = if parameters.take("claimable")?.unwrap_or(false) { LegacyScan::Peek } else { LegacyScan::List };
    let limit = parameters.take_limit()?;
    parameters.finish()?;
    check_installed(&deps, &pack).await?;
    let events = deps.store.legacy_events(&pack, scan, limit, deps.env.now()).await?;
    Ok(Json(wire::LegacyEvents { items: events.into_iter().map(Into::into).collect() }))
}

pub(super) async fn claim(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::LegacyClaim>, ApiError> {
    let wire::LegacyClaimRequest { worker, event } = parse_json(body)?;
    let only = event.map(|id| id.parse()).transpose().map_err(|_| invalid("`event` must be an event ID"))?;
    if !WORKER_BYTES.contains(&worker.len()) {
        return Err(ApiError::Unprocessable("`worker` must be 1 to 255 bytes long".to_owned()));
    }
    check_installed(&deps, &pack).await?;
    let claimed = deps.store.legacy_claim(&pack, &worker, only, deps.env.now()).await?;
    Ok(Json(wire::LegacyClaim { claimed: claimed.map(Into::into) }))
}

pub(super) async fn update(
    State(deps): State<AdminDeps>,
    PathId(event): PathId<EventId>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<wire::LegacyClaim>, ApiError> {
    let wire::LegacyUpdate { worker, attempts, action, error, delay_ms } = parse_json(body)?;
    let action = match action {
        wire::LegacyAction::Heartbeat => LegacyAction::Heartbeat,
        wire::LegacyAction::Release => LegacyAction::Release,
        wire::LegacyAction::Retry => LegacyAction::Retry(error, Duration::from_millis(delay_ms.into())),
        wire::LegacyAction::Fail => LegacyAction::Fail(error),
        wire::LegacyAction::Skip => LegacyAction::Skip,
        wire::LegacyAction::Complete => LegacyAction::Complete,
        wire::LegacyAction::Handoff => LegacyAction::Handoff,
    };
    match deps.store.legacy_update(LegacyLease { event, worker, attempts }, action, deps.env.now()).await? {
        LegacyOutcome::Applied(successor) => {
            Ok(Json(wire::LegacyClaim { claimed: successor.map(|event| (*event).into()) }))
        }
        LegacyOutcome::LeaseLost => Err(ApiError::LeaseLost),
    }
}

fn invalid(message: &str) -> ApiError {
    ApiError::Invalid(message.to_owned())
}
