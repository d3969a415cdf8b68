//! Two lists for setting up a provider's webhooks: a tenant's routes, and the requests that this host has recently
//! rejected, each with its likely cause.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::names::{RouteName, TenantName};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::error_codes as codes;
use crate::extract::{Deps, Limit, Query, Reply};
use crate::operation::{Operation, get};
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/routes", "list_routes", list)
            .requires(Role::Monitor, Scope::Tenant)
            .summary("Lists the URLs at which a tenant receives webhooks on this host")
            .errors(&[codes::NOT_FOUND]),
        get("/api/v1/rejections", "list_rejections", list_rejections)
            .requires(Role::Monitor, Scope::Tenant)
            .summary("Lists webhook requests that this host recently rejected, with their likely cause")
            .description("The log is in memory, and retains five entries per route and reason."),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Owner {
    /// Tenant name. Defaults to the token's, or else to `default`.
    tenant: Option<TenantName>,
}

async fn list(State(deps): Deps, caller: Caller, Query(Owner { tenant }): Query<Owner>) -> Reply<api::Routes> {
    let tenant = tenant.unwrap_or_else(|| "default".parse().expect("the name is valid"));
    let services = deps.synced_services().await?;
    services.check_tenant(&tenant)?;
    let intake = &services.intake;
    let items = intake.table.list(&tenant).iter().map(|entry| intake.describe(entry, &caller)).collect();
    Ok(Json(api::Routes { items, public_url: intake.public_url.clone() }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RejectionFilter {
    /// Filter by tenant.
    tenant: Option<TenantName>,
    /// Filter by route.
    route: Option<RouteName>,
    /// Maximum number of entries.
    #[serde(default)]
    #[param(inline)]
    limit: Limit,
}

async fn list_rejections(State(deps): Deps, Query(filter): Query<RejectionFilter>) -> Reply<api::Rejections> {
    if let Ok(services) = deps.services() {
        // The log is in memory, so deleting a tenant does not clear it. A new tenant of the same name must not see it.
        deps.rejections.forget_erased(services.resources().tenants());
    }
    let items = deps.rejections.list(filter.tenant.as_ref(), filter.route.as_ref(), filter.limit.0 as usize);
    Ok(Json(api::Rejections { items }))
}
