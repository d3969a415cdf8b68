//! Bindings: a tenant's overrides for a shared destination.
//!
//! A shared destination is one that the operator has configured for all tenants. A binding gives one tenant its own
//! base URL, credential or rate limit there, and is also what allows that tenant's tokens to send to it.
//!
//! A tenant's token may not use these operations: a binding has the operator's rate limit, and could redirect requests
//! that are signed with a shared secret.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::names::{DestinationName, TenantName};
use forebay_tenants::Binding;

use crate::deps::{AdminDeps, Services};
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Name, Page, Paged, Path, Query, Reply};
use crate::operation::{Operation, delete, get, put};
use crate::scope::{Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/destinations/{name}/bindings", "list_bindings", list)
            .requires(Role::Monitor, Scope::Host)
            .summary("Lists a destination's bindings by tenant")
            .errors(&[codes::CONFLICT]),
        put("/api/v1/destinations/{name}/bindings/{tenant}", "bind_destination", bind)
            .audit_values(&["rate_limit"])
            .summary("Sets a tenant's own base URL, credential or rate limit for a destination")
            .description("A binding, even an empty one, also lets the tenant's tokens send to the destination.")
            .errors(&[codes::CONFLICT]),
        delete("/api/v1/destinations/{name}/bindings/{tenant}", "unbind_destination", unbind)
            .summary("Removes a binding")
            .description(
                "If it has a URL or a credential and the tenant has messages pending, the tenant's requests to the \
                 destination wait until it is bound again.",
            )
            .errors(&[codes::CONFLICT]),
    ]
}

/// Only a shared destination can have bindings.
fn parse_shared(Name(name): Name) -> Result<DestinationName, ApiError> {
    DestinationName::parse_configured(&name).map_err(ApiError::invalid)
}

async fn list(
    State(deps): Deps,
    Path(name): Path<Name>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::Binding>, ApiError> {
    let name = parse_shared(name)?;
    let services = deps.synced_services().await?;
    let mut bound = services.resources().bound_tenants(&name, &page.listing(None)?);
    let next = page.cut(&mut bound, |tenant| format!("{tenant}/{name}"));
    let mut items = Vec::new();
    for tenant in &bound {
        items.push(describe(tenant, services.resources().binding(tenant, &name)?.as_deref()));
    }
    Ok(Paged(api::List { items, next }))
}

async fn bind(
    State(deps): Deps,
    Path(name): Path<Name>,
    Path(tenant): Path<TenantName, 1>,
    JsonBody(update): JsonBody<api::BindingUpdate>,
) -> Reply<api::Binding> {
    let name = parse_shared(name)?;
    let given = Binding::default().updated(&update)?;
    let services = deps.synced_services().await?;
    services.check_tenant(&tenant)?;
    if let Some(url) = &given.url {
        // This reports an address that the SSRF filter denies now, instead of at the first delivery.
        services.publisher.check(url).map_err(|reason| ApiError::Unprocessable(format!("`url`: {reason}")))?;
    }
    check_destination_exists(&deps, &services, &name).await?;
    let binding = services.resources().bind(&tenant, &name, &update).await?;
    // Removing a destination deletes its bindings, but a concurrent removal may have missed this one.
    if let Err(error @ ApiError::NotFound(_)) = check_destination_exists(&deps, &services, &name).await {
        services.resources().unbind(&tenant, &name).await?;
        return Err(error);
    }
    Ok(Json(describe(&tenant, Some(&binding))))
}

/// Looks in the configuration file and in the store. A removed destination counts for as long as the store keeps its
/// tombstone, because messages that are still queued for it may need a binding.
async fn check_destination_exists(
    deps: &AdminDeps,
    services: &Services,
    name: &DestinationName,
) -> Result<(), ApiError> {
    let exists = services.destinations.is_configured(name)
        || deps.store.destinations().list(None).await?.iter().any(|row| row.name == *name);
    if exists { Ok(()) } else { Err(super::destinations::not_found(name)) }
}

async fn unbind(State(deps): Deps, Path(name): Path<Name>, Path(tenant): Path<TenantName, 1>) -> Reply<api::Binding> {
    let name = parse_shared(name)?;
    deps.synced_services().await?.resources().unbind(&tenant, &name).await?;
    Ok(Json(describe(&tenant, None)))
}

fn describe(tenant: &TenantName, binding: Option<&Binding>) -> api::Binding {
    api::Binding {
        tenant: tenant.clone(),
        url: binding.and_then(|binding| binding.url.as_ref()).map(api::redact_url),
        credential: binding.and_then(|binding| binding.credential.clone()),
        rate_limit: binding.and_then(|binding| binding.rate_limit),
    }
}
