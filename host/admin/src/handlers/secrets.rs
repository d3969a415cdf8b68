//! A tenant's stored secrets, which verify webhooks and sign messages.
//!
//! A secret can have several values, so that it can be rotated. The API accepts the values, but never returns them.

use axum::Json;
use axum::extract::State;
use forebay_api as api;
use forebay_core::model::names::{SecretName, TenantName};
use serde::Deserialize;
use serde_json::Value;

use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{CreateOnly, Deps, JsonBody, Name, Page, Paged, Path, Query, Reply};
use crate::operation::{Content, JsonContent, Operation, delete, get, put};
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/tenants/{tenant}/secrets", "list_secrets", list)
            .requires(Role::Monitor, Scope::Tenant)
            .summary("Lists a tenant's stored secrets by name"),
        put("/api/v1/tenants/{tenant}/secrets/{name}", "set_secret", set)
            .requires(Role::Admin, Scope::Tenant)
            .carries_secrets()
            .summary("Stores a verification or signing secret")
            .description("An operator's takes precedence over a file of the same name. A tenant can replace neither.")
            .errors(&[codes::CONFLICT]),
        delete("/api/v1/tenants/{tenant}/secrets/{name}", "remove_secret", remove)
            .requires(Role::Admin, Scope::Tenant)
            .summary("Deletes a stored secret")
            .errors(&[codes::CONFLICT]),
    ]
}

async fn list(
    State(deps): Deps,
    Path(tenant): Path<TenantName>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::StoredSecret>, ApiError> {
    let services = deps.synced_services().await?;
    services.check_tenant(&tenant)?;
    let mut secrets = services.tenants().secrets(&tenant);
    secrets.retain(|secret| Some(&secret.name) > page.after.as_ref());
    let next = page.cut(&mut secrets, |secret| secret.name.clone());
    Ok(Paged(api::List { items: secrets, next }))
}

/// A [`api::SecretValues`] that the handler parses by itself, because serde's message could quote the secret.
#[derive(Deserialize)]
struct Unparsed(Value);

impl JsonContent for Unparsed {
    fn content() -> Content {
        api::SecretValues::content()
    }
}

async fn set(
    State(deps): Deps,
    caller: Caller,
    Path(tenant): Path<TenantName>,
    Path(name): Path<Name, 1>,
    Query(CreateOnly { create_only }): Query<CreateOnly>,
    JsonBody(Unparsed(body)): JsonBody<Unparsed>,
) -> Reply<api::StoredSecret> {
    let name: SecretName = name.parse()?;
    let api::SecretValues { values } = serde_json::from_value(body)
        .map_err(|_| ApiError::invalid(r#"malformed request body: expected {"values": ["…"]}"#))?;
    let services = deps.synced_services().await?;
    services.check_tenant(&tenant)?;
    // The author is the tenant or an operator. It is passed on because a tenant may not replace an operator's secret.
    if create_only {
        services.tenants().create_secret(&tenant, &name, &values, caller.author()).await?;
    } else {
        services.tenants().set_secret(&tenant, &name, &values, caller.author()).await?;
    }
    Ok(Json(services.tenants().secret(&tenant, &name)?))
}

async fn remove(
    State(deps): Deps,
    caller: Caller,
    Path(tenant): Path<TenantName>,
    Path(name): Path<Name, 1>,
) -> Reply<api::StoredSecret> {
    let name: SecretName = name.parse()?;
    let services = deps.synced_services().await?;
    let status = services.tenants().secret(&tenant, &name)?;
    services.tenants().remove_secret(&tenant, &name, caller.author()).await?;
    Ok(Json(status))
}
