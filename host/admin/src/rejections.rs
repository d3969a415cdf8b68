//! The handler for intake's rejection log.

use axum::Json;
use axum::extract::State;

use super::error::ApiError;
use super::parameters::Parameters;
use super::{AdminDeps, wire};

/// Lists the requests that this host recently rejected.
pub(super) async fn list(
    State(deps): State<AdminDeps>,
    mut parameters: Parameters,
) -> Result<Json<wire::Rejections>, ApiError> {
    let (tenant, route) = (parameters.take("tenant")?, parameters.take("route")?);
    let limit = parameters.take_limit()?;
    parameters.finish()?;
    if let Ok(resources) = super::tokens::resources(&deps) {
        deps.rejections.forget_erased(resources.tenants());
    }
    let entries = deps.rejections.list(tenant.as_ref(), route.as_ref(), limit as usize);
    Ok(Json(wire::Rejections { items: entries.into_iter().map(Into::into).collect() }))
}
