//! Operations on tenants and their secrets.

use std::collections::BTreeSet;
use std::ops::Bound;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use forebay_core::model::names::{PackName, SecretName, TenantName};
use forebay_core::model::pack::GenerationNumber;
use forebay_core::model::tenant::{Tenant, TenantState};
use forebay_tenants::TenantUpdate;
use serde_json::json;
use strum::VariantArray;

use super::credentials::{Body, Reply, Services, invalid, paginate, parse_secret_name};
use super::error::ApiError;
use super::operations::{Operation, delete, get, patch, post, put};
use super::parameters::{Parameters, PathId, parse_json};
use super::routes::{mutation, name_schema};
use super::scope::{Role, Scope};
use super::{AdminDeps, wire};

type SecretPath = Result<Path<(String, String)>, PathRejection>;

pub(super) fn operations() -> Vec<Operation> {
    let tenant = |operation: Operation| operation.path_param("tenant", "Tenant name.", name_schema());
    let change = |operation| mutation::<wire::Tenant>(tenant(operation), "The tenant.");
    let upsert = |operation| change(operation).json_body::<wire::TenantSettings>().audit_values(&["weight", "packs"]);
    let secret = |operation| {
        mutation::<wire::StoredSecret>(tenant(operation), "The secret's status.")
            .path_param("name", "Secret name.", name_schema())
            .requires(Role::Admin, Scope::Tenant)
    };
    let states = wire::variant_names(TenantState::VARIANTS, Into::into);
    vec![
        get("/api/v1/tenants", "list_tenants", list)
            .requires(Role::Read, Scope::Host)
            .summary("Lists tenants by name")
            .query_param("state", "Filter by state.", json!({"type": "string", "enum": states}))
            .query_param("prefix", "Filter by the start of the name.", json!({"type": "string"}))
            .paginated(name_schema())
            .page_response::<wire::Tenant>("A page of tenants."),
        tenant(get("/api/v1/tenants/{tenant}", "show_tenant", show))
            .requires(Role::Read, Scope::Tenant)
            .summary("Returns a tenant")
            .response::<wire::Tenant>("The tenant."),
        upsert(put("/api/v1/tenants/{tenant}", "put_tenant", replace))
            .summary("Creates a tenant or replaces its settings")
            .description("Omitted keys are reset to their defaults. A suspended tenant stays suspended."),
        upsert(patch("/api/v1/tenants/{tenant}", "patch_tenant", modify))
            .summary("Changes some of a tenant's settings"),
        change(post("/api/v1/tenants/{tenant}/suspend", "suspend_tenant", set_suspended::<true>))
            .summary("Holds a tenant's messages, steps, timers and schedules")
            .description("Its webhooks and messages are still accepted."),
        change(post("/api/v1/tenants/{tenant}/resume", "resume_tenant", set_suspended::<false>))
            .summary("Resumes a suspended tenant"),
        change(delete("/api/v1/tenants/{tenant}", "delete_tenant", remove))
            .summary("Irrevocably deletes a tenant and all of its data")
            .description("Erasure continues in the background. It is complete when the tenant is no longer found."),
        tenant(get("/api/v1/tenants/{tenant}/secrets", "list_secrets", list_secrets))
            .requires(Role::Read, Scope::Tenant)
            .summary("Lists a tenant's stored secrets by name")
            .paginated(json!({"type": "string"}))
            .page_response::<wire::StoredSecret>("A page of secrets."),
        secret(put("/api/v1/tenants/{tenant}/secrets/{name}", "set_secret", set_secret))
            .summary("Stores a verification or signing secret")
            .description("It takes precedence over a file of the same name.")
            .json_body::<wire::SecretValues>(),
        secret(delete("/api/v1/tenants/{tenant}/secrets/{name}", "remove_secret", remove_secret))
            .summary("Deletes a stored secret"),
    ]
}

/// Describes the tenants that still exist.
async fn describe(
    deps: &AdminDeps,
    services: &Services,
    names: Vec<TenantName>,
) -> Result<Vec<wire::Tenant>, ApiError> {
    let directory = services.tenants.resources().tenants();
    let tenants: Vec<_> = names.iter().filter_map(|name| Some((name, directory.get(name)?))).collect();
    let mut erasures = deps.store.erasures(&names).await?;
    let describe = |(name, Tenant { state, weight, packs, .. }): (&TenantName, Tenant)| wire::Tenant {
        name: name.to_string(),
        state: <&str>::from(state).to_owned(),
        configured: directory.is_configured(name),
        weight,
        packs: packs.map(|packs| packs.iter().map(PackName::to_string).collect()),
        erasure: erasures.remove(name).map(Into::into),
    };
    Ok(tenants.into_iter().map(describe).collect())
}

async fn describe_one(deps: &AdminDeps, services: &Services, name: TenantName) -> Reply<wire::Tenant> {
    let resource = format!("tenant `{name}`");
    describe(deps, services, vec![name]).await?.pop().map(Json).ok_or(ApiError::NotFound { resource })
}

async fn list(State(deps): State<AdminDeps>, mut parameters: Parameters) -> Reply<wire::List<wire::Tenant>> {
    let state = parameters.take_enum("state", TenantState::VARIANTS, Into::into)?;
    let (prefix, page) =
        (parameters.take::<String>("prefix")?.unwrap_or_default(), parameters.take_page::<TenantName>()?);
    parameters.finish()?;
    let services = Services::synced(&deps).await?;
    // A prefix of a name is empty or a valid name itself.
    let first = prefix.parse::<TenantName>().ok();
    let start = match (&page.after, &first) {
        (Some(after), _) if page.after >= first => Bound::Excluded(after),
        (_, first) => first.as_ref().map_or(Bound::Unbounded, Bound::Included),
    };
    let mut names = services.tenants.resources().tenants().page(state, start, page.limit as usize + 1);
    names.retain(|name| name.as_str().starts_with(&prefix));
    let next = paginate(&mut names, &page, TenantName::to_string);
    Ok(Json(wire::List { items: describe(&deps, &services, names).await?, next }))
}

async fn show(State(deps): State<AdminDeps>, PathId(name): PathId<TenantName>) -> Reply<wire::Tenant> {
    describe_one(&deps, &Services::synced(&deps).await?, name).await
}

async fn replace(State(deps): State<AdminDeps>, PathId(name): PathId<TenantName>, body: Body) -> Reply<wire::Tenant> {
    let TenantUpdate { weight, packs, .. } = parse_update(&deps, body).await?;
    let (weight, packs) = (Some(weight.flatten()), Some(packs.flatten()));
    apply(&deps, name, TenantUpdate { create: true, suspended: None, weight, packs }).await
}

async fn modify(State(deps): State<AdminDeps>, PathId(name): PathId<TenantName>, body: Body) -> Reply<wire::Tenant> {
    apply(&deps, name, parse_update(&deps, body).await?).await
}

async fn set_suspended<const SUSPENDED: bool>(
    State(deps): State<AdminDeps>,
    PathId(name): PathId<TenantName>,
) -> Reply<wire::Tenant> {
    apply(&deps, name, TenantUpdate { suspended: Some(SUSPENDED), ..TenantUpdate::default() }).await
}

/// Rejects unknown packs, because a typo would make intake refuse the tenant's webhooks.
async fn parse_update(deps: &AdminDeps, body: Body) -> Result<TenantUpdate, ApiError> {
    let wire::TenantSettings { weight, packs } = parse_json(body)?;
    let mut installed = BTreeSet::new();
    for text in packs.as_ref().and_then(Option::as_deref).unwrap_or_default() {
        let pack: PackName = text.parse().map_err(invalid)?;
        if deps.store.generation(&pack, GenerationNumber(1)).await?.is_none() {
            return Err(ApiError::Unprocessable(format!("`packs`: pack `{pack}` is not installed")));
        }
        installed.insert(pack);
    }
    Ok(TenantUpdate { weight, packs: packs.map(|packs| packs.and(Some(installed))), ..TenantUpdate::default() })
}

async fn apply(deps: &AdminDeps, name: TenantName, update: TenantUpdate) -> Reply<wire::Tenant> {
    let services = Services::synced(deps).await?;
    services.tenants.resources().update_tenant(&name, &update).await?;
    describe_one(deps, &services, name).await
}

async fn remove(State(deps): State<AdminDeps>, PathId(name): PathId<TenantName>) -> Reply<wire::Tenant> {
    let services = Services::synced(&deps).await?;
    // An empty tenant may be gone by the time that the deletion returns.
    let Json(tenant) = describe_one(&deps, &services, name.clone()).await?;
    services.tenants.resources().delete_tenant(&name).await?;
    let erased = wire::Tenant { state: <&str>::from(TenantState::Deleting).to_owned(), ..tenant };
    Ok(Json(describe(&deps, &services, vec![name]).await?.pop().unwrap_or(erased)))
}

async fn list_secrets(
    State(deps): State<AdminDeps>,
    PathId(tenant): PathId<TenantName>,
    mut parameters: Parameters,
) -> Reply<wire::List<wire::StoredSecret>> {
    let page = parameters.take_page::<String>()?;
    parameters.finish()?;
    let services = Services::synced(&deps).await?;
    services.check_tenant(&tenant)?;
    let mut secrets = services.tenants.secrets(&tenant);
    secrets.retain(|secret| Some(&secret.name) > page.after.as_ref());
    let next = paginate(&mut secrets, &page, |secret| secret.name.clone());
    Ok(Json(wire::List { items: secrets.into_iter().map(Into::into).collect(), next }))
}

fn parse_secret_path(path: SecretPath) -> Result<(TenantName, SecretName), ApiError> {
    let Path((tenant, name)) = path.map_err(invalid)?;
    Ok((tenant.parse().map_err(invalid)?, parse_secret_name(&name)?))
}

async fn set_secret(State(deps): State<AdminDeps>, path: SecretPath, body: Body) -> Reply<wire::StoredSecret> {
    let (tenant, name) = parse_secret_path(path)?;
    // Serde's own message could quote the secret.
    let wire::SecretValues { values } = serde_json::from_value(parse_json(body)?)
        .map_err(|_| invalid(r#"malformed request body: expected {"values": ["…"]}"#))?;
    let services = Services::synced(&deps).await?;
    services.check_tenant(&tenant)?;
    services.tenants.set_secret(&tenant, &name, &values).await?;
    Ok(Json(services.tenants.secret(&tenant, &name)?.into()))
}

async fn remove_secret(State(deps): State<AdminDeps>, path: SecretPath) -> Reply<wire::StoredSecret> {
    let ((tenant, name), Services { tenants, .. }) = (parse_secret_path(path)?, Services::synced(&deps).await?);
    let status = tenants.secret(&tenant, &name)?;
    tenants.remove_secret(&tenant, &name).await?;
    Ok(Json(status.into()))
}
