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
    let (namespace, route) = (parameters.take("namespace")?, parameters.take("route")?);
    let limit = parameters.take_limit()?;
    parameters.finish()?;
    if let Ok(mirror) = super::tokens::mirror(&deps) {
        deps.rejections.forget_erased(mirror.namespaces());
    }
    let entries = deps.rejections.list(namespace.as_ref(), route.as_ref(), limit as usize);
    Ok(Json(wire::Rejections { items: entries.into_iter().map(Into::into).collect() }))
}
