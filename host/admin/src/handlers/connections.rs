//! Connections, which link a tenant to its account at an app.
//!
//! A connection is created when the customer opens a single-use link, or directly with `PUT`.
//!
//! Grants are stored among the credentials, but these operations reach no other kind of credential.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{FromRequestParts, State};
use forebay_api as api;
use forebay_core::model::names::{ConnectionName, CredentialName, TenantName};
use forebay_tenants::{CredentialId, Credentials, Data, Listing, Removal, TenantError};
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

/// Number of connections that an error names.
const NAMED_MAX: usize = 10;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/v1/connections", "list_connections", list)
            .requires(Role::Monitor, Scope::Tenant)
            .admits_connectors()
            .summary("Lists connections by tenant, app and name"),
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
            .audit_values(&["connection"])
            .carries_secrets()
            .summary("Connects a tenant with the fields of an app's form")
            .description(
                "A key that the provider rejects gets a `422`, and changes nothing. The error's `reason` says why a key \
                 was not kept. The status is `connecting` if the connect flows take more than five seconds. Without \
                 `fields`, this imports a grant, and runs no flow. An account that is connected under another name \
                 renews that connection, which the response then is.",
            )
            .errors(&[codes::CONFLICT]),
        delete("/api/v1/connections/{app}", "remove_connection", remove)
            .requires(Role::Connect, Scope::Tenant)
            .option("force", Role::Admin, Scope::Host)
            .option("erase", Role::Operate, Scope::Host)
            .audit_values(&["connection", "force", "erase"])
            .summary("Disconnects a tenant from an app, and revokes the grant if the app has a `revoke_url`")
            .description("The status is `removed`, or `disconnecting` until the `on_disconnect` flows have ended.")
            .errors(&[codes::CONFLICT]),
        post("/api/v1/connections/{app}/links", "create_connection_link", create_link)
            .requires(Role::Connect, Scope::Tenant)
            .audit_values(&["connection", "create_tenant"])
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
    /// Filter by status. Only `removed` lists the connections that have been disconnected or replaced.
    status: Option<api::ConnectionStatus>,
    /// Return only the connections that have this account, of which each app has at most one.
    account: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct Owner {
    /// The tenant of the connection.
    tenant: TenantName,
    /// Name or ID of the connection. Defaults to `default`.
    connection: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RemoveOptions {
    /// Cancel the connection's flows instead of waiting for them.
    #[serde(default)]
    force: bool,
    /// Also erase its records and state, and end its waiting work. It may have been disconnected or replaced already.
    #[serde(default)]
    erase: bool,
}

/// The connection that the path and the query identify.
struct Target {
    tenant: TenantName,
    app: CredentialName,
    selector: String,
}

impl Target {
    /// Returns the credential that has or would get the grant, unless another kind of credential is in its place.
    fn slot(&self, credentials: &Credentials) -> Result<CredentialId, TenantError> {
        let id = credentials.slot(&self.tenant, &self.app, &self.selector)?;
        credentials.check_connectable(&id)?;
        Ok(id)
    }

    /// Converts `error`. If the connection was not found, it names those that the tenant has to the app.
    fn explain(&self, credentials: &Credentials, error: TenantError) -> ApiError {
        if !matches!(error, TenantError::NotFound(_)) {
            return error.into();
        }
        let listing = Listing { tenant: Some(self.tenant.clone()), after: None, limit: NAMED_MAX + 1 };
        let ids = credentials.ids(Some(&self.app), &listing);
        let found = ids.iter().take(NAMED_MAX).filter_map(|id| credentials.connection(id).ok());
        let names = Vec::from_iter(found.map(|connection| format!("`{}`", connection.name)));
        if names.is_empty() {
            return error.into();
        }
        let more = if ids.len() > NAMED_MAX { " and more" } else { "" };
        ApiError::new(codes::NOT_FOUND, format!("{error}: it has {}{more}", names.join(", ")))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Target {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        let app = Path::<Name>::from_request_parts(parts, state).await?.0.parse()?;
        let Query(Owner { tenant, connection }) = Query::from_request_parts(parts, state).await?;
        Ok(Self { tenant, app, selector: connection.unwrap_or_else(|| ConnectionName::default().to_string()) })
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
    Query(TenantFilter { tenant }): Query<TenantFilter>,
    Query(Filter { app, status, account }): Query<Filter>,
    Query(page): Query<Page<String>>,
) -> Result<Paged<api::Connection>, ApiError> {
    let services = deps.synced_services().await?;
    let credentials = services.tenants().credentials();
    let tenants = services.resources().tenants();
    let is_listed = |connection: &api::Connection| {
        (caller.has_role(Role::Monitor) || caller.has_role_in(tenants, &connection.tenant, Role::Connect))
            && status.is_none_or(|status| status == connection.status)
    };
    if let Some(account) = account {
        let apps = match app {
            Some(app) => BTreeSet::from([app]),
            None => {
                let ids = credentials.ids(None, &Listing { tenant: tenant.clone(), ..Listing::ALL });
                ids.into_iter().map(|id| id.name).collect()
            }
        };
        // An account, such as a Slack workspace, has at most one connection to an app.
        let items = apps
            .iter()
            .filter_map(|app| credentials.account_owner(app, &account))
            .filter(|(own, _)| tenant.as_ref().is_none_or(|tenant| tenant == own))
            .filter_map(|(tenant, owner)| credentials.grant_id(&tenant, &owner.connection))
            .filter_map(|id| credentials.connection(&id).ok())
            .filter(is_listed)
            .collect();
        return Ok(Paged(api::List { items, next: None }));
    }
    if status == Some(api::ConnectionStatus::Removed) {
        let mut items = credentials.removed_connections(app.as_ref(), &page.listing(tenant)?);
        let next = page.cut(&mut items, |connection| {
            format!("{}/{}", connection.tenant, connection.id.as_ref().map(ToString::to_string).unwrap_or_default())
        });
        items.retain(is_listed);
        return Ok(Paged(api::List { items, next }));
    }
    let describe = |id: &CredentialId| credentials.connection(id).ok().filter(is_listed);
    Ok(Paged(page_of(&services, tenant, app.as_ref(), &page, describe)?))
}

async fn show(State(deps): Deps, target: Target) -> Reply<api::Connection> {
    let services = deps.synced_services().await?;
    let credentials = services.tenants().credentials();
    let Target { tenant, app, selector } = &target;
    // A name finds only a connection that has a grant.
    let found = match selector.parse() {
        Ok(connection) => {
            credentials.connection(&CredentialId { tenant: Some(tenant.clone()), name: app.clone(), connection })
        }
        Err(_) => credentials.find_connection(tenant, app, selector),
    };
    found.map(Json).map_err(|error| target.explain(credentials, error))
}

async fn set(
    State(deps): Deps,
    caller: Caller,
    target: Target,
    JsonBody(grant): JsonBody<api::ConnectionGrant>,
) -> Reply<api::Connection> {
    // A body without `fields` imports an existing grant, which only an admin may do. The `option`s declared above
    // refuse the fields of an import, but not an empty body. That is an import too if the app names a fixed
    // installation at the provider, and so needs no token.
    if grant.fields.is_empty() && caller.check(Some(Role::Admin), Scope::Host).is_err() {
        return Err(ApiError::Unprocessable("set `fields`, or create a link if the app has no form".to_owned()));
    }
    let services = deps.synced_services().await?;
    services.check_tenant(&target.tenant)?;
    let credentials = services.tenants().credentials();
    let id = credentials.set_connection(&target.slot(credentials)?, &grant, caller.author()).await?;
    Ok(Json(credentials.connection(&id)?))
}

async fn remove(
    State(deps): Deps,
    target: Target,
    Query(RemoveOptions { force, erase }): Query<RemoveOptions>,
) -> Reply<api::Connection> {
    let services = deps.synced_services().await?;
    let credentials = services.tenants().credentials();
    // An orderly removal first runs the flows that packs declare for a disconnection, so the connection may outlast
    // this call. A forced one starts none, and cancels those that are running.
    let removal = if force { Removal::Forced } else { Removal::Orderly };
    let data = if erase { Data::Erase } else { Data::Keep };
    let removed = credentials.remove_connection(&target.tenant, &target.app, &target.selector, removal, data).await;
    removed.map(Json).map_err(|error| match target.slot(credentials) {
        Err(conflict @ TenantError::Conflict(_)) => conflict.into(),
        _ => target.explain(credentials, error),
    })
}

async fn create_link(
    State(deps): Deps,
    caller: Caller,
    target: Target,
    JsonBody(request): JsonBody<api::LinkRequest>,
) -> Reply<api::Link> {
    let services = deps.synced_services().await?;
    let id = target.slot(services.tenants().credentials())?;
    if request.create_tenant {
        check_secret_files(&deps, &caller, &target.tenant).await?;
    }
    link(&services, &id, &request).await
}
