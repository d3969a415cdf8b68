//! Authorization by role and tenant.
//!
//! Each operation declares a [`Role`] and a [`Scope`], which [`Caller::check`] and `confinement` enforce. To a token
//! that is limited to a tenant, the rows of other tenants do not exist.
//!
//! An *operator* has the role `operate` for all tenants. An *application* is the operator's own program that uses the
//! API for its customers, the tenants, and has lesser roles such as `send` and `connect`.
//!
//! The tenants in the configuration file are the operator's own, and a customer could sign up under such a name, as
//! `default`. The role `application` therefore does not count in them, unless its token is limited to one.
//!
//! `application` and `deploy` are not levels between `monitor` and `admin`, and neither makes an operator. `deploy` may
//! make only the changes that another activation can undo. A drain can repeat writes, a deactivation loses webhooks and
//! a removal deletes records, so those need an admin. So do undoing the last two, which the next push would otherwise
//! do, and approving a SQL statement, which would mean nothing if its author could.

use axum::extract::FromRequestParts;
use forebay_api::Token;
use forebay_core::model::names::{DestinationName, TenantName};
pub(crate) use forebay_core::model::role::Role;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_tenants::Author;
use http::request::Parts;

use crate::error::ApiError;

/// How an operation is confined for a token that is limited to one tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Scope {
    /// The operation concerns all tenants, so the token is refused.
    Host,
    /// The `tenant` path or query parameter must be the token's, and defaults to it.
    Tenant,
    /// Like `Tenant`, and the `pack` parameter must be a pack that the tenant has.
    Pack,
    /// The destination `{name}` must be one of the tenant's own.
    Destination,
    /// The Event `{id}` must belong to the tenant.
    Event,
    /// The run `{id}` must belong to the tenant.
    Run,
    /// The message `{id}` must belong to the tenant.
    Message,
    /// The handler takes the [`Caller`] into account, for example because the body names the tenant.
    Handler,
}

/// The authenticated client of a request.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    /// Identifies the caller in the audit log.
    pub(crate) name: String,
    pub(crate) roles: Vec<Role>,
    pub(crate) expires_at: Option<Timestamp>,
    /// The only tenant that the caller may access, or `None` for all.
    pub(crate) tenant: Option<TenantName>,
}

impl Caller {
    /// Name of whoever presents the admin token.
    pub(crate) const ADMIN_TOKEN: &str = "admin.token";

    /// Returns the caller of the admin token, which has all permissions.
    pub(crate) fn root() -> Self {
        Self { name: Self::ADMIN_TOKEN.to_owned(), roles: vec![Role::Admin], expires_at: None, tenant: None }
    }

    pub(crate) fn has_role(&self, role: Role) -> bool {
        self.roles.iter().any(|own| own.includes(role))
    }

    /// Returns `true` if the caller has a role that counts only in the tenants of customers.
    pub(crate) fn serves_customers(&self) -> bool {
        self.tenant.is_none() && self.roles.contains(&Role::Application)
    }

    /// Returns the caller without the role that counts only in the tenants of customers.
    pub(crate) fn outside_customers(&self) -> Self {
        let mut caller = self.clone();
        if self.serves_customers() {
            caller.roles.retain(|role| *role != Role::Application);
        }
        caller
    }

    /// Returns `true` if the caller has `role` in `tenant`.
    pub(crate) fn has_role_in(&self, tenants: &TenantDirectory, tenant: &TenantName, role: Role) -> bool {
        if self.serves_customers() && tenants.is_configured(tenant) {
            return self.outside_customers().has_role(role);
        }
        self.has_role(role)
    }

    /// Returns `true` if the caller may operate all tenants, and so may interfere with any run.
    pub(crate) fn is_operator(&self) -> bool {
        self.tenant.is_none() && self.has_role(Role::Operate)
    }

    /// Returns in whose name the caller changes a tenant's configuration. An application acts for the tenant.
    pub(crate) fn author(&self) -> Author {
        if self.is_operator() { Author::Operator { force: false } } else { Author::Tenant }
    }

    /// Returns `true` if the caller may see every run and message, but not their payloads.
    pub(crate) fn only_monitors(&self) -> bool {
        self.has_role(Role::Monitor) && !self.has_role(Role::Read)
    }

    /// Returns `true` if the caller's tenant owns `destination`, or the caller is not limited to a tenant.
    pub(crate) fn manages(&self, destination: &DestinationName) -> bool {
        self.tenant.is_none() || self.tenant == destination.owner()
    }

    /// Fails if the caller may not use an operation with these requirements, whatever its arguments.
    pub(crate) fn check(&self, role: Option<Role>, scope: Scope) -> Result<(), ApiError> {
        if let Some(role) = role
            && !self.has_role(role)
        {
            return Err(self.missing_role(&[role], scope));
        }
        if scope == Scope::Host { self.require_host("use this operation: ask an operator") } else { Ok(()) }
    }

    /// Returns the refusal of a caller that has none of `roles`, each of which would admit it.
    pub(crate) fn missing_role(&self, roles: &[Role], scope: Scope) -> ApiError {
        let roles = Vec::from_iter(roles.iter().map(|role| format!("`{role}`"))).join(" or ");
        let tenants = if scope == Scope::Host && self.tenant.is_some() { " for all tenants" } else { "" };
        ApiError::Forbidden(format!("token `{}` lacks the role {roles}{tenants}", self.name))
    }

    /// Returns the tenant to act on, which defaults to the caller's. Fails if the caller may not access it.
    pub(crate) fn resolve_tenant(&self, requested: Option<TenantName>) -> Result<Option<TenantName>, ApiError> {
        if requested.is_some() && requested != self.tenant {
            self.require_host("access another tenant")?;
        }
        Ok(requested.or_else(|| self.tenant.clone()))
    }

    /// Fails if the caller is limited to a tenant. `action` completes "cannot …".
    pub(crate) fn require_host(&self, action: &str) -> Result<(), ApiError> {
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
