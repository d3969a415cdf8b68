//! Authorization by role and tenant.
//!
//! Each operation declares a [`Role`] and a [`Scope`], which [`Caller::check`] and [`confine`] enforce. To a token that
//! is limited to a tenant, the rows of other tenants do not exist.
//!
//! An *operator* has the role `operate` for all tenants. An *application* is the operator's own program that uses the
//! API for its customers, the tenants, and has lesser roles such as `send` and `connect`.
//!
//! The tenants in the configuration file are the operator's own, and a customer could sign up under such a name, as
//! `default`. The role `application` therefore does not count in them, unless its token is limited to one.
//!
//! To change a row, a caller also needs the rights to whatever contains it: a message that a flow has emitted
//! is part of its run, and runs, state and settings are part of their pack. [`confine`] and `Batch::confine` apply this
//! rule to every operation, through [`check_change_rights`] and [`check_pack`].
//!
//! `application` and `deploy` are not levels between `monitor` and `admin`, and neither makes an operator. `deploy` may
//! make only the changes that another activation can undo. A drain can repeat writes, a deactivation loses webhooks and
//! a removal deletes records, so those need an admin. So do undoing the last two, which the next push would otherwise
//! do, and approving a SQL statement, which would mean nothing if its author could.

use std::fmt::Display;
use std::str::FromStr;

use axum::extract::{FromRequestParts, RawPathParams};
use forebay_api::Token;
use forebay_core::model::ids::WorkItemId;
use forebay_core::model::names::{DestinationName, PackName, TenantName};
pub(crate) use forebay_core::model::role::Role;
use forebay_core::model::tenant::TenantDirectory;
use forebay_core::model::time::Timestamp;
use forebay_store::RowId;
use forebay_tenants::Author;
use http::Uri;
use http::request::Parts;

use crate::deps::AdminDeps;
use crate::error::ApiError;
use crate::operation::Operation;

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
            let tenants = if scope == Scope::Host && self.tenant.is_some() { " for all tenants" } else { "" };
            return Err(ApiError::Forbidden(format!("token `{}` lacks the role `{role}`{tenants}", self.name)));
        }
        if scope == Scope::Host { self.require_host("use this operation: ask an operator") } else { Ok(()) }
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

/// Confines a request to the caller's tenant. Returns the tenant that it concerns, if known.
pub(crate) async fn confine(
    deps: &AdminDeps,
    operation: &Operation,
    caller: &Caller,
    parts: &mut Parts,
) -> Result<Option<TenantName>, ApiError> {
    let path = RawPathParams::from_request_parts(parts, deps).await.map_err(ApiError::invalid)?;
    let row = match operation.scope {
        Scope::Host | Scope::Tenant => return confine_parameter(caller, &path, &mut parts.uri),
        Scope::Pack => {
            let tenant = confine_parameter(caller, &path, &mut parts.uri)?;
            if let Some(pack) = parameter(&path, &parts.uri, "pack")? {
                check_pack(deps, caller, &pack)?;
            }
            return Ok(tenant);
        }
        Scope::Handler => return Ok(caller.tenant.clone()),
        Scope::Destination => {
            let owner = parse_first::<DestinationName>(&path)?.owner();
            if owner != caller.tenant {
                caller.require_host("access destinations other than its own, which are named TENANT.NAME")?;
            }
            return Ok(owner);
        }
        Scope::Event => RowId::Event(parse_first(&path)?),
        Scope::Run => RowId::WorkItem(parse_first(&path)?),
        Scope::Message => RowId::Message(parse_first(&path)?),
    };
    let owner = deps.store.queries().owners(&[row]).await?.pop().flatten();
    if caller.tenant.is_some() && caller.tenant != owner {
        return Err(deps.not_found(row));
    }
    if !operation.only_reads {
        for allowed in check_change_rights(deps, caller, &[row]).await? {
            allowed?;
        }
    }
    Ok(owner)
}

/// Checks that the caller may change the run or pack that each row is a part of. Returns one result for each row.
pub(crate) async fn check_change_rights(
    deps: &AdminDeps,
    caller: &Caller,
    rows: &[RowId],
) -> Result<Vec<Result<(), ApiError>>, ApiError> {
    if caller.is_operator() {
        return Ok(rows.iter().map(|_| Ok(())).collect());
    }
    let owners = deps.store.queries().owners(rows).await?;
    let packs = deps.store.queries().packs_of(rows).await?;
    let mut results = Vec::with_capacity(rows.len());
    for ((row, owner), pack) in rows.iter().zip(owners).zip(packs) {
        results.push(check_change_right(deps, caller, *row, owner.as_ref(), pack.as_ref()));
    }
    Ok(results)
}

/// Checks one row for a caller that is not an operator. `pack` is `None` if no pack has produced the row.
fn check_change_right(
    deps: &AdminDeps,
    caller: &Caller,
    row: RowId,
    owner: Option<&TenantName>,
    pack: Option<&PackName>,
) -> Result<(), ApiError> {
    // The host stores its notifications to the application under reserved tenant names.
    if owner.is_some_and(TenantName::is_reserved) {
        return Err(ApiError::Forbidden(
            "this message is a notification, so changing it needs the role `operate` for all tenants".to_owned(),
        ));
    }
    if let Some(owner) = owner
        && caller.serves_customers()
        && !caller.has_role_in(deps.services()?.resources().tenants(), owner, Role::Send)
    {
        return Err(not_a_customer(owner));
    }
    let Some(pack) = pack else { return Ok(()) };
    // Moving a timer or failing a request steers the run, which an application may not do even to its own runs.
    if matches!(row, RowId::Message(_)) && !caller.has_role(Role::Operate) {
        return Err(ApiError::Forbidden(
            "this message is part of a run, so changing it needs the role `operate`".to_owned(),
        ));
    }
    check_pack(deps, caller, pack)
}

/// Fails if the caller is limited to a tenant that has not been given `pack`. A pack is the operator's code, and
/// reaches the operator's destinations.
pub(crate) fn check_pack(deps: &AdminDeps, caller: &Caller, pack: &PackName) -> Result<(), ApiError> {
    let Some(tenant) = &caller.tenant else { return Ok(()) };
    let services = deps.services()?;
    // A *forward* is a pack that copies webhooks to the operator's destinations. A tenant that was created through the
    // API has one only if its list of packs names it.
    if services.resources().tenants().grants(tenant, pack, services.intake.table.is_forward(pack)) {
        return Ok(());
    }
    caller.require_host(&format!("use pack `{pack}`, which the tenant does not have"))
}

/// Returns the refusal of an application's request about a tenant in the configuration file.
pub(crate) fn not_a_customer(tenant: &TenantName) -> ApiError {
    ApiError::Forbidden(format!(
        "tenant `{tenant}` is in the host's configuration, where the role `application` does not apply. To use it \
         anyway, create the token with `--tenant {tenant}`, or with `--role application,send,connect`"
    ))
}

/// Returns the run `{id}` of a request.
pub(crate) async fn run_in_path(deps: &AdminDeps, parts: &mut Parts) -> Result<WorkItemId, ApiError> {
    parse_first(&RawPathParams::from_request_parts(parts, deps).await.map_err(ApiError::invalid)?)
}

fn parse_first<T: FromStr<Err: Display>>(path: &RawPathParams) -> Result<T, ApiError> {
    path.iter().next().map_or("", |(_, text)| text).parse().map_err(ApiError::invalid)
}

/// Parses the parameter `name` of the path or the query.
fn parameter<T: FromStr<Err: Display>>(path: &RawPathParams, uri: &Uri, name: &str) -> Result<Option<T>, ApiError> {
    let in_path = path.iter().find(|(key, _)| *key == name).map(|(_, text)| text.parse::<T>());
    let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let value = in_path.or_else(|| query.find(|(key, _)| key == name).map(|(_, text)| text.parse()));
    value.transpose().map_err(|error| ApiError::Invalid(format!("parameter `{name}`: {error}")))
}

/// Checks the `tenant` parameter. If there is none, adds the caller's to the query.
fn confine_parameter(caller: &Caller, path: &RawPathParams, uri: &mut Uri) -> Result<Option<TenantName>, ApiError> {
    let requested = parameter(path, uri, "tenant")?;
    let query = uri.query().unwrap_or_default();
    if let (None, Some(own)) = (&requested, &caller.tenant) {
        *uri = format!("{}?tenant={own}&{query}", uri.path()).parse().map_err(ApiError::invalid)?;
    }
    caller.resolve_tenant(requested)
}
