//! Handlers for queue statistics and for peeking at a pack's queue.

use axum::Json;
use axum::extract::State;
use forebay_core::model::names::PackName;
use forebay_inbound::execute::SERVED_WORK_TYPES;
use forebay_store::{HistoryRange, PEEK_ROWS_MAX, PeekRequest};

use super::error::ApiError;
use super::packs::check_installed;
use super::parameters::{Parameters, PathId};
use super::{AdminDeps, Stage, wire};

/// Number of items returned when `limit` is omitted.
pub(super) const PEEK_ROWS_DEFAULT: u32 = 20;

/// Returns counts by state. Reads the counters by default, and counts rows if `exact=true`.
pub(super) async fn stats(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::Stats>, ApiError> {
    let exact = parameters.take("exact")?.unwrap_or(false);
    let pack: Option<PackName> = parameters.take("pack")?;
    parameters.finish()?;
    if let Some(pack) = &pack {
        check_installed(&deps, pack).await?;
    }
    Ok(Json(match exact {
        true => deps.store.exact_stats(pack.as_ref(), deps.env.now()).await?.into(),
        false => deps.store.cheap_stats(pack.as_ref(), deps.env.now()).await?.into(),
    }))
}

/// Returns the items at the head of a pack's queue, each with an explanation of its status.
pub(super) async fn peek(
    State(deps): State<AdminDeps>,
    PathId(pack): PathId<PackName>,
    mut parameters: Parameters,
) -> Result<Json<wire::Queue>, ApiError> {
    let rows_max = parameters.take("limit")?.unwrap_or(PEEK_ROWS_DEFAULT);
    parameters.finish()?;
    if !(1..=PEEK_ROWS_MAX).contains(&rows_max) {
        return Err(ApiError::Invalid(format!("`limit` must be an integer from 1 to {PEEK_ROWS_MAX}")));
    }
    check_installed(&deps, &pack).await?;
    let loaded = match &*deps.stage.borrow() {
        Stage::Serving { supervisor, .. } => supervisor.loaded_generations(&pack),
        Stage::Starting | Stage::Stopping => Vec::new(),
    };
    let request = PeekRequest { pack, work_types: SERVED_WORK_TYPES.to_vec(), rows_max, now: deps.env.now() };
    Ok(Json(wire::Queue::new(deps.store.peek(&request).await?, &loaded)))
}

pub(super) async fn history(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::History>, ApiError> {
    let range = parameters.take_enum("range", &HistoryRange::ALL, HistoryRange::as_str)?.unwrap_or(HistoryRange::Day);
    parameters.finish()?;
    Ok(Json(wire::History::new(range, &deps.store.history(range, deps.env.now()).await?)))
}
