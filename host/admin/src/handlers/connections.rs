//! Connections, which link a tenant to its account at an app.
//!
//! An *app* is the operator's OAuth2 client at a provider, or a form in which a customer enters a key. A connection
//! contains the *grant*: the tokens or the key that the customer has given. It is created when the customer opens a
//! single-use *link*, or directly with `PUT`.
//!
//! Connections are stored among the credentials, under the name of their app, but these operations reach no other kind
//! of credential (APP-9).

use axum::Json;
use axum::extract::{FromRequestParts, State};
use forebay_api as api;
use forebay_core::model::names::{CredentialName, TenantName};
use forebay_tenants::{Change, CredentialId, Removal, TenantError};
use http::request::Parts;
use serde::Deserialize;
use utoipa::IntoParams;

use super::credentials::{link, page_of};
use super::tenants::check_secret_files;
use crate::error::ApiError;
use crate::error_codes as codes;
use crate::extract::{Deps, JsonBody, Name, Page, Paged, Path, Query, Reply, TenantFilter};
use crate::operation::{Describe, Operation, delete, get, post, put};
use crate::scope::{Caller, Role, Scope};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/connections", "list_connections", list)
            .requires(Role::Monitor, Scope::Tenant)
            .admits_connectors()
            .summary("Lists connections by tenant and app"),
        get("/api/v1/connections/{app}", "show_connection", show)
            .requires(Role::Monitor, Scope::Tenant)
            .admits_connectors()
            .summary("Returns a tenant's connection to an app")
            .errors(&[codes::CONFLICT]),
        put("/api/v1/connections/{app}", "set_connection", set)
            .requires(Role::Connect, Scope::Tenant)
            .option("refresh_token", Role::Admin, Scope::Host)
            .option("access_token", Role::Admin, Scope::Host)
            .option("account", Role::Admin, Scope::Host)
            .option("api_url", Role::Admin, Scope::Host)
            .option("variables", Role::Admin, Scope::Host)
            .summary("Connects a tenant with the fields of an app's form")
            .description(
                "A key that the provider rejects gets a `422`, and changes nothing. The status is `connecting` if the \
                 connect flows take more than five seconds. Without `fields`, this imports a grant, and runs no flow.",
            )
            .errors(&[codes::CONFLICT]),
        delete("/api/v1/connections/{app}", "remove_connection", remove)
            .requires(Role::Connect, Scope::Tenant)
            .option("force", Role::Admin, Scope::Host)
            .audit_values(&["force"])
            .summary("Disconnects a tenant from an app, and revokes the grant if the app has a `revoke_url`")
            .description("The status is `removed`, or `disconnecting` until the `on_disconnect` flows have ended.")
            .errors(&[codes::CONFLICT]),
        post("/api/v1/connections/{app}/links", "create_connection_link", create_link)
            .requires(Role::Connect, Scope::Tenant)
            .audit_values(&["create_tenant"])
            .summary("Returns a link at which a customer connects to an app, for the first time or again")
            .description("The link works once, within ten minutes. It needs a `return_url` or an `origin`.")
            .errors(&[codes::CONFLICT]),
    ]
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Filter {
    /// Filter by app.
    app: Option<CredentialName>,
    /// Filter by status.
    status: Option<api::ConnectionStatus>,
    /// Return only the connection that has this account. Requires `app`.
    account: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Owner {
    /// The tenant of the connection.
    tenant: TenantName,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RemoveOptions {
    /// Cancel the connection's flows instead of waiting for them.
    #[serde(default)]
    force: bool,
}

/// The connection that the path and the query identify.
struct Target(CredentialId);

impl<S: Send + Sync> FromRequestParts<S> for Target {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let name = Path::<Name>::from_request_parts(parts, state).await?.0.parse()?;
        let Query(Owner { tenant }) = Query::from_request_parts(parts, state).await?;
        Ok(Self(CredentialId { tenant: Some(tenant), name }))
    }
}

impl Describe for Target {
    fn describe(operation: &mut Operation) {
        Path::<Name>::describe(operation);
        Query::<Owner>::describe(operation);
    }
}

async fn list(
    State(deps): Deps,
    caller: Caller,
    Query(TenantFilter { mut tenant }): Query<TenantFilter>,
    Query(Filter { app, status, account }): Query<Filter>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::Connection>, ApiError> {
    let services = deps.synced_services().await?;
    let credentials = services.tenants().credentials();
    if let Some(account) = account {
        let app = app.as_ref().ok_or_else(|| ApiError::Unprocessable("`account` needs `app`".to_owned()))?;
        // An account, such as a Slack workspace, is connected to at most one tenant, so this becomes a filter by
        // tenant.
        let owner = credentials.account_owner(app, &account);
        if owner.is_none() || (tenant.is_some() && tenant != owner) {
            return Ok(Paged(api::List { items: Vec::new(), next: None }));
        }
        tenant = owner;
    }
    let tenants = services.resources().tenants();
    let describe = |id: &CredentialId| {
        let connection = credentials.connection(id).ok()?;
        let is_visible =
            caller.has_role(Role::Monitor) || caller.has_role_in(tenants, id.tenant.as_ref()?, Role::Connect);
        (is_visible && status.is_none_or(|status| status == connection.status)).then_some(connection)
    };
    Ok(Paged(page_of(&services, tenant, app.as_ref(), &page, describe)))
}

async fn show(State(deps): Deps, Target(id): Target) -> Reply<api::Connection> {
    let services = deps.synced_services().await?;
    Ok(Json(services.tenants().credentials().connection(&id)?))
}

async fn set(
    State(deps): Deps,
    caller: Caller,
    Target(id): Target,
    JsonBody(grant): JsonBody<api::ConnectionGrant>,
) -> Reply<api::Connection> {
    // A body without `fields` imports an existing grant, which only an admin may do. The `option`s declared above
    // refuse the fields of an import, but not an empty body. That is an import too if the app names a fixed
    // installation at the provider, and so needs no token.
    if grant.fields.is_empty() && caller.check(Some(Role::Admin), Scope::Host).is_err() {
        return Err(ApiError::Unprocessable("set `fields`, or create a link if the app has no form".to_owned()));
    }
    let services = deps.synced_services().await?;
    id.tenant.iter().try_for_each(|tenant| services.check_tenant(tenant))?;
    let credentials = services.tenants().credentials();
    credentials.check_connectable(&id)?;
    let spec = api::CredentialSpec::Connection(grant);
    credentials.submit(&id, Change::Replace(&spec), caller.author()).await?;
    Ok(Json(credentials.connection(&id)?))
}

async fn remove(
    State(deps): Deps,
    Target(id): Target,
    Query(RemoveOptions { force }): Query<RemoveOptions>,
) -> Reply<api::Connection> {
    let services = deps.synced_services().await?;
    let credentials = services.tenants().credentials();
    credentials.check_connectable(&id)?;
    // The connection may be gone after the removal, and the response still has to describe it.
    let last = credentials.connection(&id)?;
    // An orderly removal first runs the flows that packs declare for a disconnection, so the connection may outlast
    // this call. A forced one starts none, and cancels those that are running.
    credentials.remove(&id, if force { Removal::Forced } else { Removal::Orderly }).await?;
    match credentials.connection(&id) {
        Err(TenantError::NotFound(_)) => {
            Ok(Json(api::Connection { status: api::ConnectionStatus::Removed, cause: None, runs: Vec::new(), ..last }))
        }
        result => Ok(Json(result?)),
    }
}

async fn create_link(
    State(deps): Deps,
    caller: Caller,
    Target(id): Target,
    JsonBody(request): JsonBody<api::LinkRequest>,
) -> Reply<api::Link> {
    let services = deps.synced_services().await?;
    services.tenants().credentials().check_connectable(&id)?;
    if request.create_tenant
        && let Some(tenant) = &id.tenant
    {
        check_secret_files(&deps, &caller, tenant).await?;
    }
    link(&services, &id, &request).await
}
