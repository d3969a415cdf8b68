//! Authorization by role and tenant (ACC-2).
//!
//! Each [`Operation`] declares a [`Role`] and a [`Scope`], and [`authorize`] enforces both. To a token that is limited to
//! a tenant, the rows of other tenants do not exist.

use std::collections::BTreeMap;

use axum::extract::{FromRequestParts, Path};
use forebay_core::model::names::{DestinationName, TenantName};
pub(super) use forebay_core::model::role::Role;
use forebay_core::model::time::Timestamp;
use forebay_store::RowId;
use forebay_tenants::Token;
use http::request::Parts;

use super::AdminDeps;
use super::error::ApiError;
use super::operations::Operation;
use super::parameters::{Parameters, PathId};

/// How an operation is confined for a token that is limited to one tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Scope {
    /// The operation concerns all tenants, so the token is refused.
    Host,
    /// The `tenant` path or query parameter must be the token's, and defaults to it.
    Tenant,
    /// The destination `{name}` must be one of the tenant's own.
    Destination,
    /// The Event `{id}` must belong to the tenant.
    Event,
    /// The WorkItem `{id}` must belong to the tenant.
    WorkItem,
    /// The message `{id}` must belong to the tenant.
    Message,
    /// The handler takes the [`Caller`] into account, for example because the body names the tenant.
    Handler,
}

/// The authenticated client of a request.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    /// Identifies the caller in the audit log.
    pub(super) name: String,
    pub(super) roles: Vec<Role>,
    pub(super) expires_at: Option<Timestamp>,
    /// The only tenant that the caller may access, or `None` for all.
    pub(super) tenant: Option<TenantName>,
}

impl Caller {
    /// Name of whoever presents the configured token.
    pub(super) const ADMIN_TOKEN: &str = "admin.token";
    /// Name of the anonymous client of a loopback listener that has no token.
    pub(super) const LOCAL: &str = "(local)";

    /// Returns a caller with all permissions.
    pub(super) fn root(name: &str) -> Self {
        Self { name: name.to_owned(), roles: vec![Role::Admin], expires_at: None, tenant: None }
    }

    pub(super) fn has_role(&self, role: Role) -> bool {
        self.roles.iter().any(|own| own.includes(role))
    }

    /// Returns `false` for a tenant that merely uses `destination`.
    pub(super) fn manages(&self, destination: &DestinationName) -> bool {
        self.tenant.is_none() || self.tenant == destination.owner()
    }

    /// Fails if the caller may not use an operation with these requirements, whatever its arguments.
    pub(super) fn check(&self, role: Option<Role>, scope: Scope) -> Result<(), ApiError> {
        if let Some(role) = role.filter(|role| !self.has_role(*role)) {
            return Err(ApiError::Forbidden(format!("token `{}` lacks the role `{role}`", self.name)));
        }
        if scope == Scope::Host { self.require_host("use operations that concern the whole host") } else { Ok(()) }
    }

    /// Returns the tenant to act on, which defaults to the caller's. Fails if the caller may not access it.
    pub(super) fn resolve_tenant(&self, requested: Option<TenantName>) -> Result<Option<TenantName>, ApiError> {
        if requested.is_some() && requested != self.tenant {
            self.require_host("access another tenant")?;
        }
        Ok(requested.or_else(|| self.tenant.clone()))
    }

    /// Fails if the caller is limited to a tenant. `action` completes "cannot …".
    pub(super) fn require_host(&self, action: &str) -> Result<(), ApiError> {
        match &self.tenant {
            Some(own) => {
                Err(ApiError::Forbidden(format!("this token is limited to tenant `{own}` and cannot {action}")))
            }
            None => Ok(()),
        }
    }
}

impl From<Token> for Caller {
    fn from(Token { tenant, name, roles, expires_at, .. }: Token) -> Self {
        let name = tenant.as_ref().map_or_else(|| name.to_string(), |tenant| format!("{tenant}/{name}"));
        Self { name, roles, expires_at, tenant }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        parts.extensions.get().cloned().ok_or(ApiError::Unauthorized)
    }
}

/// Checks a request, and confines it to the caller's tenant. Returns the tenant that it concerns, if known.
pub(super) async fn authorize(
    deps: &AdminDeps,
    operation: &Operation,
    caller: &Caller,
    parts: &mut Parts,
) -> Result<Option<TenantName>, ApiError> {
    caller.check(operation.role, operation.scope)?;
    if caller.tenant.is_none() && operation.audit.is_none() {
        return Ok(None);
    }
    let row = match operation.scope {
        Scope::Host | Scope::Tenant => return confine_parameter(operation, caller, parts).await,
        Scope::Handler => return Ok(caller.tenant.clone()),
        Scope::Destination => {
            let owner = PathId::<DestinationName>::from_request_parts(parts, deps).await?.0.owner();
            if owner != caller.tenant {
                caller.require_host("access destinations other than its own, which are named TENANT.NAME")?;
            }
            return Ok(owner);
        }
        Scope::Event => RowId::Event(PathId::from_request_parts(parts, deps).await?.0),
        Scope::WorkItem => RowId::WorkItem(PathId::from_request_parts(parts, deps).await?.0),
        Scope::Message => RowId::Message(PathId::from_request_parts(parts, deps).await?.0),
    };
    let owner = deps.store.owners(&[row]).await?.pop().flatten();
    if caller.tenant.is_none() || caller.tenant == owner { Ok(owner) } else { Err(deps.row_not_found(row)) }
}

/// Checks the `tenant` parameter of the path or the query. If there is none, adds the caller's to the query.
async fn confine_parameter(
    operation: &Operation,
    caller: &Caller,
    parts: &mut Parts,
) -> Result<Option<TenantName>, ApiError> {
    let invalid = |error: &dyn std::error::Error| ApiError::Invalid(error.to_string());
    let requested = if operation.path.contains("{tenant}") {
        let path =
            Path::<BTreeMap<String, String>>::from_request_parts(parts, &()).await.map_err(|error| invalid(&error))?;
        Some(path["tenant"].parse::<TenantName>().map_err(|error| invalid(&error))?)
    } else {
        Parameters::from_request_parts(parts, &()).await?.take("tenant")?
    };
    if let (None, Some(own)) = (&requested, &caller.tenant) {
        let uri = format!("{}?tenant={own}&{}", parts.uri.path(), parts.uri.query().unwrap_or_default());
        parts.uri = uri.parse::<http::Uri>().map_err(|error| invalid(&error))?;
    }
    caller.resolve_tenant(requested)
}
