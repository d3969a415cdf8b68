//! Creating, changing and deleting tenants.
//!
//! A tenant is either in the host's configuration file or created here. An application may create and delete the
//! latter. Only an admin may change a tenant's weight (its share of the host's resources), packs, quota or state. A
//! deletion only begins here: a background task erases the data, and the tenant is listed as `deleting` until then.

use std::ops::Bound;

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::names::TenantName;
use forebay_core::model::storage::{StorageQuota, Usage};
use forebay_core::model::tenant::{Tenant, TenantState};
use forebay_store::{AuditFilter, PAGE_ROWS_MAX, PageRequest};
use forebay_tenants::{Author, TenantUpdate};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::deps::{AdminDeps, Services};
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{CreateOnly, Deps, JsonBody, Page, Paged, Path, Query, Reply};
use crate::operation::{Operation, delete, get, patch};
use crate::scope::{Caller, Role, Scope};

const DELETE_TENANT: &str = "delete_tenant";

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/tenants", "list_tenants", list)
            .requires(Role::Monitor, Scope::Host)
            .summary("Lists tenants by name"),
        get("/api/v1/tenants/{tenant}", "show_tenant", show)
            .requires(Role::Monitor, Scope::Tenant)
            .admits(Role::Application)
            .summary("Returns a tenant"),
        patch("/api/v1/tenants/{tenant}", "set_tenant", set)
            .requires(Role::Application, Scope::Host)
            .audit_values(&["weight", "packs", "quota_mib", "quota_rows", "state", "create_only"])
            .summary("Creates, changes, suspends, disables or resumes a tenant")
            .description(
                "A tenant that does not exist is created, unless `state` is set. Without the role `admin`, the body must \
                 be `{}`, and the tenant must not be in the configuration.",
            )
            .errors(&[codes::CONFLICT]),
        delete("/api/v1/tenants/{tenant}", DELETE_TENANT, remove)
            .requires(Role::Application, Scope::Host)
            .summary("Irrevocably deletes a tenant and all of its data")
            .description(
                "Erasure continues in the background. It is complete when the tenant is no longer found. Deleting a \
                 suspended or disabled tenant needs the role `admin`.",
            )
            .errors(&[codes::CONFLICT]),
    ]
}

/// Describes the tenants that still exist.
async fn describe(deps: &AdminDeps, services: &Services, names: Vec<TenantName>) -> Result<Vec<api::Tenant>, ApiError> {
    let directory = services.resources().tenants();
    let tenants: Vec<_> = names.iter().filter_map(|name| Some((name, directory.get(name)?))).collect();
    let mut erasures = deps.store.retention().erasures(&names).await?;
    let usage = deps.store.tenants().usage(&names).await?;
    let mut described = Vec::with_capacity(tenants.len());
    for (name, Tenant { state, weight, packs, .. }) in tenants {
        described.push(api::Tenant {
            name: name.clone(),
            state,
            configured: directory.is_configured(name),
            weight,
            packs: packs.map(|packs| packs.iter().cloned().collect()),
            storage: describe_storage(usage.get(name), directory.quota(name)),
            erasure: erasures.remove(name),
        });
    }
    Ok(described)
}

fn describe_storage(usage: Usage, quota: StorageQuota) -> api::TenantStorage {
    // A sum can be negative for a moment, because a snapshot can show a decrement without the increment before it.
    let [rows, bytes, blob_bytes, backlog] =
        [usage.rows, usage.bytes, usage.blob_bytes, usage.backlog].map(|sum| u64::try_from(sum).unwrap_or(0));
    api::TenantStorage {
        rows,
        rows_max: quota.rows,
        bytes,
        blob_bytes,
        bytes_max: quota.bytes,
        backlog,
        level: quota.level(usage),
    }
}

async fn describe_one(deps: &AdminDeps, services: &Services, name: TenantName) -> Reply<api::Tenant> {
    let resource = format!("tenant `{name}`");
    describe(deps, services, vec![name]).await?.pop().map(Json).ok_or(ApiError::NotFound(resource))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by state.
    state: Option<TenantState>,
    /// Filter by the start of the name.
    #[serde(default)]
    prefix: String,
}

async fn list(
    State(deps): Deps,
    Query(Filter { state, prefix }): Query<Filter>,
    Query(page): Query<Page<TenantName>>,
) -> Result<Paged<api::Tenant>, ApiError> {
    let services = deps.synced_services().await?;
    // The page starts after the cursor or at the prefix, whichever is later. A prefix of a name is empty or is a valid
    // name itself.
    let first = prefix.parse::<TenantName>().ok();
    let start = match (&page.after, &first) {
        (Some(after), _) if page.after >= first => Bound::Excluded(after),
        (_, first) => first.as_ref().map_or(Bound::Unbounded, Bound::Included),
    };
    let mut names = services.resources().tenants().page(state, start, page.lookahead());
    names.retain(|name| name.as_str().starts_with(&prefix));
    let next = page.cut(&mut names, TenantName::to_string);
    Ok(Paged(api::List { items: describe(&deps, &services, names).await?, next }))
}

async fn show(State(deps): Deps, Path(name): Path<TenantName>) -> Reply<api::Tenant> {
    describe_one(&deps, &*deps.synced_services().await?, name).await
}

async fn set(
    State(deps): Deps,
    caller: Caller,
    Path(name): Path<TenantName>,
    Query(CreateOnly { create_only }): Query<CreateOnly>,
    JsonBody(settings): JsonBody<api::TenantSettings>,
) -> Reply<api::Tenant> {
    // Any setting needs the role `admin`. Declaring that with `Operation::option` would let a null through, which here
    // removes a limit.
    if settings != api::TenantSettings::default() {
        caller.check(Some(Role::Admin), Scope::Host)?;
    }
    let api::TenantSettings { weight, packs, quota_mib, quota_rows, state } = settings;
    // A mistyped pack would make intake refuse the tenant's webhooks.
    for pack in packs.as_ref().and_then(Option::as_deref).unwrap_or_default() {
        deps.check_installed(pack).await.map_err(|error| match error {
            ApiError::NotFound(_) => ApiError::Unprocessable(format!("`packs`: pack `{pack}` is not installed")),
            other => other,
        })?;
    }
    let update = TenantUpdate {
        // Suspending a mistyped name must fail instead of creating a tenant.
        create: state.is_none() || create_only,
        create_only,
        state,
        quota_mib,
        quota_rows,
        weight,
        packs: packs.map(|packs| packs.map(FromIterator::from_iter)),
    };
    let services = deps.synced_services().await?;
    if update.create {
        check_secret_files(&deps, &caller, &name).await?;
    }
    services.resources().update_tenant(&name, &update).await?;
    describe_one(&deps, &services, name).await
}

/// Fails if a new tenant `name` would take over somebody else's files in the secrets directory.
///
/// An erasure leaves those files, because they are the operator's, and are often read-only or copied from elsewhere.
/// An admin may have prepared them for a name that has never been used.
pub(super) async fn check_secret_files(deps: &AdminDeps, caller: &Caller, name: &TenantName) -> Result<(), ApiError> {
    let services = deps.services()?;
    if services.resources().tenants().get(name).is_some() || !services.intake.secrets.has_own_files(name) {
        return Ok(());
    }
    if caller.has_role(Role::Admin) && !was_deleted(deps, name).await? {
        return Ok(());
    }
    let message = format!(
        "tenant `{name}` would take over the files in {name}/ in the secrets directory: choose another name, or delete \
         them on all hosts"
    );
    Err(ApiError::new(codes::CONFLICT, message))
}

/// Returns `true` if the audit log has a deletion of `name` that may have taken effect. Nothing else outlives an erasure.
async fn was_deleted(deps: &AdminDeps, name: &TenantName) -> Result<bool, ApiError> {
    let filter =
        AuditFilter { tenant: Some(name.clone()), operation: Some(DELETE_TENANT.to_owned()), ..AuditFilter::default() };
    let mut after = None;
    loop {
        let page = deps.store.audit().list(&filter, PageRequest { after, limit: PAGE_ROWS_MAX }).await?;
        if page.items.iter().any(|entry| !matches!(entry.status, Some(400..500))) {
            return Ok(true);
        }
        after = page.next;
        if after.is_none() {
            return Ok(false);
        }
    }
}

async fn remove(State(deps): Deps, caller: Caller, Path(name): Path<TenantName>) -> Reply<api::Tenant> {
    // An application acts for the tenant, and so cannot delete one that an operator has suspended or disabled.
    let author = if caller.has_role(Role::Admin) { Author::Operator { force: false } } else { Author::Tenant };
    let services = deps.synced_services().await?;
    // An empty tenant may be gone by the time that the deletion returns.
    let Json(tenant) = describe_one(&deps, &services, name.clone()).await?;
    services.resources().delete_tenant(&name, author).await?;
    if services.intake.secrets.has_own_files(&name) {
        tracing::warn!(tenant = %name, "the deleted tenant has files in the secrets directory: delete them on all hosts");
    }
    let erased = api::Tenant { state: TenantState::Deleting, ..tenant };
    Ok(Json(describe(&deps, &services, vec![name]).await?.pop().unwrap_or(erased)))
}
