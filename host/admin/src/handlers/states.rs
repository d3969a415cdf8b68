//! The state that packs keep for their sources.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::flow::SourceId;
use forebay_core::model::names::{PackName, TenantName};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, Page, Paged, Query, Reply};
use crate::operation::{Operation, delete, get};
use crate::scope::{Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/states", "list_states", list)
            .requires(Role::Read, Scope::Pack)
            .summary("Lists the sources that have state, ordered by key")
            .errors(&[codes::NOT_FOUND]),
        get("/api/v1/state", "show_state", show)
            .requires(Role::Read, Scope::Pack)
            .summary("Returns the state of a source")
            .errors(&[codes::NOT_FOUND]),
        delete("/api/v1/state", "delete_state", remove)
            .requires(Role::Operate, Scope::Pack)
            .audit_values(&["pack"])
            .summary("Deletes the state of a source, and returns its last value")
            .description("A flow that has already started keeps the state that it saw, and may write it again.")
            .errors(&[codes::NOT_FOUND]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Owner {
    /// Tenant name.
    tenant: TenantName,
    /// Pack name.
    pack: PackName,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Key {
    /// Source key or schedule name.
    key: String,
}

async fn list(
    State(deps): Deps,
    Query(Owner { tenant, pack }): Query<Owner>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::StateSummary>, ApiError> {
    deps.check_installed(&pack).await?;
    Ok(Paged(deps.store.list_states(&tenant, &pack, page.into(), deps.env.now()).await?.into()))
}

async fn show(
    State(deps): Deps,
    Query(Owner { tenant, pack }): Query<Owner>,
    Query(Key { key }): Query<Key>,
) -> Reply<api::StateDetail> {
    find(&deps, &SourceId { tenant, pack, key }).await
}

async fn remove(
    State(deps): Deps,
    Query(Owner { tenant, pack }): Query<Owner>,
    Query(Key { key }): Query<Key>,
) -> Reply<api::StateDetail> {
    let source = SourceId { tenant, pack, key };
    let deleted = find(&deps, &source).await?;
    deps.store.delete_state(source).await?;
    Ok(deleted)
}

async fn find(deps: &AdminDeps, source: &SourceId) -> Reply<api::StateDetail> {
    match deps.store.state(source.clone(), deps.env.now()).await? {
        Some(state) => Ok(Json(api::StateDetail::new(source, &state))),
        None => {
            let resource = format!("state of pack `{}` for this key in tenant `{}`", source.pack, source.tenant);
            Err(ApiError::NotFound(resource))
        }
    }
}
