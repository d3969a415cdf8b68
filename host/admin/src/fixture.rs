//! Exports a stored run as a pack fixture.

use axum::Json;
use axum::extract::State;
use forebay_core::model::ids::{EventId, WorkItemId};
use forebay_core::model::work_item::WorkType;

use super::error::ApiError;
use super::parameters::{Parameters, PathId};
use super::wire::fixture::Scenario;
use super::{AdminDeps, Stage};
use forebay_supervisor::Recording;

pub(super) async fn export(
    State(deps): State<AdminDeps>,
    PathId(id): PathId<EventId>,
    mut parameters: Parameters,
) -> Result<Json<Scenario>, ApiError> {
    let wanted: Option<WorkItemId> = parameters.take("work_item")?;
    parameters.finish()?;
    let Stage::Serving { destinations, .. } = deps.stage.borrow().clone() else { return Err(ApiError::NotServing) };
    let detail = deps.store.event(id).await?.ok_or_else(|| ApiError::NotFound { resource: format!("event {id}") })?;
    let no_run = || ApiError::NotFound { resource: format!("such a run of event {id}") };
    let item = detail
        .work_items
        .iter()
        .rfind(|item| wanted.map_or(item.work_type == WorkType::ConnectorEvent, |id| item.id == id));
    let resources = destinations.tenants().resources();
    let recording =
        Recording::load(&deps.store, Some(resources), &detail.event, item.ok_or_else(no_run)?, deps.env.now()).await?;
    Ok(Json(recording.ok_or_else(no_run)?.into()))
}
