//! Authorization by role and namespace (ACC-2).
//!
//! Each [`Operation`] declares a [`Role`] and a [`Scope`], and [`authorize`] enforces both. To a token that is limited to
//! a namespace, the rows of other namespaces do not exist.

use std::collections::BTreeMap;

use axum::extract::{FromRequestParts, Path};
use forebay_core::model::names::{DestinationName, Namespace};
pub(super) use forebay_core::model::role::Role;
use forebay_core::model::time::Timestamp;
use forebay_store::RowId;
use forebay_tenants::Token;
use http::request::Parts;

use super::AdminDeps;
use super::error::ApiError;
use super::operations::Operation;
use super::parameters::{Parameters, PathId};

/// How an operation is confined for a token that is limited to one namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Scope {
    /// The operation concerns all namespaces, so the token is refused.
    Host,
    /// The `namespace` path or query parameter must be the token's, and defaults to it.
    Namespace,
    /// The destination `{name}` must be one of the namespace's own.
    Destination,
    /// The Event `{id}` must belong to the namespace.
    Event,
    /// The WorkItem `{id}` must belong to the namespace.
    WorkItem,
    /// The message `{id}` must belong to the namespace.
    Message,
    /// The handler takes the [`Caller`] into account, for example because the body names the namespace.
    Handler,
}

/// The authenticated client of a request.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    /// Identifies the caller in the audit log.
    pub(super) name: String,
    pub(super) roles: Vec<Role>,
    pub(super) expires_at: Option<Timestamp>,
    /// The only namespace that the caller may access, or `None` for all.
    pub(super) namespace: Option<Namespace>,
}

impl Caller {
    /// Name of whoever presents the configured token.
    pub(super) const ADMIN_TOKEN: &str = "admin.token";
    /// Name of the anonymous client of a loopback listener that has no token.
    pub(super) const LOCAL: &str = "(local)";

    /// Returns a caller with all permissions.
    pub(super) fn root(name: &str) -> Self {
        Self { name: name.to_owned(), roles: vec![Role::Admin], expires_at: None, namespace: None }
    }

    pub(super) fn has_role(&self, role: Role) -> bool {
        self.roles.iter().any(|own| own.includes(role))
    }

    /// Returns `false` for a tenant that merely uses `destination`.
    pub(super) fn manages(&self, destination: &DestinationName) -> bool {
        self.namespace.is_none() || self.namespace == destination.owner()
    }

    /// Fails if the caller may not use an operation with these requirements, whatever its arguments.
    pub(super) fn check(&self, role: Option<Role>, scope: Scope) -> Result<(), ApiError> {
        if let Some(role) = role.filter(|role| !self.has_role(*role)) {
            return Err(ApiError::Forbidden(format!("token `{}` lacks the role `{role}`", self.name)));
        }
        if scope == Scope::Host { self.require_host("use operations that concern the whole host") } else { Ok(()) }
    }

    /// Returns the namespace to act on, which defaults to the caller's. Fails if the caller may not access it.
    pub(super) fn resolve_namespace(&self, requested: Option<Namespace>) -> Result<Option<Namespace>, ApiError> {
        if requested.is_some() && requested != self.namespace {
            self.require_host("access another namespace")?;
        }
        Ok(requested.or_else(|| self.namespace.clone()))
    }

    /// Fails if the caller is limited to a namespace. `action` completes "cannot …".
    pub(super) fn require_host(&self, action: &str) -> Result<(), ApiError> {
        match &self.namespace {
            Some(own) => {
                Err(ApiError::Forbidden(format!("this token is limited to namespace `{own}` and cannot {action}")))
            }
            None => Ok(()),
        }
    }
}

impl From<Token> for Caller {
    fn from(Token { namespace, name, roles, expires_at, .. }: Token) -> Self {
        let name = namespace.as_ref().map_or_else(|| name.to_string(), |namespace| format!("{namespace}/{name}"));
        Self { name, roles, expires_at, namespace }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        parts.extensions.get().cloned().ok_or(ApiError::Unauthorized)
    }
}

/// Checks a request, and confines it to the caller's namespace. Returns the namespace that it concerns, if known.
pub(super) async fn authorize(
    deps: &AdminDeps,
    operation: &Operation,
    caller: &Caller,
    parts: &mut Parts,
) -> Result<Option<Namespace>, ApiError> {
    caller.check(operation.role, operation.scope)?;
    if caller.namespace.is_none() && operation.audit.is_none() {
        return Ok(None);
    }
    let row = match operation.scope {
        Scope::Host | Scope::Namespace => return confine_parameter(operation, caller, parts).await,
        Scope::Handler => return Ok(caller.namespace.clone()),
        Scope::Destination => {
            let owner = PathId::<DestinationName>::from_request_parts(parts, deps).await?.0.owner();
            if owner != caller.namespace {
                caller.require_host("access destinations other than its own, which are named NAMESPACE.NAME")?;
            }
            return Ok(owner);
        }
        Scope::Event => RowId::Event(PathId::from_request_parts(parts, deps).await?.0),
        Scope::WorkItem => RowId::WorkItem(PathId::from_request_parts(parts, deps).await?.0),
        Scope::Message => RowId::Message(PathId::from_request_parts(parts, deps).await?.0),
    };
    let owner = deps.store.owners(&[row]).await?.pop().flatten();
    if caller.namespace.is_none() || caller.namespace == owner { Ok(owner) } else { Err(deps.row_not_found(row)) }
}

/// Checks the `namespace` parameter of the path or the query. If there is none, adds the caller's to the query.
async fn confine_parameter(
    operation: &Operation,
    caller: &Caller,
    parts: &mut Parts,
) -> Result<Option<Namespace>, ApiError> {
    let invalid = |error: &dyn std::error::Error| ApiError::Invalid(error.to_string());
    let requested = if operation.path.contains("{namespace}") {
        let path =
            Path::<BTreeMap<String, String>>::from_request_parts(parts, &()).await.map_err(|error| invalid(&error))?;
        Some(path["namespace"].parse::<Namespace>().map_err(|error| invalid(&error))?)
    } else {
        Parameters::from_request_parts(parts, &()).await?.take("namespace")?
    };
    if let (None, Some(own)) = (&requested, &caller.namespace) {
        let uri = format!("{}?namespace={own}&{}", parts.uri.path(), parts.uri.query().unwrap_or_default());
        parts.uri = uri.parse::<http::Uri>().map_err(|error| invalid(&error))?;
    }
    caller.resolve_namespace(requested)
}
