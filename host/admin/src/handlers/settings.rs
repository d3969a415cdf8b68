//! A tenant's overrides for the settings of a pack.
//!
//! A pack's manifest declares its settings with their defaults, and its flows read them. These operations show and
//! override them for one tenant.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::names::{PackName, TenantName};
use forebay_core::model::redact::quotable;
use forebay_tenants::Settings;

use crate::deps::Services;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Path, Reply};
use crate::operation::{Operation, get, patch};
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/packs/{pack}/settings/{tenant}", "show_settings", show)
            .requires(Role::Read, Scope::Pack)
            .audit_values(&[])
            .summary("Returns a pack's settings in a tenant")
            .errors(&[codes::CONFLICT]),
        patch("/api/v1/packs/{pack}/settings/{tenant}", "patch_settings", modify)
            .requires(Role::Admin, Scope::Pack)
            .summary("Overrides a pack's settings in a tenant")
            .description("Flows that are waiting for steps keep the settings that they started with.")
            .errors(&[codes::CONFLICT]),
    ]
}

async fn show(
    State(deps): Deps,
    Path(pack): Path<PackName>,
    Path(tenant): Path<TenantName, 1>,
) -> Reply<api::PackSettings> {
    find(&*deps.synced_services().await?, &pack, &tenant).map(Json)
}

async fn modify(
    State(deps): Deps,
    caller: Caller,
    Path(pack): Path<PackName>,
    Path(tenant): Path<TenantName, 1>,
    JsonBody(api::SettingsUpdate { overrides }): JsonBody<api::SettingsUpdate>,
) -> Reply<api::PackSettings> {
    let services = deps.synced_services().await?;
    let defaults = find_defaults(&services, &pack, &tenant)?;
    // Null removes an override, even one that the active manifest no longer declares. Damaged overrides may have any
    // name, and an operator must be able to replace them.
    let stored = services.resources().settings(&tenant, &pack);
    let is_stored = |name: &str| match &stored {
        Ok(stored) => stored.as_ref().is_some_and(|stored| stored.contains_key(name)),
        Err(_) => true,
    };
    let unknown =
        overrides.iter().find(|(name, value)| !defaults.contains_key(*name) && (value.is_some() || !is_stored(name)));
    if let Some((name, _)) = unknown {
        let name = quotable(name);
        let declared = Vec::from_iter(defaults.into_keys()).join(", ");
        return Err(ApiError::Unprocessable(format!(
            "pack `{pack}` has no setting `{name}`; its manifest declares [{declared}]"
        )));
    }
    services.resources().patch_settings(&tenant, &pack, &overrides, caller.author()).await?;
    find(&services, &pack, &tenant).map(Json)
}

fn find(services: &Services, pack: &PackName, tenant: &TenantName) -> Result<api::PackSettings, ApiError> {
    let defaults = find_defaults(services, pack, tenant)?;
    let overrides = services.resources().settings(tenant, pack)?.as_deref().cloned().unwrap_or_default();
    Ok(api::PackSettings { defaults, overrides, operator_keys: services.resources().fixed_settings(tenant, pack) })
}

fn find_defaults(services: &Services, pack: &PackName, tenant: &TenantName) -> Result<Settings, ApiError> {
    services.check_tenant(tenant)?;
    let manifest = services.supervisor.active_manifest(pack);
    Ok(manifest.ok_or_else(|| ApiError::NotFound(format!("active pack `{pack}`")))?.settings)
}
