//! Handlers for viewing and deleting the state of sources.

use axum::Json;
use axum::extract::State;
use forebay_core::model::flow::SourceId;

use super::error::ApiError;
use super::packs::check_installed;
use super::parameters::Parameters;
use super::{AdminDeps, wire};

pub(super) async fn list(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::List<wire::StateSummary>>, ApiError> {
    let (tenant, pack) = (parameters.require("tenant")?, parameters.require("pack")?);
    let page = parameters.take_page()?;
    parameters.finish()?;
    check_installed(&deps, &pack).await?;
    Ok(Json(deps.store.list_states(&tenant, &pack, page, deps.env.now()).await?.into()))
}

pub(super) async fn show(
    State(deps): State<AdminDeps>,
    parameters: Parameters,
) -> Result<Json<wire::StateDetail>, ApiError> {
    find(&deps, &parse_source(parameters)?).await
}

/// Deletes the state and responds with its last value.
pub(super) async fn delete(
    State(deps): State<AdminDeps>,
    parameters: Parameters,
) -> Result<Json<wire::StateDetail>, ApiError> {
    let source = parse_source(parameters)?;
    let deleted = find(&deps, &source).await?;
    deps.store.delete_state(source).await?;
    Ok(deleted)
}

fn parse_source(mut parameters: Parameters) -> Result<SourceId, ApiError> {
    let (tenant, pack) = (parameters.require("tenant")?, parameters.require("pack")?);
    let key = parameters.require("key")?;
    parameters.finish()?;
    Ok(SourceId { tenant, pack, key })
}

async fn find(deps: &AdminDeps, source: &SourceId) -> Result<Json<wire::StateDetail>, ApiError> {
    match deps.store.state(source.clone(), deps.env.now()).await? {
        Some(state) => Ok(Json(wire::StateDetail::new(source, &state))),
        None => {
            let resource = format!("state of pack `{}` for this key in tenant `{}`", source.pack, source.tenant);
            Err(ApiError::NotFound { resource })
        }
    }
}
