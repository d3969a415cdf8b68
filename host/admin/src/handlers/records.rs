//! Reading and deleting the records of packs, and following their feed. Only flows write records.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::connection::{ConnectionId, StorageScope};
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::record::{CALL_RECORDS_MAX, RecordId, RecordKind};
use forebay_store::ChangeCursor;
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
        delete("/api/v1/records", "delete_records", remove_many)
            .requires(Role::Operate, Scope::Pack)
            .audit_values(&["pack", "kind"])
            .summary("Deletes up to 1,000 records whose keys start with a prefix")
            .errors(&[codes::NOT_FOUND]),
        get("/api/v1/records/changes", "list_record_changes", changes)
            .requires(Role::Read, Scope::Pack)
            .audit_values(&["pack"])
            .summary("Returns the changes to a pack's records after a cursor, with their values")
            .description("A reader that applies them in order has an exact copy whenever `has_more` is false.")
            .errors(&[codes::NOT_FOUND, codes::CURSOR_EXPIRED]),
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
    /// Name or ID of a connection, to select only its records. The default is what a run of the tenant sees.
    connection: Option<String>,
    /// `state` selects the states of the pack's sources, and `deleted` the feed's tombstones. Defaults to `shared`.
    #[serde(default)]
    kind: RecordKind,
}

impl Owner {
    async fn id(self, deps: &AdminDeps, key: String) -> Result<RecordId, ApiError> {
        let Self { tenant, pack, connection, kind } = self;
        let Some(selector) = connection else {
            return Ok(RecordId { tenant, pack, kind, key, scope: StorageScope::Tenant });
        };
        let services = deps.synced_services().await?;
        let manifest = services.supervisor.active_manifest(&pack);
        let mut apps = manifest.map_or_else(Vec::new, |manifest| services.tenants().pack_apps(&tenant, &manifest));
        // Records outlast the pack's use of an app.
        apps.extend(selector.parse().ok().map(|id: ConnectionId| id.app));
        let owner = services.tenants().credentials().select(&tenant, &apps, &selector)?;
        Ok(RecordId { tenant, pack, kind, key, scope: StorageScope::Connection(owner.connection) })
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
    let prefix = owner.id(&deps, prefix).await?;
    Ok(Paged(deps.store.records().list(&prefix, page.into(), deps.env.now()).await?.into()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct FeedQuery {
    /// Tenant name.
    tenant: TenantName,
    /// Pack name.
    pack: PackName,
    /// Name or ID of a connection, to select only its records. The default is what a run of the tenant sees.
    connection: Option<String>,
    /// The `cursor` of the previous response, for the same `prefix`. Without it, the feed begins with all records.
    cursor: Option<String>,
    /// Maximum number of changes. The default is 1,000.
    #[param(minimum = 1, maximum = 1_000)]
    limit: Option<u32>,
}

async fn changes(
    State(deps): Deps,
    Query(FeedQuery { tenant, pack, connection, cursor, limit }): Query<FeedQuery>,
    Query(Prefix { prefix }): Query<Prefix>,
) -> Reply<api::RecordChanges> {
    let limit = limit.unwrap_or(CALL_RECORDS_MAX as u32);
    if !(1..=CALL_RECORDS_MAX).contains(&(limit as usize)) {
        return Err(ApiError::Invalid(format!("`limit` must be from 1 to {CALL_RECORDS_MAX}")));
    }
    let cursor = cursor.map(|text| text.parse::<ChangeCursor>()).transpose();
    let cursor = cursor.map_err(|error| ApiError::Unprocessable(error.to_string()))?.unwrap_or_default();
    deps.check_installed(&pack).await?;
    // An unknown tenant must be an error, because the reader would take its empty feed for an exact copy.
    deps.synced_services().await?.check_tenant(&tenant)?;
    let prefix = Owner { tenant, pack, connection, kind: RecordKind::Shared }.id(&deps, prefix).await?;
    deps.store.records().changes(&prefix, cursor, limit).await?.map(Json).ok_or_else(|| {
        let message = "the cursor is too old, precedes a rewind or a change of account, or is that of another tenant, \
                       connection, pack or prefix: start again without it, and replace your copy";
        ApiError::new(codes::CURSOR_EXPIRED, message)
    })
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RequiredPrefix {
    /// What the keys start with. If it is empty, all records are deleted.
    prefix: String,
}

async fn remove_many(
    State(deps): Deps,
    Query(owner): Query<Owner>,
    Query(RequiredPrefix { prefix }): Query<RequiredPrefix>,
) -> Reply<api::RecordsDeleted> {
    deps.check_installed(&owner.pack).await?;
    let prefix = owner.id(&deps, prefix).await?;
    let deleted = deps.store.records().delete_prefix(&prefix, CALL_RECORDS_MAX as u32, deps.env.now()).await?;
    Ok(Json(api::RecordsDeleted { deleted: deleted as u64, has_more: deleted == CALL_RECORDS_MAX }))
}

async fn show(
    State(deps): Deps,
    Query(owner): Query<Owner>,
    Query(Key { key }): Query<Key>,
) -> Reply<api::RecordDetail> {
    find(&deps, owner.id(&deps, key).await?).await
}

async fn remove(
    State(deps): Deps,
    Query(owner): Query<Owner>,
    Query(Key { key }): Query<Key>,
) -> Reply<api::RecordDetail> {
    let id = owner.id(&deps, key).await?;
    let deleted = find(&deps, id.clone()).await?;
    deps.store.records().delete(id, deps.env.now()).await?;
    Ok(deleted)
}

async fn find(deps: &AdminDeps, id: RecordId) -> Reply<api::RecordDetail> {
    let Some(record) = deps.store.records().get(&id, deps.env.now()).await? else {
        let noun = if id.kind == RecordKind::State { "state" } else { "record" };
        return Err(ApiError::NotFound(format!("{noun} of pack `{}` for this key in tenant `{}`", id.pack, id.tenant)));
    };
    Ok(Json(api::RecordDetail::new(id, record)))
}
