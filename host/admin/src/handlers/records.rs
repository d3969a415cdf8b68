//! The records of packs, which include the state of their sources (REC-1).

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{RecordId, RecordKind};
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
        get("/api/v1/records", "list_records", list)
            .requires(Role::Read, Scope::Pack)
            .audit_values(&["pack", "kind"])
            .summary("Lists a pack's records or the states of its sources, ordered by key")
            .errors(&[codes::NOT_FOUND]),
        get("/api/v1/record", "show_record", show)
            .requires(Role::Read, Scope::Pack)
            .audit_values(&["pack", "kind"])
            .summary("Returns a record or the state of a source")
            .errors(&[codes::NOT_FOUND]),
        delete("/api/v1/record", "delete_record", remove)
            .requires(Role::Operate, Scope::Pack)
            .audit_values(&["pack", "kind"])
            .summary("Deletes a record or the state of a source, and returns its last value")
            .description("A flow that has already read it keeps what it saw, and may write it again.")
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
    /// `state` selects the states of the pack's sources. Defaults to `shared`.
    #[serde(default)]
    kind: RecordKind,
}

impl Owner {
    fn id(self, key: String) -> RecordId {
        RecordId { tenant: self.tenant, pack: self.pack, kind: self.kind, key }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Prefix {
    /// Only the records whose keys start with this.
    #[serde(default)]
    prefix: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Key {
    /// Key of the record. For a state, this is the source key or the schedule's name.
    key: String,
}

async fn list(
    State(deps): Deps,
    Query(owner): Query<Owner>,
    Query(Prefix { prefix }): Query<Prefix>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::RecordSummary>, ApiError> {
    deps.check_installed(&owner.pack).await?;
    Ok(Paged(deps.store.records().list(&owner.id(prefix), page.into(), deps.env.now()).await?.into()))
}

async fn show(
    State(deps): Deps,
    Query(owner): Query<Owner>,
    Query(Key { key }): Query<Key>,
) -> Reply<api::RecordDetail> {
    find(&deps, owner.id(key)).await
}

async fn remove(
    State(deps): Deps,
    Query(owner): Query<Owner>,
    Query(Key { key }): Query<Key>,
) -> Reply<api::RecordDetail> {
    let id = owner.id(key);
    let deleted = find(&deps, id.clone()).await?;
    deps.store.records().delete(id).await?;
    Ok(deleted)
}

async fn find(deps: &AdminDeps, id: RecordId) -> Reply<api::RecordDetail> {
    let Some(record) = deps.store.records().get(&id, deps.env.now()).await? else {
        let noun = if id.kind == RecordKind::State { "state" } else { "record" };
        return Err(ApiError::NotFound(format!("{noun} of pack `{}` for this key in tenant `{}`", id.pack, id.tenant)));
    };
    Ok(Json(api::RecordDetail::new(id, record)))
}
